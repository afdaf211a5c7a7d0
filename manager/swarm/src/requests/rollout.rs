//! Handles the user commands that control an update: rollback, pause, resume and abort. Also tells
//! users what the restart policy does next.

use std::sync::Arc;

use skep_proto::model::{
    DesiredState, Mode, Moment, RestartCondition, Service, ServiceSpec, Task, TaskState, UpdateState, UpdateStatus,
};
use skep_proto::pb;

use super::ApiError;
use skep_manager_state::store::{Change, State};

/// The reason why a request is not possible in the current state of a service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RolloutError {
    /// The service was never updated, or its last update was rolled back automatically.
    #[error(
        "roll back service {0}: it does not have a previous spec; to return to an older version, see `skep service \
         history {0}`"
    )]
    NoPreviousSpec(String),
    /// The earlier spec cannot start, so the rollback would only stop working tasks.
    #[error(
        "roll back service {name}: the nodes that store the earlier image {image} are down; start one (see `skep \
         registry ls`), or deploy that version from its sources"
    )]
    LostImage {
        /// Name of the service.
        name: String,
        /// Name of the image.
        image: String,
    },
    /// No update is replacing tasks.
    #[error("{verb} the update of service {name}: no update is in progress; see `skep service history {name}`")]
    NoUpdate {
        /// The request, such as "pause".
        verb: &'static str,
        /// Name of the service.
        name: String,
    },
    /// The update cannot be resumed.
    #[error("resume the update of service {0}: it is not paused; see `skep service history {0}`")]
    NotPaused(String),
    /// A rollback cannot be aborted.
    #[error(
        "abort the update of service {0}: it is already being rolled back; to choose another version, use `skep \
         service rollback --to VERSION {0}`"
    )]
    RollingBack(String),
}

/// Returns the change that rolls a service back to the given spec version. Without a version, the
/// target is the previous spec.
///
/// # Errors
/// If the service has no previous spec.
pub fn rollback(service: &Service, to: Option<u64>) -> Result<Change, RolloutError> {
    let previous = service.previous_spec.as_ref().map(|_| service.spec_version - 1);
    let to = to.or(previous).ok_or_else(|| RolloutError::NoPreviousSpec(service.spec.name.to_string()))?;
    Ok(Change::RollbackService {
        service: service.id,
        if_version: service.meta.version,
        to,
        cause: None,
        keeps_replicas: false,
    })
}

/// Returns the change, unless it is a rollback to a version that has failed.
///
/// # Errors
/// For such a rollback.
pub fn unless_failed(service: &Service, change: Change) -> Result<Change, ApiError> {
    let Change::RollbackService { to, .. } = change else { return Ok(change) };
    if !service.has_failed_version(to) {
        return Ok(change);
    }
    let name = service.spec.name.to_string();
    let cure = match service.last_good_version().filter(|good| !service.has_failed_version(*good)) {
        Some(good) => format!("`skep service rollback --to {good} {name}` returns to the last one that worked"),
        None => "no earlier version has worked, so use `skep service update`".to_owned(),
    };
    Err(ApiError::NotPossible { action: "roll back", name, reason: format!("version {to} has failed; {cure}") })
}

/// Returns whether two specs are equal, apart from the counter of `service update --force`.
pub fn differs_only_by_force(live: &ServiceSpec, wanted: &ServiceSpec) -> bool {
    let mut wanted = wanted.clone();
    wanted.task.force_update = live.task.force_update;
    *live == wanted
}

/// Returns the change that pauses an update. New tasks that already exist are kept.
///
/// # Errors
/// If no update is in progress.
pub fn pause(state: &State, service: &Service, now: Moment) -> Result<Change, RolloutError> {
    let status = match unfinished(state, service, now, "pause")? {
        status if status.state == UpdateState::Paused => status,
        status => {
            let message = "paused on request".to_owned();
            UpdateStatus { state: UpdateState::Paused, message, failure: None, ..status }
        }
    };
    Ok(set_status(service, status))
}

/// Returns the change that resumes a paused update and resets its failure count.
///
/// # Errors
/// If the update is not paused.
pub fn resume(service: &Service, now: Moment) -> Result<Change, RolloutError> {
    let paused = service.update_status.as_ref().filter(|status| status.state == UpdateState::Paused);
    let paused = paused.ok_or_else(|| RolloutError::NotPaused(service.spec.name.to_string()))?;
    let begun = UpdateStatus::begun(true, paused.running, now);
    Ok(set_status(
        service,
        UpdateStatus { message: "resumed on request".to_owned(), rollback: paused.rollback.clone(), ..begun },
    ))
}

