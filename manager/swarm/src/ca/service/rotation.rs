//! RPCs that start a root certificate rotation, watch its progress, and abandon nodes (stop waiting
//! for them).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proto::certificate::{MANAGER_OU, WORKER_OU};
use skep_proto::convert::ConvertError;
use skep_proto::model::{Cluster, ClusterSpec, Moment, Node, NodeId, NodeRole, NodeState, Rotation};
use skep_proto::pb;
use skep_proto::pb::authority_server::Authority;
use skep_proto::proof::verify_chain;
use tonic::{Request, Response, Status};

use super::super::certificate::{Root, Subject, cross_sign, sign_for_key};
use super::super::error::CaError;
use super::super::root;
use super::super::run::generate_root;
use super::{current_cluster, write};
use skep_manager_state::caller::validity;
use skep_manager_state::limits::WAITING_NODES_SHOWN_MAX;
use skep_manager_state::store::{CallStore, Change, RotationProgress, State, StoreView};
use skep_manager_state::sys;

/// Maximum time between two progress messages to a caller that watches the rotation.
const REFRESH: Duration = Duration::from_secs(1);

/// The state of a stream of progress messages.
enum WatchPhase {
    First,
    Next,
    Over,
}

/// The gRPC service `Authority`.
#[derive(Clone, Debug)]
pub struct AuthorityService {
    store: StoreView,
}

impl AuthorityService {
    /// Creates the service of a manager.
    pub fn new(store: StoreView) -> Self {
        Self { store }
    }

    /// Starts a root rotation, and cancels an earlier rotation that is still running. Certificates
    /// from the cancelled rotation stay in use until their next renewal.
    pub(super) async fn begin_rotation(
        &self,
        store: &CallStore,
        request: pb::RotateRootRequest,
    ) -> Result<pb::RotationProgress, CaError> {
        let cluster = current_cluster(&self.store)?;
        let (certificate, key) = match (request.certificate.is_empty(), request.key.is_empty()) {
            (true, true) => generate_root()?,
            (false, false) => (with_final_newline(request.certificate), with_final_newline(request.key)),
            _ => return Err(CaError::IncompleteRoot),
        };
        root::check(&certificate, &key, &cluster.root_certificate, sys::now())?;
        let mut after = Cluster::clone(&cluster);
        let mut rotation = new_rotation(&cluster, certificate, key)?;
        rotation.abandoned = self.nodes_to_abandon(&cluster);
        after.rotation = Some(Box::new(rotation));
        if request.certificate_life_ms != 0 {
            after.spec = with_certificate_life(after.spec, request.certificate_life_ms)?;
        }
        check_chain(&after)?;
        write(store, vec![Change::PutCluster(Box::new(after))]).await?;
        tracing::info!("the root certificate is being replaced");
        self.rotation_progress()
    }

    /// Returns the nodes that the new rotation will not wait for. A node is included if an earlier
    /// rotation abandoned it and it is down now.
    fn nodes_to_abandon(&self, cluster: &Cluster) -> BTreeSet<NodeId> {
        let down: Vec<_> = {
            let state = self.store.read();
            state.nodes().filter(|node| node.status.state == NodeState::Down).cloned().collect()
        };
        let is_abandoned =
            |node: &Node| cluster.rotation.as_ref().is_some_and(|rotation| rotation.abandoned.contains(&node.id));
        down.iter()
            .filter(|node| is_abandoned(node) || !is_signed_by(node, &cluster.root_certificate))
            .map(|node| node.id)
            .collect()
    }

    /// Returns a stream that sends the progress now and after each change, until the rotation is
    /// complete.
    pub(super) fn follow_rotation(&self) -> Result<BoxStream<'static, Result<pb::RotationProgress, Status>>, CaError> {
        let (service, watch) = (self.clone(), self.store.watch_rotation_progress());
        current_cluster(&self.store)?;
        let states = stream::unfold((service, watch, WatchPhase::First), |(service, mut watch, phase)| async move {
            match phase {
                WatchPhase::First => {}
                // Poll with a timeout. The end of the rotation shows only in the cluster state, and
                // a state change does not always wake this watcher.
                WatchPhase::Next => drop(tokio::time::timeout(REFRESH, watch.changed()).await),
                WatchPhase::Over => return None,
            }
            watch.mark_unchanged();
            let progress = service.rotation_progress();
            let phase = if progress.as_ref().is_ok_and(|progress| progress.running) {
                WatchPhase::Next
            } else {
                WatchPhase::Over
            };
            Some((progress.map_err(Status::from), (service, watch, phase)))
        });
        Ok(states.boxed())
    }

    /// Abandons nodes, so that the rotation no longer waits for them.
    pub(super) async fn abandon_nodes(
        &self,
        store: &CallStore,
        nodes: &[Vec<u8>],
    ) -> Result<pb::RotationProgress, CaError> {
        let nodes: Result<Vec<NodeId>, _> = nodes.iter().map(|id| NodeId::from_bytes(id)).collect();
        let nodes = nodes.map_err(ConvertError::from)?;
        let mut after = Cluster::clone(&*current_cluster(&self.store)?);
        let rotation = after.rotation.as_mut().ok_or(CaError::NoRotation)?;
        for node in nodes {
            check_abandon(&self.store.read(), node)?;
            rotation.abandoned.insert(node);
        }
        write(store, vec![Change::PutCluster(Box::new(after))]).await?;
        self.rotation_progress()
    }

    fn rotation_progress(&self) -> Result<pb::RotationProgress, CaError> {
        let known = self.store.watch_rotation_progress().borrow().clone().unwrap_or_default();
        let state = self.store.read();
        let cluster = state.cluster().ok_or(CaError::NoCluster)?;
        Ok(progress_reply(&state, cluster, &known))
    }
}

