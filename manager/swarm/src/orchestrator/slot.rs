//! Reconciles one slot, independently of the other slots of the service.
//!
//! A slot has at most one task with the desired state RUNNING. There are four exceptions, in which
//! the old task continues until the new one runs:
//! - an update with `start-first`,
//! - a move to an emptier node ([`super::rebalance`]),
//! - a node that is drained ([`super::drain`]),
//! - a node that went down while the task was running. If the node comes back before the
//!   replacement runs, the slot keeps the old task.
//!
//! In each case, the field `replaces` of the new task refers to the old task. When one of the two
//! tasks runs on a suitable node, the other task is stopped. A slot has at most one task with the
//! desired state READY. This is the task that runs next.
//!
//! **Single writers.** A service can require that its tasks stop when their node loses contact with
//! the managers. Such a service never has two running tasks in one slot
//! ([`skep_proto::model::disconnect`]). A new task keeps the desired state READY until all other
//! tasks of the slot have ended. If a node is down, the dispatcher knows when the node has
//! certainly stopped its tasks, and then reports them as ended. The orchestrator waits for this
//! report without a time limit.

use std::time::Duration;

use crate::data::SharedDatabases;
use skep_proto::model::spec::STOP_GRACE_DEFAULT;
use skep_proto::model::stop::stop_time_max;
use skep_proto::model::{DesiredState, Moment, Slot, Task, TaskState};

use super::plan::{PlanDraft, SuccessorOptions, stop_task};
use super::restart::{self, RestartDecision};
use super::update::under_way;
use super::{drain, failure, monitor, room};
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};
use skep_manager_state::store::Change;

/// Extra time to wait for an old task after its time to stop. The margin allows for a lost
/// heartbeat, a slow process exit, and the time to send and commit the node's status report. After
/// the margin, the successor starts even without that report. The slot may then have two running
/// tasks, which is better than none.
pub const STOP_MARGIN: Duration = Duration::from_secs(10);

/// A time so far in the future that it is never reached.
const NEVER: Moment = Moment(u64::MAX);

/// The state of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotPhase {
    /// The slot has no task that should run, and the restart policy allows a new task.
    Vacant,
    /// The last task of the slot has ended, and the restart policy allows no successor.
    Finished {
        /// Whether the last task ran an old spec.
        outdated: bool,
        /// Whether the last task failed.
        failed: bool,
    },
    /// The slot has a running task with the current spec.
    Settled {
        /// The time when the managers learned that the task is running.
        since: Moment,
    },
    /// A task with the current spec exists but does not run yet.
    Converging,
    /// In this slot, every task that should run has an old spec.
    Outdated {
        /// Whether one of these tasks is running.
        running: bool,
    },
    /// The update is stuck in this slot: the new task has ended and is not restarted, while a task
    /// with an old spec still runs.
    Stuck,
}

/// Returns whether the task runs the current spec on a suitable node.
fn serves(view: &PlannerView<'_>, task: &Task) -> bool {
    task.status.state == TaskState::Running
        && task.desired == DesiredState::Running
        && view.node_fit(task) == NodeFit::Suitable
        && !view.is_outdated(task)
}

