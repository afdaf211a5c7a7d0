//! Lets nodes keep and send blobs, and answers their calls.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use skep_manager_swarm::spare_images::SpareImages;
use skep_proto::model::{Moment, NodeId, TaskId};
use skep_proto::pb;
use skep_proto::pb::image_agent_server::ImageAgent;
use tonic::{Request, Response, Status};

use super::ImageService;
use crate::images::{ClusterImageError, records, usage};
use skep_manager_state::limits::{IMAGE_COPY_TIME_MAX, IMAGE_REQUEST_PRICE};
use skep_manager_state::net::NodeFailure;
use skep_manager_state::rate_limit::RateLimit;
use skep_manager_state::sys;
use skep_manager_swarm::data::explain::name_of;

/// The copies that are under way, and those that nodes have confirmed.
#[derive(Debug, Default)]
pub(super) struct OrderBoard {
    /// The blobs that each node may request, while the leader waits for it.
    kept: Vec<Weak<(NodeId, pb::ImagePlaces)>>,
    /// The digest of each image whose blobs a node has confirmed, with the time of its last confirmation.
    pub confirmed: BTreeMap<(NodeId, String), Moment>,
    requests: RateLimit<NodeId>,
    /// The images that nodes are getting, and whose holders are not stored yet.
    arriving: Vec<Weak<pb::ImageParts>>,
}

impl OrderBoard {
    /// Keeps all nodes from removing the blobs of an image while the result exists.
    pub(super) fn protect(&mut self, image: &pb::ImageContent) -> Arc<pb::ImageParts> {
        let parts = Arc::new(image.parts.clone().unwrap_or_default());
        self.arriving.retain(|parts| parts.strong_count() > 0);
        self.arriving.push(Arc::downgrade(&parts));
        parts
    }
}

/// Returns the reason for users.
pub(super) fn explain(failure: NodeFailure) -> String {
    if let NodeFailure::Refused(reason) = failure { reason } else { format!("it {failure}") }
}

impl ImageService {
    /// Returns the nodes that take calls.
    pub(super) fn listening(&self) -> Vec<NodeId> {
        self.links.linked().into_keys().collect()
    }

    /// Lets a node get the blobs that it lacks.
    pub(super) async fn keep_on(&self, node: NodeId, places: pb::ImagePlaces) -> Result<(), NodeFailure> {
        let permit = Arc::new((node, places.clone()));
        {
            let kept = &mut self.board.lock().kept;
            kept.retain(|permit| permit.strong_count() > 0);
            kept.push(Arc::downgrade(&permit));
        }
        self.links.ask(node, IMAGE_COPY_TIME_MAX, |mut it| async move { it.keep_blobs(places).await }).await.map(drop)
    }

    pub(super) fn failed_on(&self, node: NodeId, failure: NodeFailure) -> ClusterImageError {
        ClusterImageError::Node { node: name_of(&self.store.read(), node), reason: explain(failure) }
    }

    /// Returns the blobs that a claim permits, and their holders.
    fn claimed(&self, node: NodeId, claim: pb::ImageClaim) -> Result<pb::ImagePlaces, ClusterImageError> {
        if claim.task.is_empty() {
            let is_claimed =
                |places: &pb::ImagePlaces| places.parts.iter().flat_map(|it| it.blobs.keys()).eq(&claim.blobs);
            let kept = Vec::from_iter(self.board.lock().kept.iter().filter_map(Weak::upgrade));
            let found = kept.iter().rfind(|it| it.0 == node && is_claimed(&it.1));
            return found.map(|it| it.1.clone()).ok_or(ClusterImageError::Claim);
        }
        let state = self.store.read();
        let task = state.task(TaskId::from_bytes(&claim.task)?).filter(|task| task.node == Some(node));
        let revision = task.and_then(|task| state.service(task.service)?.revision_of(task));
        let one_off = self.store.one_off_on(node, TaskId::from_bytes(&claim.task)?);
        let revision = revision.or(one_off.as_ref().map(|one_off| one_off.service.current()));
        let mut images = records::used_by(&state, &revision.ok_or(ClusterImageError::Claim)?.task.container);
        images.retain(|image| image.pins().any(|pin| pin == claim.digest));
        let image = images.into_iter().max_by_key(|image| records::live_holders(&state, image).len());
        let image = image.ok_or(ClusterImageError::NotFound { name: claim.digest })?;
        let holders: Vec<NodeId> = image.holder_ids().collect();
        Ok(records::places(&state, image.parts.clone().unwrap_or_default(), &holders, node))
    }

