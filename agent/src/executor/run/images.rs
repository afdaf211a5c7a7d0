//! Gets the images of a task: from this node, from the cluster, from their registry, or from
//! another node that has pulled them.

use skep_image::registry::{CredentialStore, PullRequest, RegistryError, SearchError};
use skep_image::{ImageError, parse_reference};
use skep_image_reference::ImageReference;
use skep_proto::model::image::{UNPROVEN_LABEL, digest_in};
use skep_proto::model::{ContainerSpec, TaskId};
use skep_proto::pb;

use super::RuntimeExecutor;
use crate::executor::cluster_images::ExchangeError;
use crate::executor::container::pinned_or_own;
use crate::executor::image_copy::CopyError;
use crate::order::TaskOrder;
use crate::sys::ExecError;

impl RuntimeExecutor {
    /// Fails unless the registry gives the task each image that this node may have for another stack.
    pub(super) async fn prove_access(&self, order: &TaskOrder) -> Result<(), ExecError> {
        let names = order.template.service_labels.get(UNPROVEN_LABEL).into_iter().flat_map(|list| list.split(','));
        for name in names.filter_map(|name| ImageReference::parse(name).ok()) {
            let key = (order.template.service, name.to_string());
            if self.proven_images.lock().contains(&key) {
                continue;
            }
            let credentials = self.supervisor.manager.login(order.task, name.registry()).await;
            if let Err(error) = self.registries.resolve(&name, credentials.as_ref()).await {
                let source =
                    if error.needs_login() { UnprovenImage::Login(error) } else { UnprovenImage::Registry(error) };
                return Err(ExecError::of_task("check the right to an image", source));
            }
            self.proven_images.lock().insert(key);
        }
        Ok(())
    }

    /// Makes sure that this node has these images.
    pub(super) async fn fetch_all_images(&self, task: TaskId, images: Vec<pb::NeededImage>) -> Result<(), ExecError> {
        for pb::NeededImage { image, image_digest } in images {
            self.fetch_one_image(task, &ContainerSpec { image, image_digest, ..ContainerSpec::default() }).await?;
        }
        Ok(())
    }

    /// Makes sure that this node has the image of `container`. Pulls the image only if it is
    /// missing. If the pull from a registry fails, falls back to a local image with the same name.
    async fn fetch_one_image(&self, task: TaskId, container: &ContainerSpec) -> Result<(), ExecError> {
        let images = self.runtime.images();
        let has_name = images.contains(container.fallback_image());
        match Box::pin(self.fetch_from_cluster(task, container)).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            // In a cluster of several platforms, users load another image under this name on each.
            Err(ExchangeError::Search(SearchError::NoPlatform { .. }))
                if has_name || images.contains(pinned_or_own(images, &container.image)) =>
            {
                return Ok(());
            }
            Err(error) if may_be_in_registry(container, &error) => {
                tracing::debug!(task.id = %task, %error, "the cluster has not sent the image; asking its registry");
            }
            Err(error) => return Err(ExecError::of_node("get the image from the cluster", error)),
        }
        let Some(name) = image_to_pull(container, has_name) else { return Ok(()) };
        if images.contains(&container.image_digest) {
            return Ok(());
        }
        let action = "pull the image";
        let name = name.map_err(|error| ExecError::of_task(action, error))?;
        tracing::info!(task.id = %task, image = %name, "this node has no such image; pulling it");
        match self.pull_or_copy(task, name).await {
            Ok(()) => Ok(()),
            Err(error) if has_name => {
                let error = skep_proto::chain::chain(&error).to_string();
                tracing::warn!(task.id = %task, %error, "the image cannot be pulled; using the local one with the same name");
                Ok(())
            }
            Err(error) => Err(ExecError::of_node(action, error)),
        }
    }

    /// Gets the pinned image if the cluster stores it. Returns whether this node has it now.
    async fn fetch_from_cluster(&self, task: TaskId, container: &ContainerSpec) -> Result<bool, ExchangeError> {
        let (images, manager) = (self.runtime.images(), &self.supervisor.manager);
        let digest = digest_in(&container.image_digest).or_else(|| digest_in(&container.image));
        let (Some(digest), Ok(name)) = (digest, ImageReference::parse(&container.image)) else { return Ok(false) };
        if images.contains(digest) {
            return Ok(true);
        }
        let path = name.path().trim_start_matches("library/");
        self.exchange.install(manager, task, (path, digest), is_only_in_cluster(container)).await
    }

    /// Pulls an image. If the registry does not send it, copies the image from another node. Copying
    /// requires a digest in the image name, because the digest is used to verify the copied data.
    async fn pull_or_copy(&self, task: TaskId, name: ImageReference) -> Result<(), MissingImage> {
        let Err(source) = self.pull(task, name.clone()).await else { return Ok(()) };
        // Some registries answer an expired login with "not found".
        let is_refused = source.needs_login() || source.is_not_found();
        let copied = match name.digest() {
            Some(_) if is_refused || source.is_unavailable() => {
                Some(Box::pin(self.receiver.fetch(&self.supervisor.manager, task, &name, is_refused)).await)
            }
            _ => None,
        };
        match copied {
            Some(Ok(())) => Ok(()),
            _ if source.needs_login() => Err(MissingImage::Login(source)),
            Some(Err(copy)) if !is_refused => Err(MissingImage::Nodes { copy: Box::new(copy), source }),
            _ => Err(MissingImage::Registry(source)),
        }
    }

    /// Pulls an image with the newest registry login of the task's service, or else with the login
    /// of this node. If no manager is connected, first tries without the login of the service.
    async fn pull(&self, task: TaskId, name: ImageReference) -> Result<(), RegistryError> {
        let manager = &self.supervisor.manager;
        let pull = |credentials| {
            let request = PullRequest { name: name.clone(), platform: None, credentials };
            self.registries.pull_with_node_login(request, CredentialStore::of_node())
        };
        if manager.current_channel().is_none() && pull(None).finish().await.is_ok() {
            return Ok(());
        }
        let credentials = manager.login(task, name.registry()).await;
        pull(credentials).finish().await.map(drop)
    }
}

