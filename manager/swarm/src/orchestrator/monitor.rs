//! Decides whether the tasks of the newest spec keep running.
//!
//! **Monitor time.** The monitor time is the period in which a new task is watched for failures. It
//! starts when a manager records that the task is running, and its length is set in the service
//! spec. A new leader restarts the monitor time of all tasks, because a task may have ended while
//! there was no leader. In the code, this time is also called the *trial*.
//!
//! **Once for each spec.** After one task has passed, the spec is *proven*, and further slots wait only until their
//! tasks are ready. A monitor time that a user has written applies to each task.
//!
//! **Failure.** A task of the newest spec fails if it ends within its monitor time or the update
//! delay. It also fails if it ends later with an error and is not restarted, or if its slot keeps an
//! unfinished rollout from ending ([`keeps_ending`]). There are three exceptions. A task does not
//! fail if it exits with code 0 and needs no restart, if it was moved, or if one node rejected it
//! but another may accept it.
//!
//! **Retries.** A program often ends because another one is not ready yet. So a rollout that
//! replaces no working task ignores failures for a limited time ([`is_retried`]).
//!
//! **Deadline.** A new task also fails if it should run but does not start within the deadline of
//! the update. This can happen if the task fits on no node, if its image cannot be pulled, or if it
//! never becomes healthy. Like the monitor time, the deadline starts again with a new leader.
//!
//! [`super::failure`] decides how the update reacts.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::data::SharedDatabases;
use skep_proto::model::stack::stack_of;
use skep_proto::model::stop::stop_time_max;
use skep_proto::model::{
    Availability, DesiredState, Mode, Moment, Node, NodeId, NodeState, Protocol, RestartCondition, Slot, SpecOutcome,
    Task, TaskFailure, TaskState, UpdateState,
};

use super::restart;
use super::slot::STOP_MARGIN;
use super::update::under_way;
use crate::late_crashes::has_only_crashed;
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};

/// A slot's task counts as failed once it was rejected this many times. Two would be too few,
/// because an image can be missing on two nodes and exist on a third.
const REFUSALS_MAX: usize = 3;

/// Interval at which a replacement checks a node whose daemon is away. A change of a node wakes only
/// the services that have tasks on it.
pub(super) const AWAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An update with a proven spec still watches its last task for this time. So it sees a program that ends at once.
const LAST_LOOK: Duration = Duration::from_secs(1);

/// Returns when an update stops monitoring this running task for failures, or `None` if that time
/// has passed.
pub(super) fn end(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    end_after(view, task, view.service.rollout().monitor)
}

fn end_after(view: &PlannerView<'_>, task: &Task, time: Duration) -> Option<Moment> {
    let since = task.status.running_since.unwrap_or(task.status.applied_at);
    // If the start time is in the future, it came from an earlier leader whose clock was fast. Use
    // the current leader's election time instead.
    let since = if view.is_in_future(since) { view.led_since } else { since.max(view.led_since) };
    let end = since + time;
    (end > view.now).then_some(end)
}

/// Like [`end`], but a task of a proven spec has no trial.
pub(super) fn trial_end(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    end(view, task).filter(|_| !is_proven(view))
}

/// Returns the time before which no update with this running task completes.
pub(super) fn last_look(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    end_after(view, task, LAST_LOOK.min(view.service.rollout().monitor))
}

/// Returns whether a task of the newest spec has passed the monitor time, now or in an earlier update.
fn is_proven(view: &PlannerView<'_>) -> bool {
    let service = view.service;
    let has_passed = |task: &Task| {
        let runs = task.is_live() && task.status.state == TaskState::Running && view.node_fit(task) != NodeFit::Lost;
        runs && end(view, task).is_none() && !view.is_outdated(task)
    };
    *view.is_proven.get_or_init(|| {
        let last_use = service.history.past.iter().rfind(|it| {
            it.outcome != SpecOutcome::Unfinished
                && (&it.spec.task, &it.spec.ports) == (&service.spec.task, &service.spec.ports)
        });
        !service.has_written_monitor()
            && (last_use.is_some_and(|it| {
                it.outcome == SpecOutcome::Completed && !has_only_crashed(view.state, service, it.spec_version)
            }) || view.state.tasks_of(service.id).any(has_passed))
    })
}

