//! Decides whether a task that ended gets a successor, and when the successor may start.
//!
//! The times of earlier restarts are stored in the newest task of the slot ([`Task::restarts`]). So
//! a new leader knows these times, and they are not lost when old tasks are deleted.
//!
//! **Back-off.** The restart delay doubles each time a task fails soon after its start. The delay
//! is reset when a task runs for [`BACKOFF_RESET_AFTER`] or ends with code 0, and when the spec
//! changes. The extra time from the back-off does not count towards the restart window. Otherwise
//! growing delays would push restarts out of the window, and the slot would never reach its restart
//! limit.
//!
//! **Rejections.** A node that becomes available may accept a task that the other nodes have
//! rejected. So it ends the delay after a rejection, and the back-off begins again.

use std::time::Duration;

use skep_proto::model::rollout::BACKOFF_RESET_AFTER;
use skep_proto::model::{Moment, RestartCondition, RestartPolicy, SlotFailures, Task, TaskState};

use super::plan::SuccessorOptions;
use crate::successors::view::PlannerView;

/// The decision about a task that ended.
#[derive(Debug)]
pub(super) enum RestartDecision {
    /// Create a successor.
    Restart(SuccessorOptions),
    /// Create no successor. The slot gets no task until the spec changes.
    Finished,
}

/// Decides whether a task that has ended gets a successor.
///
/// A task that had to leave its node always gets a successor. This does not count as a restart,
/// because the program did not fail. The successor normally skips the restart delay. It waits for
/// the delay only if the managers rejected the old task, because the old container then needs time
/// to stop.
pub(super) fn decide(view: &PlannerView<'_>, task: &Task) -> RestartDecision {
    let policy = &view.next_revision(task).task.restart;
    let mut restarts = counted_restarts(view, policy, task);
    let start_after = Some(view.now + policy.delay);
    if was_moved(view, task) {
        let start_after = start_after.filter(|_| task.status.state == TaskState::Rejected);
        return RestartDecision::Restart(successor_options(view, task, start_after, restarts));
    }
    if denies_restart(policy, task, restarts.len()) {
        return RestartDecision::Finished;
    }
    if has_new_chance(view, task, task) {
        record_restart(policy, &mut restarts, view.now);
        let options = successor_options(view, task, None, restarts);
        let failures = SlotFailures { in_a_row: 0, ..options.failures };
        return RestartDecision::Restart(SuccessorOptions { failures, ..options });
    }
    let (failures, delay) = (failures_after(view, task), next_delay(view, task));
    restarts.iter_mut().for_each(|at| *at = *at + delay.saturating_sub(policy.delay));
    record_restart(policy, &mut restarts, view.now + delay);
    // After a rollback, the successor need not wait, because the restored spec has not failed.
    let is_rolled_back = view.service.rollback().is_some() && view.is_outdated(task) && !view.is_paused();
    let start_after = (!is_rolled_back).then_some(view.now + delay);
    RestartDecision::Restart(SuccessorOptions { failures, ..successor_options(view, task, start_after, restarts) })
}

/// Returns the restart delay for the successor of a task that has ended by itself.
pub(super) fn next_delay(view: &PlannerView<'_>, task: &Task) -> Duration {
    view.next_revision(task).task.restart.delay_after(failures_after(view, task).in_a_row)
}

/// Returns whether a node has rejected the task `ended`, and a node has become available since the
/// creation of `head`. `head` is the same task or its successor.
pub(super) fn has_new_chance(view: &PlannerView<'_>, head: &Task, ended: &Task) -> bool {
    let is_refused = ended.status.state == TaskState::Rejected && ended.status.running_since.is_none();
    is_refused && head.meta.created_at < view.node_arrived_at && view.node_arrived_at <= view.now
}

/// Returns the slot's failure counts after this task has ended by itself.
fn failures_after(view: &PlannerView<'_>, task: &Task) -> SlotFailures {
    let earlier = carried_failures(view, task);
    let counts = task.status.state != TaskState::Complete;
    SlotFailures { in_a_row: if counts { earlier.in_a_row.saturating_add(1) } else { 0 }, ..earlier }
}

