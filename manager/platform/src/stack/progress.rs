//! Finds out which services of a stack have failed, and which are still waiting.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::releases::Trials;
use crate::sleep::SleepRules;
use skep_proto::model::stack::StackContent;
use skep_proto::model::{self, Moment, Service, ServiceId, ServiceSpec, TaskState};
use skep_proto::pb::{self, DependencyCondition, UpdateState};
use skep_proto::verdict::Verdict;
use skep_proto::verdict::stack::verdict;

use super::draft::{keep_scaled_replicas, services_of};
use super::revision::recorded_spec;
use skep_manager_state::store::{LeaderState, State};
use skep_manager_swarm::requests::service_progress::{accept_absent_replicas, service_progress};

/// After a stack check, the manager pauses for the check's duration multiplied by this factor. The
/// pause limits the load during a very large deploy, where each check reads many tasks.
const PAUSE_FACTOR: u32 = 10;

/// Upper limit for the time that a check needs for one service or task.
const ITEM_COST_MAX: Duration = Duration::from_micros(5);

/// A dependency whose tasks keep failing holds its dependents back for this time. The nodes use the same one.
const FAILING_START_MAX: Duration = Duration::from_secs(30);

/// Returns how long to pause after a stack check. `cost` is the duration of that check. This
/// duration is capped, because on a busy machine the check may have mostly waited for a CPU. The
/// cap grows with the number of tasks and services.
#[must_use]
pub fn pause_after_check(state: &State, cost: Duration) -> Duration {
    let items = u32::try_from(state.task_count() + state.service_count()).unwrap_or(u32::MAX);
    let cost = cost.min(ITEM_COST_MAX.saturating_mul(items));
    if cost < Duration::from_millis(1) { Duration::ZERO } else { cost * PAUSE_FACTOR }
}

/// Returns the progress of a stack for a client.
#[must_use]
pub fn stack_progress(state: &State, leader_state: &LeaderState, name: &str) -> pb::StackProgress {
    let stack = state.stack(name).map(|(_, stack)| stack);
    let mut warnings = Vec::new();
    let entry = |service: &Service| {
        let mut progress = service_progress(state, leader_state, service.id);
        warnings.extend(accept_absent_replicas(state, service, &mut progress));
        // A held service has no task. Its only slot explains the wait to other commands than a deploy.
        let is_held = stack.is_some_and(|stack| stack.dependencies_of(service.id).is_some());
        progress.slots.retain(|slot| !slot.error.is_empty() && !is_held);
        // A replica may lack a node for long, while the others say what the deploy waits for.
        progress.slots.sort_by_key(|slot| slot.state() == pb::TaskState::Pending);
        progress.slots.truncate(1);
        let jobs = stack.and_then(|stack| stack.jobs_before_update_of(service.id));
        // A service with a deferred update still runs its old spec, so it has not converged yet.
        progress.converged &= jobs.is_none();
        let dependencies = jobs.or_else(|| stack?.dependencies_of(service.id)).unwrap_or_default();
        let unmet = dependencies.iter().filter(|dependency| !is_satisfied(state, dependency));
        let unmet: BTreeSet<&String> = unmet.map(|dependency| &dependency.service).collect();
        pb::StackServiceProgress {
            name: service.spec.name.to_string(),
            waits_for: unmet.into_iter().cloned().collect(),
            failure: failure(&progress, true).filter(|_| jobs.is_none()).unwrap_or_default(),
            progress: Some(progress),
        }
    };
    let mut services: Vec<pb::StackServiceProgress> = services_of(state, name).map(entry).collect();
    services.sort_by(|a, b| a.name.cmp(&b.name));
    let snapshots = crate::backups::before_jobs_of(state, name);
    let known_notices = Vec::from_iter(super::notices::known_notices(state, name));
    // A stack from `docker stack deploy` gets an object without revisions when it sleeps.
    let recorded = stack.filter(|stack| !stack.revisions.is_empty() || stack.rollout.removing);
    let stack = recorded.map(StackContent::without_snapshots);
    pb::StackProgress { stack, services, snapshots, known_notices, warnings, release: None }
}

