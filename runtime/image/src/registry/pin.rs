//! Pins an image name to its current digest. The pinned name keeps referring to the same image,
//! even if the tag later moves to another image.

use std::time::Duration;

use skep_image_reference::ImageReference;
use tokio::time::timeout;

use super::client::RegistrySession;
use super::error::with_causes;
use super::registries::Registries;
use crate::Digest;
use crate::registry::Credentials;

/// Maximum time to wait for the registry. A user is waiting for the result, and Docker's clients
/// give up after a minute.
const RESOLVE_TIME_MAX: Duration = Duration::from_secs(20);

/// The exact image to which an image name refers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinnedImage {
    /// The pinned reference: `NAME@DIGEST` for an image from a registry, or the image id for a
    /// local-only image. Empty if the name could not be resolved, or if the name already contains a
    /// registry digest and so needs no pinning.
    pub content: String,
    /// A warning for the user if the registry was asked but gave no answer.
    pub warning: Option<String>,
}

impl Registries {
    /// Returns the id of the local image with this name and tag. Returns `None` if the image was
    /// pulled from the registry that `name` refers to. A digest in `name` is ignored.
    pub async fn loaded_id(&self, name: &ImageReference) -> Option<Digest> {
        Digest::parse(&self.local_content(&name.familiar(), name).await?).ok()
    }

    /// Resolves an image name to an exact image, normally by asking the registry. Uses the local
    /// image instead if `ask_registry` is `false`, if the registry request fails, or if the local
    /// image was not pulled from that registry.
    pub async fn pin(&self, image: &str, credentials: Option<&Credentials>, ask_registry: bool) -> PinnedImage {
        let Ok(name) = ImageReference::parse(image) else { return PinnedImage::default() };
        if let Some(digest) = name.digest() {
            // The digest may really be the id of an image that was loaded on this node under this
            // name. Nodes must not try to pull such an image, because no registry knows the digest.
            let id = self.loaded_id(&name).await.map(String::from).filter(|id| id == digest);
            return PinnedImage { content: id.unwrap_or_default(), warning: None };
        }
        if let Some(own) = self.local_content(image, &name).await.filter(|content| !content.contains('@')) {
            return PinnedImage { content: own, warning: None };
        }
        self.pin_in_registry(&name, credentials, ask_registry).await.explained(image)
    }

    /// Returns whether the registry sends the manifest with the digest in `name`. No stored copy counts.
    pub async fn has_manifest(&self, name: &ImageReference, credentials: Option<&Credentials>) -> bool {
        let Some(digest) = &Digest::of_reference(name) else { return false };
        let ask = |session: RegistrySession| async move { session.manifest("", Some(digest)).await };
        matches!(timeout(RESOLVE_TIME_MAX, self.ask_mirrors_first(name, credentials, ask)).await, Ok(Ok(_)))
    }

    /// Returns `NAME@DIGEST` if the local image is from the registry in its name, and otherwise its id.
    async fn local_content(&self, image: &str, name: &ImageReference) -> Option<String> {
        let images = self.images.clone();
        let reference = image.to_owned();
        let found = tokio::task::spawn_blocking(move || images.get(&reference).ok()).await.ok()??;
        let prefix = format!("{}@", name.repository());
        Some(found.repo_digests.into_iter().find(|digest| digest.starts_with(&prefix)).unwrap_or(found.id))
    }

    /// Like [`Self::pin`], but ignores a local image that is not from the registry in its name.
    pub async fn pin_in_registry(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
        ask_registry: bool,
    ) -> RegistryPin {
        if name.digest().is_some() {
            return RegistryPin::default();
        }
        let pulled = self.local_content(&name.familiar(), name).await.filter(|content| content.contains('@'));
        let content = pulled.unwrap_or_default();
        if !ask_registry {
            return RegistryPin { content, failure: None };
        }
        let reason = match timeout(RESOLVE_TIME_MAX, self.resolve(name, credentials)).await {
            Ok(Ok(digest)) => return RegistryPin { content: format!("{}@{digest}", name.repository()), failure: None },
            Ok(Err(error)) => format!("failed to {}", with_causes(&error)),
            Err(_) => format!("the registry did not answer within {} s", RESOLVE_TIME_MAX.as_secs()),
        };
        RegistryPin { content, failure: Some(reason) }
    }
}

/// The image that a name has in its registry.
#[derive(Debug, Default)]
pub struct RegistryPin {
    /// `NAME@DIGEST` from the registry or from the last pull, or an empty text.
    pub content: String,
    /// The reason why the registry gave no digest.
    pub failure: Option<String>,
}

impl RegistryPin {
    /// Turns the failure into a warning about `image`.
    #[must_use]
    pub fn explained(self, image: &str) -> PinnedImage {
        let result = match self.content.as_str() {
            "" => "each node will use the image that it finds",
            _ => "the tasks will use the image of this node",
        };
        let warning = self.failure.map(|why| format!("the newest version of {image} is unknown, so {result}: {why}"));
        PinnedImage { content: self.content, warning }
    }
}
