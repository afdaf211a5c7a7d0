//! Pins the images of services. The daemon copies an image that no registry has to other nodes.

use std::sync::{Arc, Mutex, PoisonError};

use skep_image::registry::Credentials;
use skep_image_reference::{ImageReference, names_registry};
use skep_proto::client::{self, PinnedImages};
use skep_proto::model::ApiRole;
use skep_proto::model::image::{digest_in, keep_pin};
use skep_proto::model::stack::{IMAGE_LABEL, stack_of};
use skep_proto::pb::{self, ImageScope};

use super::daemon::{DaemonConnection, is_manager};
use crate::call::Call;
use crate::error::HttpError;
use crate::request::ApiVersion;

/// The last digest that a connection has got for a name, and how far the cluster was searched for it.
///
/// The `docker` command asks for the digest without naming a stack, and then appends it to the name in its
/// spec. Unlike a digest that the user has written, it must give way to the image of the stack.
#[derive(Clone, Debug, Default)]
pub(crate) struct DescribedImage(Arc<Mutex<Option<(String, ImageScope)>>>);

impl DescribedImage {
    /// Records an answer, and returns the one before.
    pub(in crate::endpoint) fn replace(&self, answer: Option<(String, ImageScope)>) -> Option<(String, ImageScope)> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), answer)
    }
}

fn without_registry(image: &str) -> pb::ResolveImageRequest {
    pb::ResolveImageRequest { reference: image.to_owned(), local_only: true, ..Default::default() }
}

/// Returns the digest that a name has in the cluster, without storing anything.
pub(in crate::endpoint) async fn cluster_digest(call: &Call, image: &str, scope: ImageScope) -> Option<String> {
    let daemon = DaemonConnection::open(call).await.ok().filter(|_| is_manager(call))?;
    let request = pb::ResolveImageRequest { dry_run: true, scope: scope.into(), ..without_registry(image) };
    let reply = daemon.local().resolve_image(request).await.ok()?.into_inner();
    reply.is_shared.then_some(reply.content)
}

