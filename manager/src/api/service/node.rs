//! RPCs for nodes.

use std::time::Duration;

use skep_manager_swarm::data::DataIdentities;
use skep_proto::convert::required;
use skep_proto::model::{Node, NodeId, NodeRole, NodeSpec};
use skep_proto::pb;
use tokio::sync::mpsc;
use tonic::Status;

use super::control::{PAGE_MAX, PeerStatus, ReplyStream, propose, propose_newest, stream_entries};
use super::service::{PROGRESS_MAX, pause_after, with_producer};
use crate::api::node_progress::node_progress;
use crate::api::{ApiError, lookup, validate};
use skep_manager_state::store::{CallStore, Change, LeaderState, State, StoreView};
use skep_manager_state::sys;
use skep_manager_swarm::data::explain::bound_data;
use skep_manager_swarm::requests::node_removal::check_removal;
use skep_proto::model::data::is_path;

/// Maximum interval between progress checks while a client watches a node.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn list(
    store: &StoreView,
    peers: &PeerStatus,
    words: &[String],
    connected: NodeId,
) -> Result<ReplyStream<pb::NodeEntry>, ApiError> {
    let ids: Vec<NodeId> = {
        let state = store.read();
        let named: Result<Vec<_>, _> = words.iter().map(|w| lookup::node(&state, w).map(|n| n.id)).collect();
        if words.is_empty() { state.nodes().map(|node| node.id).collect() } else { named? }
    };
    let peers = peers.clone();
    Ok(stream_entries(store.clone(), &ids, PAGE_MAX, move |state, leader_state, id| {
        state.node(id).map(|node| node_entry(&peers, node, state, leader_state, connected))
    }))
}

pub(super) fn get(
    store: &StoreView,
    peers: &PeerStatus,
    word: &str,
    connected: NodeId,
) -> Result<pb::NodeEntry, ApiError> {
    let (state, leader_state) = (store.read(), store.leader_state());
    let node = lookup::node(&state, word)?;
    let bound_data =
        bound_data(state.claims_needed_on(node.id).into_iter().filter(|it| it.is_filled() || is_path(&it.source)));
    let pinned_services = skep_manager_swarm::successors::pinned_services(&state, node.id, sys::now());
    Ok(pb::NodeEntry { bound_data, pinned_services, ..node_entry(peers, node, &state, &leader_state, connected) })
}

pub(super) fn watch(store: &StoreView, word: &str) -> Result<ReplyStream<pb::NodeProgress>, ApiError> {
    let id = lookup::node(&store.read(), word)?.id;
    let (sender, receiver) = mpsc::channel(PROGRESS_MAX);
    Ok(Box::pin(with_producer(receiver, send_progress(store.clone(), id, sender))))
}

