//! Pins the name of an image for a spec. An image that no registry has is stored in the cluster.

use http::HeaderMap;
use http::header::AUTHORIZATION;
use skep_image::registry::Credentials;
use skep_image::{ImageError, ImageStore, OwnImage, parse_reference};
use skep_proto::model::image::TOKEN_BUILD_PREFIX;
use skep_proto::pb::{self, ImageScope};
use tonic::Status;

use super::ClusterRegistry;
use crate::grpc::local::LocalService;
use crate::grpc::registry::{credentials, resolve as resolve_outside};
use crate::grpc::status::image_status;

/// Asks the leader for an image that comes before the registry in the name, then that registry, and then
/// the leader for any other image.
pub(crate) async fn resolve(
    local: &LocalService,
    headers: &HeaderMap,
    request: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, Status> {
    let cluster = ClusterRegistry::open(local, headers).await;
    if !request.image_id.is_empty() {
        return publish(local, cluster, request).await;
    }
    let images = local.runtime.images();
    let name = parse_reference(&request.reference).ok().filter(|name| !images.is_builtin_name(name));
    let Some((name, cluster)) = name.zip(cluster) else { return Ok(resolve_outside(&local.registries, request).await) };
    let own = images.own_image(request.reference.split('@').next().unwrap_or_default());
    if own.as_ref().is_some_and(|image| !image.can_export) {
        let warning = format!("other nodes cannot get {name}, because an old version has stored it; load it again");
        return Ok(pb::ResolveImageReply { warning, ..resolve_outside(&local.registries, request).await });
    }
    let token_build = images.own_image(&format!("{TOKEN_BUILD_PREFIX}{}", name.familiar()));
    let asked = pb::ShareImageRequest {
        local: own.as_ref().map(|image| node_image(images, image)),
        token_build: token_build.as_ref().map(|image| node_image(images, image)),
        ..question(&cluster, &request)
    };
    let scope = if own.is_some() { asked.scope } else { ImageScope::Published.into() };
    let first = pb::ShareImageRequest { scope, precedes_registry: true, ..asked.clone() };
    let early = cluster.client().share_image(first).await?.into_inner();
    if !early.digest.is_empty() {
        return Ok(reply(early));
    }
    let login = request.credentials.map(credentials);
    let outside = local.registries.pin_in_registry(&name, login.as_ref(), !request.local_only).await;
    if headers.contains_key(AUTHORIZATION) {
        let pinned = if name.digest().is_some() { &request.reference } else { &outside.content };
        confirm_public(local, &cluster, pinned, login.as_ref()).await?;
    }
    let searches_on = outside.content.is_empty() && asked.scope() != ImageScope::Published;
    let mut found = reply(if searches_on { cluster.client().share_image(asked).await?.into_inner() } else { early });
    if let Some(why) = outside.failure.as_ref().filter(|_| found.is_shared && !found.notice.is_empty()) {
        found.notice += &format!(" ({why})");
    }
    if !found.is_shared && found.warning.is_empty() {
        let pinned = outside.explained(&request.reference);
        found.content = pinned.content;
        found.warning = pinned.warning.unwrap_or_default();
        if let Some(OwnImage { id, .. }) = own.filter(|_| !found.hides_local && !found.content.is_empty()) {
            found.notice = format!(
                "{name} means the image of its registry; to use the one of this node, push it, or write {name}@{id}"
            );
        }
    }
    Ok(found)
}

fn question(cluster: &ClusterRegistry, request: &pb::ResolveImageRequest) -> pb::ShareImageRequest {
    let scope = match request.scope() {
        ImageScope::Unspecified if request.local_only => ImageScope::Managers,
        ImageScope::Unspecified => ImageScope::Nodes,
        scope => scope,
    };
    pb::ShareImageRequest {
        reference: request.reference.clone(),
        node: cluster.node.clone(),
        scope: scope.into(),
        dry_run: request.dry_run,
        stack: request.stack.clone(),
        prefers_build: request.prefers_build,
        ..Default::default()
    }
}

fn node_image(images: &ImageStore, image: &OwnImage) -> pb::NodeImage {
    pb::NodeImage { id: image.id.to_string(), named_at: image.named_ms, is_loaded: images.is_loaded(&image.id) }
}

/// Lets a token use the image of a registry, although another stack has pushed a copy of it. Any server
/// could claim a digest, so the registry must send the manifest.
async fn confirm_public(
    local: &LocalService,
    cluster: &ClusterRegistry,
    pinned: &str,
    login: Option<&Credentials>,
) -> Result<(), Status> {
    let Ok(name) = parse_reference(pinned) else { return Ok(()) };
    let scope = ImageScope::Published.into();
    let request = pb::ResolveImageRequest { reference: pinned.to_owned(), scope, dry_run: true, ..Default::default() };
    let asked = question(cluster, &request);
    if cluster.client().share_image(asked.clone()).await?.into_inner().is_withheld
        && Box::pin(local.registries.has_manifest(&name, login)).await
    {
        cluster.client().share_image(pb::ShareImageRequest { is_public: true, ..asked }).await?;
    }
    Ok(())
}

/// Stores the build or the files of a stack in the cluster.
async fn publish(
    local: &LocalService,
    cluster: Option<ClusterRegistry>,
    request: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, Status> {
    parse_reference(&request.reference).map_err(|error| image_status(&error))?;
    let cluster = cluster
        .ok_or_else(|| Status::failed_precondition("failed to publish the image: this node is not a manager"))?;
    let image = node_image(local.runtime.images(), &published_image(local, &cluster, &request.image_id).await?);
    let asked = pb::ShareImageRequest { local: Some(image), publishes: true, ..question(&cluster, &request) };
    Ok(reply(cluster.client().share_image(asked).await?.into_inner()))
}

/// Returns the image with this id, if the client may read a repository in which this node has it.
/// Otherwise a token could read the image of another stack by publishing its id.
async fn published_image(local: &LocalService, cluster: &ClusterRegistry, id: &str) -> Result<OwnImage, Status> {
    let (images, wanted) = (local.runtime.images().clone(), id.to_owned());
    let found = crate::grpc::image::blocking(move || {
        let image = images.get(&wanted)?;
        Ok((images.own_image(&image.id).ok_or(ImageError::NotFound { reference: wanted })?, image.references))
    });
    let (image, mut names) = found.await?;
    names.extend(local.runtime.images().lost_name(&image.id));
    for name in names.iter().filter_map(|name| parse_reference(name.trim_start_matches(TOKEN_BUILD_PREFIX)).ok()) {
        if cluster.check_access(&name.repository()).await.is_ok() {
            return Ok(image);
        }
    }
    cluster.check_access(&image.id.to_string()).await.map(|()| image)
}

fn reply(shared: pb::ShareImageReply) -> pb::ResolveImageReply {
    let pb::ShareImageReply { digest, warnings, notice, hides_local, .. } = shared;
    let is_shared = !digest.is_empty();
    pb::ResolveImageReply { content: digest, warning: warnings.join("; "), is_shared, notice, hides_local }
}
