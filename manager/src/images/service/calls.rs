//! Answers the calls of daemons and users.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use skep_image_reference::{ImageReference, is_digest};
use skep_proto::model::NodeId;
use skep_proto::pb::cluster_images_server::ClusterImages;
use skep_proto::pb::image_order::Order;
use skep_proto::pb::{self, ImageOrigin, ImageScope};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::ImageService;
use crate::caller::Caller;
use crate::images::choice::{self, ImageCandidate};
use crate::images::{ClusterImageError, records};
use crate::{feature, sys};

/// A search for a name ignores the nodes that have not answered after this time.
const FIND_TIME_MAX: Duration = Duration::from_secs(2);

impl ImageService {
    fn admit<T>(&self, request: Request<T>) -> Result<T, Status> {
        Caller::of(request.extensions()).require_manager(&self.store.read())?;
        Ok(request.into_inner())
    }

    fn has_level(&self) -> bool {
        self.store.read().feature_level() >= feature::LOCAL_DATA
    }

    /// Returns the tags and the images of nodes that have a name.
    async fn candidates(
        &self,
        name: &ImageReference,
        asking: NodeId,
        request: &pb::ShareImageRequest,
    ) -> Vec<ImageCandidate> {
        let (mut found, local) = {
            let state = self.store.read();
            let local = request.local.clone().map(|image| ImageCandidate::on_node(&state, name, asking, image));
            if request.publishes {
                let tag = pb::ImageTag { origin: ImageOrigin::Build.into(), named_at: sys::now().0 };
                return Vec::from_iter(local.map(|local| ImageCandidate { tag, ..local }));
            }
            let stored = choice::stored(&state, name);
            let is_published = stored.iter().any(|it| it.hides_registry() || name.digest().is_some());
            let is_foreign = || local.is_none() && choice::is_from_registry(&state, name);
            if !is_published && (request.scope() == ImageScope::Published || is_foreign()) {
                return Vec::new();
            }
            (stored, local)
        };
        found.extend(local);
        let mut nodes = self.board.lock().listening();
        nodes.retain(|node| *node != asking);
        let asked = nodes.into_iter().map(|node| async move {
            let answer = timeout(FIND_TIME_MAX, self.order(node, Order::Find(name.familiar()))).await.ok()?.ok()?;
            let mut image = answer.found.filter(|image| is_digest(&image.id))?;
            image.named_at = image.named_at.min(sys::now().0);
            Some(ImageCandidate::on_node(&self.store.read(), name, node, image))
        });
        found.extend(join_all(asked).await.into_iter().flatten());
        let are_workers = found.iter().all(|it| it.tag.origin() == ImageOrigin::Worker);
        if are_workers && request.scope() != ImageScope::Nodes && name.digest().is_none() {
            found.clear();
        }
        found
    }

    async fn share(&self, request: pb::ShareImageRequest) -> Result<pb::ShareImageReply, ClusterImageError> {
        let (name, asking) = (ImageReference::parse(&request.reference)?, NodeId::from_bytes(&request.node)?);
        if !self.has_level() {
            return if request.publishes { Err(ClusterImageError::Level) } else { Ok(pb::ShareImageReply::default()) };
        }
        let candidates = self.candidates(&name, asking, &request).await;
        let (chosen, warning) = choice::choose(&self.store.read(), &name, asking, &candidates);
        let mut warnings = Vec::from_iter(warning);
        let Some(chosen) = chosen else { return Ok(pb::ShareImageReply { digest: String::new(), warnings }) };
        if !request.dry_run {
            let owners = candidates.iter().filter(|it| it.digest == chosen.digest).filter_map(|it| it.node);
            let owners: Vec<NodeId> = chosen.node.into_iter().chain(owners).collect();
            self.until_listening(owners.first().copied().unwrap_or(asking)).await;
            let image = pb::ImageContent {
                repository: chosen.repository,
                tags: chosen.node.map(|_| (name.tag().to_owned(), chosen.tag)).into_iter().collect(),
                is_published: request.publishes,
                ..self.blobs_of(&chosen.digest, owners.first().copied()).await?
            };
            // A worker of a release takes no orders, but its user may have loaded the image there too.
            let may_have_second = || !owners.is_empty() && self.board.lock().listening().len() < records::COPIES;
            warnings.extend(match self.keep(image, &owners).await {
                Err(error @ ClusterImageError::Copies { .. }) if !request.publishes && may_have_second() => {
                    Some(format!("only nodes that have the image can run it, because the swarm has failed to {error}"))
                }
                kept => kept?,
            });
        }
        Ok(pb::ShareImageReply { digest: chosen.digest, warnings })
    }

