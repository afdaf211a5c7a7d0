//! Brings the blobs of an image to two nodes.

use std::time::Duration;

use skep_proto::model::{NodeId, NodeRole, ObjectId};
use skep_proto::pb;
use tokio::time::{sleep, timeout};

use super::ImageService;
use super::orders::explain;
use crate::images::{ClusterImageError, records};
use skep_manager_state::store::CallStore;
use skep_manager_state::sys;
use skep_manager_swarm::data::explain::name_of;

/// After this many nodes have failed to store an image, no further node is asked.
const FAILURES_MAX: usize = 6;

/// How long a call waits for nodes that are not down, but accept no orders. They are connecting to a
/// new leader, restarting, or of an older version.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);

/// The result of an attempt to store an image.
#[derive(Debug, Default)]
pub(super) struct ImageCopies {
    pub(super) holders: Vec<NodeId>,
    /// Why other nodes do not store it.
    pub(super) failures: Vec<String>,
}

impl ImageService {
    /// Waits a limited time until `node` and enough others accept orders.
    pub(super) async fn until_listening(&self, node: NodeId) {
        let is_ready = || {
            let listening = self.listening();
            listening.contains(&node) && listening.len() >= records::copies_wanted(&self.store.read())
        };
        let waiting = async {
            while !is_ready() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        drop(timeout(CONNECT_TIME_MAX, waiting).await);
    }

    /// Asks nodes to store the blobs until `copies` has two holders: first `sources`, which probably
    /// have them, then the nodes in `preferred`, then managers, which usually stay longest.
    pub(super) async fn copy(
        &self,
        parts: &pb::ImageParts,
        sources: &[NodeId],
        preferred: &[NodeId],
        copies: &mut ImageCopies,
    ) {
        let (mut nodes, chance) = (self.listening(), sys::random_bits());
        {
            let state = self.store.read();
            nodes.retain(|id| records::is_live(&state, *id) && !copies.holders.contains(id));
            nodes.sort_by_cached_key(|id| {
                let is_worker = state.node(*id).is_none_or(|node| node.role == NodeRole::Worker);
                let position = sources.iter().position(|source| source == id).unwrap_or(usize::MAX);
                (position, !preferred.contains(id), is_worker, id.bits() ^ chance)
            });
        }
        for node in nodes {
            if copies.holders.len() >= records::COPIES || copies.failures.len() >= FAILURES_MAX {
                return;
            }
            let places = records::places(&self.store.read(), parts.clone(), &[sources, &copies.holders].concat(), node);
            match self.keep_on(node, places).await.map_err(explain) {
                Ok(()) => {
                    self.board.lock().confirmed.insert((node, parts.digest.clone()), sys::now());
                    copies.holders.push(node);
                }
                Err(reason) => copies.failures.push(format!("node {}: {reason}", name_of(&self.store.read(), node))),
            }
        }
    }

    /// Stores an image, whose holders so far are the nodes that have its blobs. Returns a warning if
    /// the other nodes are down.
    pub(super) async fn keep(
        &self,
        store: &CallStore,
        mut image: pb::ImageContent,
        preferred: &[NodeId],
    ) -> Result<Option<String>, ClusterImageError> {
        let known = records::pinned(&self.store.read(), image.digest()).cloned().unwrap_or_default();
        let sources: Vec<NodeId> = known.holder_ids().chain(image.holder_ids()).collect();
        let parts = self.board.lock().protect(&image);
        let mut copies = ImageCopies::default();
        self.copy(&parts, &sources, preferred, &mut copies).await;
        let (name, count) = (image.repository.clone(), copies.holders.len());
        if count < records::copies_wanted(&self.store.read()) {
            let silent = "the other nodes do not answer; see `skep node ls`";
            let reason = copies.failures.pop().unwrap_or_else(|| silent.to_owned());
            return Err(ClusterImageError::Copies { name, reason });
        }
        image.stored_at = sys::now().0;
        records::set_holders(&self.store.read(), &mut image, copies.holders);
        self.write(store, |state| Ok(records::put(state, image.clone(), ObjectId::new(sys::random_id())))).await?;
        let is_short = count < self.store.read().nodes().filter(|node| !node.has_left()).take(records::COPIES).count();
        Ok(is_short.then(|| format!("only one node that is up stores {name}; the next node that connects gets a copy")))
    }
}
