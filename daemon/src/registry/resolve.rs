//! Pins the name of an image for a spec. An image that no registry has is stored in the cluster.

use http::HeaderMap;
use skep_image::{ImageError, OwnImage, parse_reference};
use skep_proto::pb::{self, ImageScope};
use tonic::{Code, Status};

use super::ClusterRegistry;
use crate::grpc::local::LocalService;
use crate::grpc::registry::resolve as resolve_outside;
use crate::grpc::status::image_status;

/// Looks for the image in this order: on this node and under the names that were published in the
/// cluster, in the registry of its name, and on the other nodes.
pub(crate) async fn resolve(
    local: &LocalService,
    headers: &HeaderMap,
    request: pb::ResolveImageRequest,
) -> Result<pb::ResolveImageReply, Status> {
    let (images, publishes) = (local.runtime.images(), !request.image_id.is_empty());
    let (name, cluster) = match (parse_reference(&request.reference), ClusterRegistry::open(local, headers).await) {
        (Ok(name), Some(cluster)) if publishes || !images.is_builtin_name(&name) => (name, cluster),
        (Err(error), _) if publishes => return Err(image_status(&error)),
        _ if publishes => {
            return Err(Status::failed_precondition("failed to publish the image: this node is not a manager"));
        }
        _ => return Ok(resolve_outside(&local.registries, request).await),
    };
    let own = match publishes {
        true => Some(published_image(local, &cluster, &request.image_id).await?),
        false => images.own_image(request.reference.split('@').next().unwrap_or_default()),
    };
    if own.as_ref().is_some_and(|image| !image.can_export) && !publishes {
        let warning = format!("other nodes cannot get {name}, because an old version has stored it; load it again");
        return Ok(pb::ResolveImageReply { warning, ..resolve_outside(&local.registries, request).await });
    }
    let scope = match request.scope() {
        ImageScope::Unspecified if request.local_only => ImageScope::Managers,
        ImageScope::Unspecified => ImageScope::Nodes,
        scope => scope,
    };
    let first = if own.is_some() { scope } else { ImageScope::Published };
    let mut asked = pb::ShareImageRequest {
        reference: request.reference.clone(),
        node: cluster.node.clone(),
        local: own.map(|image| pb::NodeImage { id: image.id.to_string(), named_at: image.named_ms }),
        scope: first.into(),
        dry_run: request.dry_run,
        publishes,
    };
    let shared = share(&cluster, asked.clone()).await?;
    if shared.is_shared {
        return Ok(shared);
    }
    let outside = resolve_outside(&local.registries, request).await;
    if !outside.content.is_empty() || first == scope {
        return Ok(outside);
    }
    asked.set_scope(scope);
    let shared = share(&cluster, asked).await?;
    Ok(if shared.is_shared || !shared.warning.is_empty() { shared } else { outside })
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
    for name in names.iter().filter_map(|name| parse_reference(name).ok()) {
        if cluster.check_access(&name.repository()).await.is_ok() {
            return Ok(image);
        }
    }
    cluster.check_access(&image.id.to_string()).await.map(|()| image)
}

async fn share(cluster: &ClusterRegistry, request: pb::ShareImageRequest) -> Result<pb::ResolveImageReply, Status> {
    let publishes = request.publishes;
    let pb::ShareImageReply { digest, warnings } = match cluster.client().share_image(request).await {
        // The leader has an older version.
        Err(status) if status.code() == Code::Unimplemented && !publishes => pb::ShareImageReply::default(),
        reply => reply?.into_inner(),
    };
    Ok(pb::ResolveImageReply { is_shared: !digest.is_empty(), content: digest, warning: warnings.join("; ") })
}