/// Returns whether a registry may have an image that the cluster has not sent. A digest in the name
/// can be from either, and a manager that does not answer must not prevent a pull.
fn may_be_in_registry(container: &ContainerSpec, error: &ExchangeError) -> bool {
    let is_unanswered = matches!(error, ExchangeError::Manager(_) | ExchangeError::Connection(_));
    container.image_digest.contains('@') || (is_unanswered && !is_only_in_cluster(container))
}

/// Returns whether the image is pinned by its id, or is `STACK/files` with the files of a stack.
fn is_only_in_cluster(container: &ContainerSpec) -> bool {
    match container.image_digest.as_str() {
        "" => container.image.split_once('/').is_some_and(|(_, rest)| rest.starts_with("files:")),
        content => !content.contains('@'),
    }
}

/// Returns the image to pull for a container, or `None` if no pull is needed. If the spec has a
/// digest, the node needs exactly that image. Without a digest, any local image with the same name
/// is enough. `has_name` says whether such a local image exists.
fn image_to_pull(container: &ContainerSpec, has_name: bool) -> Option<Result<ImageReference, ImageError>> {
    let from_registry = ImageReference::parse(&container.image_digest).ok().filter(|name| name.digest().is_some());
    match from_registry {
        Some(name) => Some(Ok(name)),
        None if has_name => None,
        None => Some(parse_reference(container.fallback_image())),
    }
}

/// The registry has not confirmed that a task may use an image.
#[derive(Debug, thiserror::Error)]
enum UnprovenImage {
    #[error("the image of another stack needs the consent of its registry")]
    Registry(#[source] RegistryError),
    #[error("the image of another stack needs a login; run `skep login`, and deploy with `--with-registry-auth`")]
    Login(#[source] RegistryError),
}

/// The image of a task is missing and cannot be pulled.
#[derive(Debug, thiserror::Error)]
enum MissingImage {
    #[error("this node has no such image")]
    Registry(#[source] RegistryError),
    #[error(
        "this node has no such image (for a private image, run `skep login` and `skep service update --with-registry-auth SERVICE`, or log in as root on this node)"
    )]
    Login(#[source] RegistryError),
    #[error("this node has no such image, and no other node has sent it ({copy})")]
    Nodes { copy: Box<CopyError>, source: RegistryError },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_pulled_by_digest_if_the_digest_is_known() {
        let digest = format!("sha256:{}", "0".repeat(64));
        let pulled = |image: &str, image_digest: &str, has_name| {
            let container =
                ContainerSpec { image: image.into(), image_digest: image_digest.into(), ..ContainerSpec::default() };
            image_to_pull(&container, has_name).map(|name| name.unwrap().to_string())
        };
        let content = format!("reg.io/web@{digest}");
        let exact = Some(format!("reg.io/web:latest@{digest}"));
        assert_eq!(pulled("reg.io/web:1", &content, true), exact);
        assert_eq!(pulled("reg.io/web:1", &content, false), exact);
        let with_digest = format!("web:1@{digest}");
        assert_eq!(pulled(&with_digest, &digest, false).as_deref(), Some("web:1"), "no registry knows an image id");
        assert_eq!(pulled(&with_digest, "", false).as_deref(), Some(with_digest.as_str()));
        for loaded in ["", digest.as_str()] {
            assert_eq!(
                pulled("web:1", loaded, true),
                None,
                "an image without a registry digest is pulled only if its name is missing"
            );
            assert_eq!(pulled("web:1", loaded, false).as_deref(), Some("web:1"));
        }
    }
}
