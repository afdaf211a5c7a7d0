//! Decides which nodes are alive. The inputs are session events, the time, and changes of the
//! cluster state. The outputs say which node statuses must be written and which sessions must end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{DownCause, Moment, Node, NodeDescription, NodeId, NodeState, NodeStatus};
use skep_proto::pb;

use super::absence::{self, Absences, DAEMON_AWAY};
use super::admission::removed;
use super::batch::PendingWrite;
use super::clock_lag::ClockLag;
use super::fence::{self, FenceTimers};
use super::heartbeat::{Deadlines, HeartbeatSettings, return_grace, return_work, seconds};
use super::registry::end_session_because;
use super::settings::{SessionSettings, read_settings};
use skep_manager_state::group::Predecessor;
use skep_manager_state::store::{ChangedObjects, State};

/// After an agent's `Goodbye` message, the leader waits at least this long before it marks the node
/// as down. So an agent can restart during an upgrade without having its tasks replaced. If the
/// normal grace period is longer, the leader waits for the grace period instead.
const GOODBYE_GRACE_MIN: Duration = Duration::from_secs(3);

/// Status message of a node whose agent has stopped.
const STOPPED: &str = "the node was stopped";

/// A new leader waits at least this long before it marks the previous leader's node as down, even
/// if that node was silent long before the election. If the node is still alive, its agent finds
/// the new leader within this time.
const COME_BACK_MIN: Duration = Duration::from_millis(500);

/// A change of a node's session.
#[derive(Debug)]
pub enum SessionEvent {
    /// A node has opened a session.
    Started {
        /// The node.
        node: NodeId,
        /// The address at which the node can be reached.
        address: String,
        /// The node's description.
        description: Box<NodeDescription>,
    },
    /// A node's description has changed.
    Described {
        /// The node.
        node: NodeId,
        /// The new description.
        description: Box<NodeDescription>,
    },
    /// The session of a node has ended, and the node has no newer session.
    Ended {
        /// The node.
        node: NodeId,
        /// How the session ended.
        end: SessionEnd,
        /// Time of the node's last message.
        heard: Moment,
    },
}

/// How a session ended.
#[derive(Clone, Debug, PartialEq)]
pub enum SessionEnd {
    /// The connection broke, or the agent sent an invalid message.
    Lost,
    /// The agent is shutting down. Its containers keep running.
    Goodbye,
    /// The node leaves the swarm.
    Leaving,
    /// This manager ended the session by sending the contained message.
    Closed(pb::EndSession),
}

/// An action that the caller must take.
#[derive(Debug, PartialEq)]
pub enum MonitorEffect {
    /// Propose this write.
    Write(PendingWrite),
    /// End the node's session, if it has one.
    EndSession(NodeId, pb::EndSession),
}

/// Tracks the state of every node during one Raft term.
#[derive(Debug)]
pub struct NodeMonitor {
    settings: SessionSettings,
    deadlines: Deadlines,
    heartbeat: HeartbeatSettings,
    /// Number of nodes.
    nodes: usize,
    /// For each node without a session, the last node state that the monitor has proposed. The
    /// proposal may not be committed yet.
    written_states: BTreeMap<NodeId, NodeState>,
    /// For each node without a session, the time of its last message. If the exact time is unknown,
    /// an upper bound is stored.
    heard: BTreeMap<NodeId, Moment>,
    /// The address of each node's last session. Its proposal may not be committed yet.
    addresses: BTreeMap<NodeId, String>,
    fence: FenceTimers,
    absences: Absences,
    /// Until then, this leader is busy with returning agents, so a session can fail although its node works.
    busy_until: Moment,
}

/// Why the leader marks a node as down.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum DownReason {
    /// The node has said that it leaves.
    #[error("the node has left the swarm")]
    Left,
    /// Its machine has reported for this time without its daemon.
    #[error("its daemon has been away for more than {}", seconds(*.0))]
    DaemonLost(Duration),
    /// The node has said that it stops.
    #[error("{STOPPED}")]
    Stopped,
    /// Nothing has come from the node for this time.
    #[error("no heartbeat for {}", seconds(*.0))]
    Silent(Duration),
}