    /// Returns the blobs of an image and nodes that have them. If the cluster lacks them, `owner`
    /// creates them from its image.
    async fn blobs_of(&self, digest: &str, owner: Option<NodeId>) -> Result<pb::ImageContent, ClusterImageError> {
        let stored = {
            let state = self.store.read();
            let is_usable = |image: &&_| owner.is_none() || !records::live_holders(&state, image).is_empty();
            records::pinned(&state, digest).filter(is_usable).map(|image| image.parts.clone())
        };
        if let Some(parts) = stored {
            return Ok(pb::ImageContent { parts, ..Default::default() });
        }
        let owner = owner.ok_or_else(|| ClusterImageError::NotFound { name: digest.to_owned() })?;
        let parts = records::checked(self.demand(owner, Order::Export(digest.to_owned())).await?.parts)?;
        let parts = pb::ImageParts { image_id: digest.to_owned(), manifests: vec![parts.digest.clone()], ..parts };
        Ok(pb::ImageContent { parts: Some(parts), holders: vec![owner.to_bytes()], ..Default::default() })
    }

    async fn push(&self, request: pb::PushImageRequest) -> Result<(), ClusterImageError> {
        let pb::PushImageRequest { repository, tag, parts, node, host } = request;
        ImageReference::parse(&repository)?;
        if !self.has_level() {
            return Err(ClusterImageError::Level);
        }
        self.until_listening(NodeId::from_bytes(&node)?).await;
        let pushed = pb::ImageTag { origin: ImageOrigin::Push.into(), named_at: sys::now().0 };
        let image = pb::ImageContent {
            repository,
            parts: Some(records::checked(parts)?),
            tags: (!tag.is_empty()).then_some((tag, pushed)).into_iter().collect(),
            holders: vec![node],
            is_published: true,
            hosts: vec![host],
            ..Default::default()
        };
        self.keep(image, &[]).await.map(drop)
    }

    async fn copy_blob(&self, request: pb::BlobCopyRequest) -> Result<(), ClusterImageError> {
        let (wanted, node) = (request.blob.unwrap_or_default(), NodeId::from_bytes(&request.node)?);
        self.until_listening(node).await;
        let places = {
            let state = self.store.read();
            let images = records::selected(&state, &wanted);
            let size = images.iter().find_map(|(_, image)| image.parts.as_ref()?.blobs.get(&wanted.digest).copied());
            let size = size.ok_or_else(|| ClusterImageError::NotFound { name: wanted.digest.clone() })?;
            let holders: Vec<NodeId> = images.iter().flat_map(|(_, image)| image.holder_ids()).collect();
            let parts = pb::ImageParts { blobs: [(wanted.digest, size)].into(), ..Default::default() };
            records::places(&state, parts, &holders, node)
        };
        self.demand(node, Order::Keep(places)).await.map(drop)
    }
}

#[tonic::async_trait]
impl ClusterImages for ImageService {
    type ListClusterImagesStream = BoxStream<'static, Result<pb::ClusterImageEntry, Status>>;

    async fn list_cluster_images(
        &self,
        request: Request<pb::ImageSelector>,
    ) -> Result<Response<Self::ListClusterImagesStream>, Status> {
        let wanted = self.admit(request)?;
        let state = self.store.read();
        let entries = records::selected(&state, &wanted).into_iter().map(|(_, image)| {
            let nodes = records::live_holders(&state, image).into_iter().map(|id| records::hostname(&state, id));
            pb::ClusterImageEntry { image: Some(image.clone()), nodes: nodes.collect() }
        });
        Ok(Response::new(stream::iter(entries.collect::<Vec<_>>()).map(Ok).boxed()))
    }

    async fn remove_cluster_image(
        &self,
        request: Request<pb::ImageSelector>,
    ) -> Result<Response<pb::ImageDone>, Status> {
        let wanted = self.admit(request)?;
        self.write(|state| records::remove(state, &wanted)).await?;
        Ok(Response::new(pb::ImageDone {}))
    }

    async fn share_image(
        &self,
        request: Request<pb::ShareImageRequest>,
    ) -> Result<Response<pb::ShareImageReply>, Status> {
        Ok(Response::new(self.share(self.admit(request)?).await?))
    }

    async fn push_image(&self, request: Request<pb::PushImageRequest>) -> Result<Response<pb::ImageDone>, Status> {
        self.push(self.admit(request)?).await?;
        Ok(Response::new(pb::ImageDone {}))
    }

    async fn get_blob_copy(&self, request: Request<pb::BlobCopyRequest>) -> Result<Response<pb::ImageDone>, Status> {
        self.copy_blob(self.admit(request)?).await?;
        Ok(Response::new(pb::ImageDone {}))
    }
}
