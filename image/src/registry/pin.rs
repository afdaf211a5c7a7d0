//! Pins an image name to its current digest. The pinned name keeps referring to the same image,
//! even if the tag later moves to another image.

use std::error::Error;
use std::time::Duration;

use skep_image_reference::ImageReference;
use tokio::time::timeout;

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
        Digest::parse(&self.pin_tag(&name.familiar(), None, false).await.content).ok()
    }

    /// Resolves an image name to an exact image, normally by asking the registry. Uses the local
    /// image instead if `ask_registry` is `false`, if the registry request fails, or if the local
    /// image was not pulled from that registry.
    pub async fn pin(&self, image: &str, credentials: Option<&Credentials>, ask_registry: bool) -> PinnedImage {
        match self.loaded_id_in_name(image).await {
            Some(content) => PinnedImage { content, warning: None },
            None => self.pin_tag(image, credentials, ask_registry).await,
        }
    }

    /// Checks whether the digest in `image` (`NAME@DIGEST`) is really the id of an image that was
    /// loaded on this node as `NAME`. If so, returns that id. Nodes must not try to pull such an
    /// image, because no registry knows the digest.
    pub async fn loaded_id_in_name(&self, image: &str) -> Option<String> {
        let name = ImageReference::parse(image).ok()?;
        let digest = name.digest()?;
        let id = self.loaded_id(&name).await?.to_string();
        (id == digest).then_some(id)
    }

    async fn pin_tag(&self, image: &str, credentials: Option<&Credentials>, ask_registry: bool) -> PinnedImage {
        let Some(name) = ImageReference::parse(image).ok().filter(|name| name.digest().is_none()) else {
            return PinnedImage::default();
        };
        let (images, reference) = (self.images.clone(), image.to_owned());
        let found = tokio::task::spawn_blocking(move || images.get(&reference).ok()).await.unwrap_or_default();
        let prefix = format!("{}@", name.repository());
        let pulled = found.iter().flat_map(|image| &image.repo_digests).find(|digest| digest.starts_with(&prefix));
        let here = pulled.or(found.as_ref().map(|image| &image.id)).cloned().unwrap_or_default();
        if !ask_registry || (found.is_some() && pulled.is_none()) {
            return PinnedImage { content: here, warning: None };
        }
        let reason = match timeout(RESOLVE_TIME_MAX, self.resolve(&name, credentials)).await {
            Ok(Ok(digest)) => return PinnedImage { content: format!("{prefix}{digest}"), warning: None },
            Ok(Err(error)) => {
                let causes = std::iter::successors(error.source(), |cause| (*cause).source());
                causes.fold(format!("failed to {error}"), |text, cause| format!("{text}: {cause}"))
            }
            Err(_) => format!("the registry did not answer within {} s", RESOLVE_TIME_MAX.as_secs()),
        };
        let result = match here.as_str() {
            "" => "each node will use the image that it finds",
            _ => "the tasks will use the image of this node",
        };
        let warning = format!("the newest version of {image} is unknown, so {result}: {reason}");
        PinnedImage { content: here, warning: Some(warning) }
    }
}
