//! Decides which nodes are alive. The inputs are session events, the time, and changes of the
//! cluster state. The outputs say which node statuses must be written and which sessions must end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{Moment, NODE_LEFT, Node, NodeDescription, NodeId, NodeState, NodeStatus};
use skep_proto::pb;

use super::absence::{self, Absences, DAEMON_AWAY};
use super::admission::removed;
use super::batch::PendingWrite;
use super::clock_lag::ClockLag;
use super::fence::{self, FenceTimers};
use super::heartbeat::{Deadlines, HeartbeatSettings, return_grace, seconds};
use super::registry::end_session_because;
use super::settings::{SessionSettings, read_settings};
use crate::group::Predecessor;
use crate::store::{ChangedObjects, State};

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
    fence: FenceTimers,
    absences: Absences,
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
        let (heartbeat, deadlines) = (HeartbeatSettings::new(settings.period), Deadlines::default());
        let (written_states, fence) = (BTreeMap::new(), FenceTimers::default());
        let heard = state.nodes().map(|node| (node.id, now)).collect();
        let absences = Absences::default();
        let mut monitor = Self { settings, nodes, deadlines, heartbeat, written_states, heard, fence, absences };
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
        let led = |node: &&Arc<Node>| node.manager.as_ref().is_some_and(|manager| manager.raft_id == before.raft_id);
        let Some(node) = state.nodes().find(led).filter(|node| self.deadlines.watches(node.id)) else { return };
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
                self.deadlines.set(node, now + self.heartbeat.grace(now));
                ready_write(state.node(node), is_known, Some(address), description).into_iter().collect()
            }
            SessionEvent::Described { node, description } => {
                ready_write(state.node(node), true, None, description).into_iter().collect()
            }
            SessionEvent::Ended { node, end, heard } => self.session_ended(state, now, (node, heard), &end),
        }
    }

    /// Processes the report of a keeper whose daemon has been away for the time `away`. A node with
    /// a session stays ready until this session has been silent for the whole grace period, because
    /// its daemon may only be slow.
    pub fn handle_absence(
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
        Some(MonitorEffect::Write(node_write(known, status, None)))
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
                    self.deadlines.set(node, heard + self.heartbeat.grace(now));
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
                self.mark_down(state, node, now, NODE_LEFT).into_iter().chain(ended).collect()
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
        let message = match self.last_state(state, node) {
            _ if self.absences.is_overdue(node) => {
                format!("its daemon has been away for more than {}", seconds(absence::daemon_grace(state)))
            }
            Some(NodeState::Disconnected) if self.absences.heard(node).is_none() => STOPPED.to_owned(),
            _ => format!("no heartbeat for {}", seconds(grace)),
        };
        let end_session = MonitorEffect::EndSession(node, end_session_because(&message));
        [end_session].into_iter().chain(self.mark_down(state, node, heard, &message)).collect()
    }

    fn mark_down(&mut self, state: &State, node: NodeId, heard: Moment, message: &str) -> Option<MonitorEffect> {
        let known = state.node(node)?;
        self.fence.start(state, node, heard);
        self.absences.forget(node);
        self.written_states.insert(node, NodeState::Down);
        let status = NodeStatus::new(NodeState::Down, message, &known.status.address);
        Some(MonitorEffect::Write(node_write(known, status, None)))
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
        Some(MonitorEffect::Write(node_write(known, status, None)))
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
    let same = is_latest && is_ready && known.status.address == address && known.description == *description;
    let status = NodeStatus { since: known.status.since, ..NodeStatus::new(NodeState::Ready, "", &address) };
    (!same).then(|| MonitorEffect::Write(node_write(known, status, Some(description))))
}

