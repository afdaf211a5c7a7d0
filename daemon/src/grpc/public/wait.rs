//! Waits until a change of a service or a stack has converged, also across changes of leader.

use std::time::Duration;

use skep_proto::model::ServiceId;
use skep_proto::pb::{self, StackState};
use skep_proto::reason::Reason;
use skep_proto::verdict::{Verdict, service, stack};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, Streaming};

use super::caller::CallerChannel;
use super::short;

/// A wait fails with UNAVAILABLE after this time without a leader.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) async fn for_service(
    channel: &CallerChannel,
    request: &pb::WaitForServiceRequest,
) -> Result<pb::ServiceProgress, Status> {
    let watch = |word: &str| {
        let request = pb::WatchServiceRequest { r#ref: word.to_owned(), until_removed: true };
        async move { channel.control().watch_service(request).await }
    };
    let state = |progress: &pb::ServiceProgress| {
        if let Some(route) = stack::pending_route(progress) {
            return Some(route);
        }
        let mut progress = progress.clone();
        progress.slots.retain(|slot| !slot.error.is_empty());
        let (name, progress) = (request.r#ref.clone(), Some(progress));
        Some(stack::service_line(&pb::StackServiceProgress { name, progress, ..Default::default() }))
    };
    if request.until_removed {
        // A name is free at once, while the tasks still stop.
        let advice = "failed to wait for the removal: a removed service has no name; give its full id";
        request.r#ref.parse::<ServiceId>().map_err(|_| Status::invalid_argument(advice))?;
        return match follow(request.timeout_ms, || watch(&request.r#ref), |it| Ok(it.removed), state, |_| {}).await {
            Err(status) if status.code() == Code::NotFound => {
                Ok(pb::ServiceProgress { removed: true, ..Default::default() })
            }
            result => result,
        };
    }
    let asked = asked_version(channel, request).await?;
    let id = asked.meta.as_ref().and_then(|meta| ServiceId::from_bytes(&meta.id).ok());
    let id = id.map(|id| id.to_string()).unwrap_or_default();
    let is_over = |progress: &mut pb::ServiceProgress| match service::verdict(progress, &asked) {
        Verdict::Done if request.spec_version != 0 && progress.spec_version > request.spec_version => {
            let (name, newer) = (&request.r#ref, progress.spec_version);
            Err(failure(Reason::Replaced, &format!("wait for service {name}: the later version {newer} runs instead")))
        }
        verdict => is_done(verdict, ""),
    };
    follow(request.timeout_ms, || watch(&id), is_over, state, pb::ServiceProgress::forgo_certificates).await
}

/// Returns the service, with the spec version for which the caller waits.
async fn asked_version(channel: &CallerChannel, request: &pb::WaitForServiceRequest) -> Result<pb::Service, Status> {
    let name = &request.r#ref;
    let get = || async { channel.control().get_service(pb::RefRequest { r#ref: name.clone() }).await };
    let patience = if request.timeout_ms == 0 { OUTAGE_MAX } else { Duration::from_millis(request.timeout_ms) };
    let service = with_retries(get, patience.min(OUTAGE_MAX)).await?.service.unwrap_or_default();
    // An update can fail and be rolled back before the wait begins.
    let rollback = service.update_status.as_ref().and_then(|status| status.rollback.as_ref());
    let spec_version = match request.spec_version {
        0 => rollback.filter(|it| it.cause.is_some()).map_or(service.spec_version, |it| it.from),
        version if version <= service.spec_version => version,
        version => {
            return Err(Status::invalid_argument(format!(
                "failed to wait for service {name}: it has no version {version}; use `spec_version`, not `meta.version`"
            )));
        }
    };
    Ok(pb::Service { spec_version, ..service })
}

/// Waits for a stack. Ignores the services that `steps` lists as orphans.
pub(super) async fn for_stack(
    channel: &CallerChannel,
    request: &pb::WaitForStackRequest,
    steps: &[pb::StackStep],
) -> Result<pb::StackProgress, Status> {
    let (name, mut awaited) = (&request.name, None);
    let is_over = |progress: &mut pb::StackProgress| {
        if request.until_removed {
            return Ok(progress.stack.is_none() && progress.services.is_empty());
        }
        let number = *awaited.insert(awaited.map_or_else(|| asked_revision(progress, request), Ok)?);
        is_done(stack::deploy_verdict(progress, number, steps), &format!("deploy stack {name}: "))
    };
    let watch = || async { channel.control().watch_stack(pb::RefRequest { r#ref: name.clone() }).await };
    follow(request.timeout_ms, watch, is_over, stack::first_unfinished, pb::StackProgress::forgo_certificates).await
}

fn asked_revision(progress: &pb::StackProgress, request: &pb::WaitForStackRequest) -> Result<u64, Status> {
    let revisions = progress.stack.as_ref().map_or(&[][..], |stack| &stack.revisions);
    let newest = revisions.last().map_or(0, |revision| revision.number);
    let missing = |what| Err(Status::not_found(short(&format!("failed to wait for stack {}: {what}", request.name))));
    match (request.revision, revisions) {
        (_, []) if progress.services.is_empty() => missing("there is no such stack"),
        (0, [.., undone, _]) if undone.state() == StackState::RolledBack => Ok(undone.number),
        (0, _) => Ok(newest),
        (number, _) if number > newest => missing("it has no such revision"),
        (number, _) => Ok(number),
    }
}

fn is_done(verdict: Verdict, action: &str) -> Result<bool, Status> {
    match verdict {
        Verdict::Waiting => Ok(false),
        Verdict::Done => Ok(true),
        Verdict::Failed(why) => Err(failure(Reason::Failed, &format!("{action}{why}"))),
        Verdict::RolledBack(why) => Err(failure(Reason::RolledBack, &format!("{action}{why}"))),
    }
}

fn failure(reason: Reason, text: &str) -> Status {
    reason.add_to(Status::failed_precondition(format!("failed to {}", short(text))))
}

/// Returns the first progress for which `is_over` is true. After the timeout, `hurry` takes from
/// the last progress what is not worth a failure, and `state` describes the rest.
async fn follow<T, F: Future<Output = Result<Response<Streaming<T>>, Status>>>(
    timeout_ms: u64,
    watch: impl Fn() -> F,
    mut is_over: impl FnMut(&mut T) -> Result<bool, Status>,
    state: impl Fn(&T) -> Option<String>,
    hurry: impl Fn(&mut T),
) -> Result<T, Status> {
    let mut last = None;
    let following = async {
        loop {
            let mut reports = with_retries(&watch, OUTAGE_MAX).await?;
            while let Some(mut progress) = unless_outage(reports.message().await)?.flatten() {
                if is_over(&mut progress)? {
                    return Ok(progress);
                }
                last = Some(progress);
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let limit = if timeout_ms == 0 { Duration::MAX } else { Duration::from_millis(timeout_ms) };
    if let Ok(result) = timeout(limit, following).await {
        return result;
    }
    let state = last.as_ref().and_then(state).map(|line| format!(" ({})", short(&line))).unwrap_or_default();
    if let Some(mut progress) = last {
        hurry(&mut progress);
        if is_over(&mut progress)? {
            return Ok(progress);
        }
    }
    Err(Status::deadline_exceeded(format!(
        "failed to finish the change within {limit:?}{state}; the managers continue"
    )))
}

/// Repeats a read while the cluster has no leader.
async fn with_retries<T, F: Future<Output = Result<Response<T>, Status>>>(
    call: impl Fn() -> F,
    patience: Duration,
) -> Result<T, Status> {
    let begun = Instant::now();
    while begun.elapsed() < patience {
        if let Some(response) = unless_outage(call().await)? {
            return Ok(response.into_inner());
        }
        sleep(RETRY_DELAY).await;
    }
    call().await.map(Response::into_inner)
}

/// Turns the errors of a change of leader into `None`.
fn unless_outage<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if matches!(status.code(), Code::Unavailable | Code::Cancelled | Code::Unknown) => Ok(None),
        result => result.map(Some),
    }
}