impl DownReason {
    /// Returns the status of a node with this address.
    pub fn status(self, address: &str) -> NodeStatus {
        let down_cause = match self {
            Self::Left => DownCause::Left,
            Self::DaemonLost(_) => DownCause::DaemonLost,
            Self::Stopped | Self::Silent(_) => DownCause::Unspecified,
        };
        NodeStatus { down_cause, ..NodeStatus::new(NodeState::Down, &self.to_string(), address) }
    }
}

impl NodeMonitor {
    /// Creates the monitor at the start of a term. It watches every node that is not down.
    ///
    /// The new leader does not know when each node last had contact with an earlier leader. So it
    /// measures each node's silence from the start of the term. The exception is the previous
    /// leader's node: this manager knows how long that node has already been silent, and shortens
    /// its grace period by that time.
    #[must_use]
    pub fn new(state: &State, now: Moment, before: Option<Predecessor>) -> Self {
        let (settings, nodes) = read_settings(state);
        let mut monitor = Self {
            deadlines: Deadlines::default(),
            heartbeat: HeartbeatSettings::new(settings.period),
            written_states: BTreeMap::new(),
            heard: state.nodes().map(|node| (node.id, now)).collect(),
            addresses: BTreeMap::new(),
            fence: FenceTimers::default(),
            absences: Absences::default(),
            busy_until: now + return_work(nodes),
            settings,
            nodes,
        };
        for node in state.nodes() {
            monitor.watch(state, now, node.id);
            if node.status.state == NodeState::Down {
                monitor.fence.start(state, node.id, now);
            }
        }
        before.into_iter().for_each(|before| monitor.shorten_predecessors_grace(state, now, before));
        monitor
    }

    fn shorten_predecessors_grace(&mut self, state: &State, now: Moment, before: Predecessor) {
        let Some(node) = state.manager(before.raft_id).filter(|node| self.deadlines.watches(node.id)) else { return };
        let grace = return_grace(self.settings.period, self.nodes).saturating_sub(before.silent);
        self.deadlines.set(node.id, now + grace.max(COME_BACK_MIN));
    }

    /// Returns the settings that sessions must send to their agents.
    #[must_use]
    pub fn settings(&self) -> &SessionSettings {
        &self.settings
    }

    /// Returns the time when [`NodeMonitor::check_deadlines`] must be called next.
    #[must_use]
    pub fn wake_at(&self) -> Option<Moment> {
        self.deadlines.next().into_iter().chain(self.fence.next()).min()
    }

    /// Processes an event of a session.
    pub fn handle_event(&mut self, state: &State, now: Moment, event: SessionEvent) -> Vec<MonitorEffect> {
        match event {
            SessionEvent::Started { node, address, description } => {
                let is_known = self.written_states.remove(&node).is_none();
                self.fence.stop(node);
                self.absences.forget(node);
                self.deadlines.set(node, self.busy_until.max(now + self.heartbeat.grace(now)));
                self.addresses.insert(node, address.clone());
                ready_write(state.node(node), is_known, Some(address), description).into_iter().collect()
            }
            SessionEvent::Described { node, description } => {
                // The stored description can be equal while a different one waits for its commit.
                ready_write(state.node(node), false, self.addresses.get(&node).cloned(), description)
                    .into_iter()
                    .collect()
            }
            SessionEvent::Ended { node, end, heard } => self.session_ended(state, now, (node, heard), &end),
        }
    }

    /// Processes the report of a keeper whose daemon has been away for the time `away`. A node with
    /// a session stays ready until this session has been silent for the whole grace period, because
    /// its daemon may only be slow.
    pub(crate) fn handle_absence(
        &mut self,
        state: &State,
        now: Moment,
        (node, away): (NodeId, Duration),
        has_session: bool,
    ) -> Vec<MonitorEffect> {
        let is_in_time = away <= absence::daemon_grace(state);
        let is_up = matches!(self.last_state(state, node), Some(NodeState::Ready | NodeState::Disconnected));
        if !is_up || (has_session && !is_in_time) {
            return Vec::new();
        }
        self.absences.record(node, is_in_time.then_some(now));
        if is_in_time && !has_session { self.mark_absent(state, node).into_iter().collect() } else { Vec::new() }
    }