pub(super) async fn update(
    store: &CallStore,
    peers: &PeerStatus,
    request: pb::UpdateNodeRequest,
    connected: NodeId,
) -> Result<pb::NodeEntry, ApiError> {
    let spec = NodeSpec::try_from(required(request.spec, "update node request", "spec")?)?;
    validate::node(&spec)?;
    let (node, role) = {
        let state = store.read();
        let node = lookup::node(&state, &request.r#ref)?;
        (node.id, node.spec.role)
    };
    if request.version == 0 {
        return Err(ApiError::NoVersion { what: format!("node {node}") });
    }
    if (role, spec.role) == (NodeRole::Manager, NodeRole::Worker) {
        check_demotion(store, peers, node)?;
    }
    propose(store, Change::SetNodeSpec { node, if_version: request.version, spec }).await?;
    get(store, peers, &node.to_string(), connected)
}

/// Checks that the cluster keeps its quorum if this node is demoted. The node loses its Raft vote
/// later, and the quorum is checked again then.
fn check_demotion(store: &StoreView, peers: &PeerStatus, node: NodeId) -> Result<(), ApiError> {
    let state = store.read();
    let Some(manager) = state.node(node).and_then(|node| node.manager.as_ref()) else { return Ok(()) };
    let can = peers.group.borrow().can_lose(manager.raft_id);
    can.map_err(|source| ApiError::Demote { node, source })
}

pub(super) async fn remove(
    store: &CallStore,
    peers: &PeerStatus,
    request: pb::RemoveNodeRequest,
) -> Result<(), ApiError> {
    let change = |state: &State| {
        let node = lookup::node_to_remove(state, &request.r#ref)?;
        check_removal(state, node, request.force)?;
        check_majority_without(peers, node)?;
        Ok(Change::RemoveNode { node: node.id, if_version: node.meta.version })
    };
    propose_newest(store, change).await.map(|_| ())
}

/// Checks that the cluster keeps its quorum without this node. Removing a manager node also removes
/// it as a Raft voter.
///
/// # Errors
/// If this node still answers the other managers, or if the remaining managers would have no
/// quorum.
fn check_majority_without(peers: &PeerStatus, node: &Node) -> Result<(), ApiError> {
    let Some(manager) = &node.manager else { return Ok(()) };
    let group = peers.group.borrow();
    if group.member(manager.raft_id).is_some_and(|member| member.is_reachable) {
        return Err(ApiError::RemoveManager { node: node.id });
    }
    group.can_lose(manager.raft_id).map_err(|source| ApiError::RemoveVoter { node: node.id, source })
}

fn node_entry(
    peers: &PeerStatus,
    node: &Node,
    state: &State,
    leader_state: &LeaderState,
    connected: NodeId,
) -> pb::NodeEntry {
    let leader = *peers.leader.borrow();
    let raft_id = node.manager.as_ref().map(|manager| manager.raft_id);
    let mut described = pb::Node::from(node);
    // Only the scheduler needs this list, and it can be long.
    described.description.iter_mut().flat_map(|it| &mut it.data).for_each(|data| data.marks = None);
    pb::NodeEntry {
        node: Some(described),
        tasks: state.usage(node.id).active,
        leader: raft_id.is_some() && raft_id == leader,
        reachable: raft_id.is_some_and(|id| peers.reachable.borrow().contains(&id)),
        self_: node.id == connected,
        clock_ahead_ms: leader_state.clock_ahead_ms(node.id),
        disk: leader_state.load.disk(node.id),
        load: leader_state.load.machine(node.id),
        short_of_memory_ms: leader_state.load.short_of_memory_ms(node.id),
        bound_data: Vec::new(),
        pinned_services: Vec::new(),
        copy_address: leader_state.copy_address(node.id, sys::now()).unwrap_or_default().to_owned(),
        history_hours: leader_state.load.history_hours(node.id),
        data_disks: leader_state.load.data_disks(node.id).to_vec(),
        unreachable_udp_ports: leader_state.load.unreachable_ports(state, node),
        is_edge_unreachable: leader_state.load.is_edge_unreachable(state, node),
        closed_ports: leader_state.load.closed_ports(node.id),
        lost_address: leader_state.load.lost_address(node.id).map(|it| it.to_string()).unwrap_or_default(),
    }
}

/// Sends the progress of a node whenever the progress changes, until the node has converged.
async fn send_progress(store: StoreView, id: NodeId, out: mpsc::Sender<Result<pb::NodeProgress, Status>>) {
    let mut subscription = store.subscribe();
    let began = sys::now();
    let mut sent = None;
    loop {
        let Ok(place) = out.reserve().await else { return };
        let begun = sys::thread_time();
        let now = {
            let state = store.read();
            let leader_state = store.leader_state();
            let mut progress = node_progress(&state, &leader_state, id);
            progress.warnings.extend(leader_state.notes.kills(began, |it| it.node == Some(id)));
            progress
        };
        let done = now.converged;
        if sent.as_ref() != Some(&now) {
            place.send(Ok(now.clone()));
            sent = Some(now);
        }
        if done {
            return;
        }
        pause_after(sys::thread_time().saturating_sub(begun)).await;
        // Use a timeout, because changes to the leader's in-memory state do not wake this
        // subscription.
        let _ = tokio::time::timeout(CHECK_INTERVAL, subscription.changed()).await;
    }
}
