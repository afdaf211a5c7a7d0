//! State that exists only in the memory of the leader, for example observed task states between
//! ASSIGNED and RUNNING.
//!
//! This state is lost when the leader changes. The agents then report the states of their tasks
//! again, and the scheduler determines again why tasks wait.

use skep_proto::pb;
use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Moment, NodeId, ServiceId, Task, TaskId, TaskStatus};

use super::placement_wait::PlacementWait;
use super::state::State;

/// Identifies tasks that wait for the same reason: their service, their spec version, and the only
/// node on which they may run. The node is `None` for tasks that may run on any node.
pub type WaitingGroup = (ServiceId, u64, Option<NodeId>);

/// A copy of a node's disk counts as switched off after this time without a call. It calls every five
/// seconds.
const COPY_LIFE_MS: u64 = 20_000;

/// The leader's in-memory state, which is not in the Raft log. It holds at most one status for each
/// task that is not yet RUNNING.
#[derive(Debug, Default)]
pub struct LeaderState {
    statuses: BTreeMap<TaskId, TaskStatus>,
    waiting: BTreeMap<WaitingGroup, PlacementWait>,
    clocks: BTreeMap<NodeId, i64>,
    credentials: BTreeMap<NodeId, NodeCredentials>,
    renewals: BTreeSet<NodeId>,
    /// For each node, the address and the time of the last call from a copy of its disk.
    copies: BTreeMap<NodeId, (String, Moment)>,
    pub(super) one_offs: BTreeMap<TaskId, super::OneOff>,
    /// The measurements for the autoscaler.
    pub usage: super::usage::UsageRound,
    /// The CPU and memory use of all services, and the disks of the nodes.
    pub load: super::load::ClusterLoad,
    /// Why tasks wait or have moved.
    pub notes: super::task_notes::TaskNotes,
    /// The images that nodes fetch for their next tasks.
    pub fetches: std::sync::Arc<super::Fetches>,
    /// What the leader intends to do about the data of lost nodes.
    pub recoveries: Vec<pb::RecoveryNote>,
}

impl LeaderState {
    /// Returns what the leader does about the lost data of a service, unless it is back.
    pub fn recovery(&self, service: &str) -> Option<&pb::RecoveryNote> {
        let mut open = self.recoveries.iter().filter(|it| it.stage() != pb::RecoveryStage::Done);
        open.find(|it| it.services.iter().any(|name| name == service))
    }

    /// Returns the status of a task: the in-memory status or the replicated one, whichever is
    /// further along in the task's lifecycle.
    #[must_use]
    pub fn status<'a>(&'a self, task: &'a Task) -> &'a TaskStatus {
        self.statuses.get(&task.id).filter(|status| status.state > task.status.state).unwrap_or(&task.status)
    }

    /// Returns the scheduler's reason for the waiting tasks of a group.
    #[must_use]
    pub fn wait_of(&self, group: &WaitingGroup) -> Option<&PlacementWait> {
        self.waiting.get(group)
    }

    /// Returns by how many milliseconds the node's clock is ahead of this manager's clock. A
    /// negative value means that the node's clock is behind.
    #[must_use]
    pub fn clock_ahead_ms(&self, node: NodeId) -> Option<i64> {
        self.clocks.get(&node).copied()
    }

    /// Returns the address of a running machine that has a copy of the node's disk.
    pub fn copy_address(&self, node: NodeId, now: Moment) -> Option<&str> {
        self.copies.get(&node).filter(|(_, at)| at.0.abs_diff(now.0) < COPY_LIFE_MS).map(|(address, _)| &**address)
    }

    /// Records the call from a copy of a node's disk. Returns whether no copy was known.
    pub(super) fn record_copy(&mut self, node: NodeId, address: &str, now: Moment) -> bool {
        self.copies.retain(|_, (_, at)| at.0.abs_diff(now.0) < COPY_LIFE_MS);
        self.copies.insert(node, (address.to_owned(), now)).is_none()
    }

    /// Returns the credentials that the node reported, or `None` if it has not reported any yet.
    #[must_use]
    pub fn credentials(&self, node: NodeId) -> Option<&NodeCredentials> {
        self.credentials.get(&node)
    }

