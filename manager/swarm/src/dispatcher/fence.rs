//! Finds the tasks that have certainly stopped because their node has no contact with the managers.
//!
//! A task can be configured to stop when its node loses contact with the managers. A replacement
//! may start only after the task has stopped. The *fence time* of a task is the time without
//! contact after which the task has certainly stopped. [`skep_proto::model::disconnect`] explains
//! this time, and why such a task never runs at the same time as its replacement. This module does
//! the managers' part: it records how long each node was silent. If a node is down and was silent
//! for a task's fence time, the module reports the task as stopped.
//!
//! The orchestrator waits for this report before it starts a replacement. If the node reconnects,
//! it cannot restart the old task, because it is first told to remove that task. The order is
//! guaranteed as follows. To restart a task, the node needs a heartbeat that the leader has
//! confirmed. The leader confirms heartbeats only after the node is marked ready again. In the Raft
//! log, the report comes before that "ready" entry. So the node learns of the removal before any
//! heartbeat is confirmed.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, NodeState, Task, TaskState, TaskStatus};

use super::heartbeat::seconds;
use skep_manager_state::store::{ObservedStatus, State};

/// Delay before a task status is proposed again if it has not yet appeared in the cluster state.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Timers that expire when the tasks of an unreachable node have certainly stopped. The map `heard`
/// stores the time of each node's last message. The map `due` stores when to check its tasks next.
#[derive(Clone, Debug, Default)]
pub struct FenceTimers {
    heard: BTreeMap<NodeId, Moment>,
    due: BTreeMap<NodeId, Moment>,
}

impl FenceTimers {
    /// Starts the timers of a node that is down. `heard` is the time at which any leader last heard
    /// from the node. If the exact time is unknown, pass a later time. With an earlier time, a task
    /// could be reported as stopped while it still runs.
    pub fn start(&mut self, state: &State, node: NodeId, heard: Moment) {
        self.heard.insert(node, heard);
        let first = fenced_tasks(state, node).map(|(_, fence)| heard + fence).min();
        match first {
            Some(first) => self.due.insert(node, first),
            None => self.due.remove(&node),
        };
    }

    /// Recomputes a node's timers. Call this after the node's "down" status is committed, because
    /// the node can still be assigned new tasks until that commit.
    pub fn restart(&mut self, state: &State, node: NodeId) {
        if let Some(&heard) = self.heard.get(&node) {
            self.start(state, node, heard);
        }
    }

    /// Stops the timers of a node that has reconnected or was removed.
    pub fn stop(&mut self, node: NodeId) {
        self.heard.remove(&node);
        self.due.remove(&node);
    }

    /// Returns the time when [`FenceTimers::stopped_tasks`] must be called next.
    #[must_use]
    pub fn next(&self) -> Option<Moment> {
        self.due.values().min().copied()
    }

    /// Returns the statuses of the tasks that have certainly stopped by now.
    pub fn stopped_tasks(&mut self, state: &State, now: Moment) -> Vec<ObservedStatus> {
        let due: Vec<NodeId> = self.due.iter().filter(|(_, at)| **at <= now).map(|(node, _)| *node).collect();
        due.into_iter().flat_map(|node| self.stopped_tasks_on(state, node, now)).collect()
    }

    fn stopped_tasks_on(&mut self, state: &State, node: NodeId, now: Moment) -> Vec<ObservedStatus> {
        let Some(&heard) = self.heard.get(&node) else { return Vec::new() };
        let is_down = state.node(node).is_some_and(|node| node.status.state == NodeState::Down);
        let (over, open): (Vec<_>, Vec<_>) = fenced_tasks(state, node).partition(|(_, fence)| heard + *fence <= now);
        // Check again later, in case the returned statuses are not committed.
        let again = (!over.is_empty()).then_some(now + RETRY_AFTER);
        match open.iter().map(|(_, fence)| heard + *fence).chain(again).min() {
            Some(next) => self.due.insert(node, next),
            None => self.due.remove(&node),
        };
        let silence = seconds(now.since(heard));
        let error = format!("its node had no contact with the managers for {silence} and has stopped the task");
        let error = if has_left(state, node) { "its node has left the swarm" } else { &error };
        over.into_iter().filter(|_| is_down).map(|(task, _)| stopped(task, now, error)).collect()
    }
}

/// Returns a final status for each task on a node that leaves the swarm. The agent has said that no
/// task runs there any more, and the agent will send no further report.
#[must_use]
pub(crate) fn tasks_of_leaving_node(state: &State, node: NodeId, now: Moment) -> Vec<ObservedStatus> {
    let held = state.tasks_on(node).filter(|task| task.holds_resources());
    held.map(|task| stopped(task, now, "its node has left the swarm")).collect()
}

