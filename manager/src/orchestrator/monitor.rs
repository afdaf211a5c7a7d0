//! Decides whether the tasks of the newest spec keep running.
//!
//! **Monitor time.** The monitor time is the period in which a new task is watched for failures. It
//! starts when a manager records that the task is running, and its length is set in the service
//! spec. A new leader restarts the monitor time of all tasks, because a task may have ended while
//! there was no leader. In the code, this time is also called the *trial*.
//!
//! **Failure.** A task of the newest spec fails if it ends within its monitor time. It also fails
//! if it ends later with an error and is not restarted. There are three exceptions. A task does not
//! fail if it exits with code 0 and needs no restart, if it was moved, or if one node rejected it
//! but another may accept it.
//!
//! **Deadline.** A new task also fails if it should run but does not start within the deadline of
//! the update. This can happen if the task fits on no node, if its image cannot be pulled, or if it
//! never becomes healthy. Like the monitor time, the deadline starts again with a new leader.
//!
//! [`super::failure`] decides how the update reacts.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::{DesiredState, Moment, NodeId, RestartCondition, Task, TaskFailure, TaskState, UpdateState};

use super::restart;
use super::update::under_way;
use super::view::{NodeFit, PlannerView, SlotTasks};

/// A slot's task counts as failed once it was rejected this many times. Two would be too few,
/// because an image can be missing on two nodes and exist on a third.
const REFUSALS_MAX: usize = 3;

/// Returns when an update stops monitoring this running task for failures, or `None` if that time
/// has passed.
pub(super) fn end(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    let since = task.status.running_since.unwrap_or(task.status.applied_at);
    // If the start time is in the future, it came from an earlier leader whose clock was fast. Use
    // the current leader's election time instead.
    let since = if view.is_in_future(since) { view.led_since } else { since.max(view.led_since) };
    let end = since + view.service.rollout().monitor;
    (end > view.now).then_some(end)
}

/// Returns the time when the old task may stop in a `start-first` update, or `None` if it may stop
/// now. The old task must keep running while the new task is being monitored for failures.
pub(super) fn old_task_stop_time(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, new: &Task) -> Option<Moment> {
    let is_newest = tasks.head().is_some_and(|head| head.id == new.id);
    if !view.service.rollout().start_first || !is_newest {
        return None;
    }
    old_beside(view, tasks, new).filter(|old| !view.service.is_single_writer(old)).and_then(|_| end(view, new))
}

/// Returns the slot's outdated task, other than `new`, if it is still running on a suitable node.
pub(super) fn old_beside<'a>(view: &PlannerView<'_>, tasks: &SlotTasks<'a>, new: &Task) -> Option<&'a Task> {
    let serves = |task: &&Task| task.status.state == TaskState::Running && view.node_fit(task) == NodeFit::Suitable;
    tasks.wanted().filter(serves).find(|task| task.id != new.id && view.is_outdated(task))
}

