//! Answers the calls of daemons and users.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use skep_image_reference::{ImageReference, is_digest};
use skep_proto::model::image::TOKEN_BUILD_PREFIX;
use skep_proto::model::{NodeId, NodeRole};
use skep_proto::pb::cluster_images_server::ClusterImages;
use skep_proto::pb::{self, ImageOrigin};
use tonic::{Request, Response, Status};

use super::ImageService;
use crate::images::meaning::{NameLookup, NamedImage};
use crate::images::owners::ImageUser;
use crate::images::{ClusterImageError, records, removal};
use skep_manager_state::limits::IMAGE_COPY_TIME_MAX;
use skep_manager_state::store::CallStore;
use skep_manager_state::sys;
use skep_manager_swarm::data::explain::name_of;

/// A search for a name ignores the nodes that have not answered after this time.
const FIND_TIME_MAX: Duration = Duration::from_secs(2);

/// A removal waits this long for the nodes to free the space. A slower node does so by itself.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(10);

type RpcResult<T> = Result<Response<T>, Status>;

impl ImageService {
    fn admit<T>(&self, request: Request<T>) -> Result<(CallStore, T), Status> {
        self.store.require_manager(&request)?;
        Ok((self.store.for_call(&request)?, request.into_inner()))
    }

    async fn find_on(&self, node: NodeId, name: String) -> Option<pb::NodeImage> {
        let request = pb::RefRequest { r#ref: name };
        let asking = self.links.ask(node, FIND_TIME_MAX, |mut it| async move { it.find_image(request).await });
        let image = asking.await.ok().filter(|image| is_digest(&image.id))?;
        Some(pb::NodeImage { named_at: image.named_at.min(sys::now().0), ..image })
    }

    /// Returns the tags and the images of nodes that have a name.
    async fn search(
        &self,
        stacks: &[String],
        request: &pb::ShareImageRequest,
        name: &ImageReference,
        asking: NodeId,
    ) -> Vec<NamedImage> {
        let mut found = {
            let state = self.store.read();
            let lookup = NameLookup { user: ImageUser { state: &state, stacks }, request, name, asking };
            let found = lookup.at_hand();
            if !lookup.is_open(&found) {
                return found;
            }
            found
        };
        let mut nodes = self.listening();
        nodes.retain(|node| *node != asking);
        let asked = nodes.into_iter().map(|node| async move {
            // Tokens build only on managers.
            let is_manager = self.store.read().node(node).is_some_and(|it| it.role == NodeRole::Manager);
            let token_name = is_manager.then(|| format!("{TOKEN_BUILD_PREFIX}{}", name.familiar()));
            let token_build = async { self.find_on(node, token_name?).await };
            let (plain, token_build) = tokio::join!(self.find_on(node, name.familiar()), token_build);
            let state = self.store.read();
            NameLookup { user: ImageUser { state: &state, stacks }, request, name, asking }.on_node(
                node,
                plain,
                token_build,
            )
        });
        found.extend(join_all(asked).await.into_iter().flatten());
        found
    }

    async fn share(
        &self,
        store: &CallStore,
        request: &pb::ShareImageRequest,
    ) -> Result<pb::ShareImageReply, ClusterImageError> {
        let stacks = &store.caller_rights().stacks;
        let name = &ImageReference::parse(&request.reference)?;
        let asking = NodeId::from_bytes(&request.node)?;
        if request.publishes {
            return self.publish(store, request, name, asking).await;
        }
        if let Some(digest) = name.digest().filter(|_| request.is_public) {
            return self
                .write(store, |state| Ok(records::mark_public(state, digest)))
                .await
                .map(|()| Default::default());
        }
        let found = self.search(stacks, request, name, asking).await;
        let (chosen, mut reply) =
            NameLookup { user: ImageUser { state: &self.store.read(), stacks }, request, name, asking }
                .decide(&found)?;
        let Some(NamedImage { candidate, name, .. }) = chosen.filter(|_| !request.dry_run) else { return Ok(reply) };
        let owners =
            found.iter().filter(|it| it.candidate.digest == candidate.digest).filter_map(|it| it.candidate.node);
        let owners: Vec<NodeId> = candidate.node.into_iter().chain(owners).collect();
        self.until_listening(owners.first().copied().unwrap_or(asking)).await;
        let mut image = self.blobs_of(&candidate.digest, owners.first().copied()).await?;
        image.repository = candidate.repository;
        if candidate.node.is_some() {
            // Below feature level 5, only the origin shows that the tag is not for all stacks.
            let origin = if name.by_token { ImageOrigin::Build.into() } else { candidate.tag.origin };
            image.tags.insert(name.tag.clone(), pb::ImageTag { origin, ..candidate.tag });
            image.is_published = name.by_token;
            image.names.push(name);
        }
        // A worker of a release takes no orders, but its user may have loaded the image there too.
        let may_have_second = || !owners.is_empty() && self.listening().len() < records::COPIES;
        reply.warnings.extend(match self.keep(store, image, &owners).await {
            Err(error @ ClusterImageError::Copies { .. }) if may_have_second() => {
                Some(format!("only nodes that have the image can run it, because the swarm has failed to {error}"))
            }
            kept => kept?,
        });
        Ok(reply)
    }

    /// Stores the build of a stack.
    async fn publish(
        &self,
        store: &CallStore,
        request: &pb::ShareImageRequest,
        name: &ImageReference,
        asking: NodeId,
    ) -> Result<pb::ShareImageReply, ClusterImageError> {
        let stacks = &store.caller_rights().stacks;
        let digest = request.local.clone().unwrap_or_default().id;
        let mut reply = pb::ShareImageReply { digest, ..Default::default() };
        if request.dry_run {
            return Ok(reply);
        }
        let source = pb::ImageTag { origin: ImageOrigin::Build.into(), named_at: sys::now().0 };
        let built = pb::ImageName { tag: name.tag().to_owned(), source: Some(source), ..Default::default() };
        let names = ImageUser { state: &self.store.read(), stacks }.own_names(&request.stack, &built);
        self.until_listening(asking).await;
        let image = pb::ImageContent {
            repository: name.repository(),
            tags: [(built.tag, source)].into(),
            names,
            is_published: true,
            ..self.blobs_of(&reply.digest, Some(asking)).await?
        };
        reply.warnings.extend(self.keep(store, image, &[asking]).await?);
        Ok(reply)
    }

    /// Removes a tag or images, and lets the nodes free their space.
    async fn remove(&self, store: &CallStore, wanted: &pb::ImageSelector) -> Result<(), ClusterImageError> {
        let stacks = &store.caller_rights().stacks;
        let mut sweep = None;
        let written = self.write(store, |state| {
            let removal = removal::plan(ImageUser { state, stacks }, wanted)?;
            sweep = match wanted.repository.as_str() {
                "" => Some(pb::BlobSweep::default()),
                _ if removal.blobs.is_empty() => None,
                _ => Some(pb::BlobSweep { blobs: Vec::from_iter(removal.blobs) }),
            };
            Ok(removal.changes)
        });
        written.await?;
        if let Some(sweep) = sweep {
            self.sweep(sweep).await;
        }
        Ok(())
    }

    /// Lets the nodes free the blobs of removed images.
    pub(super) async fn sweep(&self, sweep: pb::BlobSweep) {
        let order = |node| {
            let sweep = sweep.clone();
            self.links.ask(node, SWEEP_TIME_MAX, |mut it| async move { it.sweep_blobs(sweep).await })
        };
        join_all(self.listening().into_iter().map(order)).await;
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
        let request = pb::RefRequest { r#ref: digest.to_owned() };
        let asking = self.links.ask(owner, IMAGE_COPY_TIME_MAX, |mut it| async move { it.export_image(request).await });
        let parts = records::checked(Some(asking.await.map_err(|failure| self.failed_on(owner, failure))?))?;
        let parts = pb::ImageParts { image_id: digest.to_owned(), manifests: vec![parts.digest.clone()], ..parts };
        Ok(pb::ImageContent { parts: Some(parts), holders: vec![owner.to_bytes()], ..Default::default() })
    }

    async fn push(&self, store: &CallStore, request: pb::PushImageRequest) -> Result<(), ClusterImageError> {
        let stacks = &store.caller_rights().stacks;
        let pb::PushImageRequest { repository, tag, parts, node, host, subject, is_foreign_host } = request;
        ImageReference::parse(&repository)?;
        self.until_listening(NodeId::from_bytes(&node)?).await;
        let pushed = pb::ImageTag { origin: ImageOrigin::Push.into(), named_at: sys::now().0 };
        let mut name = pb::ImageName { tag: tag.clone(), source: Some(pushed), ..Default::default() };
        let mut hosts = Vec::new();
        // The client chooses the host. A limited token must not take the name of another registry from others.
        if is_foreign_host && !stacks.is_empty() {
            name.host = host;
        } else {
            hosts.push(host);
        }
        let names = ImageUser { state: &self.store.read(), stacks }.own_names("", &name);
        let image = pb::ImageContent {
            repository,
            parts: Some(records::checked(parts)?),
            tags: (!tag.is_empty()).then_some((tag, pushed)).into_iter().collect(),
            holders: vec![node],
            is_published: true,
            hosts,
            names,
            subject,
            ..Default::default()
        };
        self.keep(store, image, &[]).await.map(drop)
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
        self.keep_on(node, places).await.map_err(|failure| self.failed_on(node, failure))
    }
}

#[tonic::async_trait]
impl ClusterImages for ImageService {
    type ListClusterImagesStream = BoxStream<'static, Result<pb::ClusterImageEntry, Status>>;

    async fn list_cluster_images(
        &self,
        request: Request<pb::ImageSelector>,
    ) -> RpcResult<Self::ListClusterImagesStream> {
        let (_, wanted) = self.admit(request)?;
        let state = self.store.read();
        let entries = records::selected(&state, &wanted).into_iter().map(|(_, image)| {
            let nodes = records::live_holders(&state, image).into_iter().map(|id| name_of(&state, id));
            pb::ClusterImageEntry { image: Some(image.clone()), nodes: nodes.collect() }
        });
        Ok(Response::new(stream::iter(entries.collect::<Vec<_>>()).map(Ok).boxed()))
    }

    async fn remove_cluster_image(&self, request: Request<pb::ImageSelector>) -> RpcResult<pb::ImageDone> {
        let (store, request) = self.admit(request)?;
        self.remove(&store, &request).await?;
        Ok(Response::new(pb::ImageDone {}))
    }

    async fn share_image(&self, request: Request<pb::ShareImageRequest>) -> RpcResult<pb::ShareImageReply> {
        let (store, request) = self.admit(request)?;
        Ok(Response::new(self.share(&store, &request).await?))
    }

    async fn push_image(&self, request: Request<pb::PushImageRequest>) -> RpcResult<pb::ImageDone> {
        let (store, request) = self.admit(request)?;
        self.push(&store, request).await?;
        Ok(Response::new(pb::ImageDone {}))
    }

    async fn get_blob_copy(&self, request: Request<pb::BlobCopyRequest>) -> RpcResult<pb::ImageDone> {
        let (_, request) = self.admit(request)?;
        self.copy_blob(request).await?;
        Ok(Response::new(pb::ImageDone {}))
    }
}
