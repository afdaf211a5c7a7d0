//! Interprets the progress of a stack.

use super::{Verdict, routes};
use crate::pb::{self, StackState};

/// Returns the state of the stack revision `number`. If the stack has no history, `number` is 0.
#[must_use]
pub fn verdict(progress: &pb::StackProgress, number: u64) -> Verdict {
    with_routes(revision_verdict(progress, number, !progress.services.is_empty()), progress)
}

/// Lets the routes decide, if the tasks are done.
fn with_routes(tasks: Verdict, progress: &pb::StackProgress) -> Verdict {
    let judged = || progress.services.iter().filter_map(|service| service.progress.as_ref()?.routes.as_ref());
    let stack = judged().flat_map(|it| &it.entries).next().map_or("", |entry| &entry.stack);
    if tasks == Verdict::Done { routes::verdict(judged(), &format!("skep stack rollback {stack}")) } else { tasks }
}

/// Like [`verdict`], but first removes the services that the files of the deploy do not have.
pub fn deploy_verdict(progress: &mut pb::StackProgress, number: u64, steps: &[pb::StackStep]) -> Verdict {
    let has_services = !progress.services.is_empty();
    let is_orphan = |name: &str| steps.iter().any(|step| step.action() == pb::StackAction::Orphan && step.name == name);
    let has_failed_orphan = progress.services.iter().any(|it| is_orphan(&it.name) && !it.failure.is_empty());
    progress.services.retain(|service| !is_orphan(&service.name));
    // A deploy without changes has no revision of its own. The earlier one may have failed only
    // because of a service that the files have dropped.
    let is_unchanged =
        steps.iter().all(|step| matches!(step.action(), pb::StackAction::Keep | pb::StackAction::Orphan));
    let newest = progress.stack.as_ref().and_then(|stack| stack.revisions.last());
    let has_failed = newest.is_some_and(|it| it.number == number && it.state() == StackState::Failed);
    if is_unchanged && has_failed && has_failed_orphan {
        return with_routes(services_verdict(&progress.services), progress);
    }
    with_routes(revision_verdict(progress, number, has_services), progress)
}

fn revision_verdict(progress: &pb::StackProgress, number: u64, has_services: bool) -> Verdict {
    let revisions = progress.stack.as_ref().map_or(&[][..], |stack| &stack.revisions);
    let is_removed =
        progress.stack.as_ref().and_then(|stack| stack.rollout.as_ref()).is_some_and(|rollout| rollout.removing);
    let find = |number| revisions.iter().find(|revision| revision.number == number);
    let (own, next) = (find(number), find(number + 1));
    let message = own.map_or("", pb::StackRevision::message).to_owned();
    if is_removed || !has_services {
        return Verdict::Failed("it was removed in the meantime".to_owned());
    }
    match own.map_or(if number == 0 { StackState::Completed } else { StackState::Replaced }, pb::StackRevision::state) {
        StackState::Deploying => Verdict::Waiting,
        StackState::Completed if own.is_some() && next.is_some() => Verdict::Done,
        StackState::Completed => services_verdict(&progress.services),
        StackState::Failed if revisions.len() == 1 => Verdict::Failed(format!(
            "{message}; the services of the new stack stay until you deploy it again or remove it"
        )),
        StackState::Failed => Verdict::Failed(message),
        StackState::Replaced => Verdict::Failed("another deploy has replaced this one".to_owned()),
        StackState::RolledBack => match revision_verdict(progress, number + 1, has_services) {
            Verdict::Waiting => Verdict::Waiting,
            Verdict::Done => {
                let target = next.map_or(0, |rollback| rollback.restores);
                Verdict::RolledBack(format!("{message}; the stack was rolled back to revision {target}"))
            }
            Verdict::Failed(why) | Verdict::RolledBack(why) => {
                Verdict::Failed(format!("{message}; after the rollback, {why}"))
            }
        },
    }
}

/// Derives the verdict from the progress of all services, including unchanged services.
fn services_verdict(services: &[pb::StackServiceProgress]) -> Verdict {
    let mut verdict = Verdict::Done;
    for service in services.iter().filter(|service| !has_converged(service)) {
        if !service.failure.is_empty() {
            return Verdict::Failed(format!("service {} has failed: {}", service.name, service.failure));
        }
        verdict = Verdict::Waiting;
    }
    verdict
}

/// Returns whether the tasks of the service match its spec.
#[must_use]
pub fn has_converged(service: &pb::StackServiceProgress) -> bool {
    service.progress.as_ref().is_some_and(|progress| progress.converged)
}

/// Returns the state of the first service that has not converged.
#[must_use]
pub fn first_unfinished(progress: &pb::StackProgress) -> Option<String> {
    let unfinished = progress.services.iter().filter(|service| !has_converged(service));
    progress
        .release_wait()
        .or_else(|| unfinished.min_by_key(|service| !service.waits_for.is_empty()).map(service_line))
        .or_else(|| progress.services.iter().find_map(|service| pending_route(service.progress.as_ref()?)))
}

/// Says for which route a converged service waits.
#[must_use]
pub fn pending_route(progress: &pb::ServiceProgress) -> Option<String> {
    let routes = progress.routes.as_ref().filter(|routes| !routes.pending.is_empty())?;
    Some(format!("it waits to {}", routes.pending))
}

/// Describes the progress of a service in one line.
#[must_use]
pub fn service_line(service: &pb::StackServiceProgress) -> String {
    let progress = service.progress.clone().unwrap_or_default();
    let pb::ServiceProgress { running, desired, done, leftover, .. } = progress;
    let last_run = progress.job.as_ref().and_then(|job| job.runs.last());
    let has_older_run = last_run.is_some_and(|run| run.spec_version != progress.spec_version);
    let counts = match leftover {
        1.. if running < desired => format!("{running}/{desired} updated, {leftover} old still running"),
        1.. => format!("{running}/{desired} running, {leftover} to stop"),
        0 => format!("{running}/{desired} running"),
    };
    let state = match progress.slots.first() {
        _ if !service.waits_for.is_empty() => format!("waits for {}", service.waits_for.join(", ")),
        _ if progress.converged && has_older_run => "ready".to_owned(),
        _ if progress.converged && done > 0 => "completed".to_owned(),
        _ if progress.converged && progress.job.is_some() => "ready".to_owned(),
        _ if progress.converged => format!("{running}/{desired} running"),
        _ if progress.update() == pb::UpdateState::Paused && progress.failure.is_none() => {
            format!("a user has paused its update; continue with `skep service update --resume {}`", service.name)
        }
        Some(slot) => format!("{counts}: {}", slot.error),
        None if leftover == 0 && running == desired && progress.job.is_none() => format!("{counts}, verifying"),
        None => counts,
    };
    format!("{}: {state}", service.name)
}