/// Returns the failure counts for the successor of a task that did not fail.
pub(super) fn carried_failures(view: &PlannerView<'_>, task: &Task) -> SlotFailures {
    let ran = match task.status.running_since {
        Some(since) if task.status.state == TaskState::Running => view.now.since(since),
        _ => task.status.run_time(),
    };
    match task.spec_version == view.next_version(task) {
        true if ran >= BACKOFF_RESET_AFTER => SlotFailures { in_a_row: 0, ..task.failures },
        true => task.failures,
        false => SlotFailures::default(),
    }
}

fn successor_options(
    view: &PlannerView<'_>,
    task: &Task,
    start_after: Option<Moment>,
    restarts: Vec<Moment>,
) -> SuccessorOptions {
    let spec_version = Some(view.next_version(task));
    let failures = carried_failures(view, task);
    SuccessorOptions {
        replaces: Some(task.id),
        start_after,
        restarts,
        failures,
        spec_version,
        ..SuccessorOptions::default()
    }
}

/// Returns whether this task has ended and the restart policy forbids a successor. The task must be
/// the newest one of its slot. Returns `false` for a task that was stopped on request, because its
/// slot can be filled again.
pub(super) fn is_finished(view: &PlannerView<'_>, task: &Task) -> bool {
    let policy = &view.next_revision(task).task.restart;
    task.status.state.has_ended_by_itself()
        && !was_moved(view, task)
        && denies_restart(policy, task, counted_restarts(view, policy, task).len())
}

/// Returns the restart history that a replacement inherits from a task that was stopped or moved. A
/// replacement with a different spec inherits nothing.
pub(super) fn carried_restarts(view: &PlannerView<'_>, task: &Task) -> Vec<Moment> {
    let same = task.spec_version == view.next_version(task);
    if same { task.restarts.clone() } else { Vec::new() }
}

/// Returns whether the task ended because it had to leave its node. There are three cases: the node
/// was lost, the agent stopped the task without a request from the managers, or the node no longer
/// satisfies the constraints.
pub(super) fn was_moved(view: &PlannerView<'_>, task: &Task) -> bool {
    match task.status.state {
        TaskState::Orphaned | TaskState::Shutdown => true,
        TaskState::Rejected => !is_allowed(view, task),
        _ => false,
    }
}

fn is_allowed(view: &PlannerView<'_>, task: &Task) -> bool {
    view.node_of(task).is_none_or(|node| view.next_revision(task).task.placement.allows(node))
}

fn denies_restart(policy: &RestartPolicy, task: &Task, restarts: usize) -> bool {
    let wanted = match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => task.status.state != TaskState::Complete,
        RestartCondition::Any => true,
    };
    !wanted || policy.max_attempts.is_some_and(|max| restarts >= usize::try_from(max).unwrap_or(usize::MAX))
}

/// Returns the restarts that count towards the restart limit: restarts with the current spec
/// version inside the restart window. The window is measured backwards from the time when the
/// managers recorded the task's end. Node clocks are not used, because they may be wrong.
fn counted_restarts(view: &PlannerView<'_>, policy: &RestartPolicy, task: &Task) -> Vec<Moment> {
    if task.spec_version != view.next_version(task) {
        return Vec::new();
    }
    let since = policy.window.map_or(Moment(0), |window| task.status.applied_at - window);
    task.restarts.iter().copied().filter(|&at| at >= since).collect()
}

/// Adds a restart to the list. `at` is the successor's start time, not the failure time. After a
/// long restart delay, the failure time could already be outside the restart window, and the
/// restart would not count. The list keeps at most `max_attempts` entries, and is empty if restarts
/// are not limited.
fn record_restart(policy: &RestartPolicy, restarts: &mut Vec<Moment>, at: Moment) {
    let Some(max) = policy.max_attempts else {
        restarts.clear();
        return;
    };
    restarts.push(at);
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    let surplus = restarts.len().saturating_sub(max);
    restarts.drain(..surplus);
}
