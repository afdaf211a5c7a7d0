//! Finds the versions whose tasks pass their monitor time and then keep crashing, as a worker does that loads slowly.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::network::overlays;
use skep_proto::model::rollout::BACKOFF_RESET_AFTER;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, NodeState, Service, Task, TaskFailure, TaskState};
use skep_proto::pb::BackupJobKind;

use crate::updates::is_same_release;
use skep_manager_state::store::{Change, Release, ReleaseFact, State};

/// For this time after its update, crashes still fail a release.
pub const WATCH_TIME: Duration = Duration::from_secs(300);

/// A service in which each slot with a node has crashed twice in a row.
struct CrashLoop<'a> {
    /// The last crash of one slot.
    last: &'a Task,
    /// Whether the successor in some slot has run twice as long as its predecessor.
    has_recovered: bool,
}

impl<'a> CrashLoop<'a> {
    /// Counts the tasks of the newest spec that have started since this time.
    fn of(state: &'a State, service: &Service, since: Moment, now: Moment) -> Option<Self> {
        let mut found: Option<Self> = None;
        for (_, mut tasks) in state.slots(service.id) {
            tasks.retain(|task| task.node.is_some() && service.revision_of(task) == Some(service.current()));
            let Some(newest) = tasks.last() else { continue };
            let counts = |task: &&Task| {
                task.status.state == TaskState::Failed
                    && task.status.running_since.unwrap_or(task.status.applied_at) >= since
            };
            let mut crashes = tasks.iter().rev().copied().filter(counts);
            let (last, _) = crashes.next().filter(|task| task.failures.in_a_row > 0).zip(crashes.next())?;
            let runs_since = newest.status.running_since.filter(|_| newest.status.state == TaskState::Running);
            let has_recovered =
                runs_since.is_some_and(|at| now.since(at) > 2 * last.status.run_time() + Duration::from_secs(1));
            found = Some(Self { last, has_recovered: has_recovered || found.is_some_and(|it| it.has_recovered) });
        }
        found
    }

    /// Returns the crashed task, unless the service has recovered.
    fn going_on(state: &'a State, service: &Service, since: Moment, now: Moment) -> Option<&'a Task> {
        Self::of(state, service, since, now).filter(|it| !it.has_recovered).map(|it| it.last)
    }
}

fn is_watched(service: &Service, now: Moment) -> bool {
    let completed_at = service.update_status.as_ref().filter(|it| it.failure.is_none()).and_then(|it| it.completed_at);
    completed_at.is_some_and(|at| now < at + WATCH_TIME)
}

/// Returns a crashed task, if all tasks of a service keep crashing in the first minutes after its update, and only that
/// update can be the cause.
pub fn after_release<'a>(state: &'a State, service: &Service, now: Moment) -> Option<&'a Task> {
    let is_release = || {
        service.update_status.as_ref().is_some_and(|it| it.replaces && it.rollback.is_none())
            && service.previous_spec.as_deref().is_some_and(|before| !is_same_release(before, &service.spec))
    };
    if !is_watched(service, now) || !is_release() || has_only_crashed(state, service, service.spec_version - 1) {
        return None;
    }
    CrashLoop::going_on(state, service, Moment(0), now)?;
    let changed_at = service.history.changed_at.unwrap_or(service.meta.created_at);
    let mut restores =
        state.backup_jobs().filter(|it| it.kind() == BackupJobKind::Restore && it.started_at > changed_at.0);
    if restores.any(|job| job.services.iter().any(|name| name == service.spec.name.as_str())) {
        return None;
    }
    CrashLoop::going_on(state, service, calm_since(state, service, now)?, now)
}

/// Returns whether the last deploy of a stack has given a service its present version.
#[must_use]
pub fn is_from_last_deploy(state: &State, service: &Service) -> bool {
    stack_of(&service.spec.labels).and_then(|name| state.stack(name)).is_some_and(|(object, stack)| {
        stack.rollout.watched.contains(&service.id.to_bytes())
            && service.history.changed_at <= Some(object.meta.updated_at)
    })
}

/// Returns since when all nodes are ready, and the services run that a service may need. These are the other services of
/// its stack and its networks, except for its dependents and for those that crash after their own update.
fn calm_since(state: &State, service: &Service, now: Moment) -> Option<Moment> {
    let mut since = Moment(0);
    for node in state.nodes() {
        since = since.max((node.status.state == NodeState::Ready).then_some(node.status.since)?);
    }
    let graph =
        state.stack_of_service(service).and_then(|it| it.revisions.last()).map_or(&[][..], |it| &it.dependencies);
    let is_dependent = |other: &Service| {
        let own = graph.iter().filter(|it| it.service == other.spec.name.as_str());
        own.flat_map(|it| &it.dependencies).any(|it| it.service == service.spec.name.as_str())
    };
    let (stack, networks) = (stack_of(&service.spec.labels), Vec::from_iter(overlays(&service.spec.task.networks)));
    let is_near = |other: &&Arc<Service>| {
        (stack.is_some() && stack_of(&other.spec.labels) == stack)
            || overlays(&other.spec.task.networks).any(|it| networks.contains(&it))
    };
    for other in state.services().filter(is_near) {
        // A service that has never had a task, or has ended by design, serves nobody.
        let mut newest = state.slots(other.id).filter_map(|(_, tasks)| tasks.last().copied());
        let is_wanted = newest.any(|task| task.desired.is_live() || task.status.state.is_failure());
        let is_suspect = other.id == service.id
            || (is_watched(other, now) && CrashLoop::going_on(state, other, Moment(0), now).is_some());
        if is_suspect || other.spec.mode.is_job() || is_dependent(other) || !is_wanted {
            continue;
        }
        let running = state.tasks_of(other.id).filter(|it| it.is_live() && it.status.state == TaskState::Running);
        since = since.max(running.filter_map(|task| task.status.running_since).min()?);
    }
    Some(since)
}

/// Returns the record for a task that [`after_release`] has found.
#[must_use]
pub fn failure_of(task: &Task) -> TaskFailure {
    let reason = format!("it keeps crashing: {}", task.status.error);
    TaskFailure { task: task.id, slot: task.slot, node: task.node, reason }
}

/// Returns whether the history shows a failure for a version whose update has completed.
#[must_use]
pub fn has_only_crashed(state: &State, service: &Service, spec_version: u64) -> bool {
    !state.release_failure(Release::Service { id: service.id, spec_version }).is_empty()
}

/// Returns the change that notes in the history whether the newest version has crashed from its beginning.
pub(crate) fn history_change(state: &State, service: &Service, now: Moment) -> Option<Change> {
    let completed_at = service.update_status.as_ref()?.completed_at?;
    let CrashLoop { last, has_recovered } = CrashLoop::of(state, service, Moment(0), now)?;
    let release = Release::Service { id: service.id, spec_version: service.spec_version };
    if has_only_crashed(state, service, service.spec_version) {
        let has_served = has_recovered && now.since(last.status.applied_at) > 2 * BACKOFF_RESET_AFTER;
        return has_served.then(|| release.forget(ReleaseFact::Failure));
    }
    // The tasks of the first crash may be deleted, so its time follows from the delays since then.
    let tries =
        (1..=last.failures.in_a_row).map(|count| service.spec.task.restart.delay_after(count) + last.status.run_time());
    let has_never_served = last.status.applied_at < completed_at + BACKOFF_RESET_AFTER + tries.sum::<Duration>();
    (has_never_served && !has_recovered).then(|| release.store_failure(failure_of(last).reason))
}
