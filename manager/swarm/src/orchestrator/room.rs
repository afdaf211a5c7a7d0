//! Checks whether new tasks fit on the nodes. In an update with `start-first`, stops the old task
//! if the new task cannot start while the old task is running.
//!
//! The old task can block the new task by using the port, the CPUs or the memory that the new task
//! needs. The new task would then wait forever. So after [`PLACEMENT_TIME_MAX`], the orchestrator
//! falls back to `stop-first` for this slot, and records the fallback in the update status. If
//! stopping the old task would not free enough resources, the old task continues to run.

use std::cell::LazyCell;

use crate::data::DataBindings;
use crate::data::FirstWrites;
use crate::data::NeededData;
use crate::fit::NodeFit;
use skep_proto::model::{DesiredState, Node, Revision, Service, Task, TaskState, UpdateStatus};

use super::drain::PLACEMENT_TIME_MAX;
use super::monitor::old_beside;
use super::plan::{PlanDraft, stop_task};
use super::update::set_status;
use super::view::{PlannerView, SlotTasks};
use skep_manager_state::store::{Change, State};

/// Stops the old task if it is the only thing that keeps the new task from starting. Returns
/// whether the old task was stopped.
pub(super) fn make_room(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, new: &Task, draft: &mut PlanDraft) -> bool {
    if new.status.state != TaskState::Pending || view.is_outdated(new) || view.is_paused() {
        return false;
    }
    let Some(old) = old_beside(view, tasks, new) else { return false };
    if let Some(due) = view.placement_due(new) {
        draft.wake_at(due);
        return false;
    }
    let makes_room = view.node_of(old).is_some_and(Node::accepts_tasks) && fits_in_place_of(view, new, old);
    let is_obstacle = if has_room(view, new) { must_leave_copy(view, new, old) } else { makes_room };
    if !is_obstacle || !draft.may_stop_for_update() {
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

/// Returns whether this waiting task fits on a node, either now or once the slot's stopping task
/// has ended.
pub(super) fn will_get_node(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, new: &Task) -> bool {
    let stops = |old: &&Task| !old.desired.is_live() && old.holds_resources();
    let makes_room =
        |old: &Task| view.node_of(old).is_some_and(Node::accepts_tasks) && fits_in_place_of(view, new, old);
    tasks.all.iter().copied().filter(stops).any(makes_room) || has_room(view, new)
}

/// Returns whether this waiting task fits on any node. If it does, the scheduler is just late,
/// because of an election or a slow commit. A global task can run only on its own node.
pub(super) fn has_room(view: &PlannerView<'_>, new: &Task) -> bool {
    let Some(wanted) = view.revision(new) else { return false };
    let data = LazyCell::new(|| view.state.data_needs(view.service, new, view.now));
    let suits = |node: &Node| {
        let is_allowed = node.accepts_tasks() && wanted.task.placement.allows(node) && data.lacking(node).is_none();
        is_allowed && fits(view, node, wanted, None)
    };
    if let Some(only) = view.state.only_node(view.service, new, view.now) {
        return view.state.node(only).is_some_and(|node| suits(node));
    }
    if crate::data::DataView::of(view.state, view.service, wanted).writes_data() && data.has_ties() {
        return view.state.nodes().any(|node| suits(node));
    }
    let mut rooms = view.rooms.borrow_mut();
    *rooms.entry(new.spec_version).or_insert_with(|| view.state.nodes().any(|node| suits(node)))
}

/// Returns whether the new task would fit on the node of the old task if the old task stopped.
pub(super) fn fits_in_place_of(view: &PlannerView<'_>, new: &Task, old: &Task) -> bool {
    let (Some(wanted), Some(held), Some(node)) = (view.revision(new), view.revision(old), view.node_of(old)) else {
        return false;
    };
    let is_there = new.node.is_none_or(|at| at == node.id)
        && view.state.data_needs(view.service, new, view.now).lacking(node).is_none();
    is_there && wanted.task.placement.allows(node) && fits(view, node, wanted, Some(held))
}

/// Returns whether a task of the revision `wanted` fits on the node. If `held` is set, the
/// resources of one task of the revision `held` count as free.
fn fits(view: &PlannerView<'_>, node: &Node, wanted: &Revision, held: Option<&Revision>) -> bool {
    let (usage, has) = (view.state.usage(node.id), &node.description.resources);
    let (needs, gives) = (&wanted.task.reservations, held.map(|held| held.task.reservations).unwrap_or_default());
    let fits = |has: u64, used: u64, gives: u64, needs: u64| {
        needs == 0 || has.saturating_sub(used.saturating_sub(gives)) >= needs
    };
    let given = held.map(|held| State::host_ports(&held.ports)).unwrap_or_default();
    let is_free = |port: &(_, u16)| {
        let users = usage.host_ports.get(port).copied().unwrap_or(0);
        users.saturating_sub(u32::from(given.contains(port))) == 0
    };
    let here = usage.by_service.get(&view.service.id).copied().unwrap_or(0);
    let here = here.saturating_sub(u32::from(held.is_some()));
    fits(has.nano_cpus, usage.nano_cpus, gives.nano_cpus, needs.nano_cpus)
        && fits(has.memory_bytes, usage.memory_bytes, gives.memory_bytes, needs.memory_bytes)
        && view.state.room_for_units(node, wanted, held) > 0
        && view.state.has_right_neighbors(node.id, view.service, wanted)
        && State::host_ports(&wanted.ports).iter().all(is_free)
        && wanted.task.placement.max_replicas_per_node.is_none_or(|max| here < max)
}
