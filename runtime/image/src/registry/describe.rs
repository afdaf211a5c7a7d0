//! Describes an image in its registry without pulling it, and searches a registry.

use serde::Deserialize;
use skep_image_reference::ImageReference;
use skep_wire::bodies::FoundRepository;
use skep_wire::registry::{Credentials, split_search_term};

use super::documents::DocumentSource;
use super::pull::find;
use super::registries::Registries;
use crate::Digest;
use crate::oci::{Document, INDEX_TYPES, MANIFEST_TYPES, OciIndex, OciManifest, Platform};
use crate::registry::client::RegistrySession;
use crate::registry::error::{RegistryError, SearchError};
use crate::registry::settings::registry_endpoint;

/// The operating system name that marks an index entry as a build attestation rather than an image.
const UNKNOWN: &str = "unknown";

/// The manifest or index that an image name refers to in its registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteImage {
    /// Digest of the document.
    pub digest: Digest,
    /// Media type of the document: an index or a manifest.
    pub media_type: String,
    /// Size of the document in bytes.
    pub size_bytes: usize,
    /// The platforms of the image.
    pub platforms: Vec<Platform>,
}

/// The fields that distinguish an index from a manifest.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DocumentMediaType {
    media_type: String,
    manifests: Option<serde::de::IgnoredAny>,
}

/// The name of Docker Hub, and its server for searches.
const HUB: (&str, &str) = ("docker.io", "index.docker.io");

impl Registries {
    /// Returns at most `limit` repositories for a term of the form `[REGISTRY/]WORDS`.
    ///
    /// # Errors
    /// If the registry has no search, denies access or cannot be reached.
    pub async fn search(
        &self,
        term: &str,
        limit: usize,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<FoundRepository>, RegistryError> {
        let (registry, words) = split_search_term(term);
        crate::parse_reference(&format!("{registry}/x"))?;
        let endpoint = registry_endpoint(if registry == HUB.0 { HUB.1 } else { registry });
        RegistrySession::new(&self.settings, &Default::default(), endpoint, "", credentials).search(words, limit).await
    }

    /// Returns the digest and the platforms of an image in its registry.
    ///
    /// # Errors
    /// If the registry has no such image, denies access or cannot be reached.
    pub async fn describe(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
    ) -> Result<RemoteImage, RegistryError> {
        let ask = |session: RegistrySession| async move {
            describe(DocumentSource { images: &self.images, session: &session }, name).await
        };
        self.ask_mirrors_first(name, credentials, ask).await
    }

    /// Returns the configuration of an image in its registry, for the platform of this machine.
    ///
    /// # Errors
    /// If the registry has no such image, denies access or cannot be reached.
    pub async fn config(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
    ) -> Result<Document, RegistryError> {
        let ask = |session: RegistrySession| async move {
            let source = DocumentSource { images: &self.images, session: &session };
            find(source, name, &Platform::of_this_processor()).await.map(|(_, config)| config)
        };
        self.ask_mirrors_first(name, credentials, ask).await
    }

    /// Returns one image name for each tag in the repository of `name`.
    ///
    /// # Errors
    /// If the registry has no such repository, denies access or cannot be reached.
    pub async fn tags(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
    ) -> Result<Vec<ImageReference>, RegistryError> {
        let ask = |session: RegistrySession| async move {
            let tags = session.tags().await?;
            if tags.is_empty() && !session.endpoint.is_registry {
                let (server, what) = (session.endpoint.server, session.repository);
                return Err(RegistryError::NotFound { server, what, detail: String::new() });
            }
            Ok(tags)
        };
        let tags = self.ask_mirrors_first(name, credentials, ask).await?;
        let repository = name.repository();
        // Skip invalid tags. A malicious registry could send a tag that makes the image name point
        // to another repository.
        let with_tag =
            |tag: &String| ImageReference::parse(&format!("{repository}:{tag}")).ok().filter(|name| name.tag() == tag);
        Ok(tags.iter().filter_map(with_tag).collect())
    }
}

async fn describe(source: DocumentSource<'_>, name: &ImageReference) -> Result<RemoteImage, RegistryError> {
    let document = source.named(name).await?;
    let kind: DocumentMediaType = document.json()?;
    let is_index = kind.manifests.is_some();
    let platforms = if is_index { index_platforms(&document)? } else { vec![platform(source, &document).await?] };
    let default = if is_index { INDEX_TYPES[0] } else { MANIFEST_TYPES[0] };
    Ok(RemoteImage {
        digest: document.digest().clone(),
        media_type: if kind.media_type.is_empty() { default.to_owned() } else { kind.media_type },
        size_bytes: document.bytes().len(),
        platforms,
    })
}

fn index_platforms(document: &Document) -> Result<Vec<Platform>, RegistryError> {
    let platforms = document.json::<OciIndex>()?.manifests.into_iter().filter_map(|manifest| manifest.platform);
    Ok(platforms.filter(|platform| platform.os != UNKNOWN).collect())
}

async fn platform(source: DocumentSource<'_>, document: &Document) -> Result<Platform, RegistryError> {
    let manifest: OciManifest = document.json()?;
    let config = manifest.image_config().ok_or(SearchError::NotAnImage)?;
    Ok(source.config(config).await?.json()?)
}
