//! Protects the data in volumes. A task should find its data again, and should not write to a volume
//! while its predecessor still does.

use skep_proto::model::{DesiredState, NodeId, Revision, Service, Slot, Task, TaskState};

use crate::store::State;

/// Returns whether a task would start at once beside another task of its slot, on the same volumes.
/// This can happen if a node returns during a drain. Only an update with `start-first` may do that.
pub(super) fn has_other_writer(state: &State, task: &Task, node: NodeId) -> bool {
    let is_writer = |other: &Task| other.node == Some(node) && other.holds_resources();
    // Scaling creates a spec version too, so compare the revisions.
    let is_updated = |other: &Task| {
        let service =
            state.service(task.service).filter(|service| service.rollout().start_first && other.desired.is_live());
        service.is_some_and(|service| {
            service.revision_of(other) != service.revision_of(task)
                && !service.freshness().is_current(other, || state.node(node).map(AsRef::as_ref))
        })
    };
    task.desired == DesiredState::Running
        && state.slot(task.service, task.slot).any(|other| is_writer(other) && !is_updated(other))
}

/// Returns whether a service without tasks on nodes must wait, because a removed service still
/// writes to one of its volumes. This happens if a service is created again right after its removal,
/// or if a deploy renames it. A node without contact does not count, because its report may never
/// come.
pub(super) fn waits_for_removed_service(state: &State, service: &Service, revision: &Revision) -> bool {
    if revision.task.written_volumes().next().is_none() {
        return false;
    }
    let is_shared = |name: &str| revision.task.written_volumes().any(|own| own == name);
    let has_contact = |task: &Task| task.node.and_then(|node| state.node(node)).is_some_and(|node| node.has_contact());
    // A volume with the same name on another node is a different volume.
    let is_near = |task: &Task| service.placement_status.last_node.is_none_or(|node| task.node == Some(node));
    state.removed_services().any(|other| {
        other.spec.task.written_volumes().any(is_shared)
            && state.tasks_of(other.id).any(|task| task.holds_resources() && has_contact(task) && is_near(task))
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
    (!last.is_some_and(Task::is_live) && !later.any(|other| is_rejection(other, task, node)))
        .then_some((node, last.is_some_and(Task::holds_resources)))
}

/// Returns the number of a waiting task's slot, if the slot has not used its volumes on any node yet.
pub(super) fn slot_without_data(state: &State, service: &Service, task: &Task) -> Option<u32> {
    let (Slot::Replica(number), status) = (task.slot, &service.placement_status) else { return None };
    let has_data = if service.spec.task.has_slot_volumes() {
        status.volume_nodes.contains_key(&number)
    } else {
        status.last_node.is_some() || state.slot(service.id, task.slot).any(|it| it.status.running_since.is_some())
    };
    (!has_data).then_some(number)
}

/// Returns whether a node has rejected an earlier task with the slot and the spec of this task.
pub(super) fn was_rejected_by(state: &State, task: &Task, node: NodeId) -> bool {
    state.slot(task.service, task.slot).any(|other| is_rejection(other, task, node))
}

fn is_rejection(other: &Task, task: &Task, node: NodeId) -> bool {
    other.node == Some(node) && other.spec_version == task.spec_version && other.status.state == TaskState::Rejected
}