/// Returns a change that scales the service without creating a new spec version. This applies only
/// while the service's update is paused after a failure. Returns `None` in any other state, or if
/// `spec` changes more than the replica count.
///
/// Scaling must not create a spec version here, because that would restart the failed update. The
/// update would then stop another running task, and the new slots would get the spec that failed.
#[must_use]
pub fn scale_in_pause(service: &Service, if_version: u64, spec: &ServiceSpec) -> Option<Change> {
    let Mode::Replicated { replicas } = spec.mode else { return None };
    let status = service.update_status.as_ref()?;
    let applies = status.state == UpdateState::Paused
        && status.failure.is_some()
        && service.meta.version == if_version
        && spec.mode != service.spec.mode
        && *spec == ServiceSpec { mode: spec.mode, ..service.spec.clone() };
    let reason = "a user has scaled it while its update was paused";
    applies.then(|| Change::ScaleService { service: service.id, if_version, replicas, reason: reason.to_owned() })
}

/// Returns the change that aborts an unfinished update and restores the last spec that worked.
///
/// # Errors
/// If no update is in progress, or if the update is a rollback.
pub fn abort(state: &State, service: &Service, now: Moment) -> Result<Change, RolloutError> {
    if unfinished(state, service, now, "abort")?.rollback.is_some() {
        return Err(RolloutError::RollingBack(service.spec.name.to_string()));
    }
    rollback(service, service.last_good_version())
}

/// Returns the status of the service's unfinished update. An update is unfinished while it has
/// tasks left to replace or monitor. If the update has just started and the orchestrator has not
/// stored a status yet, returns an initial status.
fn unfinished(state: &State, service: &Service, now: Moment, verb: &'static str) -> Result<UpdateStatus, RolloutError> {
    let freshness = service.freshness();
    let node_of = |task: &Task| task.node.and_then(|node| state.node(node)).map(Arc::as_ref);
    let is_outdated = |task: &Task| task.is_live() && !freshness.is_current(task, || node_of(task));
    match &service.update_status {
        Some(status) if status.replaces && status.state != UpdateState::Completed => Ok(status.clone()),
        None if !service.spec.mode.is_job()
            && state.slots(service.id).flat_map(|(_, tasks)| tasks).any(is_outdated) =>
        {
            Ok(UpdateStatus::begun(true, 0, now))
        }
        _ => Err(RolloutError::NoUpdate { verb, name: service.spec.name.to_string() }),
    }
}

fn set_status(service: &Service, status: UpdateStatus) -> Change {
    Change::SetUpdateStatus { service: service.id, if_version: service.meta.version, status: Some(status) }
}

/// Returns the stored specs of a service, oldest first. The last spec is the current one.
#[must_use]
pub fn history(service: &Service) -> Vec<pb::SpecRecord> {
    let mut specs: Vec<pb::SpecRecord> = service.history.past.iter().map(|record| (&**record).into()).collect();
    // Add the previous spec if the history lacks it. The history omits very large specs, and specs
    // from before a Skep upgrade.
    let previous = service.spec_version - 1;
    if let Some(spec) = service.previous_spec.as_deref().filter(|_| specs.iter().all(|it| it.spec_version != previous))
    {
        specs.push(pb::SpecRecord { spec_version: previous, spec: Some(spec.into()), ..Default::default() });
    }
    specs.push((&service.current_record()).into());
    specs
}

/// Returns a message if the task is waiting for its restart delay, or if the task's slot has
/// reached the restart limit.
#[must_use]
pub fn next_step(state: &State, task: &Task, now: Moment) -> Option<String> {
    if task.desired == DesiredState::Ready {
        let seconds = task.start_after.filter(|at| *at > now)?.since(now).as_millis().div_ceil(1000);
        return Some(match task.failures.in_a_row {
            // A node can reject a task during its delay. The successor comes when the delay is over.
            _ if task.status.state.is_terminal() => format!("next try in {seconds}s"),
            0 | 1 => format!("starts in {seconds}s"),
            failures => format!("starts in {seconds}s; failed {failures} times"),
        });
    }
    if task.desired != DesiredState::Shutdown {
        return None;
    }
    let service = state.service(task.service).filter(|service| service.spec_version == task.spec_version)?;
    let always_restarts = service.spec.task.restart.condition == RestartCondition::Any && !service.spec.mode.is_job();
    match task.status.state {
        TaskState::Failed | TaskState::Rejected => {}
        TaskState::Complete if always_restarts => {}
        _ => return None,
    }
    let limit =
        service.spec.task.restart.max_attempts.filter(|limit| task.restarts.len() as u64 >= u64::from(*limit))?;
    let is_last = state.slot(task.service, task.slot).last().is_some_and(|last| last.id == task.id);
    is_last.then(|| format!("restart limit of {limit} reached: update the service to try again"))
}