/// Returns the time when the old task may stop in a `start-first` update, or `None` if it may stop
/// now. The old task must keep running while the new task is being monitored for failures, until
/// requests have shown that the new version works, and while a node cannot learn of the new task.
pub(super) fn old_task_stop_time(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, new: &Task) -> Option<Moment> {
    let is_newest = tasks.head().is_some_and(|head| head.id == new.id);
    if !view.service.rollout().start_first || !is_newest {
        return None;
    }
    old_beside(view, tasks, new).filter(|old| !view.state.is_single_writer(old))?;
    let waits = || view.gate.doubts_new_version() || view.state.away_router(view.service).is_some();
    trial_end(view, new).or_else(|| waits().then(|| view.now + AWAY_CHECK_INTERVAL))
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
    fails_the_update(view, tasks, head).then(|| failure_of(head, reason(view, head)))
}

/// Returns whether the end of this task shows that the newest spec does not work.
pub(super) fn fails_the_update(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, task: &Task) -> bool {
    has_failed(view, task) && !another_node_may_accept(view, tasks, task) && !is_retried(view, task)
}

/// Returns whether the successor of an ended program starts within the retry time. This time begins
/// with the update status. A rollout that replaces no task stores its status at its first failure.
pub(super) fn is_retried(view: &PlannerView<'_>, task: &Task) -> bool {
    let has_exited = matches!(task.status.state, TaskState::Failed | TaskState::Complete);
    if !has_exited || !view.service.may_retry() || restart::is_finished(view, task) {
        return false;
    }
    let ended_at = task.status.applied_at;
    let since = if view.service.update_status.is_some() { began_at(view) } else { ended_at };
    ended_at.since(since).saturating_add(restart::next_delay(view, task)) <= view.service.retry_time(task)
}

/// Returns when the rollout of the newest spec began. Ignores a time that a leader with a fast clock
/// has stored.
fn began_at(view: &PlannerView<'_>) -> Moment {
    let service = view.service;
    let stored = service.update_status.as_ref().map(|status| status.started_at).or(service.history.changed_at);
    Some(stored.unwrap_or(service.meta.created_at)).filter(|at| !view.is_in_future(*at)).unwrap_or(view.led_since)
}

fn failure_of(task: &Task, reason: String) -> TaskFailure {
    TaskFailure { task: task.id, slot: task.slot, node: task.node, reason }
}

/// Returns the time by which a new task must be running. Returns `None` if the task is already
/// running, or cannot start because of its node.
pub(super) fn deadline(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    if task.status.state >= TaskState::Running || !task.desired.is_live() || view.is_outdated(task) {
        return None;
    }
    // A paused node still starts the replicas that it already has.
    let is_paused =
        |node: &Node| node.spec.availability == Availability::Pause && node.status.state == NodeState::Ready;
    let starts_there = || matches!(task.slot, Slot::Replica(_)) && view.node_of(task).is_some_and(is_paused);
    if view.state.is_on_unavailable_node(task) && !starts_there() {
        return None;
    }
    // Ignore a timestamp in the future, which came from an earlier leader whose clock was fast.
    let resumed_at = under_way(view).map(|status| status.started_at);
    let starts = resumed_at.into_iter().chain([task.meta.updated_at]).filter(|at| !view.is_in_future(*at));
    let due = starts.fold(view.led_since, Moment::max) + view.service.rollout().deadline;
    // A task that must not start yet gets the extra time that its predecessor may need to stop.
    let graces =
        view.service.revisions.values().map(|revision| stop_time_max(view.service.longest_grace(&revision.task)));
    Some(if task.desired == DesiredState::Ready { due + graces.max().unwrap_or_default() + STOP_MARGIN } else { due })
}

/// Returns whether a new task has missed its deadline.
pub(super) fn is_overdue(view: &PlannerView<'_>, task: &Task) -> bool {
    deadline(view, task).is_some_and(|deadline| deadline <= view.now)
}

/// Creates the failure record for a task that has missed its deadline.
pub(super) fn missed_deadline(view: &PlannerView<'_>, task: &Task) -> TaskFailure {
    let what = if task.status.state == TaskState::Pending { "found no suitable node" } else { "did not start" };
    let port = view.service.spec.ports.iter().find(|port| port.protocol == Protocol::Tcp && task.node.is_some());
    let advice = port.map(|port| format!(" (check that it listens on 0.0.0.0:{})", port.target)).unwrap_or_default();
    failure_of(task, format!("it {what} within {}{advice}", seconds(view.service.rollout().deadline)))
}