    /// Marks a node as disconnected because of its keeper's reports, once for each absence.
    fn mark_absent(&mut self, state: &State, node: NodeId) -> Option<MonitorEffect> {
        let known = state.node(node).filter(|_| self.absences.announce(node))?;
        self.written_states.insert(node, NodeState::Disconnected);
        let status = NodeStatus::new(NodeState::Disconnected, DAEMON_AWAY, &known.status.address);
        Some(node_write(known, status, None))
    }

    /// Returns the state that the node has after all proposals of the monitor are committed.
    fn last_state(&self, state: &State, node: NodeId) -> Option<NodeState> {
        self.written_states.get(&node).copied().or(state.node(node).map(|node| node.status.state))
    }

    fn session_ended(
        &mut self,
        state: &State,
        now: Moment,
        (node, heard): (NodeId, Moment),
        end: &SessionEnd,
    ) -> Vec<MonitorEffect> {
        self.heard.insert(node, now);
        match end {
            // Reset the deadline to one grace period after the node's last message. The old
            // deadline may be too early, because heartbeats do not update it.
            SessionEnd::Lost | SessionEnd::Closed(_) => {
                if self.deadlines.watches(node) {
                    self.deadlines.set(node, self.busy_until.max(heard + self.heartbeat.grace(now)));
                }
                Vec::new()
            }
            SessionEnd::Goodbye => {
                self.deadlines.set(node, now + self.heartbeat.grace(now).max(GOODBYE_GRACE_MIN));
                self.mark_disconnected(state, node).into_iter().collect()
            }
            SessionEnd::Leaving => {
                self.deadlines.clear(node);
                let ended = fence::tasks_of_leaving_node(state, node, now);
                let ended = (!ended.is_empty()).then_some(MonitorEffect::Write(PendingWrite::Statuses(ended)));
                self.mark_down(state, node, now, DownReason::Left).into_iter().chain(ended).collect()
            }
        }
    }

    /// Marks nodes as down if they were silent for too long. Also reports the tasks that have
    /// certainly stopped because their node has no contact (see [`fence`]). The callback `heard`
    /// returns the time of a connected node's last message. It must reflect all messages that
    /// arrived before `lag.as_of`.
    pub fn check_deadlines(
        &mut self,
        state: &State,
        lag: ClockLag,
        heard: impl Fn(NodeId) -> Option<Moment>,
    ) -> Vec<MonitorEffect> {
        let now = lag.as_of;
        let grace = self.heartbeat.grace(now);
        let silent = self.deadlines.expire(lag, grace, &heard);
        let mut effects: Vec<MonitorEffect> = silent
            .into_iter()
            .flat_map(|node| {
                if let Some(until) = self.absences.heard(node).map(|at| at + grace).filter(|until| *until > now) {
                    self.deadlines.set(node, until);
                    let Some(write) = self.mark_absent(state, node) else { return Vec::new() };
                    return vec![MonitorEffect::EndSession(node, end_session_because(DAEMON_AWAY)), write];
                }
                let heard = heard(node).or(self.heard.get(&node).copied()).unwrap_or(now);
                self.expired(state, node, heard, grace)
            })
            .collect();
        let stopped = self.fence.stopped_tasks(state, now);
        effects.extend((!stopped.is_empty()).then_some(MonitorEffect::Write(PendingWrite::Statuses(stopped))));
        effects
    }

    fn expired(&mut self, state: &State, node: NodeId, heard: Moment, grace: Duration) -> Vec<MonitorEffect> {
        let reason = match self.last_state(state, node) {
            _ if self.absences.is_overdue(node) => DownReason::DaemonLost(absence::daemon_grace(state)),
            Some(NodeState::Disconnected) if self.absences.heard(node).is_none() => DownReason::Stopped,
            _ => DownReason::Silent(grace),
        };
        let end_session = MonitorEffect::EndSession(node, end_session_because(&reason.to_string()));
        [end_session].into_iter().chain(self.mark_down(state, node, heard, reason)).collect()
    }