/// Returns the number of the newest revision, and the verdict of its deploy. Like the client of that deploy,
/// it ignores the services that were not in the files.
pub fn newest_verdict(progress: &pb::StackProgress) -> (u64, Verdict) {
    let newest = progress.stack.as_ref().and_then(|it| it.revisions.last());
    let number = newest.map_or(0, |it| it.number);
    let Some(newest) = newest.filter(|it| !it.orphans.is_empty()) else { return (number, verdict(progress, number)) };
    let mut own = progress.clone();
    own.services.retain(|it| !newest.orphans.contains(&it.name));
    (number, verdict(&own, number))
}

/// Computes the progress of a service. Uses only the replicated state.
pub(super) fn stored_progress(state: &State, service: &Service) -> pb::ServiceProgress {
    let mut progress = service_progress(state, &LeaderState::default(), service.id);
    // A stack that wakes must wait for a service without any task.
    if progress.running > 0 || state.stack_of_service(service).is_some_and(StackContent::is_open) {
        accept_absent_replicas(state, service, &mut progress);
    }
    progress
}

/// Returns whether the newest revision wants the rollback of this service. A deploy does so if the
/// service was already returning to the spec that the deploy has.
pub(super) fn expects_rollback(stack: &StackContent, service: &Service) -> bool {
    let wanted = || {
        let mut spec = recorded_spec(stack.revisions.last()?, service)?;
        keep_scaled_replicas(Some(&service.spec), &mut spec);
        Some(spec)
    };
    stack.is_rollback() || (service.rollback().is_some() && wanted().is_some_and(|spec| spec == service.spec))
}

/// Returns why a service has failed to converge. A rollback of the service counts as a failure,
/// unless the caller expects a rollback.
pub fn failure(progress: &pb::ServiceProgress, expects_rollback: bool) -> Option<String> {
    let describe = |task: &pb::SlotProgress| match task.node_name.as_str() {
        "" => task.error.clone(),
        node => format!("a task failed on {node}: {}", task.error),
    };
    let reason = progress.failure.as_ref().or(progress.rollback_cause.as_ref()).map(describe);
    match progress.update() {
        UpdateState::RollbackStarted if expects_rollback => None,
        UpdateState::RollbackCompleted if expects_rollback => {
            progress.failure.as_ref().map(describe).or_else(|| late_failure(progress)).filter(|_| !progress.converged)
        }
        UpdateState::RollbackStarted | UpdateState::RollbackCompleted => {
            reason.or_else(|| Some("it was rolled back".to_owned()))
        }
        // If the update is paused without a failure, a user has paused it and can resume it.
        UpdateState::Paused | UpdateState::RollbackPaused => reason.filter(|_| progress.failure.is_some()),
        UpdateState::Updating => reason,
        UpdateState::Unspecified | UpdateState::Completed => {
            reason.or_else(|| late_failure(progress)).filter(|_| !progress.converged)
        }
    }
}

/// Returns a failure message if a task failed after the update's monitoring period and will not be
/// restarted. In that case the service never converges, although its status shows no failure.
fn late_failure(progress: &pb::ServiceProgress) -> Option<String> {
    let error = progress.slots.iter().map(|slot| slot.error.as_str()).find(|error| !error.is_empty());
    let reason = || format!("a task has ended and is not restarted: {}", error.unwrap_or("no reason is known"));
    // After a removal or a scale-down, ended tasks stay until the orchestrator's next turn.
    let lacks_tasks = progress.running + progress.done < progress.desired;
    (progress.job.is_none() && lacks_tasks && progress.ended > progress.done).then(reason)
}

/// Returns whether a service that has this dependency may start.
pub(super) fn is_satisfied(state: &State, dependency: &pb::Dependency) -> bool {
    let Some(service) = state.service_by_name(&dependency.service) else { return true };
    let stack = state.stack_of_service(service);
    if is_waiting_itself(state, service) {
        return false;
    }
    let progress = stored_progress(state, service);
    let served = progress.running + progress.done;
    let is_met = match dependency.condition() {
        _ if is_replacing_tasks(service, &progress) => false,
        DependencyCondition::Started => progress.converged || served > 0,
        DependencyCondition::Healthy => progress.converged || (served > 0 && served >= progress.desired),
        DependencyCondition::Completed => progress.converged && progress.running == 0 && served >= progress.desired,
    };
    let is_rollback = stack.is_some_and(|stack| expects_rollback(stack, service));
    // A wake has no update whose failure could end the wait.
    let fails_to_wake = || stack.is_some_and(|stack| !stack.is_open()) && state.fails_to_wake(service);
    is_met || (dependency.optional && (failure(&progress, is_rollback).is_some() || fails_to_wake()))
}

