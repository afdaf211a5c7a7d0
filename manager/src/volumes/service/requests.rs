//! Asks nodes to find, remove and restore volumes, and waits for their answers.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use skep_proto::model::{NodeId, NodeState};
use skep_proto::pb::{self, RemovalSnapshot, VolumeAction};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::VolumeService;
use crate::backups::snapshot_before_removal;
use crate::guard::UserCall;
use crate::store::State;
use crate::sys;
use crate::volumes::VolumeRequestError;
use crate::volumes::removal::{VolumeChange, outside_users, reported_of_stack};

/// A call fails if a node has not opened its stream after this time, or has not listed its volumes.
const FIND_TIME_MAX: Duration = Duration::from_secs(5);

/// Limits each wait of a change: for the tasks of a removed service, for the node, and for its next
/// report. The call then fails.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(20);

/// Interval at which a waiting call reads the state.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Maximum number of requests that wait for the stream of one node. Further calls fail.
const WAITING_MAX: usize = 64;

const NOT_CONNECTED: &str = "the node is not connected; start its daemon";

/// The ways to the nodes, and the calls that wait for an answer.
#[derive(Debug, Default)]
pub(super) struct NodeRequests {
    streams: Mutex<BTreeMap<NodeId, mpsc::Sender<pb::VolumeRequest>>>,
    open: Mutex<BTreeMap<(NodeId, u64), oneshot::Sender<pb::VolumeAnswer>>>,
}

/// The reason why a node has not done what it was asked.
enum NodeFailure {
    /// Nothing has changed.
    Refused(String),
    /// The node may still act.
    Silent,
}

impl NodeRequests {
    /// Returns the requests for the new stream of a node.
    pub(super) fn listen(&self, node: NodeId) -> mpsc::Receiver<pb::VolumeRequest> {
        let (sender, requests) = mpsc::channel(WAITING_MAX);
        self.streams.lock().insert(node, sender);
        requests
    }

    /// Passes an answer to its call, if that still waits.
    pub(super) fn answer(&self, node: NodeId, answer: pb::VolumeAnswer) {
        if let Some(call) = self.open.lock().remove(&(node, answer.number)) {
            drop(call.send(answer));
        }
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.streams.lock().get(&node).is_some_and(|stream| !stream.is_closed())
    }

    fn send(&self, node: NodeId, request: pb::VolumeRequest) -> Result<oneshot::Receiver<pb::VolumeAnswer>, &str> {
        let stream = self.streams.lock().get(&node).cloned().ok_or(NOT_CONNECTED)?;
        let (number, (call, answer)) = (u64::try_from(sys::random_bits() >> 64).unwrap_or(0), oneshot::channel());
        let mut open = self.open.lock();
        open.retain(|_, call| !call.is_closed());
        open.insert((node, number), call);
        stream.try_send(pb::VolumeRequest { number, ..request }).map_err(|_| "the node is busy; try again")?;
        Ok(answer)
    }
}

