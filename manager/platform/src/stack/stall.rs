//! Finds a deploy that waits without end, although none of its services has failed.
//!
//! The orchestrator limits the time of each rollout. A deploy also waits for things outside these
//! rollouts: a job that never succeeds, a broken dependency that the deploy has not changed, an old
//! task that does not stop, or a task that crashes after its rollout.

use crate::backups::StepData;
use skep_proto::model::stack::StackContent;
use skep_proto::model::{Moment, Service, Task, TaskState, UpdateState};
use skep_proto::pb;

use super::draft::services_of;
use super::progress::stored_progress;
use skep_manager_state::store::State;

/// Returns a message if the newest revision has made no progress for the update deadline of its
/// unfinished services.
pub(super) fn stall(state: &State, (name, stack): (&str, &StackContent), now: Moment) -> Option<String> {
    let mut since = Moment(stack.revisions.last()?.created_at);
    // Most checks end here, without a look at the tasks.
    if services_of(state, name).all(|service| since + service.rollout().deadline > now) {
        return None;
    }
    let mut unfinished = Vec::new();
    for service in services_of(state, name).filter(|it| !it.removing && it.spec.job.schedule.is_none()) {
        if state.is_held_by_stack(service) || stack.jobs_before_update_of(service.id).is_some() {
            continue;
        }
        // The snapshot has its own limit.
        if state.snapshot_wait(service, now).is_some() {
            return None;
        }
        let progress = stored_progress(state, service);
        since = since.max(idle_since(state, stack, service, &progress)?);
        if !progress.converged {
            unfinished.push((service, progress));
        }
    }
    let deadline = unfinished.iter().map(|(service, _)| service.rollout().deadline).max()?;
    let (service, progress) = unfinished.first().filter(|_| since + deadline <= now)?;
    let error = progress.slots.iter().map(|slot| &slot.error).find(|error| !error.is_empty());
    let why = error.map(|error| format!(": {error}")).unwrap_or_default();
    Some(format!("service {} has made no progress for {}s{why}", service.spec.name, deadline.as_secs()))
}

/// Returns the time of the service's last progress, or `None` if the deploy must still wait for it.
fn idle_since(
    state: &State,
    stack: &StackContent,
    service: &Service,
    progress: &pb::ServiceProgress,
) -> Option<Moment> {
    let is_working = match &service.update_status {
        _ if service.spec.mode.is_job() => progress.running > 0,
        None => service.ports_allocated(),
        Some(status) => match status.state {
            UpdateState::Updating => status.replaces || status.failure.is_none(),
            UpdateState::Paused => stack.rollout.watched.contains(&service.id.to_bytes()),
            UpdateState::Completed => false,
        },
    };
    if is_working {
        return None;
    }
    // A failed try is progress only if the number of tries is limited.
    let is_limited = service.spec.job.backoff_limit.is_some();
    let counts = |task: &&Task| match task.status.state {
        TaskState::Complete => service.spec.mode.is_job() || progress.done > 0,
        TaskState::Failed => is_limited,
        _ => false,
    };
    let ended_at = state.tasks_of(service.id).filter(counts).map(|task| task.status.applied_at).max();
    let completed_at = service.update_status.as_ref().and_then(|status| status.completed_at);
    Some(ended_at.max(completed_at).unwrap_or_default())
}
