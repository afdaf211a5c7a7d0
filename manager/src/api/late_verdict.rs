//! Keeps the histories equal to the verdicts of waits that end after a change has completed.
//!
//! A taken port or the crash loop of an unchanged service is no fault of the change. So it stays completed,
//! and rollbacks still return to it. It only gets the reason, which histories show as a failure.

use skep_proto::model::{ServiceId, ServiceSpec, SpecOutcome};
use skep_proto::pb::{self, StackState};
use skep_proto::verdict::{Verdict, routes};

use skep_manager_state::store::{Change, Release, ReleaseFact, State};

/// Returns the verdict on the current version of a service, as far as it can differ from that of its update.
pub(super) fn service_verdict(progress: &pb::ServiceProgress) -> Verdict {
    match &progress.failure {
        _ if progress.converged => routes::verdict(&progress.routes, "skep service rollback"),
        Some(failure) => Verdict::Failed(failure.error.clone()),
        None => Verdict::Waiting,
    }
}

/// Returns the change that gives a completed version its failure. An empty one stands for a success.
pub(super) fn service_change(state: &State, (id, spec_version): (ServiceId, u64), failure: String) -> Option<Change> {
    let release = Release::Service { id, spec_version };
    if state.release_failure(release.clone()).is_empty() == failure.is_empty() {
        return None;
    }
    if failure.is_empty() {
        return Some(release.forget(ReleaseFact::Failure));
    }
    let service = state.service(id).filter(|it| it.spec_version == spec_version)?;
    // `service scale` does not wait for routes.
    let is_scaled = |old: &ServiceSpec| ServiceSpec { mode: service.spec.mode, ..old.clone() } == service.spec;
    let is_judged = service.current_record().outcome == SpecOutcome::Completed
        && !service.previous_spec.as_deref().is_some_and(is_scaled);
    is_judged.then(|| release.store_failure(failure))
}

/// Does the same as [`service_change`] for the newest revision of a stack.
pub(super) fn stack_change(state: &State, (name, number): (&str, u64), failure: String) -> Option<Change> {
    let (object, stack) = state.stack(name).filter(|(_, stack)| !stack.rollout.removing)?;
    let newest = stack.revisions.last().filter(|it| it.number == number && it.state() == StackState::Completed)?;
    (newest.message().is_empty() != failure.is_empty()).then(|| {
        let change = pb::StackChange {
            name: object.spec.name.clone(),
            outcome: Some(pb::StackOutcome { state: StackState::Completed.into(), message: failure }),
            rollout: Some(stack.rollout.clone()),
            ..Default::default()
        };
        Change::ChangeStack { id: object.id, if_version: object.meta.version, change: Box::new(change) }
    })
}
