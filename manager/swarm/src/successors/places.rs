//! Finds the nodes on which the next task of a slot can run.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::rollout::SlotFailures;
use skep_proto::model::{
    DesiredState, Meta, Moment, Node, NodeId, Revision, Service, ServiceId, Slot, Task, TaskId, TaskState, TaskStatus,
    UpdateState, UpdateStatus,
};
use skep_proto::pb;

use super::view::{PlannerView, SlotTasks};
use crate::data::{DataBindings, DataIdentities, NeededData};
use crate::fit::NodeFit;
use skep_manager_state::store::State;

/// Returns a new task of a slot, as the argument for the rules about tasks. It is never stored.
pub(crate) fn next_task(service: &Service, slot: Slot, now: Moment) -> Task {
    Task {
        id: TaskId::new(0),
        meta: Meta { created_at: now, ..Meta::default() },
        service: service.id,
        slot,
        spec_version: service.spec_version,
        job_iteration: 0,
        is_move: false,
        is_preempted: false,
        node: None,
        addresses: Box::default(),
        desired: DesiredState::Running,
        status: TaskStatus::new(TaskState::Pending, now, ""),
        start_after: None,
        replaces: None,
        restarts: Vec::new(),
        failures: SlotFailures::default(),
    }
}

/// Returns whether this waiting task fits on a node, either now or once the slot's stopping task
/// has ended.
pub(crate) fn will_get_node(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, new: &Task) -> bool {
    let stops = |old: &&Task| !old.desired.is_live() && old.holds_resources();
    tasks.all.iter().copied().filter(stops).any(|old| makes_room(view, new, old)) || has_room(view, new)
}

/// Returns whether the new task can take the node of the old one, once that has stopped.
pub(crate) fn makes_room(view: &PlannerView<'_>, new: &Task, old: &Task) -> bool {
    view.node_of(old).is_some_and(|node| takes(view, node, new)) && fits_in_place_of(view, new, old)
}

/// Returns whether a waiting task will get the node of its predecessor, once that has stopped.
pub(crate) fn takes_place_of(state: &State, new: &Task, old: &Task) -> bool {
    // At this time, no wait for data has ended.
    let view = state.service(new.service).map(|service| PlannerView::new(state, service, Moment(0), Moment(0)));
    view.is_some_and(|view| !view.is_paused() && makes_room(&view, new, old))
}

/// Returns whether a task without a node will get this one. While the node takes no tasks, the task must have no other choice.
#[must_use]
pub fn awaits_node(state: &State, task: &Task, node: &Node) -> bool {
    let Some(service) = state.service(task.service) else { return false };
    let view = PlannerView::new(state, service, Moment(0), Moment(0));
    let suits = |wanted: &Revision| {
        wanted.task.placement.allows(node)
            && state.data_needs(service, task, view.now).lacking(node).is_none()
            && fits(&view, node, wanted, None)
    };
    let may_take_it = match state.only_node(service, task, view.now) {
        Some(only) => only == node.id,
        None => node.accepts_tasks() || !has_room(&view, task),
    };
    may_take_it && view.revision(task).is_some_and(suits) && !state.is_held_by_stack(service)
}

/// Returns the services that would have no running task while a node is drained.
#[must_use]
pub fn pinned_services(state: &State, node: NodeId, now: Moment) -> Vec<String> {
    let runs = |task: &&Task| task.is_live() && task.status.state == TaskState::Running;
    let here: BTreeSet<ServiceId> = state.tasks_on(node).filter(runs).map(|task| task.service).collect();
    let is_pinned = |service: &&Arc<Service>| {
        let view = PlannerView::new(state, service, now, now);
        let must_stay = |task: &Task| service.spec.mode.is_global() || other_places(&view, task).next().is_none();
        !service.spec.mode.is_job()
            && state.tasks_of(service.id).filter(runs).all(|task| task.node == Some(node) && must_stay(task))
    };
    let mut names = Vec::from_iter(
        here.into_iter().filter_map(|id| state.service(id)).filter(is_pinned).map(|it| it.spec.name.to_string()),
    );
    names.sort();
    names
}

fn takes(view: &PlannerView<'_>, node: &Node, new: &Task) -> bool {
    node.accepts_tasks() || view.state.paused_home(new) == Some(node.id)
}

