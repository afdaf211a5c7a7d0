//! Pins the images of services. The daemon copies an image that no registry has to other nodes.

use skep_image::registry::Credentials;
use skep_proto::model::ApiRole;
use skep_proto::pb::{self, ImageScope};

use super::daemon::{DaemonConnection, is_manager};
use crate::call::Call;
use crate::error::HttpError;
use crate::request::ApiVersion;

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
) -> Result<Vec<String>, HttpError> {
    let Some(pb::TaskSpec { container: Some(container), force_update, .. }) =
        spec.task.as_mut().filter(|_| call.client.has_role(ApiRole::Deployer))
    else {
        return Ok(Vec::new());
    };
    let resolve =
        |request| async move { Ok::<_, HttpError>(daemon.local().resolve_image(request).await?.into_inner()) };
    let (before, mut warnings) = (old.and_then(|old| old.container.as_ref()), Vec::new());
    let is_new = before.is_none_or(|before| before.image != container.image);
    // A client that sends no digest expects that a forced update uses the newest image with the name.
    let follows_name = !container.image.contains('@') && !container.image_digest.contains('@');
    let is_forced = old.is_some_and(|old| old.force_update != *force_update);
    if is_new || follows_name {
        let (local_only, dry_run) = (!is_new || call.version >= ApiVersion(1, 30), !is_new && !is_forced);
        let credentials = call.registry_credentials().map(credentials_message);
        let reply =
            resolve(pb::ResolveImageRequest { local_only, dry_run, credentials, ..without_registry(&container.image) })
                .await?;
        if !dry_run {
            warnings.push(reply.warning);
            if reply.is_shared || !local_only || container.image.contains('@') {
                container.image_digest = reply.content;
            }
        } else if reply.is_shared && reply.content != container.image_digest {
            warnings.push(format!(
                "the tasks may not run the newest image named {}; update the service with --force",
                container.image
            ));
        }
    }
    // An unchanged container keeps its tasks.
    if before != Some(&*container) {
        for name in container.unpinned_images_mut() {
            let reply = resolve(without_registry(name)).await?;
            if reply.is_shared {
                *name = format!("{name}@{}", reply.content);
            }
            warnings.push(reply.warning);
        }
    }
    if before != Some(&*container) || is_forced {
        let credentials = call.registry_credentials().map(credentials_message);
        let request =
            pb::ListImageVolumesRequest { credentials, asks_registry: is_new, ..spec.image_volumes_request() };
        if let Ok(reply) = daemon.local().list_image_volumes(request).await {
            warnings.extend(spec.image_volume_warnings(&reply.get_ref().paths));
        }
    }
    warnings.retain(|warning| !warning.is_empty());
    Ok(warnings)
}

fn credentials_message(credentials: Credentials) -> pb::RegistryCredentials {
    match credentials {
        Credentials::Password { username, password } => {
            pb::RegistryCredentials { username, password, ..Default::default() }
        }
        Credentials::IdentityToken(identity_token) => pb::RegistryCredentials { identity_token, ..Default::default() },
    }
}
