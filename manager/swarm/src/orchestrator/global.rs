//! Plans global services. Such a service has one slot for each node that is eligible.

use std::collections::BTreeMap;

use crate::fit::NodeFit;
use skep_proto::model::{Availability, DesiredState, Node, NodeId, NodeState, Slot, Task, TaskState};

use super::plan::{PlanDraft, stop_task};
use super::slot::{self, SlotPhase};
use super::{drain, failure, reaper, update};
use crate::successors::view::{PlannerView, SlotTasks};
use skep_manager_state::store::Change;

/// Whether a global service must have a task on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Eligibility {
    /// The node must have a task.
    Eligible,
    /// The node is paused, down or not connected yet. Its task is left unchanged: a global task
    /// cannot move to another node, so there is no reason to stop it.
    Unavailable,
    /// The node is drained, or violates a constraint or an affinity. The service must have no task
    /// there.
    Ineligible,
}

/// Plans a global service.
pub(super) fn plan(view: &PlannerView<'_>, draft: &mut PlanDraft) {
    let slots: Vec<SlotTasks<'_>> =
        view.state.slots(view.service.id).map(|(slot, all)| SlotTasks { slot, all }).collect();
    if failure::react(view, &slots, draft) {
        return;
    }
    let mut rollout = update::Rollout::default();
    let mut filled = BTreeMap::new();
    for tasks in &slots {
        let Slot::Node(node) = tasks.slot else { continue };
        let phase = reconcile_slot(view, node, tasks, &mut rollout, draft);
        filled.insert(node, (phase, tasks));
    }
    if view.may_create() {
        rollout.add_missing(fill(view, &filled, draft));
        rollout.advance(view, draft);
    }
}

pub(super) fn eligibility(view: &PlannerView<'_>, node: &Node) -> Eligibility {
    if node.spec.availability == Availability::Drain || !view.state.needs_global_task(view.service, node) {
        return Eligibility::Ineligible;
    }
    if node.accepts_tasks() { Eligibility::Eligible } else { Eligibility::Unavailable }
}

/// Reconciles the slot of one node. Only eligible nodes take part in an update.
fn reconcile_slot<'a>(
    view: &PlannerView<'_>,
    node: NodeId,
    tasks: &'a SlotTasks<'a>,
    rollout: &mut update::Rollout<'a>,
    draft: &mut PlanDraft,
) -> SlotPhase {
    let node = view.state.node(node);
    let eligibility = node.map_or(Eligibility::Ineligible, |node| eligibility(view, node));
    let acted = match eligibility {
        Eligibility::Eligible => view.may_create() && slot::reconcile(view, tasks, draft),
        Eligibility::Unavailable => false,
        Eligibility::Ineligible if tasks.wanted().any(|task| stops_last(view, task, draft)) => false,
        Eligibility::Ineligible => stop(tasks, node.is_some(), draft),
    };
    if acted {
        rollout.add_changing(view, tasks);
        return SlotPhase::Converging;
    }
    reaper::reap(view, tasks, draft);
    let phase = slot::phase(view, tasks);
    if eligibility == Eligibility::Eligible || node.is_some_and(|node| keeps_its_place(view, node, tasks)) {
        rollout.add(view, tasks, phase);
    } else if node.is_some_and(|node| is_awaited(view, node)) && is_starting(tasks) {
        // The node is disconnected, and the slot's task is outdated but still starting. An earlier
        // update may have stopped the slot's previous task. So the slot must still count towards
        // the update parallelism.
        rollout.add_changing(view, tasks);
    }
    phase
}

fn stops_last(view: &PlannerView<'_>, task: &Task, draft: &mut PlanDraft) -> bool {
    task.status.state == TaskState::Running && drain::awaits_others(view, task, draft)
}

/// Returns whether the slot of a disconnected node counts towards the update parallelism. It counts
/// if it already has a task with the new spec. The update then waits for the node, which will soon
/// reconnect or be marked down.
fn keeps_its_place(view: &PlannerView<'_>, node: &Node, tasks: &SlotTasks<'_>) -> bool {
    is_awaited(view, node) && tasks.head().is_some_and(|head| !view.is_outdated(head))
}

/// Returns whether an update is in progress and the node is disconnected, but not yet marked down.
fn is_awaited(view: &PlannerView<'_>, node: &Node) -> bool {
    matches!(node.status.state, NodeState::Disconnected | NodeState::Unknown) && update::under_way(view).is_some()
}

/// Returns whether the newest task of the slot has not run yet.
fn is_starting(tasks: &SlotTasks<'_>) -> bool {
    tasks.head().is_some_and(|head| head.status.state < TaskState::Running)
}

/// Stops the service's tasks on an ineligible node. If the node was removed from the cluster,
/// deletes these tasks.
fn stop(tasks: &SlotTasks<'_>, is_known: bool, draft: &mut PlanDraft) -> bool {
    if !is_known {
        return slot::remove_tasks(tasks, draft);
    }
    let changes: Vec<Change> = tasks.wanted().filter_map(|task| stop_task(task, DesiredState::Shutdown)).collect();
    let acts = !changes.is_empty();
    draft.add_atomic(changes, || format!("{:?} must have no task", tasks.slot));
    acts
}

/// Creates a task for each eligible node that has none, and returns how many such nodes there are.
/// The scheduler checks later whether each task fits on its node.
fn fill(
    view: &PlannerView<'_>,
    filled: &BTreeMap<NodeId, (SlotPhase, &SlotTasks<'_>)>,
    draft: &mut PlanDraft,
) -> usize {
    let vacant = |node: &&Node| filled.get(&node.id).is_none_or(|(phase, _)| *phase == SlotPhase::Vacant);
    let wanted = view.state.nodes().map(AsRef::as_ref).filter(|node| eligibility(view, node) == Eligibility::Eligible);
    let mut missing = wanted.filter(vacant).map(|node| node.id);
    let room = draft.changes_left();
    let changes: Vec<Change> = missing
        .by_ref()
        .take(room)
        .map(|node| slot::fill(view, Slot::Node(node), filled.get(&node).map(|(_, tasks)| *tasks), draft))
        .collect();
    let left = missing.count();
    if left > 0 {
        draft.wake_at(view.now);
    }
    let count = changes.len();
    draft.add_independent(changes, || format!("{count} nodes need a task"));
    count + left
}
