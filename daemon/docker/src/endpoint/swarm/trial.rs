//! Lets the `docker` command wait until requests have judged an update.
//!
//! It exits with 0 once all tasks have run for the monitor time, whatever the state of the update is. A verdict can take
//! longer. So its progress display gets one task as starting, until the update has completed or paused.

use skep_proto::model::stack::stack_of;
use skep_proto::pb;

use super::daemon::{DaemonConnection, collect};
use super::service;
use crate::error::HttpError;

/// Returns whether a request is that of the progress display, for an update that has no verdict yet.
///
/// # Errors
/// If a failure has rolled the update back. The command would exit with 0.
pub(super) async fn awaits_verdict(
    daemon: &DaemonConnection,
    request: &pb::ListTasksRequest,
) -> Result<bool, HttpError> {
    let ([name], true) = (&request.services[..], request.only_current) else { return Ok(false) };
    let service = service::get(daemon, name).await?;
    let status = service.update_status.as_ref();
    if let Some(cause) = status.and_then(|it| it.rollback.as_ref()?.cause.as_ref()) {
        let name = service.spec.as_ref().map_or(name, |spec| &spec.name);
        return match status.map(pb::UpdateStatus::state) {
            Some(pb::UpdateState::RollbackCompleted) => {
                Err(HttpError::conflict(format!("the update of service {name} was rolled back: {}", cause.reason)))
            }
            _ => Ok(true),
        };
    }
    let Some(spec) = service.spec.as_ref().filter(|_| is_unfinished_release(&service)) else { return Ok(false) };
    let Some(stack) = stack_of(&spec.labels).filter(|_| spec.routes.is_empty()) else {
        return Ok(!spec.routes.is_empty());
    };
    let request = pb::ListServicesRequest { name_prefixes: vec![format!("{stack}_")], ..Default::default() };
    let entries = collect(daemon.control().list_services(request).await?.into_inner()).await?;
    let mut specs = entries.iter().filter_map(|entry| entry.service.as_ref()?.spec.as_ref());
    Ok(specs.any(|other| stack_of(&other.labels) == Some(stack) && !other.routes.is_empty()))
}

fn is_unfinished_release(service: &pb::Service) -> bool {
    match (&service.update_status, &service.previous_spec, &service.spec) {
        _ if service.job_status.is_some() => false,
        (Some(status), ..) => {
            status.state() == pb::UpdateState::Updating && status.replaces && status.failure.is_none()
        }
        (None, Some(old), Some(new)) => (&old.task, &old.routes) != (&new.task, &new.routes),
        (None, ..) => false,
    }
}

/// Shows a running task as starting. Returns whether it was running.
pub(super) fn hold(entry: &mut pb::TaskEntry) -> bool {
    let wanted = entry.task.as_mut().filter(|task| task.desired() == pb::DesiredState::Running);
    let status = wanted.and_then(|task| task.status.as_mut()).filter(|it| it.state() == pb::TaskState::Running);
    status.map(|it| it.set_state(pb::TaskState::Starting)).is_some()
}
