//! Plans replicated services. Such a service has a fixed number of slots, which are numbered.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{DesiredState, Mode, NodeId, Revision, Slot, Task, TaskState, TaskStatus};

use super::plan::{PlanDraft, stop_task};
use super::slot::{self, SlotPhase};
use super::{drain, failure, reaper, rebalance, update};
use crate::data::DataIdentities;
use crate::data::FirstWrites;
use crate::data::image_volumes::has_image_volume_of;
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};
use skep_manager_state::store::{Change, ObservedStatus, State};

/// Plans a replicated service. Returns `None` if the service is not replicated.
pub(super) fn plan(view: &PlannerView<'_>, draft: &mut PlanDraft) -> Option<()> {
    let Mode::Replicated { replicas } = view.service.spec.mode else { return None };
    let slots: Vec<SlotTasks<'_>> =
        view.state.slots(view.service.id).map(|(slot, all)| SlotTasks { slot, all }).collect();
    let phases: Vec<SlotPhase> = slots.iter().map(|tasks| slot::phase(view, tasks)).collect();
    let replicas = usize::try_from(replicas).unwrap_or(usize::MAX);
    let ended = surplus_slots(view, &slots, &phases, replicas);
    let staying = || slots.iter().enumerate().filter(|(index, _)| !ended.contains(index));
    // A failure in a surplus slot must not stop the scale-down or rollback that removes the slot.
    let judged: Cow<'_, [_]> =
        if ended.is_empty() { Cow::from(&slots) } else { staying().map(|(_, tasks)| tasks.clone()).collect() };
    if failure::react(view, &judged, draft) {
        return Some(());
    }
    let room = draft.changes_left();
    for &index in &ended {
        reaper::remove_slot(view, &slots[index], draft);
    }
    let is_shrinking = draft.changes_left() < room;
    draft.set_stop_limit(drain::allowed_stops(view, judged.iter()));
    let mut rollout = update::Rollout::default();
    for (index, tasks) in staying() {
        reconcile_slot(view, tasks, phases[index], &mut rollout, draft);
    }
    if view.may_create() {
        rollout.add_missing(grow(view, &slots, &phases, replicas, draft));
        // Do not advance the update in a plan that removes slots. The store may refuse a removal,
        // and that slot would then still count towards the update's parallelism.
        if !is_shrinking {
            rollout.advance(view, draft);
            rebalance::begin_when_due(view, draft);
        }
    }
    Some(())
}

/// Reconciles one slot and deletes its old tasks.
fn reconcile_slot<'a>(
    view: &PlannerView<'_>,
    tasks: &'a SlotTasks<'a>,
    phase: SlotPhase,
    rollout: &mut update::Rollout<'a>,
    draft: &mut PlanDraft,
) {
    if rebalance::reconcile(view, tasks, draft) {
        return rollout.add_changing(view, tasks);
    }
    if reject_misplaced(view, tasks, draft) || (view.may_create() && reconcile_if_needed(phase, tasks, view, draft)) {
        return rollout.add_changing(view, tasks);
    }
    reaper::reap(view, tasks, draft);
    rollout.add(view, tasks, phase);
}

/// Reconciles a slot, with a fast path for the common case: one running task that needs no change.
fn reconcile_if_needed(phase: SlotPhase, tasks: &SlotTasks<'_>, view: &PlannerView<'_>, draft: &mut PlanDraft) -> bool {
    let at_rest = tasks.all.len() == 1 && matches!(phase, SlotPhase::Settled { .. });
    !at_rest && slot::reconcile(view, tasks, draft)
}

/// Marks tasks as REJECTED if their node's labels have changed and now violate the placement
/// constraints. These tasks are then replaced like other ended tasks, and users see the reason.
/// Tasks are not rejected if the user has changed the constraints, because the rolling update then
/// replaces them.
///
/// A rejected task counts as ended while it may still run. So a task that must not overlap with
/// others is stopped instead, and its successor waits for it. Single-writer tasks are moved as in a
/// drain.
fn reject_misplaced(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    if !view.is_constrained {
        return false;
    }
    let mut changes = Vec::new();
    for task in tasks.wanted().filter(|task| is_misplaced(view, task)) {
        let has_files = view.state.has_local_data(view.service) || view.state.unbound_copy(task).is_some();
        if !view.revision(task).is_some_and(must_not_overlap) && !has_files {
            changes.push(Change::Report(vec![verdict(view, task)]));
            continue;
        }
        changes.extend(stop_task(task, DesiredState::Shutdown));
        if tasks.head().is_some_and(|head| head.id == task.id) && view.may_create() {
            let from = drain::successor_options(view, tasks, task);
            changes.push(draft.new_task(view.service, tasks.slot, DesiredState::Ready, from));
        }
    }
    let acts = !changes.is_empty();
    draft.add_atomic(changes, || format!("{:?} has a task on a node that no longer matches", tasks.slot));
    acts
}

/// Returns whether a task writes files of its node, or has a host port or a generic resource.
fn must_not_overlap(revision: &Revision) -> bool {
    revision.task.writable_mounts().next().is_some()
        || !revision.task.generic_reservations.is_empty()
        || !State::host_ports(&revision.ports).is_empty()
}

fn is_misplaced(view: &PlannerView<'_>, task: &Task) -> bool {
    task.holds_resources()
        && view.node_fit(task) == NodeFit::Suitable
        && view.is_misplaced(task)
        && view.state.away_host(task).is_none()
}

