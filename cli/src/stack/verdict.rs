//! Interprets the progress of a stack. Decides whether the command can stop waiting, and what to
//! display until then.

use skep_proto::pb::{self, StackState};

/// Maximum number of services in the progress display. For a larger stack, only the services that
/// have not converged are shown, so that the display fits into a terminal.
const SERVICES_SHOWN_MAX: usize = 20;

/// The state of the stack revision that the command is waiting for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Waiting,
    Done,
    /// The revision has failed, and the stack was not restored to its previous state.
    Failed(String),
    /// The revision has failed, and the stack was rolled back.
    RolledBack(String),
}

/// Returns the state of the stack revision `number`. If the stack has no history, `number` is 0.
pub(super) fn verdict(progress: &pb::StackProgress, number: u64) -> Verdict {
    let revisions = progress.stack.as_ref().map_or(&[][..], |stack| &stack.revisions);
    let is_removed =
        progress.stack.as_ref().and_then(|stack| stack.rollout.as_ref()).is_some_and(|rollout| rollout.removing);
    let find = |number| revisions.iter().find(|revision| revision.number == number);
    let (own, next) = (find(number), find(number + 1));
    let message = own.map_or("", pb::StackRevision::message).to_owned();
    // Only managers of older versions remove a new stack again.
    if own.is_some_and(|own| own.state() == StackState::RolledBack) && next.is_none() {
        if !progress.services.is_empty() {
            return Verdict::Waiting;
        }
        return Verdict::RolledBack(format!(
            "{message}; the new stack was removed again, except for its volumes; with --no-rollback, its services \
             and their logs stay"
        ));
    }
    if is_removed || progress.services.is_empty() {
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
        StackState::RolledBack => match verdict(progress, number + 1) {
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

fn has_converged(service: &pb::StackServiceProgress) -> bool {
    service.progress.as_ref().is_some_and(|progress| progress.converged)
}

/// Returns the lines of the progress display.
pub(super) fn lines(progress: &pb::StackProgress, number: u64) -> Vec<String> {
    let services = &progress.services;
    let shown = services.iter().filter(|service| services.len() <= SERVICES_SHOWN_MAX || !has_converged(service));
    let mut lines: Vec<String> = shown.take(SERVICES_SHOWN_MAX).map(service_line).collect();
    let own = progress.stack.iter().flat_map(|stack| &stack.revisions).find(|revision| revision.number == number);
    if let Some(failed) = own.filter(|revision| revision.state() == StackState::RolledBack) {
        lines.insert(0, format!("rolling back, because {}", failed.message()));
    }
    let converged = services.iter().filter(|service| has_converged(service)).count();
    lines.push(format!("overall progress: {converged} out of {} services", services.len()));
    lines
}

/// Returns the state of the first service that has not converged.
pub(super) fn first_unfinished(progress: &pb::StackProgress) -> Option<String> {
    let unfinished = progress.services.iter().filter(|service| !has_converged(service));
    unfinished.min_by_key(|service| !service.waits_for.is_empty()).map(service_line)
}

fn service_line(service: &pb::StackServiceProgress) -> String {
    let progress = service.progress.clone().unwrap_or_default();
    let pb::ServiceProgress { running, desired, done, leftover, .. } = progress;
    let state = match progress.slots.first() {
        _ if !service.waits_for.is_empty() => format!("waits for {}", service.waits_for.join(", ")),
        _ if progress.converged && done > 0 => "completed".to_owned(),
        _ if progress.converged && progress.job.is_some() => "ready".to_owned(),
        _ if progress.converged => format!("{running}/{desired} running"),
        _ if progress.update() == pb::UpdateState::Paused && progress.failure.is_none() => {
            format!("a user has paused its update; continue with `skep service update --resume {}`", service.name)
        }
        Some(slot) => format!("{running}/{desired} running: {}", slot.error),
        None if leftover > 0 => format!("{running}/{desired} running, {leftover} to stop"),
        None if running == desired && progress.job.is_none() => format!("{running}/{desired} running, verifying"),
        None => format!("{running}/{desired} running"),
    };
    format!("{}: {state}", service.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(states: &[StackState], converged: bool) -> pb::StackProgress {
        let revision = |(state, number): (&StackState, u64)| {
            let outcome = Some(pb::StackOutcome { state: (*state).into(), message: format!("cause {number}") });
            pb::StackRevision { number, outcome, restores: 7, ..Default::default() }
        };
        let stack = pb::StackContent { revisions: states.iter().zip(1..).map(revision).collect(), rollout: None };
        let progress = Some(pb::ServiceProgress { converged, ..Default::default() });
        let web = pb::StackServiceProgress { name: "web".to_owned(), progress, ..Default::default() };
        pb::StackProgress { stack: Some(stack), services: vec![web] }
    }

    #[test]
    fn deploy_result_depends_on_the_revision_state() {
        use StackState::{Completed, Deploying, Failed, Replaced, RolledBack};
        let failed = |text: &str| Verdict::Failed(text.to_owned());
        let cases: [(&[StackState], bool, Verdict); 10] = [
            (&[Deploying], true, Verdict::Waiting),
            (&[Completed], false, Verdict::Waiting),
            (&[Completed], true, Verdict::Done),
            (&[Completed, Deploying], false, Verdict::Done),
            (
                &[Failed],
                true,
                failed("cause 1; the services of the new stack stay until you deploy it again or remove it"),
            ),
            (&[Replaced, Completed], true, failed("another deploy has replaced this one")),
            (&[RolledBack, Deploying], true, Verdict::Waiting),
            (&[RolledBack, Completed], false, Verdict::Waiting),
            (&[RolledBack, Failed], true, failed("cause 1; after the rollback, cause 2")),
            (
                &[RolledBack, Completed],
                true,
                Verdict::RolledBack("cause 1; the stack was rolled back to revision 7".to_owned()),
            ),
        ];
        for (states, converged, wanted) in cases {
            assert_eq!(verdict(&progress(states, converged), 1), wanted, "{states:?}");
        }
        assert_eq!(verdict(&pb::StackProgress::default(), 1), failed("it was removed in the meantime"));
    }

    #[test]
    fn rollback_of_a_new_stack_waits_for_service_removal() {
        let mut progress = progress(&[StackState::RolledBack], false);
        assert_eq!(verdict(&progress, 1), Verdict::Waiting);
        progress.services.clear();
        assert!(matches!(verdict(&progress, 1), Verdict::RolledBack(why) if why.starts_with("cause 1; the new stack")));
    }

    #[test]
    fn deploy_progress_shows_that_a_user_paused_the_update() {
        let mut progress = progress(&[StackState::Deploying], false);
        progress.services[0].progress.as_mut().unwrap().set_update(pb::UpdateState::Paused);
        assert!(lines(&progress, 1)[0].starts_with("web: a user has paused its update"));
    }

    #[test]
    fn deploy_fails_if_an_unchanged_service_fails() {
        let mut progress = progress(&[], false);
        assert_eq!(verdict(&progress, 0), Verdict::Waiting);
        progress.services[0].failure = "it did not start".to_owned();
        assert_eq!(verdict(&progress, 0), Verdict::Failed("service web has failed: it did not start".to_owned()));
    }
}