fn has_left(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.has_left())
}

/// Returns the node's tasks that must stop when the node loses contact with the managers. Each task
/// is paired with its fence time, the time without contact after which it has certainly stopped. If
/// the node has left the swarm, returns all its tasks with a fence time of zero.
fn fenced_tasks(state: &State, node: NodeId) -> impl Iterator<Item = (&Task, Duration)> {
    let left = has_left(state, node);
    state.tasks_on(node).filter(|task| task.holds_resources()).filter_map(move |task| {
        if left {
            return Some((task, Duration::ZERO));
        }
        let service = state.service(task.service)?;
        Some((task, service.revision_of(task)?.task.fence()?))
    })
}

fn stopped(task: &Task, now: Moment, error: &str) -> ObservedStatus {
    let status = TaskStatus { error: error.into(), ..TaskStatus::new(TaskState::Orphaned, now, "stopped by its node") };
    ObservedStatus { task: task.id, node: None, status }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{OnDisconnect, Slot, TaskId};

    use super::*;
    use crate::fixture::{World, node_id, replicated};

    const AFTER: Duration = Duration::from_secs(30);

    /// Creates a node with two running tasks. Only one of the tasks stops when the node loses
    /// contact.
    fn world() -> (World, TaskId) {
        let mut world = World::new(1);
        let mut spec = replicated(1);
        spec.task.on_disconnect = OnDisconnect::StopAfter(AFTER);
        let single = world.create(spec);
        let mut other = replicated(1);
        other.name = skep_proto::model::ServiceName::new("other").unwrap();
        let other = world.create(other);
        let tasks = [single, other].map(|service| world.task(service, Slot::Replica(1)));
        world.place();
        tasks.iter().for_each(|&task| world.report(task, TaskState::Running));
        world.set_node_state(1, NodeState::Down);
        (world, tasks[0])
    }

    fn fence() -> Duration {
        OnDisconnect::StopAfter(AFTER).fence(Duration::from_secs(10)).unwrap()
    }

    fn tasks(stopped_tasks: &[ObservedStatus]) -> Vec<TaskId> {
        stopped_tasks.iter().map(|status| status.task).collect()
    }

    #[test]
    fn task_is_considered_stopped_after_the_fencing_timeout() {
        let (world, task) = world();
        let (mut fences, heard) = (FenceTimers::default(), world.now);
        fences.start(&world.state, node_id(1), heard);
        assert_eq!(fences.next(), Some(heard + fence()));
        assert!(fences.stopped_tasks(&world.state, Moment((heard + fence()).0 - 1)).is_empty());
        let stopped_tasks = fences.stopped_tasks(&world.state, heard + fence());
        assert_eq!(tasks(&stopped_tasks), [task]);
        assert_eq!((stopped_tasks[0].node, stopped_tasks[0].status.state), (None, TaskState::Orphaned));
        assert_eq!(fences.next(), Some(heard + fence() + RETRY_AFTER), "the status is not in the state yet");
    }

    #[test]
    fn tasks_of_a_reconnected_node_are_not_reported_as_stopped() {
        let (mut world, _) = world();
        let (mut fences, heard) = (FenceTimers::default(), world.now);
        fences.start(&world.state, node_id(1), heard);
        fences.stop(node_id(1));
        assert_eq!(fences.next(), None);
        fences.start(&world.state, node_id(1), heard);
        world.set_node_state(1, NodeState::Ready);
        assert!(fences.stopped_tasks(&world.state, heard + fence()).is_empty(), "the node is ready");
    }

    #[test]
    fn stopped_task_is_not_reported_again_once_its_status_is_stored() {
        let (mut world, task) = world();
        let (mut fences, heard) = (FenceTimers::default(), world.now);
        fences.start(&world.state, node_id(1), heard);
        fences.stopped_tasks(&world.state, heard + fence());
        world.report_by_manager(task, TaskState::Orphaned);
        assert!(fences.stopped_tasks(&world.state, heard + fence() + RETRY_AFTER).is_empty());
        assert_eq!(fences.next(), None);
    }

    #[test]
    fn tasks_are_reported_as_stopped_when_their_node_leaves() {
        let (world, task) = world();
        let left = tasks(&tasks_of_leaving_node(&world.state, node_id(1), world.now));
        assert!(left.contains(&task) && left.len() == 2, "tasks of every service: {left:?}");
    }
}