/// Returns the failure record for a slot that has failed in this update.
pub(super) fn last_failure(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> Option<TaskFailure> {
    if let Some(head) = tasks.head().filter(|head| is_overdue(view, head)) {
        return Some(missed_deadline(view, head));
    }
    let ended = tasks.all.iter().rfind(|task| task.status.state.is_terminal() && has_failed(view, task));
    let deleted = || tasks.newest().map(|task| failure_of(task, "an earlier task of its slot has failed".to_owned()));
    ended.map(|task| failure_of(task, reason(view, task))).or_else(deleted)
}

/// Returns whether this task has the newest spec and has failed.
pub(super) fn has_failed(view: &PlannerView<'_>, task: &Task) -> bool {
    if view.is_outdated(task) || restart::was_moved(view, task) {
        return false;
    }
    let (config, status) = (view.service.rollout(), view.service.update_status.as_ref());
    let has_delay = status.is_some_and(|status| status.replaces && status.state != UpdateState::Completed);
    let watched_for = if has_delay { config.monitor.max(config.delay) } else { config.monitor };
    let is_early =
        task.status.running_since.is_none() || task.status.run_time() < watched_for || keeps_ending(view, task);
    match task.status.state {
        TaskState::Complete => is_early && (always_restarts(view) || is_server(view, task)),
        state => state.is_failure() && (is_early || restart::is_finished(view, task)),
    }
}

fn always_restarts(view: &PlannerView<'_>) -> bool {
    view.service.current().task.restart.condition == RestartCondition::Any
}

/// Returns whether a task of a stack has clients: it publishes a port, or starts beside a task that serves.
fn is_server(view: &PlannerView<'_>, task: &Task) -> bool {
    let service = view.service;
    let serves = |old: &Task| old.is_live() && old.status.state == TaskState::Running && view.is_outdated(old);
    stack_of(&service.spec.labels).is_some()
        && (!service.spec.ports.is_empty()
            || !service.spec.routes.is_empty()
            || view.state.slot(service.id, task.slot).any(serves))
}

/// Returns whether a restarted task has ended too, although the rollout is still unfinished. Tasks
/// that pass their monitor time and then end may never all run at once, so the rollout would not
/// end. A second crash counts at once. Some programs end with code 0 by design, so this end counts
/// only when the whole rollout is late by its deadline.
fn keeps_ending(view: &PlannerView<'_>, task: &Task) -> bool {
    let (service, config, began_at) = (view.service, view.service.rollout(), began_at(view));
    let is_open = service.update_status.as_ref().is_none_or(|status| status.state != UpdateState::Completed);
    if !is_open || task.start_after.is_none() || task.meta.created_at < began_at {
        return false;
    }
    let slots = match service.spec.mode {
        Mode::Replicated { replicas } => replicas,
        _ => u32::try_from(view.state.nodes().count()).unwrap_or(u32::MAX),
    };
    let rounds = slots.checked_div(config.parallelism).unwrap_or(0).saturating_add(1);
    let allowed = config.monitor.max(config.delay).saturating_mul(rounds).saturating_add(config.deadline);
    let is_late = !view.is_paused() && task.status.applied_at.since(began_at) > allowed;
    is_late || (task.status.state == TaskState::Failed && task.failures.in_a_row > 0)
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
    let is_in_time = view.service.current().task.restart.delay < view.service.rollout().deadline;
    attempts < REFUSALS_MAX && is_in_time && others.any(|node| placement.allows(node))
}

fn reason(view: &PlannerView<'_>, task: &Task) -> String {
    let status = &task.status;
    let ended = match status.running_since {
        None if status.exit_code.is_some() => "it ended during its start".to_owned(),
        None => "it did not start".to_owned(),
        Some(_) => format!("it ended after {}", seconds(status.run_time())),
    };
    if status.state == TaskState::Complete && !always_restarts(view) {
        return format!("{ended} with exit code 0, but the service has clients (a server must stay in the foreground)");
    }
    if status.state == TaskState::Complete {
        let advice = "if it should run only once, use restart: \"no\" or --restart-condition none";
        return format!("{ended} with exit code 0, but its restart condition is \"any\" ({advice})");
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
/// until the new task has passed its monitoring period and its requests.
pub(super) fn is_fallback(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, task: &Task) -> bool {
    let is_open = view.service.update_status.as_ref().is_some_and(|status| status.state != UpdateState::Completed);
    let is_doubted = view.gate.doubts_new_version() || super::failure::has_paused_for_requests(view);
    let on_trial = |head: &Task| {
        !view.is_outdated(head) && (head.status.state != TaskState::Running || end(view, head).is_some() || is_doubted)
    };
    is_open
        && task.desired != DesiredState::Remove
        && tasks.head().is_some_and(on_trial)
        && fallback(view, tasks).is_some_and(|fallback| fallback.id == task.id)
}