/// Returns the other nodes that have room for the successor of a running task.
pub(crate) fn other_places<'a>(view: &PlannerView<'a>, old: &Task) -> impl Iterator<Item = &'a Node> {
    let (state, service, wanted) = (view.state, view.service, view.service.current());
    let next = Task { replaces: Some(old.id), ..next_task(service, old.slot, view.now) };
    let (only, data) = if state.has_only_empty_volumes(service, old.slot) {
        Default::default()
    } else {
        (state.only_node(service, &next, view.now), state.data_needs(service, &next, view.now))
    };
    let may_leave = only.is_none() || only != old.node;
    state.nodes().take_while(move |_| may_leave).map(AsRef::as_ref).filter(move |node: &&Node| {
        let is_allowed = node.accepts_tasks() && wanted.task.placement.allows(node) && data.lacking(node).is_none();
        Some(node.id) != old.node
            && only.is_none_or(|only| only == node.id)
            && is_allowed
            && fits(view, node, wanted, None)
    })
}

/// Returns whether this waiting task fits on any node. If it does, the scheduler is just late,
/// because of an election or a slow commit. A global task can run only on its own node.
pub(crate) fn has_room(view: &PlannerView<'_>, new: &Task) -> bool {
    let Some(wanted) = view.revision(new) else { return false };
    let data = LazyCell::new(|| view.state.data_needs(view.service, new, view.now));
    let suits_if_open = |node: &Node| {
        wanted.task.placement.allows(node) && data.lacking(node).is_none() && fits(view, node, wanted, None)
    };
    let suits = |node: &Node| node.accepts_tasks() && suits_if_open(node);
    if view.state.paused_home(new).and_then(|id| view.state.node(id)).is_some_and(|node| suits_if_open(node)) {
        return true;
    }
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
pub(crate) fn fits_in_place_of(view: &PlannerView<'_>, new: &Task, old: &Task) -> bool {
    let (Some(wanted), Some(held), Some(node)) = (view.revision(new), view.revision(old), view.node_of(old)) else {
        return false;
    };
    let is_there = new.node.is_none_or(|at| at == node.id)
        && view.state.data_needs(view.service, new, view.now).lacking(node).is_none();
    is_there && wanted.task.placement.allows(node) && fits(view, node, wanted, Some(held))
}

/// Returns whether a task of the revision `wanted` fits on the node. If `held` is set, the
/// resources of one task of the revision `held` count as free.
pub(crate) fn fits(view: &PlannerView<'_>, node: &Node, wanted: &Revision, held: Option<&Revision>) -> bool {
    let (usage, has) = (view.state.usage(node.id), node.description.task_resources());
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

/// Returns whether the newest task of a slot fits on no node. Unless other replicas show that the spec can run,
/// the cause must be that the node of the slot takes no tasks.
pub(crate) fn lacks_node(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, others_run: bool) -> bool {
    let Some(head) = tasks.head().filter(|head| head.status.state == TaskState::Pending) else { return false };
    let bound = view.state.only_node(view.service, head, view.now);
    let own = bound.or_else(|| tasks.all.iter().rev().find_map(|task| task.node));
    let awaits_own_node = || {
        own.and_then(|id| view.state.node(id))
            .is_some_and(|node| !node.accepts_tasks() && view.service.spec.task.placement.allows(node))
    };
    !tasks.is_global()
        && !will_get_node(view, tasks, head)
        && !view.state.waits_for_move(head, own)
        && (others_run || awaits_own_node())
}

/// Returns whether a service has completed its last change, and its missing replicas only wait for a node. No
/// release can mend that, so none waits for it. `progress` has the numbers of its tasks.
pub(crate) fn lacks_only_nodes(state: &State, service: &Service, progress: &pb::ServiceProgress) -> bool {
    let is_settled = |it: &UpdateStatus| it.state == UpdateState::Completed && it.failure.is_none();
    let missing = progress.desired.saturating_sub(progress.running + progress.done) as usize;
    if missing == 0 || progress.leftover > 0 || !service.update_status.as_ref().is_some_and(is_settled) {
        return false;
    }
    // At this time, no wait for data has ended.
    let view = PlannerView::new(state, service, Moment(0), Moment(0));
    let slots = state.slots(service.id).map(|(slot, all)| SlotTasks { slot, all });
    slots.filter(|tasks| lacks_node(&view, tasks, progress.running > 0)).count() == missing
}