/// Checks whether the slot's newest task has just ended in a way that fails the update. If so,
/// returns the failure record.
pub(super) fn failure_in(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> Option<TaskFailure> {
    let head = tasks.head().filter(|head| head.status.state.is_terminal())?;
    fails_the_update(view, tasks, head).then(|| failure_of(head, reason(head)))
}

/// Returns whether the end of this task shows that the newest spec does not work.
pub(super) fn fails_the_update(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, task: &Task) -> bool {
    has_failed(view, task) && !another_node_may_accept(view, tasks, task)
}

fn failure_of(task: &Task, reason: String) -> TaskFailure {
    TaskFailure { task: task.id, slot: task.slot, node: task.node, reason }
}

/// Returns the time by which a new task must be running. Returns `None` if the task is already
/// running, must not start yet, or cannot start because of its node.
pub(super) fn deadline(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    if task.status.state >= TaskState::Running || task.desired != DesiredState::Running || view.is_outdated(task) {
        return None;
    }
    if view.state.is_on_unavailable_node(task) {
        return None;
    }
    // Ignore a timestamp in the future, which came from an earlier leader whose clock was fast.
    let resumed_at = under_way(view).map(|status| status.started_at);
    let starts = resumed_at.into_iter().chain([task.meta.updated_at]).filter(|at| !view.is_in_future(*at));
    Some(starts.fold(view.led_since, Moment::max) + view.service.rollout().deadline)
}

/// Returns whether a new task has missed its deadline.
pub(super) fn is_overdue(view: &PlannerView<'_>, task: &Task) -> bool {
    deadline(view, task).is_some_and(|deadline| deadline <= view.now)
}

/// Creates the failure record for a task that has missed its deadline.
pub(super) fn missed_deadline(view: &PlannerView<'_>, task: &Task) -> TaskFailure {
    let what = if task.status.state == TaskState::Pending { "found no suitable node" } else { "did not start" };
    failure_of(task, format!("it {what} within {}", seconds(view.service.rollout().deadline)))
}

/// Returns the failure record for a slot that has failed in this update.
pub(super) fn last_failure(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> Option<TaskFailure> {
    if let Some(head) = tasks.head().filter(|head| is_overdue(view, head)) {
        return Some(missed_deadline(view, head));
    }
    let ended = tasks.all.iter().rfind(|task| task.status.state.is_terminal() && has_failed(view, task));
    let deleted = || tasks.newest().map(|task| failure_of(task, "an earlier task of its slot has failed".to_owned()));
    ended.map(|task| failure_of(task, reason(task))).or_else(deleted)
}

/// Returns whether this task has the newest spec and has failed.
pub(super) fn has_failed(view: &PlannerView<'_>, task: &Task) -> bool {
    if view.is_outdated(task) || restart::was_moved(view, task) {
        return false;
    }
    let is_early = task.status.running_since.is_none() || task.status.run_time() < view.service.rollout().monitor;
    match task.status.state {
        TaskState::Complete => is_early && view.service.current().task.restart.condition == RestartCondition::Any,
        state => state.is_failure() && (is_early || restart::is_finished(view, task)),
    }
}

/// Returns whether the slot's next task may succeed on another node. A node can reject a task
/// before it starts, for example because the image is missing there.
fn another_node_may_accept(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task) -> bool {
    if head.status.state != TaskState::Rejected || restart::is_finished(view, head) || tasks.is_global() {
        return false;
    }
    let refused = tasks.all.iter().filter(|task| {
        task.status.state == TaskState::Rejected && task.spec_version == head.spec_version && task.node.is_some()
    });
    // Count the attempts, not the nodes. A placement preference can choose the same node each time.
    let attempts = refused.clone().count().max((head.failures.in_a_row as usize).saturating_add(1));
    let refused: BTreeSet<NodeId> = refused.filter_map(|task| task.node).collect();
    let placement = &view.service.current().task.placement;
    let mut others = view.state.nodes().filter(|node| node.accepts_tasks() && !refused.contains(&node.id));
    attempts < REFUSALS_MAX && others.any(|node| placement.allows(node))
}

fn reason(task: &Task) -> String {
    let status = &task.status;
    let ended = match status.running_since {
        None => "it did not start".to_owned(),
        Some(_) => format!("it ended after {}", seconds(status.run_time())),
    };
    if status.state == TaskState::Complete {
        return format!("{ended} with exit code 0, but its restart condition is \"any\"");
    }
    if status.error.is_empty() { ended } else { format!("{ended}: {}", status.error) }
}

fn seconds(span: Duration) -> String {
    format!("{}.{}s", span.as_secs(), span.subsec_millis() / 100)
}

/// Returns the slot's rollback target: the newest outdated task that ran without a failure. If the
/// update fails, the slot returns to this task's spec.
pub(super) fn fallback<'a>(view: &PlannerView<'_>, tasks: &SlotTasks<'a>) -> Option<&'a Task> {
    let served = |task: &&Task| {
        let status = &task.status;
        let stopped = matches!(status.state, TaskState::Shutdown | TaskState::Orphaned);
        status.state == TaskState::Running || (stopped && status.running_since.is_some())
    };
    let known = |task: &&Task| view.is_outdated(task) && view.revision(task).is_some();
    tasks.all.iter().rev().copied().filter(served).find(known)
}

/// Returns whether this task is the slot's rollback target if the update fails. Such a task is kept
/// until the new task has passed its monitoring period.
pub(super) fn is_fallback(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, task: &Task) -> bool {
    let is_open = view.service.update_status.as_ref().is_some_and(|status| status.state != UpdateState::Completed);
    let on_trial =
        |head: &Task| !view.is_outdated(head) && (head.status.state != TaskState::Running || end(view, head).is_some());
    is_open
        && task.desired != DesiredState::Remove
        && tasks.head().is_some_and(on_trial)
        && fallback(view, tasks).is_some_and(|fallback| fallback.id == task.id)
}
