//! Deletes tasks that are marked for removal, and old tasks above the history limit. If a node has
//! been down for a day, marks its tasks as orphaned. Tasks of removed services do not wait that long.

use std::time::Duration;

use crate::data::ClaimRecords;
use crate::data::FirstWrites;
use crate::data::SharedDatabases;
use skep_proto::model::{ClusterSpec, DesiredState, Moment, Node, NodeState, Seed, Task, TaskState, TaskStatus};

use super::plan::{PROPOSED_MAX, PlanDraft, TaskPlan};
use super::slot::{self, SlotPhase};
use super::{displaced, monitor};
use crate::successors::view::{PlannerView, SlotTasks};
use skep_manager_state::store::{Change, ObservedStatus, State};

/// How long a node may be down before its tasks are marked as orphaned. Until then, the tasks keep
/// their reserved resources, because they may still run. A day lets an operator repair a node that
/// failed during the night.
pub const ORPHANED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Removes all tasks of a service that is being removed. The service object is deleted together
/// with its last task.
///
/// Tasks on nodes that are down become orphaned at once. Otherwise, one broken machine would block
/// the removal of the service and its networks for a day.
pub(super) fn remove_service(view: &PlannerView<'_>, draft: &mut PlanDraft) {
    let is_down = |node| view.state.node(node).is_some_and(|node| node.status.state == NodeState::Down);
    let is_lost = |task: &&&Task| task.node.is_some_and(is_down) && can_orphan(view.state, task);
    for (slot, all) in view.state.slots(view.service.id) {
        if draft.changes_left() == 0 {
            return;
        }
        let tasks = SlotTasks { slot, all };
        if keeps_for_first_claim(view, &tasks, draft) || slot::remove_tasks(&tasks, draft) {
            continue;
        }
        let lost = tasks.all.iter().filter(is_lost);
        let verdicts: Vec<_> = lost.map(|task| verdict(task, view.now, "its node is down")).collect();
        if !verdicts.is_empty() {
            draft.add_atomic(vec![Change::Report(verdicts)], || format!("{slot:?} is removed while its node is down"));
        }
    }
}

/// Removes a slot after a scale-down.
pub(super) fn remove_slot(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) {
    if !keeps_for_first_claim(view, tasks, draft) {
        slot::remove_tasks(tasks, draft);
    }
}

/// Deletes the ended tasks of a slot if they are marked for removal, or if the slot exceeds the
/// history limit.
pub(super) fn reap(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) {
    // Return early for most slots: they have one live task and no old ones, so there is nothing to
    // delete.
    if tasks.all.len() == 1 && tasks.all[0].is_live() {
        return;
    }
    if keeps_for_first_claim(view, tasks, draft) {
        return;
    }
    let is_needed = |task: &Task| {
        monitor::is_fallback(view, tasks, task)
            || displaced::needs(view, tasks, task)
            || awaits_claim(view, tasks, task)
    };
    let is_past = |task: &&Task| is_over(task) && !is_needed(task);
    let (removed, history): (Vec<&Task>, Vec<&Task>) =
        tasks.all.iter().copied().filter(is_past).partition(|task| task.desired == DesiredState::Remove);
    let surplus = surplus(view, tasks, history.len());
    let gone: Vec<Change> = removed.into_iter().chain(history.into_iter().take(surplus)).map(delete).collect();
    draft.add_atomic(gone, || format!("{:?} has old tasks to delete", tasks.slot));
}

/// Returns whether the leader may still derive a claim from this task, which decides the node of the next one.
fn awaits_claim(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, task: &Task) -> bool {
    let is_open = |next: &Task| next.node.is_none() || (next.is_move && next.desired == DesiredState::Ready);
    let has_run = task.status.running_since.is_some();
    tasks.head().is_some_and(is_open) && view.state.unbound_copy(task).is_some_and(|copy| copy.has_files && has_run)
}

/// Returns whether the tasks of a slot must stay, because only they lead to its files.
fn keeps_for_first_claim(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    /// A new claim does not wake the orchestrator.
    const CHECK_EVERY: Duration = Duration::from_millis(50);
    let has_writer = tasks.wanted().any(Task::holds_resources);
    let waits = !has_writer && view.state.awaits_first_claim(view.service, &tasks.all);
    if waits {
        draft.wake_at(view.now + CHECK_EVERY);
    }
    waits
}

/// Returns whether the task is neither running nor supposed to run.
fn is_over(task: &Task) -> bool {
    let state = task.status.state;
    !task.desired.is_live() && (state.is_terminal() || state < TaskState::Assigned)
}

fn delete(task: &Task) -> Change {
    Change::RemoveTask { task: task.id, if_version: task.meta.version }
}

/// Returns how many of the oldest ended tasks must be deleted, so that the slot stays within the
/// history limit. Live tasks count towards the limit. If the restart policy forbids a restart, the
/// slot's last task is always kept. Without that task, the slot would look empty and get a new
/// task.
fn surplus(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, history: usize) -> usize {
    let spec = view.state.cluster().map_or_else(ClusterSpec::default, |cluster| cluster.spec);
    let Ok(limit) = usize::try_from(spec.task_history_limit) else { return 0 };
    let kept = tasks.all.iter().filter(|task| task.desired != DesiredState::Remove).count();
    let is_finished = matches!(slot::phase(view, tasks), SlotPhase::Finished { .. } | SlotPhase::Stuck);
    kept.saturating_sub(limit).min(history.saturating_sub(usize::from(is_finished)))
}

/// If a node has been down for too long, marks its tasks as orphaned. The state contains the time
/// when each node went down, so a leader change does not restart this wait.
#[must_use]
pub fn plan_nodes(state: &State, now: Moment, seed: Seed) -> TaskPlan {
    let mut draft = PlanDraft::new(now, seed);
    for node in state.unavailable_nodes().filter(|node| node.status.state == NodeState::Down) {
        let due = node.status.since + ORPHANED_AFTER;
        if due > now {
            draft.wake_at(due);
        } else {
            orphan(state, node, now, &mut draft);
        }
    }
    draft.finish()
}

/// Returns whether the orchestrator may mark a task on a lost node as orphaned. The dispatcher
/// handles single-writer tasks. It knows when the node was last connected, so it can tell when
/// these tasks have certainly stopped.
fn can_orphan(state: &State, task: &Task) -> bool {
    task.holds_resources() && !state.is_single_writer(task)
}

/// Marks the node's tasks as orphaned.
fn orphan(state: &State, node: &Node, now: Moment, draft: &mut PlanDraft) {
    let lost = state.tasks_on(node.id).filter(|task| can_orphan(state, task)).take(PROPOSED_MAX);
    let verdicts: Vec<_> =
        lost.map(|task| verdict(task, now, "its node has been down for more than 24 hours")).collect();
    if verdicts.is_empty() {
        return;
    }
    if verdicts.len() == PROPOSED_MAX {
        draft.wake_at(now);
    }
    draft.add_atomic(vec![Change::Report(verdicts)], || format!("node {} has been down for a day", node.id));
}

fn verdict(task: &Task, now: Moment, error: &str) -> ObservedStatus {
    let mut status = TaskStatus::new(TaskState::Orphaned, now, "node lost");
    status.error = error.into();
    ObservedStatus { task: task.id, node: None, status }
}
