//! Reads the volumes of the image that a task would get on this node, without its layers.

use prost::Message;
use skep_image::Digest;
use skep_image::registry::{CredentialStore, PullRequest};
use skep_proto::model::ContainerSpec;
use skep_proto::model::image::digest_in;
use skep_proto::pb;

use super::{ExchangeError, ImageExchange};
use crate::executor::manager::credentials_of;
use crate::executor::run::{image_to_pull, note_review};

impl ImageExchange {
    /// Answers the question of a review, and notes the answer on the volumes of the service.
    pub(super) async fn describe(&self, question: pb::ImageQuestion) -> Result<Vec<String>, ExchangeError> {
        let paths = self.declared_volumes(question.clone()).await?;
        if question.image_digest.is_empty() {
            note_review(self.volumes.clone(), question, &paths).await;
        }
        Ok(paths)
    }

    /// Returns the paths that an image declares as volumes. It looks in the order in which a task gets its image.
    async fn declared_volumes(&self, question: pb::ImageQuestion) -> Result<Vec<String>, ExchangeError> {
        let pb::ImageQuestion { image, image_digest, manifest, login, .. } = question;
        let container = ContainerSpec { image, image_digest, ..ContainerSpec::default() };
        let own = |name: &str| self.images.get(name).map(|image| image.config.volumes);
        let digest = digest_in(&container.image_digest).or_else(|| digest_in(&container.image));
        if let Some(paths) = digest.and_then(|digest| own(&container.image_digest).or_else(|_| own(digest)).ok()) {
            return Ok(paths);
        }
        if !manifest.is_empty() {
            let read = self.with_store(move |images| Ok(images.config_in_blobs(&Digest::parse(&manifest)?)?));
            return Ok(read.await?.declared_volumes()?);
        }
        let named = own(container.fallback_image());
        let Some(name) = image_to_pull(&container, named.is_ok()) else { return Ok(named?) };
        let login = pb::RegistryLogin::decode(&login[..]).ok().filter(|_| !login.is_empty());
        let request = PullRequest { name: name?, platform: None, credentials: login.map(credentials_of) };
        let logins = CredentialStore::of_node();
        let config = Box::pin(self.registries.config_with_node_login(&request, &logins)).await.map_err(Box::new)?;
        Ok(config.declared_volumes()?)
    }
}