    /// Returns whether the node must renew its certificate now.
    #[must_use]
    pub fn must_renew(&self, node: NodeId) -> bool {
        self.renewals.contains(&node)
    }

    /// Stores the credentials of a node, and returns whether they changed. If there are now more
    /// entries than nodes, also deletes the entries of removed nodes.
    pub(super) fn set_credentials(&mut self, state: &State, node: NodeId, credentials: NodeCredentials) -> bool {
        let is_new = self.credentials.get(&node) != Some(&credentials);
        self.credentials.insert(node, credentials);
        if self.credentials.len() > state.nodes_max() {
            self.credentials.retain(|id, _| state.node(*id).is_some());
        }
        is_new
    }

    /// Sets the nodes that must renew their certificates. Returns the nodes that were added to this
    /// set or removed from it.
    pub(super) fn request_renewals(&mut self, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let before = std::mem::replace(&mut self.renewals, nodes);
        before.symmetric_difference(&self.renewals).copied().collect()
    }

    /// Stores the offset between a node's clock and the leader's clock. If there are now more
    /// entries than nodes, also deletes the entries of removed nodes.
    pub(super) fn set_clock_ahead(&mut self, state: &State, node: NodeId, ahead_ms: i64) {
        self.clocks.insert(node, ahead_ms);
        if self.clocks.len() > state.nodes_max() {
            self.clocks.retain(|id, _| state.node(*id).is_some());
        }
    }

    /// Returns the number of stored statuses.
    #[cfg(test)]
    pub(super) fn status_count(&self) -> usize {
        self.statuses.len()
    }

    /// Stores the status of a task if it is later than the known status. Returns the service of the
    /// task if the status was stored.
    pub(super) fn update_status(&mut self, state: &State, id: TaskId, status: TaskStatus) -> Option<ServiceId> {
        let task = state.task(id)?;
        let known = self.status(task).state;
        let is_later = status.state > known && task.holds_resources();
        is_later.then(|| self.statuses.insert(id, status))?;
        Some(task.service)
    }

    /// Drops the in-memory status of each task in `advanced` if the replicated status has caught up
    /// with it, or if the task is gone.
    pub(super) fn drop_outdated(&mut self, state: &State, advanced: &[TaskId]) {
        self.notes.follow(state, advanced);
        let is_outdated =
            |id: &TaskId, status: &TaskStatus| state.task(*id).is_none_or(|t| t.status.state >= status.state);
        for id in advanced {
            if self.statuses.get(id).is_some_and(|status| is_outdated(id, status)) {
                self.statuses.remove(id);
            }
        }
    }

    /// Replaces all reasons why tasks wait. Returns the services whose reasons changed.
    pub fn set_waiting_reasons(&mut self, waiting: Vec<(WaitingGroup, PlacementWait)>) -> BTreeSet<ServiceId> {
        let before = std::mem::replace(&mut self.waiting, waiting.into_iter().collect());
        let new = self.waiting.iter().filter(|(group, why)| before.get(group) != Some(*why));
        let gone = before.keys().filter(|group| !self.waiting.contains_key(group));
        new.map(|(group, _)| group).chain(gone).map(|(service, ..)| *service).collect()
    }
}

/// The certificates and keys that a node uses, according to the node's own report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeCredentials {
    /// Digest of the root certificate that signed the node's certificate.
    pub root: Vec<u8>,
    /// Digest of all root certificates that the node trusts.
    pub trust: Vec<u8>,
    /// Version of the cluster's autolock setting that the node has applied to its keys. Always 0
    /// for a worker.
    pub lock: u64,
}

/// Progress of a root certificate rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RotationProgress {
    /// Number of nodes that need a certificate signed by the new root.
    pub nodes: usize,
    /// Number of these nodes that trust both the old and the new root.
    pub trusting: usize,
    /// Number of these nodes that have a certificate signed by the new root.
    pub certified: usize,
    /// Nodes that do not have a certificate signed by the new root yet. The flag says whether the
    /// node is down.
    pub waiting: Vec<(NodeId, bool)>,
}