fn verdict(view: &PlannerView<'_>, task: &Task) -> ObservedStatus {
    let mut status = TaskStatus::new(TaskState::Rejected, view.now, "placement no longer allowed");
    status.error = "the node no longer satisfies the service's placement constraints".into();
    ObservedStatus { task: task.id, node: None, status }
}

/// Returns the indexes of the slots that the service no longer needs. These are the
/// surplus slots after a scale-down, and the vacant slots that will get no new task. A vacant slot
/// must be removed, or its old tasks would stay as long as the service exists.
fn surplus_slots(
    view: &PlannerView<'_>,
    slots: &[SlotTasks<'_>],
    phases: &[SlotPhase],
    replicas: usize,
) -> BTreeSet<usize> {
    let occupied: Vec<usize> = (0..slots.len()).filter(|&index| phases[index] != SlotPhase::Vacant).collect();
    let mut ended = BTreeSet::new();
    if occupied.len() < slots.len() {
        ended.extend(surplus_free_slots(slots, phases, replicas.saturating_sub(occupied.len())));
    }
    if occupied.len() > replicas {
        // If slots have their own volumes, remove the highest slot numbers first, so that N
        // replicas always use the volumes 1 to N.
        let has_volume = |task: &Task| view.node_of(task).is_some_and(|node| has_image_volume_of(node, task.service));
        let is_numbered =
            view.service.spec.task.has_slot_data() || slots.iter().flat_map(SlotTasks::wanted).any(has_volume);
        let mut ordered = if is_numbered { occupied } else { scale_down_order(slots, occupied) };
        let ages: BTreeMap<Slot, usize> = view.state.slots_by_data_age(view.service).into_iter().zip(0..).collect();
        ordered.sort_by_key(|&index| ages.get(&slots[index].slot).copied().unwrap_or(usize::MAX));
        ended.extend(ordered.split_off(replicas));
    }
    ended
}

/// Returns the vacant slots that will get no new task. A slot is vacant if it has no task that
/// should run. `missing` is the number of new tasks that the service needs. These tasks fill the
/// lowest free slot numbers, so the higher slots stay vacant.
fn surplus_free_slots(slots: &[SlotTasks<'_>], phases: &[SlotPhase], missing: usize) -> Vec<usize> {
    let (mut free, mut last, mut surplus_free_slots) = (0, 0, Vec::new());
    for (index, tasks) in slots.iter().enumerate() {
        let Slot::Replica(number) = tasks.slot else { continue };
        free += usize::try_from(number - last - 1).unwrap_or(usize::MAX);
        last = number;
        if phases[index] == SlotPhase::Vacant {
            free += 1;
            surplus_free_slots.extend((free > missing).then_some(index));
        }
    }
    surplus_free_slots
}

/// Sorts the slots so that a scale-down can remove slots from the end of the list. Each node's
/// slots are ranked 1, 2, 3 and so on (running slots first), and the list is sorted by rank. This
/// way, the nodes with the most tasks lose tasks first. Slots without a node or with several tasks
/// go to the very end, because removing them has the least effect.
fn scale_down_order(slots: &[SlotTasks<'_>], mut indexes: Vec<usize>) -> Vec<usize> {
    indexes.sort_by_key(|&index| !runs(&slots[index]));
    let mut copies: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut ranked: Vec<(u32, bool, usize)> = Vec::with_capacity(indexes.len());
    for index in indexes {
        let rank = only_node(&slots[index]).map_or(u32::MAX, |node| {
            let count = copies.entry(node).or_default();
            *count += 1;
            *count
        });
        ranked.push((rank, !runs(&slots[index]), index));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, _, index)| index).collect()
}

fn runs(tasks: &SlotTasks<'_>) -> bool {
    tasks.wanted().any(|task| task.status.state == TaskState::Running)
}

fn only_node(tasks: &SlotTasks<'_>) -> Option<NodeId> {
    let mut wanted = tasks.wanted();
    let node = wanted.next().and_then(|task| task.node);
    if wanted.next().is_some() { None } else { node }
}

/// Creates the missing tasks in the free slots that have data, and then in the lowest ones. Returns how
/// many tasks were missing. If an earlier task of a slot is still stopping, the new task starts after
/// the earlier task has stopped.
fn grow(
    view: &PlannerView<'_>,
    slots: &[SlotTasks<'_>],
    phases: &[SlotPhase],
    replicas: usize,
    draft: &mut PlanDraft,
) -> usize {
    let occupied = phases.iter().filter(|phase| **phase != SlotPhase::Vacant).count();
    let missing = replicas.saturating_sub(occupied);
    if missing > draft.changes_left() {
        draft.wake_at(view.now);
    }
    let count = missing.min(draft.changes_left());
    let mut changes: Vec<Change> = Vec::with_capacity(count);
    let with_data = if count > 0 { view.state.slots_by_data_age(view.service) } else { Vec::new() };
    let listed: BTreeSet<Slot> = with_data.iter().copied().collect();
    let others = (1..=u32::MAX).map(Slot::Replica).filter(|number| !listed.contains(number));
    for number in with_data.into_iter().chain(others) {
        if changes.len() == count {
            break;
        }
        let here = slots.binary_search_by_key(&number, |tasks| tasks.slot).ok();
        if here.is_none_or(|index| phases[index] == SlotPhase::Vacant) {
            changes.push(slot::fill(view, number, here.map(|index| &slots[index]), draft));
        }
    }
    draft.add_independent(changes, || format!("{missing} slots need a task"));
    missing
}
