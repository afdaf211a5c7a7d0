//! Gets the manifests and the configuration of an image. Documents that the image store already has
//! are not downloaded, because Docker Hub limits the number of manifest downloads.

use skep_image_reference::ImageReference;

use super::client::RegistrySession;
use super::error::RegistryError;
use super::pull::blocking;
use crate::oci::{Descriptor, Document};
use crate::{Digest, ImageStore};

/// The image store and the server from which documents come.
#[derive(Clone, Copy)]
pub(super) struct DocumentSource<'a> {
    pub(super) images: &'a ImageStore,
    pub(super) session: &'a RegistrySession,
}

impl DocumentSource<'_> {
    /// Returns the manifest or index that `name` refers to. The server is always asked, also for a
    /// name with a digest, so that it decides whether the caller may have the image.
    pub(super) async fn named(self, name: &ImageReference) -> Result<Document, RegistryError> {
        let digest = Digest::of_reference(name);
        if let Some(current) = self.session.manifest_digest(name.tag(), digest.as_ref()).await?
            && let Some(document) = self.stored(&current).await
        {
            return Ok(document);
        }
        self.session.manifest(name.tag(), digest.as_ref()).await
    }

    /// Returns a manifest or an index that another index lists.
    pub(super) async fn manifest(self, digest: &Digest) -> Result<Document, RegistryError> {
        match self.stored(digest).await {
            Some(document) => Ok(document),
            None => self.session.manifest("", Some(digest)).await,
        }
    }

    /// Returns the configuration that a manifest names.
    pub(super) async fn config(self, config: &Descriptor) -> Result<Document, RegistryError> {
        match self.stored(&config.digest).await {
            Some(document) => Ok(document),
            None => self.session.config(config).await,
        }
    }

    async fn stored(self, digest: &Digest) -> Option<Document> {
        let (images, digest) = (self.images.clone(), digest.clone());
        blocking(move || Ok(images.document(&digest))).await.ok()?
    }
}