    fn mark_down(&mut self, state: &State, node: NodeId, heard: Moment, reason: DownReason) -> Option<MonitorEffect> {
        let known = state.node(node)?;
        self.fence.start(state, node, heard);
        self.absences.forget(node);
        self.written_states.insert(node, NodeState::Down);
        Some(node_write(known, reason.status(&known.status.address), None))
    }

    /// Marks a node as disconnected after its agent has sent a `Goodbye` message. The node then
    /// gets no new tasks. Does nothing if the node was already marked down.
    fn mark_disconnected(&mut self, state: &State, node: NodeId) -> Option<MonitorEffect> {
        let known = state.node(node)?;
        if self.written_states.contains_key(&node) {
            return None;
        }
        self.written_states.insert(node, NodeState::Disconnected);
        let status = NodeStatus::new(NodeState::Disconnected, STOPPED, &known.status.address);
        Some(node_write(known, status, None))
    }

    /// Processes changes of the cluster state. Forgets removed nodes and starts to watch new nodes.
    ///
    /// The settings are updated first. Otherwise the monitor would use a heartbeat period of zero
    /// for the nodes of a new cluster.
    pub fn handle_changes(&mut self, state: &State, now: Moment, changes: &ChangedObjects) -> Vec<MonitorEffect> {
        if changes.all || changes.cluster || !changes.nodes.is_empty() {
            (self.settings, self.nodes) = read_settings(state);
            self.heartbeat.set_period(self.settings.period, now);
        }
        let all = state.nodes().take_while(|_| changes.all).map(|node| node.id);
        let nodes: Vec<NodeId> = changes.nodes.iter().copied().chain(all).collect();
        nodes.into_iter().filter_map(|node| self.watch(state, now, node)).collect()
    }

    fn watch(&mut self, state: &State, now: Moment, node: NodeId) -> Option<MonitorEffect> {
        match state.node(node).map(|node| node.status.state) {
            None => return Some(self.node_removed(node)),
            Some(NodeState::Down) => self.fence.restart(state, node),
            Some(_) if self.deadlines.watches(node) => {}
            Some(_) => self.deadlines.set(node, now + return_grace(self.settings.period, self.nodes)),
        }
        None
    }

    fn node_removed(&mut self, node: NodeId) -> MonitorEffect {
        self.deadlines.clear(node);
        self.fence.stop(node);
        self.heard.remove(&node);
        self.addresses.remove(&node);
        self.absences.forget(node);
        self.written_states.remove(&node);
        MonitorEffect::EndSession(node, removed())
    }
}

/// Returns the write that marks a node as ready and stores its description. Returns `None` if the
/// stored node (`known`) already has these values and `is_latest` is true. `is_latest` means that
/// `known` is up to date: all earlier writes for this node are committed.
fn ready_write(
    known: Option<&Arc<Node>>,
    is_latest: bool,
    address: Option<String>,
    description: Box<NodeDescription>,
) -> Option<MonitorEffect> {
    let known = known?;
    let address = address.unwrap_or_else(|| known.status.address.clone());
    let is_ready = known.status.state == NodeState::Ready && known.status.message.is_empty();
    // The stored description anticipates a committed move, so an equal one is its confirmation.
    let is_described = known.description == *description && known.status.moved_volumes.is_empty();
    let same = is_latest && is_ready && known.status.address == address && is_described;
    let status = NodeStatus { since: known.status.since, ..NodeStatus::new(NodeState::Ready, "", &address) };
    (!same).then(|| node_write(known, status, Some(description)))
}

fn node_write(known: &Node, status: NodeStatus, description: Option<Box<NodeDescription>>) -> MonitorEffect {
    MonitorEffect::Write(PendingWrite::Node { node: known.id, status, description })
}

#[cfg(test)]
mod tests;