async fn resolve(
    daemon: DaemonConnection,
    request: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, HttpError> {
    Ok(daemon.local().resolve_image(request).await?.into_inner())
}

fn container(task: Option<&pb::TaskSpec>) -> Option<&pb::ContainerSpec> {
    task?.container.as_ref()
}

/// Replaces a digest that the client has looked up with the one for the stack. Returns the notice about it.
async fn correct_digest(
    call: &Call,
    daemon: &DaemonConnection,
    spec: &mut pb::ServiceSpec,
    before: Option<&pb::ContainerSpec>,
) -> Result<String, HttpError> {
    let pin = |it: &pb::ContainerSpec| digest_in(&it.image_digest).or(digest_in(&it.image)).map(str::to_owned);
    let familiar = |text: &str| ImageReference::parse(text).map(|name| name.familiar()).unwrap_or_default();
    let Some(container) = spec.task.as_mut().and_then(|it| it.container.as_mut()) else { return Ok(String::new()) };
    let described = call.client.described.replace(None).filter(|(digest, _)| pin(container).as_ref() == Some(digest));
    let Some((digest, scope)) = described else { return Ok(String::new()) };
    let name = familiar(&container.image);
    // The client drops `docker.io` from a name, but the label has it as it was written.
    let written = spec.labels.get(IMAGE_LABEL).filter(|it| !it.contains('@') && familiar(it) == name).unwrap_or(&name);
    let request = pb::ResolveImageRequest {
        stack: stack_of(&spec.labels).unwrap_or_default().to_owned(),
        scope: scope.into(),
        local_only: scope == ImageScope::Published || names_registry(written) == names_registry(&name),
        credentials: call.registry_credentials().map(credentials_message),
        dry_run: true,
        ..without_registry(written)
    };
    let reply = resolve(daemon.clone(), request).await?;
    let is_outside = scope == ImageScope::Published && !reply.is_shared;
    let right = if is_outside { Some(digest.as_str()) } else { digest_in(&reply.content) };
    if let Some(old) =
        before.filter(|it| familiar(&it.image) == name && (right.is_none() || pin(it).as_deref() == right))
    {
        container.image.clone_from(&old.image);
        container.image_digest.clone_from(&old.image_digest);
    } else if right != Some(&digest) {
        container.image = right.map_or_else(|| written.clone(), |right| format!("{name}@{right}"));
        container.image_digest.clear();
    }
    Ok(reply.notice)
}

/// What [`pin_images`] has learned.
#[derive(Default)]
pub(super) struct ImageFindings {
    pub(super) warnings: Vec<String>,
    pub(super) volumes: pb::ImageVolumes,
}

/// Pins the images of a task spec that replaces `old`, and returns warnings. From API version 1.30 on,
/// the client asks the registry itself.
///
/// # Errors
/// If an image of a node cannot be copied to a second node.
pub(super) async fn pin_images(
    call: &Call,
    daemon: &DaemonConnection,
    spec: &mut pb::ServiceSpec,
    old: Option<&pb::TaskSpec>,
) -> Result<ImageFindings, HttpError> {
    if !call.client.has_role(ApiRole::Deployer) {
        return Ok(ImageFindings::default());
    }
    let before = container(old);
    let mut warnings = vec![correct_digest(call, daemon, spec, before).await?];
    let Some(sent) = container(spec.task.as_ref()).cloned() else { return Ok(ImageFindings::default()) };
    let is_new = before.is_none_or(|before| before.image != sent.image);
    // A client that sends no digest expects that a forced update uses the newest image with the name.
    let follows_name = !sent.image.contains('@') && !sent.image_digest.contains('@');
    let is_forced = old.zip(spec.task.as_ref()).is_some_and(|(old, new)| old.force_update != new.force_update);
    let images = if is_new || (follows_name && is_forced) { PinnedImages::All } else { PinnedImages::Others };
    if follows_name && images == PinnedImages::Others {
        let stack = stack_of(&spec.labels).unwrap_or_default().to_owned();
        let request = pb::ResolveImageRequest { dry_run: true, stack, ..without_registry(&sent.image) };
        if resolve(daemon.clone(), request).await.is_ok_and(|it| it.is_shared && it.content != sent.image_digest) {
            let name = &sent.image;
            warnings
                .push(format!("the tasks may not run the newest image named {name}; update the service with --force"));
        }
    }
    // An unchanged container keeps its tasks.
    if before != Some(&sent) || is_forced {
        let asks_registry = is_new && call.version < ApiVersion(1, 30);
        let lookup = |asked| look_up(call, daemon, (&sent, asks_registry), asked);
        warnings.extend(client::pin_images(vec![(&mut *spec, images)], lookup).await?);
        for name in spec.task.iter_mut().flat_map(|it| &mut it.container).flat_map(|it| it.unpinned_images_mut()) {
            keep_pin(name, before.into_iter().flat_map(pb::ContainerSpec::other_images));
        }
    }
    let mut volumes = pb::ImageVolumes::default();
    if before != container(spec.task.as_ref()) || is_forced {
        let credentials = call.registry_credentials().map(credentials_message);
        let request =
            pb::ListImageVolumesRequest { credentials, asks_registry: is_new, ..spec.image_volumes_request() };
        if let Ok(reply) = daemon.local().list_image_volumes(request).await {
            volumes = reply.into_inner();
        }
    }
    warnings.retain(|warning| !warning.is_empty());
    Ok(ImageFindings { warnings, volumes })
}

/// Resolves one image of the container `sent`. `asks_registry` concerns only the container's own image.
async fn look_up(
    call: &Call,
    daemon: &DaemonConnection,
    (sent, asks_registry): (&pb::ContainerSpec, bool),
    mut asked: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, HttpError> {
    let registry = |image: &str| ImageReference::parse(image).ok().map(|name| name.registry().to_owned());
    if registry(&asked.reference) == registry(&sent.image) {
        asked.credentials = call.registry_credentials().map(credentials_message);
    }
    let local_only = asked.reference == sent.image && !asks_registry;
    let mut reply = resolve(daemon.clone(), pb::ResolveImageRequest { local_only, ..asked }).await?;
    // The client has chosen not to pin the image of a registry.
    if local_only && !reply.is_shared && !sent.image.contains('@') {
        reply.content.clone_from(&sent.image_digest);
    }
    Ok(reply)
}

fn credentials_message(credentials: Credentials) -> pb::RegistryCredentials {
    match credentials {
        Credentials::Password { username, password } => {
            pb::RegistryCredentials { username, password, ..Default::default() }
        }
        Credentials::IdentityToken(identity_token) => pb::RegistryCredentials { identity_token, ..Default::default() },
    }
}
