//! Protects the data in volumes. A task should find its data again, and should not write to a volume
//! while its predecessor still does.

use skep_proto::model::stack::stack_of;
use skep_proto::model::{DesiredState, NodeId, Revision, Service, Task, TaskState};

use crate::store::State;

/// Returns whether a task would start at once beside another task of its slot, on the same volumes.
/// This can happen if a node returns during a drain. Only an update with `start-first` may do that.
pub(super) fn has_other_writer(state: &State, task: &Task, node: NodeId) -> bool {
    let is_writer = |other: &Task| other.node == Some(node) && other.holds_resources();
    let is_updated = |other: &Task| other.desired.is_live() && other.spec_version != task.spec_version;
    task.desired == DesiredState::Running
        && state.slot(task.service, task.slot).any(|other| is_writer(other) && !is_updated(other))
}

/// Returns whether a service without tasks on nodes must wait, because a removed service of its
/// stack still writes to one of its volumes. This happens if a deploy renames the service or changes
/// its mode. A node without contact does not count, because its report may never come.
pub(super) fn waits_for_removed_service(state: &State, service: &Service, revision: &Revision) -> bool {
    let Some(stack) = stack_of(&service.spec.labels).filter(|_| revision.task.written_volumes().next().is_some())
    else {
        return false;
    };
    let is_shared = |name: &str| revision.task.written_volumes().any(|own| own == name);
    let has_contact = |task: &Task| task.node.and_then(|node| state.node(node)).is_some_and(|node| node.has_contact());
    let mut removed = state.services_of_stack(stack).filter(|other| other.removing);
    removed.any(|other| {
        other.spec.task.written_volumes().any(is_shared)
            && state.tasks_of(other.id).any(|task| task.holds_resources() && has_contact(task))
    }) && !state.tasks_of(service.id).any(Task::holds_resources)
}

/// Returns the node on which the slot of a waiting task has last run, and whether the earlier task is
/// still stopping there. Returns `None` if that task is still meant to run, or if the node has since
/// rejected the spec of the waiting task. Other failures do not count, because the program may fail
/// to start on its own data and work on an empty volume.
pub(super) fn last_node(state: &State, service: &Service, task: &Task) -> Option<(NodeId, bool)> {
    let slot = || state.slot(task.service, task.slot);
    let last = slot().filter(|other| other.status.running_since.is_some()).last();
    // After scaling to 0, the slot has no earlier task.
    let node = last.map_or(service.placement_status.last_node, |last| last.node)?;
    let mut later =
        slot().skip_while(|other| last.is_some_and(|last| other.id != last.id)).skip(usize::from(last.is_some()));
    let was_rejected = |other: &Task| {
        other.node == Some(node) && other.spec_version == task.spec_version && other.status.state == TaskState::Rejected
    };
    (!last.is_some_and(Task::is_live) && !later.any(was_rejected))
        .then_some((node, last.is_some_and(Task::holds_resources)))
}