impl VolumeService {
    /// Waits until a condition holds. Returns false if it does not hold after `time`.
    async fn until(&self, time: Duration, holds: impl Fn(&State) -> bool) -> bool {
        let deadline = Instant::now() + time;
        while !holds(&self.store.read()) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_EVERY).await;
        }
        true
    }

    async fn ask(&self, node: NodeId, request: pb::VolumeRequest) -> Result<Vec<pb::FoundVolume>, NodeFailure> {
        let refused = |reason: &str| NodeFailure::Refused(reason.to_owned());
        let is_down = |state: &State| state.node(node).is_none_or(|it| it.status.state == NodeState::Down);
        let is_decided = self.until(FIND_TIME_MAX, |state| is_down(state) || self.requests.is_connected(node)).await;
        if is_down(&self.store.read()) {
            return Err(refused("the node is down; start it, or remove it from the swarm"));
        }
        if !is_decided {
            return Err(refused(NOT_CONNECTED));
        }
        let time = if request.action() == VolumeAction::Find { FIND_TIME_MAX } else { CHANGE_TIME_MAX };
        match timeout(time, self.requests.send(node, request).map_err(refused)?).await {
            Ok(Ok(answer)) if answer.error.is_empty() => Ok(answer.volumes),
            Ok(Ok(answer)) => Err(NodeFailure::Refused(answer.error)),
            _ => Err(NodeFailure::Silent),
        }
    }

    async fn find(&self, node: NodeId, volume: &str, stack: &str) -> Result<Vec<pb::FoundVolume>, String> {
        let request = pb::VolumeRequest { volume: volume.to_owned(), stack: stack.to_owned(), ..Default::default() };
        self.ask(node, request).await.map_err(|failure| match failure {
            NodeFailure::Refused(reason) => reason,
            NodeFailure::Silent => "the node does not answer; try again when it is back".to_owned(),
        })
    }

    /// Asks all nodes for the volumes with the label of a stack.
    pub(super) async fn stack_volumes(&self, stack: &str) -> pb::StackVolumes {
        let nodes: Vec<NodeId> = self.store.read().nodes().map(|node| node.id).filter(|_| !stack.is_empty()).collect();
        let answers = join_all(nodes.iter().map(|node| self.find(*node, "", stack))).await;
        let (state, mut reply) = (self.store.read(), pb::StackVolumes::default());
        for (node, answer) in nodes.into_iter().zip(answers).filter_map(|(id, it)| Some((state.node(id)?, it))) {
            let node_name = node.description.hostname.clone();
            match answer {
                Ok(found) => reply.volumes.extend(found.iter().map(|it| pb::ClusterVolume {
                    users: outside_users(&state, stack, &it.name),
                    ..entry(node.id, &node_name, it)
                })),
                Err(reason) => {
                    reply.unasked.push(pb::UnaskedNode { node_name, reason, volumes: reported_of_stack(node, stack) });
                }
            }
        }
        reply.volumes.sort_by(|a, b| (&a.name, &a.node_name).cmp(&(&b.name, &b.node_name)));
        reply
    }

    /// Removes or restores a volume, and returns the copy as it was before. Returns no copy if a forced
    /// removal finds none.
    pub(super) async fn change(&self, call: &UserCall, change: &VolumeChange) -> Result<pb::ClusterVolumes, Status> {
        let (action, pb::RemoveClusterVolumeRequest { volume, force, .. }) = (change.verb(), &change.request);
        let (node, hostname) = match change.node(&self.store.read()) {
            Err(VolumeRequestError::Missing { .. }) if *force => return Ok(pb::ClusterVolumes::default()),
            node => node.map(|node| (node.id, node.description.hostname.clone()))?,
        };
        let subject = || format!("volume {volume} on node {hostname}");
        let refused = |reason| VolumeRequestError::Refused { action, subject: subject(), reason };
        let unconfirmed = || VolumeRequestError::Unconfirmed { action, subject: subject() };
        let found = match self.find(node, volume, "").await.map_err(refused)?.pop() {
            Some(found) => found,
            None if *force => return Ok(pb::ClusterVolumes::default()),
            None => return Err(VolumeRequestError::Missing { action, subject: subject() }.into()),
        };
        call.admit_volume(action, volume, &found.stack)?;
        let is_early =
            |state: &State| change.awaits_report(state, node) || change.users(state, node).iter().any(|it| it.removing);
        self.until(CHANGE_TIME_MAX, |state| !is_early(state)).await;
        let admit = || -> Result<(), Status> {
            let state = self.store.read();
            change.refusal(&state, node, &found).map_or(Ok(()), |reason| Err(refused(reason)))?;
            change.users(&state, node).into_iter().try_for_each(|user| call.admit_service(&state, &user.spec))
        };
        admit()?;
        let mut snapshot = None;
        if change.action == VolumeAction::Remove && change.request.snapshot() != RemovalSnapshot::Skip {
            snapshot = snapshot_before_removal(&self.store, node, &found).await?;
            let has_failed = snapshot.as_ref().is_some_and(pb::SafetySnapshot::has_failed);
            if has_failed && change.request.snapshot() == RemovalSnapshot::Require {
                return Ok(pb::ClusterVolumes { volumes: Vec::new(), snapshot });
            }
            // A service may have returned during the snapshot.
            admit()?;
        }
        let (object, stack) = (format!("volume {volume}"), found.stack.clone());
        let force = *force && change.request.stack.is_empty();
        let detail = format!("{action} on node {hostname}{}", if force { ", forced" } else { "" });
        let record = pb::AuditRecord { object, stack: stack.clone(), detail, ..Default::default() };
        call.record_order(record.clone()).await?;
        let request =
            pb::VolumeRequest { number: 0, action: change.action.into(), volume: volume.clone(), stack, force };
        if let Err(failure) = self.ask(node, request).await {
            let error = if let NodeFailure::Refused(reason) = failure { refused(reason) } else { unconfirmed() };
            call.note_failure(pb::AuditRecord { detail: format!("failed to {error}"), ..record });
            return Err(error.into());
        }
        if !self.until(CHANGE_TIME_MAX, |state| !state.node(node).is_some_and(|node| change.is_due(node))).await {
            return Err(unconfirmed().into());
        }
        Ok(pb::ClusterVolumes { volumes: vec![entry(node, &hostname, &found)], snapshot })
    }
}

fn entry(node: NodeId, hostname: &str, found: &pb::FoundVolume) -> pb::ClusterVolume {
    pb::ClusterVolume {
        name: found.name.clone(),
        node: node.to_bytes(),
        node_name: hostname.to_owned(),
        state: if found.is_old { "old" } else { "current" }.to_owned(),
        ..Default::default()
    }
}