    /// Fails if a node sends too many requests.
    fn count_request(&self, node: NodeId) -> Result<(), ClusterImageError> {
        let is_admitted = self.board.lock().requests.admit(node, sys::now(), IMAGE_REQUEST_PRICE);
        if is_admitted { Ok(()) } else { Err(ClusterImageError::Busy) }
    }

    async fn deliver(&self, node: NodeId, request: pb::BlobsRequest) -> Result<(), ClusterImageError> {
        self.count_request(node)?;
        let places = self.claimed(node, request.claim.unwrap_or_default())?;
        let is_holder = places.holders.iter().any(|holder| holder.node == request.source);
        let address = places.own_address.parse().ok().zip(u16::try_from(request.port).ok()).filter(|_| is_holder);
        let address =
            address.map(|(ip, port)| SocketAddr::new(ip, port).to_string()).ok_or(ClusterImageError::Claim)?;
        let blobs = places.parts.unwrap_or_default().blobs.into_keys().collect();
        let (source, delivery) =
            (NodeId::from_bytes(&request.source)?, pb::BlobDelivery { target: node.to_bytes(), address, blobs });
        let asking = self.links.ask(source, IMAGE_COPY_TIME_MAX, |mut it| async move { it.send_blobs(delivery).await });
        let answer = asking.await.map_err(|failure| self.failed_on(source, failure))?;
        if answer.is_busy { Err(ClusterImageError::Busy) } else { Ok(()) }
    }
}

#[tonic::async_trait]
impl ImageAgent for ImageService {
    type ListKeptImagesStream = BoxStream<'static, Result<pb::ImageParts, Status>>;

    async fn get_image_places(&self, request: Request<pb::ImageClaim>) -> Result<Response<pb::ImagePlaces>, Status> {
        Ok(Response::new(self.claimed(self.store.calling_node(&request)?, request.into_inner())?))
    }

    async fn request_blobs(&self, request: Request<pb::BlobsRequest>) -> Result<Response<pb::ImageDone>, Status> {
        self.deliver(self.store.calling_node(&request)?, request.into_inner()).await?;
        Ok(Response::new(pb::ImageDone {}))
    }

    async fn get_needed_images(
        &self,
        request: Request<pb::NeededImagesRequest>,
    ) -> Result<Response<pb::NeededImages>, Status> {
        let node = self.store.calling_node(&request)?;
        self.count_request(node)?;
        let released = usage::released(&self.store.read(), request.into_inner().builds);
        if !released.is_empty() {
            // A former leader may not know an image, and the node would then remove it.
            self.store.barrier().await.map_err(ClusterImageError::Write)?;
        }
        let state = self.store.read();
        let spares = state.spare_images(node);
        let of_tasks = state.tasks_on(node).filter_map(|task| state.container_spec_of(task)).flat_map(|it| it.images());
        let references: BTreeSet<&str> = of_tasks.chain(spares.iter().map(|(_, name)| *name)).collect();
        let spares = spares
            .iter()
            .map(|(task, name)| pb::SpareImage { task: task.id.to_bytes(), reference: (*name).to_owned() });
        Ok(Response::new(pb::NeededImages {
            references: references.into_iter().map(str::to_owned).collect(),
            released_builds: usage::released(&state, released),
            spares: spares.collect(),
        }))
    }

    async fn list_kept_images(
        &self,
        request: Request<pb::ImageAgentRequest>,
    ) -> Result<Response<Self::ListKeptImagesStream>, Status> {
        let node = self.store.calling_node(&request)?;
        self.count_request(node)?;
        // An image is stored before its protection ends, so this list comes before the state.
        let arriving: Vec<_> = self.board.lock().arriving.iter().filter_map(Weak::upgrade).collect();
        // A former leader may not know an image, and the node would then remove its copy.
        self.store.barrier().await.map_err(ClusterImageError::Write)?;
        let state = self.store.read();
        // While an image lacks a holder, the blobs of any node may be its last copy.
        let kept = records::all(&state).filter(|(_, image)| {
            image.holder_ids().any(|id| id == node) || records::live_holders(&state, image).len() < records::COPIES
        });
        let kept =
            kept.filter_map(|(_, image)| image.parts.clone()).chain(arriving.into_iter().map(Arc::unwrap_or_clone));
        let parts: Vec<_> = kept.chain([Default::default()]).collect();
        Ok(Response::new(stream::iter(parts).map(Ok).boxed()))
    }
}