/// Returns the state of a slot.
pub(super) fn phase(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> SlotPhase {
    let Some(head) = tasks.head() else { return phase_without_wanted(view, tasks) };
    if serves(view, head) {
        return SlotPhase::Settled { since: head.status.running_since.unwrap_or(head.status.applied_at) };
    }
    if !view.is_outdated(head) || head.status.state.is_terminal() {
        return SlotPhase::Converging;
    }
    let newest = tasks.newest().filter(|newest| !newest.desired.is_live() && !view.is_outdated(newest));
    let newest = newest.filter(|newest| monitor::has_failed(view, newest));
    if newest.is_some_and(|newest| restart::is_finished(view, newest) && !is_from_earlier_attempt(view, newest)) {
        return SlotPhase::Stuck;
    }
    SlotPhase::Outdated { running: tasks.wanted().any(|task| task.status.state == TaskState::Running) }
}

/// Returns whether the task was created before a user resumed the update or started a new one. If
/// so, the task belongs to an earlier attempt, and the update retries its slot.
fn is_from_earlier_attempt(view: &PlannerView<'_>, task: &Task) -> bool {
    under_way(view)
        .is_some_and(|status| task.meta.created_at < status.started_at && !view.is_in_future(status.started_at))
}

fn phase_without_wanted(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> SlotPhase {
    match tasks.newest() {
        Some(task) if restart::is_finished(view, task) => {
            SlotPhase::Finished { outdated: view.is_outdated(task), failed: task.status.state.is_failure() }
        }
        Some(task) if task.is_preempted => SlotPhase::Converging,
        _ => SlotPhase::Vacant,
    }
}

/// Plans the next step for the slot. A step creates a successor, starts a prepared task, or stops a
/// task that is not needed. Only one step is planned, because later steps depend on the result.
/// Returns whether the slot needs a step now.
pub(super) fn reconcile(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    let Some(head) = tasks.head() else { return replace_preempted(view, tasks, draft) };
    if failure::has_paused_for_requests(view) && !view.is_outdated(head) && roll_back(view, tasks, head, draft) {
        return true;
    }
    if let Some(keeper) = tasks.wanted().find(|task| serves(view, task)) {
        if let Some(until) = monitor::old_task_stop_time(view, tasks, keeper) {
            draft.wake_at(until);
            return false;
        }
        return keep_only(view, tasks, keeper, draft);
    }
    if head.status.state.is_terminal() {
        return replace_when_due(view, tasks, head, draft);
    }
    stop_superseded(view, tasks, head, draft)
        || (view.is_paused() && monitor::is_overdue(view, head) && roll_back(view, tasks, head, draft))
        || drain::cancel_replacement(view, tasks, head, draft)
        || drain::stop_without_replacement(view, tasks, head, draft)
        || room::make_room(view, tasks, head, draft)
        || unblock(view, tasks, head, draft)
        || relocate(view, tasks, head, draft)
        || start_prepared(view, tasks, head, draft)
}

/// Creates the successor of a task that the scheduler has stopped for a higher priority. As after a
/// drain, the slot keeps its number, its count of restarts, and its spec during a paused update.
fn replace_preempted(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    let Some(old) = tasks.newest().filter(|task| task.is_preempted && !restart::is_finished(view, task)) else {
        return false;
    };
    let new = draft.new_task(view.service, tasks.slot, DesiredState::Ready, drain::successor_options(view, tasks, old));
    draft.add_atomic(vec![new], || format!("{:?}: task {} was preempted and gets a successor", tasks.slot, old.id));
    true
}

/// Stops all tasks of the slot except `keeper`. Older tasks stay in the history. Newer tasks are
/// deleted, because they were created to replace `keeper` and are no longer needed. Exception: a
/// newer task is kept if it has failed and its spec is outdated, so that users can read its logs.
fn keep_only(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, keeper: &Task, draft: &mut PlanDraft) -> bool {
    let place = tasks.all.iter().position(|task| task.id == keeper.id).unwrap_or(0);
    let has_failed = |task: &Task| task.status.state.has_ended_by_itself() && view.is_outdated(task);
    let end = |index: usize, task: &Task| {
        if index < place || has_failed(task) { DesiredState::Shutdown } else { DesiredState::Remove }
    };
    let others = tasks.all.iter().enumerate().filter(|(index, task)| *index != place && task.desired.is_live());
    let changes: Vec<Change> = others.filter_map(|(index, task)| stop_task(task, end(index, task))).collect();
    let acts = !changes.is_empty();
    draft.add_atomic(changes, || format!("{:?} needs no task besides {}", tasks.slot, keeper.id));
    acts
}

/// Replaces a task that has ended. A task can fail during its preparation, before its start delay
/// is over. The successor is then created only after that delay. Otherwise successors would be
/// prepared and fail in a tight loop.
fn replace_when_due(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    let pending = delay_end(view, head).filter(|_| head.desired == DesiredState::Ready);
    if let Some(due) = pending {
        draft.wake_at(due);
        return false;
    }
    replace_ended(view, tasks, head, draft);
    true
}

/// Marks an ended task as stopped and creates its successor. Both happen in one transaction, so
/// exactly one of the two tasks is meant to run at any time. If the ended task gets no successor,
/// this function also stops the slot's older tasks on lost nodes.
fn replace_ended(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) {
    let mut changes: Vec<Change> = stop_task(head, DesiredState::Shutdown).into_iter().collect();
    if view.is_paused() && monitor::has_failed(view, head) && roll_back(view, tasks, head, draft) {
        return;
    }
    match restart::decide(view, head) {
        RestartDecision::Restart(from) => {
            let mut from = SuccessorOptions { last_created_at: tasks.last_created_at(), ..from };
            if let Some(status) = under_way(view).filter(|_| monitor::fails_the_update(view, tasks, head)) {
                from.failures.in_update = status.started_at;
            }
            changes.push(draft.new_task(view.service, tasks.slot, DesiredState::Ready, from));
            draft.add_atomic(changes, || format!("{:?}: task {} ended and gets a successor", tasks.slot, head.id));
        }
        RestartDecision::Finished => {
            // With `start-first`, a new task that has ended successfully also replaces the old
            // task.
            let has_succeeded = !view.is_outdated(head) && !monitor::has_failed(view, head);
            let goes = |task: &Task| view.node_fit(task) == NodeFit::Lost || (has_succeeded && view.is_outdated(task));
            let replaced = tasks.wanted().filter(|task| task.id != head.id && goes(task));
            changes.extend(replaced.filter_map(|task| stop_task(task, DesiredState::Shutdown)));
            draft.add_atomic(changes, || format!("{:?}: task {} ended for good", tasks.slot, head.id));
        }
    }
}

/// Rolls the slot back to the spec that it had before the update. If a task with that spec still
/// runs, only the failed task is stopped. Otherwise a new task with that spec is created. Returns
/// `false` and does nothing if no older task ran in this slot. The restart policy then decides.
fn roll_back(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    let mut changes: Vec<Change> = stop_task(head, DesiredState::Shutdown).into_iter().collect();
    if monitor::old_beside(view, tasks, head).is_none() {
        let Some(before) = monitor::fallback(view, tasks) else { return false };
        let (replaces, spec_version) = (Some(head.id), Some(before.spec_version));
        let from = SuccessorOptions {
            replaces,
            spec_version,
            last_created_at: tasks.last_created_at(),
            ..SuccessorOptions::default()
        };
        changes.push(draft.new_task(view.service, tasks.slot, DesiredState::Ready, from));
    }
    draft.add_atomic(changes, || {
        format!("{:?}: task {} failed, the slot returns to its previous spec", tasks.slot, head.id)
    });
    true
}

/// Stops the slot's older tasks that are no longer needed. An older task is stopped if it has
/// ended, or if a newer task runs on a suitable node. On a lost or drained node, a task is also
/// stopped if it is not running. A running task on a drained node is stopped once another task can
/// take over. This is either any task that runs on a suitable node, or the newest task (`head`) if
/// it runs on a drained node.
fn stop_superseded(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    let runs = |task: &&Task| task.status.state == TaskState::Running && view.node_fit(task) == NodeFit::Suitable;
    let last = tasks.wanted().rfind(runs).map(|task| task.id);
    let outlived = tasks.wanted().position(|task| Some(task.id) == last);
    let is_served = last.is_some() || drain::runs_on_drained_node(view, head);
    let needless = |place: usize, task: &Task| match view.node_fit(task) {
        _ if outlived.is_some_and(|outlived| place < outlived) => true,
        NodeFit::Suitable => task.status.state.is_terminal(),
        NodeFit::Drained => task.status.state != TaskState::Running || is_served,
        NodeFit::Lost => task.status.state != TaskState::Running,
    };
    let older = tasks.wanted().enumerate().filter(|(place, task)| task.id != head.id && needless(*place, task));
    let older = older.map(|(_, task)| task);
    let changes: Vec<Change> = older.filter_map(|task| stop_task(task, DesiredState::Shutdown)).collect();
    let acts = !changes.is_empty();
    draft.add_atomic(changes, || format!("{:?}: tasks older than {} are no longer needed", tasks.slot, head.id));
    acts
}

/// Creates a replacement on another node if the task must leave its node. The program did not fail.
/// So the replacement does not count as a restart, does not depend on the restart condition, and
/// starts without a delay.
fn relocate(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    match view.node_fit(head) {
        NodeFit::Suitable => false,
        _ if matches!(head.slot, Slot::Node(_)) => false,
        NodeFit::Drained => drain::relocate(view, tasks, head, draft),
        NodeFit::Lost => {
            replace_lost(view, tasks, head, draft);
            true
        }
    }
}

/// Replaces a task whose node is lost. If the task was running, it may still be running, so it is
/// kept until the replacement runs. The replacement of a single-writer task is prepared, but starts
/// only when the managers know that the old task has stopped.
fn replace_lost(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) {
    let from = drain::successor_options(view, tasks, head);
    let outlasts = head.status.state == TaskState::Running;
    let stop = if outlasts { None } else { stop_task(head, DesiredState::Shutdown) };
    let waits = blockers(view, tasks).next().is_some();
    let desired = if waits { DesiredState::Ready } else { head.desired };
    let new = draft.new_task(view.service, head.slot, desired, from);
    draft.add_atomic(stop.into_iter().chain([new]).collect(), || {
        format!("{:?}: task {} is replaced, its node is lost", head.slot, head.id)
    });
}

/// Resolves a deadlock between two single-writer tasks of a slot, by stopping the old task. If the
/// replacement is outdated too, deletes the replacement instead. The deadlock occurs if the spec
/// changes while the old task's node is lost, and the node then comes back. The outdated task keeps
/// running, and the replacement (READY) would wait for it forever.
fn unblock(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    let is_old =
        |task: &&Task| task.id != head.id && view.is_outdated(task) && view.node_fit(task) == NodeFit::Suitable;
    let blocks = |task: &&Task| head.desired == DesiredState::Ready && view.state.is_single_writer(task);
    let Some(old) = tasks.wanted().filter(is_old).find(blocks) else { return false };
    let goes = if view.is_outdated(head) {
        stop_task(head, DesiredState::Remove)
    } else {
        stop_task(old, DesiredState::Shutdown)
    };
    draft.add_atomic(goes.into_iter().collect(), || {
        format!("{:?}: tasks {} and {} may not run beside each other", tasks.slot, old.id, head.id)
    });
    true
}

/// Starts a prepared task (desired state READY) once its start delay is over and the slot's earlier
/// tasks have stopped.
pub(super) fn start_prepared(
    view: &PlannerView<'_>,
    tasks: &SlotTasks<'_>,
    head: &Task,
    draft: &mut PlanDraft,
) -> bool {
    if head.desired != DesiredState::Ready {
        return false;
    }
    let due = start_at(view, tasks, head);
    if due > view.now {
        if due < NEVER {
            draft.wake_at(due);
        }
        return false;
    }
    let start = Change::SetDesired { task: head.id, if_version: head.meta.version, desired: DesiredState::Running };
    draft.add_atomic(vec![start], || format!("{:?}: task {} may start", tasks.slot, head.id));
    true
}

/// Returns the deadline for starting a prepared task (desired state READY). After this time, the
/// task no longer waits for the stopping tasks in its slot.
fn start_at(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task) -> Moment {
    let others = blockers(view, tasks).filter(|task| task.id != head.id);
    let stopped = others.map(|task| stop_deadline(view, task)).max();
    delay_end(view, head).max(stopped).unwrap_or(Moment(0))
}

/// Returns the time when a task's start delay ends, or `None` if the delay is over. Also returns
/// `None` if the remaining delay is longer than the restart policy allows. Such a delay was set by
/// a leader with a fast clock, and would make the task wait far too long.
pub(super) fn delay_end(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    let mut tried = [Some(task), task.replaces.and_then(|id| view.state.task(id))].into_iter().flatten();
    if tried.any(|ended| restart::has_new_chance(view, task, ended)) {
        return None;
    }
    let longest = view.now + view.service.current().task.restart.delay_after(task.failures.in_a_row);
    task.start_after.filter(|due| *due > view.now && *due <= longest)
}

/// Returns the tasks that may still run and must end before another task of the slot starts. A
/// stopping task on a lost node is not included, because its end would never be reported. A
/// single-writer task is always included.
pub(super) fn blockers<'a>(view: &PlannerView<'_>, tasks: &SlotTasks<'a>) -> impl Iterator<Item = &'a Task> {
    let blocks = |task: &&Task| {
        let stops = !task.desired.is_live() && view.node_fit(task) != NodeFit::Lost;
        task.holds_resources() && (stops || view.state.is_single_writer(task))
    };
    tasks.all.iter().copied().filter(blocks)
}

/// Returns the time when a stopping task counts as stopped, even without a report. A single-writer
/// task has no such deadline, because only a report proves that it has stopped.
fn stop_deadline(view: &PlannerView<'_>, task: &Task) -> Moment {
    if view.state.is_single_writer(task) {
        return NEVER;
    }
    let grace = view.revision(task).map_or(STOP_GRACE_DEFAULT, |revision| view.service.longest_grace(&revision.task));
    let has_requests = task.status.state == TaskState::Running;
    task.meta.updated_at + if has_requests { stop_time_max(grace) } else { grace } + STOP_MARGIN
}

/// Returns the change that creates a task in a slot with no task that should run. The new task
/// waits if an earlier task of the slot is still stopping.
pub(super) fn fill(view: &PlannerView<'_>, slot: Slot, tasks: Option<&SlotTasks<'_>>, draft: &mut PlanDraft) -> Change {
    let stopping = tasks.and_then(|tasks| blockers(view, tasks).last());
    let desired = if stopping.is_some() { DesiredState::Ready } else { DesiredState::Running };
    let last_created_at = tasks.map(SlotTasks::last_created_at).unwrap_or_default();
    let from = SuccessorOptions {
        replaces: stopping.map(|task| task.id),
        spec_version: view.fill_version(),
        last_created_at,
        ..SuccessorOptions::default()
    };
    draft.new_task(view.service, slot, desired, from)
}

/// Stops and deletes all tasks of a slot. Returns whether a change was added to the plan.
pub(super) fn remove_tasks(tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    let changes: Vec<Change> = tasks.all.iter().filter_map(|task| stop_task(task, DesiredState::Remove)).collect();
    let acts = !changes.is_empty();
    draft.add_atomic(changes, || format!("{:?} is removed", tasks.slot));
    acts
}