#[tonic::async_trait]
impl Authority for AuthorityService {
    type WatchRotationStream = BoxStream<'static, Result<pb::RotationProgress, Status>>;

    async fn rotate_root(
        &self,
        request: Request<pb::RotateRootRequest>,
    ) -> Result<Response<pb::RotationProgress>, Status> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
        Ok(Response::new(self.begin_rotation(&store, request.into_inner()).await?))
    }

    async fn watch_rotation(
        &self,
        request: Request<pb::WatchRotationRequest>,
    ) -> Result<Response<Self::WatchRotationStream>, Status> {
        self.store.require_manager(&request)?;
        Ok(Response::new(self.follow_rotation()?))
    }

    async fn abandon(&self, request: Request<pb::AbandonRequest>) -> Result<Response<pb::RotationProgress>, Status> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
        Ok(Response::new(self.abandon_nodes(&store, &request.into_inner().nodes).await?))
    }
}

/// Builds the reply that reports the rotation progress.
fn progress_reply(state: &State, cluster: &Cluster, known: &RotationProgress) -> pb::RotationProgress {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let wait = |(id, down): &(NodeId, bool)| {
        let (node, name) = (state.node(*id), |node: &Arc<Node>| node.description.hostname.clone());
        let manager = node.is_some_and(|node| node.manager.is_some());
        pb::RotationWait { node: id.to_bytes(), name: node.map(name).unwrap_or_default(), down: *down, manager }
    };
    pb::RotationProgress {
        running: cluster.rotation.is_some(),
        nodes: count(known.nodes),
        trusting: count(known.trusting),
        certified: count(known.certified),
        waiting: known.waiting.iter().take(WAITING_NODES_SHOWN_MAX).map(wait).collect(),
        abandoned: count(cluster.rotation.as_ref().map_or(0, |rotation| rotation.abandoned.len())),
        certificate: cluster.rotation.as_ref().map_or(&cluster.root_certificate, |next| &next.certificate).clone(),
    }
}

/// Adds a final newline if there is none, so that PEM texts can be concatenated safely.
fn with_final_newline(pem: String) -> String {
    if pem.ends_with('\n') { pem } else { pem + "\n" }
}

fn with_certificate_life(spec: ClusterSpec, life_ms: u64) -> Result<ClusterSpec, CaError> {
    let spec = pb::ClusterSpec { certificate_life_ms: life_ms, ..(&spec).into() };
    Ok(ClusterSpec::try_from(spec)?)
}

fn new_rotation(cluster: &Cluster, certificate: String, key: String) -> Result<Rotation, CaError> {
    let (old, now) = (Cluster { rotation: None, ..cluster.clone() }, sys::now());
    let cross_signed = cross_sign(&Root::of(&old), &certificate, &key, now)?;
    Ok(Rotation { certificate, key, cross_signed, started_at: now, abandoned: BTreeSet::new() })
}

/// Signs a test certificate with the new root. Then verifies this certificate twice: against the
/// old root, and against the new root.
fn check_chain(cluster: &Cluster) -> Result<(), CaError> {
    let (next, now) = (Root::of(cluster), sys::now());
    let subject = Subject { node: NodeId::new(0), role: NodeRole::Manager, cluster: cluster.id };
    let (_, key) = generate_root()?;
    let chain = sign_for_key(&next, &key, subject, now)?;
    let leads = verify_chain(MANAGER_OU, &chain, &cluster.root_certificate, now)
        && verify_chain(MANAGER_OU, &chain, next.certificate, now);
    if leads { Ok(()) } else { Err(CaError::InvalidRoot("nodes that trust it would not accept its signatures")) }
}

/// Returns whether this root signed the node's certificate, directly or through a cross-signed
/// root. Also accepts expired certificates.
fn is_signed_by(node: &Node, root: &str) -> bool {
    let der = CertificateDer::from_pem_slice(node.certificate.as_bytes()).ok();
    let Some((_, until)) = der.and_then(|der| validity(&der)) else { return false };
    let then = Moment(u64::try_from(until).unwrap_or(0) * 1000);
    let mut ous = [MANAGER_OU, WORKER_OU].into_iter();
    ous.any(|ou| verify_chain(ou, &node.certificate, root, then))
}

/// Checks that the rotation may stop waiting for a node. A connected node must not be abandoned,
/// because it will get its new certificate soon.
fn check_abandon(state: &State, node: NodeId) -> Result<(), CaError> {
    let votes = state.node(node).is_some_and(|node| node.manager.is_some());
    let why = match state.node(node).map(|node| node.status.state) {
        None => "there is no such node",
        Some(NodeState::Ready) => "it answers, and will get its new certificate soon",
        Some(_) if votes => {
            "it is a manager, and the swarm would lose its vote; demote it first with `skep node demote`"
        }
        Some(_) => return Ok(()),
    };
    Err(CaError::CannotAbandon { node, why })
}
