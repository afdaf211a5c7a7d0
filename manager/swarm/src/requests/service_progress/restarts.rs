//! Keeps a service in a crash loop from counting as converged in the moments in which its task runs.
//!
//! An unfinished update watches its tasks itself. These rules concern a service whose update has completed.

use skep_proto::model::{Moment, Service, Task, TaskFailure, TaskState, UpdateState};
use skep_proto::pb;

use super::{failure_progress, has_contact};
use skep_manager_state::store::State;

/// Returns whether the task was started because its predecessor has failed.
pub fn follows_failure(task: &Task) -> bool {
    task.failures.in_a_row > 0
}

/// Corrects the progress of a service for a client that has waited since `since`. A task that follows a
/// failure must last for the monitor time. If it starts during the wait and ends sooner, the service has
/// failed. Returns the time at which the result changes by itself.
pub fn watch_restarts(
    state: &State,
    service: &Service,
    progress: &mut pb::ServiceProgress,
    (since, now): (Moment, Moment),
) -> Option<Moment> {
    service.update_status.as_ref().filter(|it| it.state == UpdateState::Completed && it.failure.is_none())?;
    if service.removing || service.spec.mode.is_job() {
        return None;
    }
    let monitor = service.rollout().monitor;
    let restarted = || state.tasks_of(service.id).filter(|task| follows_failure(task));
    // A start in the future is from a leader with a fast clock.
    let started_at = |task: &Task| Some(task.status.running_since?).map(|at| if at > now { since } else { at });
    let running = restarted().filter(|task| task.is_live() && has_contact(state, task));
    let proven_at = running.filter_map(started_at).max().map(|at| at + monitor).filter(|at| *at > now);
    progress.converged &= proven_at.is_none();
    let has_failed_again = |task: &&Task| {
        let status = &task.status;
        status.state == TaskState::Failed
            && status.running_since.unwrap_or(status.applied_at) >= since
            && status.applied_at <= now
            && status.run_time() < monitor
    };
    if let Some(task) = restarted().find(has_failed_again).filter(|_| !progress.converged) {
        let reason = format!("it has failed again soon after its restart: {}", task.status.error);
        let failure = TaskFailure { task: task.id, slot: task.slot, node: task.node, reason };
        progress.failure = Some(failure_progress(state, &failure));
    }
    proven_at
}
