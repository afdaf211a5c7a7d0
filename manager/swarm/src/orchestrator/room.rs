//! Checks whether new tasks fit on the nodes. In an update with `start-first`, stops the old task
//! if the new task cannot start while the old task is running.
//!
//! The old task can block the new task by using the port, the CPUs or the memory that the new task
//! needs. The new task would then wait forever. So the orchestrator
//! falls back to `stop-first` for this slot, and records the fallback in the update status. If
//! stopping the old task would not free enough resources, the old task continues to run.

use skep_proto::model::{DesiredState, Node, Service, Task, TaskState, UpdateStatus};

use super::monitor::old_beside;
use super::plan::{PlanDraft, stop_task};
use super::update::set_status;
use crate::data::{DataBindings, FirstWrites};
use crate::successors::images;
use crate::successors::places::{fits, fits_in_place_of, has_room, makes_room};
use crate::successors::view::NodeFit::Lost;
use crate::successors::view::{PLACEMENT_TIME_MAX, PlannerView, SlotTasks};
use skep_manager_state::store::Change;

/// Stops the old task if it is the only thing that keeps the new task from starting. Returns
/// whether the old task was stopped.
pub(super) fn make_room(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, new: &Task, draft: &mut PlanDraft) -> bool {
    if new.status.state != TaskState::Pending || view.is_outdated(new) || view.is_paused() {
        return false;
    }
    let Some(old) = old_beside(view, tasks, new) else { return false };
    let has_room = has_room(view, new);
    // Only a task that stops or is preempted can make room on another node.
    let may_get_room = || {
        view.service.spec.task.placement.priority > 0
            || view.state.nodes().any(|node| view.state.stopping_on(node.id).any(|it| view.node_fit(it) != Lost))
    };
    if let Some(due) = view.placement_due(new).filter(|_| has_room || may_get_room()) {
        draft.wake_at(due);
        return false;
    }
    let is_obstacle = if has_room { must_leave_copy(view, new, old) } else { makes_room(view, new, old) };
    if !is_obstacle || !draft.may_stop_for_update() || !images::allows_update(view) {
        return false;
    }
    if waits_for_preemption(view, new) {
        draft.wake_at(view.now + PLACEMENT_TIME_MAX);
        return false;
    }
    draft.count_stop();
    let record = if draft.changes_update_status() { None } else { record_stopped_first(view) };
    let changes: Vec<Change> = stop_task(old, DesiredState::Shutdown).into_iter().chain(record).collect();
    draft.add_atomic(changes, || {
        format!("{:?}: task {} stops first, because it is the only obstacle", tasks.slot, old.id)
    });
    true
}

/// Returns whether the new task cannot run beside an old task that may write the first file of its copy.
fn must_leave_copy(view: &PlannerView<'_>, new: &Task, old: &Task) -> bool {
    let (Some(wanted), Some(node)) = (view.revision(new), view.node_of(old)) else { return false };
    let fits_beside = || node.accepts_tasks() && fits_in_place_of(view, new, old) && fits(view, node, wanted, None);
    view.state.unbound_copy(old).is_some() && !(view.state.may_inherit_node(new, old) && fits_beside())
}

/// Returns whether a preempted task with a lower priority is stopping on a node that this task may
/// use. The task will probably get that room.
fn waits_for_preemption(view: &PlannerView<'_>, new: &Task) -> bool {
    let priority = |service: &Service| service.spec.task.placement.priority;
    let is_victim = |task: &Task| {
        task.is_preempted && view.state.service(task.service).is_some_and(|it| priority(it) < priority(view.service))
    };
    let has_victim = |node: &Node| {
        view.state.stopping_on(node.id).any(is_victim)
            && node.accepts_tasks()
            && view.service.spec.task.placement.allows(node)
    };
    priority(view.service) > 0
        && match view.state.only_node(view.service, new, view.now) {
            Some(only) => view.state.node(only).is_some_and(|node| has_victim(node)),
            None => *view.has_victims.get_or_init(|| view.state.nodes().any(|node| has_victim(node))),
        }
}

/// Records in the update status that an old task was stopped before the new one started.
fn record_stopped_first(view: &PlannerView<'_>) -> Option<Change> {
    let status = view.service.update_status.as_ref().filter(|status| !status.stopped_first)?;
    let what = super::failure::name(status);
    let message = format!("{what} in progress; an old task stops first if it is the only obstacle for the new one");
    Some(set_status(view, UpdateStatus { stopped_first: true, message, ..status.clone() }))
}