fn node_write(known: &Node, status: NodeStatus, description: Option<Box<NodeDescription>>) -> PendingWrite {
    PendingWrite::Node { node: known.id, status, description }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::ManagerStatus;

    use super::*;
    use crate::fixture::{World, node_id};

    const SECOND: Duration = Duration::from_secs(1);

    /// Creates a cluster of two nodes, and a monitor for it. The heartbeat period is one second.
    fn two_nodes() -> (World, NodeMonitor) {
        let mut world = World::new(2);
        world.create_cluster(5);
        let monitor = NodeMonitor::new(&world.state, world.now, None);
        (world, monitor)
    }

    fn written(effects: &[MonitorEffect]) -> Vec<(NodeId, NodeState)> {
        let states = effects.iter().filter_map(|effect| match effect {
            MonitorEffect::Write(PendingWrite::Node { node, status, .. }) => Some((*node, status.state)),
            _ => None,
        });
        states.collect()
    }

    fn messages(effects: &[MonitorEffect]) -> Vec<&str> {
        let messages = effects.iter().filter_map(|effect| match effect {
            MonitorEffect::Write(PendingWrite::Node { status, .. }) => Some(status.message.as_str()),
            _ => None,
        });
        messages.collect()
    }

    /// Creates the event that says that a node has started a session. The node's description is
    /// empty.
    fn started(node: u32) -> SessionEvent {
        SessionEvent::Started { node: node_id(node), address: String::new(), description: Box::default() }
    }

    fn closed_sessions(effects: &[MonitorEffect]) -> Vec<NodeId> {
        let nodes = effects.iter().filter_map(|effect| match effect {
            MonitorEffect::EndSession(node, _) => Some(*node),
            MonitorEffect::Write(_) => None,
        });
        nodes.collect()
    }

    #[test]
    fn new_leader_marks_a_node_as_down_if_it_never_connects() {
        let (mut world, mut monitor) = two_nodes();
        world.wait(Duration::from_millis(2_800));
        assert!(monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None).is_empty());
        world.wait(Duration::from_millis(200));
        let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None);
        assert_eq!(written(&effects), [(node_id(1), NodeState::Down), (node_id(2), NodeState::Down)]);
    }

    #[test]
    fn former_leader_gets_a_shorter_grace_period() {
        let (mut world, _) = two_nodes();
        world.edit_node(1, |node| node.manager = Some(ManagerStatus { raft_id: 7, address: "a:1".into() }));
        for (silent, left) in [(0, 2_910), (2_000, 910), (60_000, 500)] {
            let before = Predecessor { raft_id: 7, silent: Duration::from_millis(silent) };
            let mut monitor = NodeMonitor::new(&world.state, world.now, Some(before));
            world.wait(Duration::from_millis(left - 100));
            assert!(
                written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)).is_empty(),
                "{silent}"
            );
            world.wait(Duration::from_millis(200));
            assert!(
                written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None))
                    .contains(&(node_id(1), NodeState::Down))
            );
        }
    }

    #[test]
    fn shorter_heartbeat_period_does_not_mark_nodes_as_down() {
        let (mut world, mut monitor) = two_nodes();
        for (node, heartbeat) in [(1, 10), (2, 1)] {
            let mut cluster = skep_proto::model::Cluster::clone(world.state.cluster().unwrap());
            cluster.spec.heartbeat = SECOND * heartbeat;
            world.apply(vec![crate::store::Change::PutCluster(Box::new(cluster))]);
            let changes = ChangedObjects { cluster: true, ..ChangedObjects::default() };
            assert!(monitor.handle_changes(&world.state, world.now, &changes).is_empty());
            let address = String::new();
            let started = SessionEvent::Started { node: node_id(node), address, description: Box::default() };
            monitor.handle_event(&world.state, world.now, started);
        }
        let heard = world.now;
        world.wait(SECOND * 10);
        assert!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(heard))).is_empty());
        world.wait(SECOND * 20);
        assert_eq!(
            written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(heard))).len(),
            2
        );
    }

    #[test]
    fn nodes_of_a_new_cluster_get_the_full_grace_period() {
        let (mut world, _) = two_nodes();
        let mut monitor = NodeMonitor::new(&State::default(), world.now, None);
        let changes = ChangedObjects { all: true, ..ChangedObjects::default() };
        assert!(monitor.handle_changes(&world.state, world.now, &changes).is_empty());
        world.wait(SECOND * 2);
        assert!(monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None).is_empty());
    }

    /// Lets `seconds` pass, in which the keeper of node 1 reports once a second. Node 2 is healthy.
    /// `session` is the time of the last message, if node 1 has a session.
    fn keeper_reports(
        (world, monitor): &mut (World, NodeMonitor),
        seconds: std::ops::Range<u32>,
        session: Option<Moment>,
    ) -> Vec<MonitorEffect> {
        let mut effects = Vec::new();
        for second in seconds {
            let report = (node_id(1), SECOND * second);
            effects.extend(monitor.handle_absence(&world.state, world.now, report, session.is_some()));
            world.wait(SECOND);
            let heard = |node| if node == node_id(1) { session } else { Some(world.now) };
            effects.extend(monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard));
        }
        effects
    }

    #[test]
    fn node_without_a_daemon_is_down_only_after_the_daemon_grace_period() {
        let mut cluster = two_nodes();
        let effects = keeper_reports(&mut cluster, 0..61, None);
        assert_eq!(written(&effects), [(node_id(1), NodeState::Disconnected)]);
        assert_eq!(messages(&effects), [DAEMON_AWAY]);
        let effects = keeper_reports(&mut cluster, 61..70, None);
        assert_eq!(written(&effects), [(node_id(1), NodeState::Down)]);
        assert_eq!(messages(&effects), ["its daemon has been away for more than 60.0 s"]);
        assert_eq!(keeper_reports(&mut cluster, 0..5, None), [], "a keeper cannot bring a node back");
    }

    #[test]
    fn node_is_down_after_three_periods_if_its_keeper_is_silent_too() {
        let mut cluster = two_nodes();
        keeper_reports(&mut cluster, 0..10, None);
        let (mut world, mut monitor) = cluster;
        world.wait(SECOND * 2);
        let heard = |node| (node == node_id(2)).then_some(world.now);
        let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard);
        assert_eq!(written(&effects), [(node_id(1), NodeState::Down)]);
        assert_eq!(messages(&effects), ["no heartbeat for 2.9 s"]);
    }

    #[test]
    fn frozen_daemon_loses_its_session_but_its_node_is_not_down() {
        let mut cluster = two_nodes();
        let frozen_at = Some(cluster.0.now);
        assert_eq!(keeper_reports(&mut cluster, 0..2, frozen_at), [], "the daemon may only be slow");
        let effects = keeper_reports(&mut cluster, 2..20, frozen_at);
        assert_eq!(written(&effects), [(node_id(1), NodeState::Disconnected)]);
        assert_eq!(closed_sessions(&effects), [node_id(1)]);
        let (world, monitor) = &mut cluster;
        let effects = monitor.handle_event(&world.state, world.now, started(1));
        assert_eq!(written(&effects), [(node_id(1), NodeState::Ready)]);
    }

    #[test]
    fn node_is_marked_as_disconnected_when_its_agent_stops() {
        let (mut world, mut monitor) = two_nodes();
        for node in [1, 2] {
            let ended = SessionEvent::Ended { node: node_id(node), end: SessionEnd::Goodbye, heard: world.now };
            let effects = monitor.handle_event(&world.state, world.now, ended);
            assert_eq!(written(&effects), [(node_id(node), NodeState::Disconnected)]);
            world.set_node_state(node, NodeState::Disconnected);
        }
        world.wait(SECOND * 2);
        let effects = monitor.handle_event(&world.state, world.now, started(1));
        assert_eq!(written(&effects), [(node_id(1), NodeState::Ready)]);
        world.set_node_state(1, NodeState::Ready);
        world.wait(SECOND * 2);
        let heard = world.now;
        let effects = monitor
            .check_deadlines(&world.state, ClockLag::none(world.now), |node| (node == node_id(1)).then_some(heard));
        assert_eq!(written(&effects), [(node_id(2), NodeState::Down)]);
        assert_eq!(closed_sessions(&effects), [node_id(2)]);
        assert_eq!(messages(&effects), [STOPPED]);
    }

    #[test]
    fn grace_period_for_a_stopped_agent_grows_with_the_heartbeat_period() {
        let (mut world, mut monitor) = two_nodes();
        monitor.heartbeat = HeartbeatSettings::new(SECOND * 10);
        let stopped = SessionEvent::Ended { node: node_id(2), end: SessionEnd::Goodbye, heard: world.now };
        monitor.handle_event(&world.state, world.now, stopped);
        for (seconds, expected) in [(28, vec![]), (2, vec![(node_id(2), NodeState::Down)])] {
            world.wait(SECOND * seconds);
            let heard = |node| (node == node_id(1)).then_some(world.now);
            assert_eq!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard)), expected);
        }
    }

    #[test]
    fn new_leader_waits_before_marking_a_disconnected_node_as_down() {
        let (mut world, _) = two_nodes();
        world.set_node_state(1, NodeState::Disconnected);
        let mut monitor = NodeMonitor::new(&world.state, world.now, None);
        world.wait(SECOND * 2);
        assert!(monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(world.now)).is_empty());
        world.wait(SECOND * 2);
        let heard = |node| (node == node_id(2)).then_some(world.now);
        assert_eq!(messages(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard)), [STOPPED]);
    }

    #[test]
    fn node_that_reconnects_quickly_is_marked_as_ready_again() {
        let (mut world, mut monitor) = two_nodes();
        world.wait(SECOND * 4);
        let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None);
        assert_eq!(written(&effects).len(), 2, "the state does not contain the change yet");
        let known = world.state.node(node_id(1)).unwrap();
        let description = Box::new(known.description.clone());
        let started = SessionEvent::Started { node: node_id(1), address: String::new(), description };
        assert_eq!(written(&monitor.handle_event(&world.state, world.now, started)), [(node_id(1), NodeState::Ready)]);
        let stopped = SessionEvent::Ended { node: node_id(2), end: SessionEnd::Goodbye, heard: world.now };
        assert!(
            monitor.handle_event(&world.state, world.now, stopped).is_empty(),
            "a node that was marked down stays down"
        );
    }

    #[test]
    fn grace_period_begins_at_the_last_message_from_the_node() {
        let (mut world, mut monitor) = two_nodes();
        for node in [1, 2] {
            let (node, address) = (node_id(node), String::new());
            monitor.handle_event(
                &world.state,
                world.now,
                SessionEvent::Started { node, address, description: Box::default() },
            );
        }
        // Advance to just before the initial deadlines. Heartbeats do not move these deadlines.
        world.wait(Duration::from_millis(2_800));
        let heard = world.now;
        let lost = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Lost, heard };
        assert!(monitor.handle_event(&world.state, world.now, lost).is_empty());
        let expire = |monitor: &mut NodeMonitor, world: &World| {
            monitor.check_deadlines(&world.state, ClockLag::none(world.now), |node| {
                (node == node_id(2)).then_some(world.now)
            })
        };
        world.wait(Duration::from_millis(2_800));
        assert!(expire(&mut monitor, &world).is_empty());
        world.wait(Duration::from_millis(150));
        assert_eq!(written(&expire(&mut monitor, &world)), [(node_id(1), NodeState::Down)]);
    }

    #[test]
    fn node_is_marked_as_down_immediately_when_it_leaves() {
        let (mut world, mut monitor) = two_nodes();
        let left = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Leaving, heard: world.now };
        assert_eq!(written(&monitor.handle_event(&world.state, world.now, left)), [(node_id(1), NodeState::Down)]);
        world.remove_node(2);
        let changes = ChangedObjects { nodes: [node_id(2)].into(), ..ChangedObjects::default() };
        assert_eq!(closed_sessions(&monitor.handle_changes(&world.state, world.now, &changes)), [node_id(2)]);
    }

    /// Creates another service with eight tasks and schedules them. Returns how many tasks are on
    /// node 1 afterwards.
    fn add_tasks(world: &mut World, mut spec: skep_proto::model::ServiceSpec) -> usize {
        spec.name = skep_proto::model::ServiceName::new("crowd").unwrap();
        let service = world.create(spec);
        for slot in 1..=8 {
            world.task(service, skep_proto::model::Slot::Replica(slot));
        }
        world.place();
        let there = world.state.tasks_on(node_id(1)).count();
        assert!(there > 1);
        there
    }

    #[test]
    fn tasks_assigned_to_a_leaving_node_are_reported_as_stopped() {
        let (mut world, mut monitor, _) = nodes_with_fenced_tasks();
        let left = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Leaving, heard: world.now };
        assert_eq!(stopped_count(&monitor.handle_event(&world.state, world.now, left)), 1);
        let there = add_tasks(&mut world, crate::fixture::replicated(8));
        world.edit_node(1, |node| node.status = NodeStatus::new(NodeState::Down, NODE_LEFT, ""));
        monitor.handle_changes(
            &world.state,
            world.now,
            &ChangedObjects { nodes: [node_id(1)].into(), ..ChangedObjects::default() },
        );
        assert_eq!(monitor.wake_at().map(|at| at <= world.now), Some(true));
        assert_eq!(
            stopped_count(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(world.now))),
            there
        );
        let mut next = NodeMonitor::new(&world.state, world.now, None);
        assert_eq!(
            stopped_count(&next.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)),
            there,
            "a new leader finds the same tasks"
        );
    }

    #[test]
    fn new_tasks_on_a_node_that_is_down_are_reported_as_stopped() {
        let (mut world, mut monitor, fence) = nodes_with_fenced_tasks();
        let silent = world.now;
        world.now = monitor.wake_at().unwrap();
        assert_eq!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)).len(), 2);
        let mut spec = crate::fixture::replicated(8);
        spec.task.on_disconnect = skep_proto::model::OnDisconnect::StopAfter(SECOND * 30);
        let there = add_tasks(&mut world, spec);
        world.set_node_state(1, NodeState::Down);
        monitor.handle_changes(
            &world.state,
            world.now,
            &ChangedObjects { nodes: [node_id(1)].into(), ..ChangedObjects::default() },
        );
        let now = silent + fence;
        assert_eq!(stopped_count(&monitor.check_deadlines(&world.state, ClockLag::none(now), |_| None)), there);
    }

    #[test]
    fn unchanged_node_description_is_not_written_again() {
        let (world, mut monitor) = two_nodes();
        let known = world.state.node(node_id(1)).unwrap();
        let again = |address: &str| SessionEvent::Started {
            node: node_id(1),
            address: address.to_owned(),
            description: Box::new(known.description.clone()),
        };
        assert!(monitor.handle_event(&world.state, world.now, again("")).is_empty());
        assert_eq!(
            written(&monitor.handle_event(&world.state, world.now, again("a:1"))),
            [(node_id(1), NodeState::Ready)]
        );
    }
    /// Returns how many tasks are reported as stopped in `effects`.
    fn stopped_count(effects: &[MonitorEffect]) -> usize {
        let count = |effect: &MonitorEffect| match effect {
            MonitorEffect::Write(PendingWrite::Statuses(reported)) => reported.len(),
            _ => 0,
        };
        effects.iter().map(count).sum()
    }

    /// Creates a cluster of two nodes. Each node runs a task that stops thirty seconds after the
    /// node loses contact with the managers.
    fn nodes_with_fenced_tasks() -> (World, NodeMonitor, Duration) {
        let (mut world, _) = two_nodes();
        let mut spec = crate::fixture::replicated(2);
        spec.task.on_disconnect = skep_proto::model::OnDisconnect::StopAfter(SECOND * 30);
        let fence = spec.task.fence().unwrap();
        let service = world.create(spec);
        let tasks = [1, 2].map(|slot| world.task(service, skep_proto::model::Slot::Replica(slot)));
        world.place();
        tasks.iter().for_each(|&task| world.report(task, skep_proto::model::TaskState::Running));
        let monitor = NodeMonitor::new(&world.state, world.now, None);
        (world, monitor, fence)
    }

    /// Advances the time to the monitor's next deadline, and applies the node states that the
    /// monitor writes.
    fn advance(world: &mut World, monitor: &mut NodeMonitor, heard: Option<Moment>) -> Vec<MonitorEffect> {
        world.now = monitor.wake_at().unwrap();
        let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| heard);
        for (node, state) in written(&effects) {
            world.set_node_state(u32::try_from(node.bits()).unwrap(), state);
        }
        effects
    }

    #[test]
    fn tasks_are_considered_stopped_after_the_fencing_timeout() {
        let (mut world, mut monitor, fence) = nodes_with_fenced_tasks();
        let heard = world.now + SECOND;
        while world.state.nodes().any(|node| node.status.state != NodeState::Down) {
            assert_eq!(stopped_count(&advance(&mut world, &mut monitor, Some(heard))), 0);
        }
        let effects = advance(&mut world, &mut monitor, None);
        assert_eq!((world.now, stopped_count(&effects)), (heard + fence, 2));
    }

    #[test]
    fn fencing_timeout_restarts_when_a_new_leader_is_elected() {
        let (mut world, _, fence) = nodes_with_fenced_tasks();
        world.set_node_state(1, NodeState::Down);
        world.wait(fence);
        let mut monitor = NodeMonitor::new(&world.state, world.now, None);
        let began = world.now;
        let mut judged = 0;
        while judged == 0 {
            judged = stopped_count(&advance(&mut world, &mut monitor, Some(Moment(u64::MAX))));
        }
        assert_eq!((world.now, judged), (began + fence, 1));
    }

    #[test]
    fn tasks_of_a_reconnected_node_are_not_reported_as_stopped() {
        let (mut world, mut monitor, fence) = nodes_with_fenced_tasks();
        while world.state.nodes().any(|node| node.status.state != NodeState::Down) {
            advance(&mut world, &mut monitor, None);
        }
        for node in [1, 2] {
            let (node, address) = (node_id(node), String::new());
            monitor.handle_event(
                &world.state,
                world.now,
                SessionEvent::Started { node, address, description: Box::default() },
            );
        }
        world.wait(fence * 2);
        let now = world.now;
        assert_eq!(stopped_count(&monitor.check_deadlines(&world.state, ClockLag::none(now), |_| Some(now))), 0);
    }

    #[test]
    fn tasks_are_reported_as_stopped_when_their_node_leaves() {
        let (world, mut monitor, _) = nodes_with_fenced_tasks();
        let left = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Leaving, heard: world.now };
        assert_eq!(stopped_count(&monitor.handle_event(&world.state, world.now, left)), 1);
    }
}
