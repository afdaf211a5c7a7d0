//! Tracks the nodes whose machine runs while their daemon is away.
//!
//! The keeper of such a node reports several times in each heartbeat period. A report counts like a
//! heartbeat until the daemon has been away for the cluster's daemon grace period. So a machine that
//! fails during this time is noticed as fast as any other. The keeper measures the absence, so a new
//! leader does not start the period again.
//!
//! A report is no contact in the sense of [`super::fence`]. The keeper cannot act on decisions, so a
//! task that must stop without contact still stops. The keeper reports its end like any other.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, Task, TaskState, TaskStatus};
use skep_proto::pb;

use super::intake;
use skep_manager_state::store::{ObservedStatus, State};

/// Status message of a node whose keeper reports.
pub(super) const DAEMON_AWAY: &str = "its daemon is away, but the machine and its containers run";

/// The nodes whose keepers have reported since their last session began.
#[derive(Debug, Default)]
pub(super) struct Absences(BTreeMap<NodeId, Absence>);

#[derive(Debug, Default)]
struct Absence {
    /// Time of the last report that has counted.
    heard: Option<Moment>,
    /// Whether the last report came after the daemon grace period.
    is_overdue: bool,
    /// Whether the node's status says that its daemon is away.
    is_announced: bool,
}

impl Absences {
    /// Records a report. `heard` is its time, or `None` if it came after the daemon grace period.
    pub(super) fn record(&mut self, node: NodeId, heard: Option<Moment>) {
        let absence = self.0.entry(node).or_default();
        (absence.heard, absence.is_overdue) = (heard.or(absence.heard), heard.is_none());
    }

    /// Returns the time of the last report that has counted.
    pub(super) fn heard(&self, node: NodeId) -> Option<Moment> {
        self.0.get(&node)?.heard
    }

    pub(super) fn is_overdue(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|absence| absence.is_overdue)
    }

    /// Returns `true` once for each absence.
    pub(super) fn announce(&mut self, node: NodeId) -> bool {
        self.0.get_mut(&node).is_some_and(|absence| !std::mem::replace(&mut absence.is_announced, true))
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }
}

/// Returns how long a daemon may be away.
pub(super) fn daemon_grace(state: &State) -> Duration {
    state.cluster().map(|cluster| cluster.spec.daemon_grace).unwrap_or_default()
}

/// Returns the tasks whose containers the keeper must watch.
pub(super) fn running_tasks(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state.tasks_on(node).filter(|task| task.status.state == TaskState::Running)
}

/// Returns the statuses to commit for a report. A keeper can only end running tasks of its own node.
#[must_use]
pub(crate) fn ended_tasks(state: &State, node: NodeId, report: pb::AbsenceReport) -> Vec<ObservedStatus> {
    let away = Duration::from_millis(report.away_ms);
    let ended: BTreeMap<_, _> = report.ended.into_iter().filter_map(|said| intake::read_report(said).ok()).collect();
    let observe = |task: &Task| {
        let said = ended.get(&task.id).filter(|said| said.state.is_terminal())?.clone();
        let revision = state.service(task.service).and_then(|service| service.revision_of(task));
        let stops_after = revision.and_then(|revision| revision.task.on_disconnect.stops_after());
        // As for an agent, the program has not failed if its node had to stop it.
        let was_stopped = !task.desired.is_live() || stops_after.is_some_and(|after| away >= after);
        let (state, message) = if was_stopped {
            (TaskState::Shutdown, TaskState::Shutdown.name().into())
        } else {
            (said.state, said.message)
        };
        let status = TaskStatus { state, message, container_id: task.status.container_id.clone(), ..said };
        Some(ObservedStatus { task: task.id, node: Some(node), status })
    };
    running_tasks(state, node).filter_map(observe).collect()
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{DesiredState, OnDisconnect, TaskId};

    use super::*;
    use crate::fixture::{World, node_id, replicated};

    /// Returns a cluster whose only node runs a task that stops after 30 seconds without contact.
    fn one_task() -> (World, TaskId) {
        let (mut world, mut spec) = (World::new(1), replicated(1));
        spec.task.on_disconnect = OnDisconnect::StopAfter(Duration::from_secs(30));
        let service = world.create(spec);
        let task = world.task(service, skep_proto::model::Slot::Replica(1));
        world.place();
        world.report(task, TaskState::Running);
        (world, task)
    }

    #[test]
    fn keeper_can_only_end_the_tasks_of_its_own_node() {
        let (mut world, task) = one_task();
        let stored = |world: &World, node, state, away_ms| {
            let status = Some((&TaskStatus::new(state, world.now, "")).into());
            let report = pb::AbsenceReport { away_ms, ended: vec![pb::TaskReport { task: task.to_bytes(), status }] };
            ended_tasks(&world.state, node_id(node), report).pop().map(|ended| ended.status.state)
        };
        assert_eq!(stored(&world, 1, TaskState::Failed, 0), Some(TaskState::Failed));
        assert_eq!(stored(&world, 2, TaskState::Failed, 0), None);
        assert_eq!(stored(&world, 1, TaskState::Running, 0), None);
        assert_eq!(stored(&world, 1, TaskState::Failed, 31_000), Some(TaskState::Shutdown));
        world.set_desired(task, DesiredState::Shutdown);
        assert_eq!(stored(&world, 1, TaskState::Complete, 0), Some(TaskState::Shutdown));
    }
}