/// Returns whether a waiting service may go on. `overdue` has the services that are slow to become healthy.
pub(super) fn is_due(
    state: &State,
    (service, dependencies): (&Service, &[pb::Dependency]),
    overdue: &BTreeSet<ServiceId>,
    now: Moment,
) -> bool {
    // A service that serves has something to lose, and a job cannot be the member for which its dependency waits.
    let may_be_needed = !service.spec.mode.is_job() && !has_running_task(state, service.id);
    dependencies
        .iter()
        .all(|it| is_satisfied(state, it) || (may_be_needed && has_only_started(state, it, overdue, now)))
}

fn has_running_task(state: &State, service: ServiceId) -> bool {
    state.tasks_of(service).any(|task| task.is_live() && task.status.state == TaskState::Running)
}

/// Returns whether a plain dependency has started, and is slow to become healthy. It may wait for its dependents.
fn has_only_started(state: &State, dependency: &pb::Dependency, overdue: &BTreeSet<ServiceId>, now: Moment) -> bool {
    let Some(service) = state.service_by_name(&dependency.service) else { return false };
    let in_state = |wanted| state.tasks_of(service.id).filter(move |task| task.status.state == wanted);
    // A crash before the last regular stop says nothing about this start.
    let last_stop = in_state(TaskState::Shutdown).map(|task| task.meta.created_at).max();
    let keeps_failing = in_state(TaskState::Failed).any(|task| {
        task.spec_version == service.spec_version
            && Some(task.meta.created_at) > last_stop
            && now.since(task.meta.created_at) >= FAILING_START_MAX
    });
    dependency.condition() == DependencyCondition::Started
        && !service.spec.mode.is_job()
        && !is_waiting_itself(state, service)
        && state.tasks_of(service.id).any(|task| task.is_live() && task.node.is_some())
        && (overdue.contains(&service.id) || keeps_failing)
}

/// Returns whether the stack holds back the tasks or the update of a service.
fn is_waiting_itself(state: &State, service: &Service) -> bool {
    state.is_update_deferred(service) || state.is_held_by_stack(service)
}

/// Returns whether old tasks of the service may still answer, or its new ones are not ready. Its dependents need not wait for
/// its monitor time, because a later failure rolls all of them back.
fn is_replacing_tasks(service: &Service, progress: &pb::ServiceProgress) -> bool {
    let runs_only_new_tasks = progress.leftover == 0 && progress.running > 0 && progress.running >= progress.desired;
    match &service.update_status {
        Some(status)
            if status.state == model::UpdateState::Updating && status.failure.is_none() && runs_only_new_tasks =>
        {
            service.has_written_monitor() && status.replaces
        }
        Some(status) => status.replaces && status.state != model::UpdateState::Completed,
        None => !service.spec.mode.is_job() && service.spec_version > 1,
    }
}

/// Returns a notice for the user if the service's update has failed and is paused. The notice says
/// whether this deploy restarts the update. Any change to the service restarts the update, even a
/// change that only undoes a `service scale`. The reason is that a deploy cannot succeed while the
/// update is paused. Returns `None` if the deploy changes the task spec.
pub(super) fn pause_notice(live: &Service, spec: &ServiceSpec) -> Option<String> {
    let (name, update) = (&spec.name, live.update_status.as_ref()?);
    let has_failed = update.replaces && update.state == model::UpdateState::Paused && update.failure.is_some();
    (has_failed && live.spec.task == spec.task).then(|| {
        if live.spec == *spec {
            format!(
                "the failed update of service {name} stays paused; `skep service update --resume {name}` tries it again"
            )
        } else {
            format!("the update of service {name} has failed and is paused; this change starts it again")
        }
    })
}
