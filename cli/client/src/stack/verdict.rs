//! Interprets the progress of a stack. Decides whether the command can stop waiting, and what to
//! display until then.

use std::collections::BTreeSet;

use skep_proto::pb::{self, StackState};
pub(super) use skep_proto::verdict::Verdict;
pub(super) use skep_proto::verdict::stack::{deploy_verdict, first_unfinished};
use skep_proto::verdict::stack::{has_converged, service_line};

/// Maximum number of services in the progress display. For a larger stack, only the services that
/// have not converged are shown, so that the display fits into a terminal.
const SERVICES_SHOWN_MAX: usize = 20;

/// Returns the lines of the progress display.
pub(super) fn lines(progress: &pb::StackProgress, applied: &pb::StackPlan) -> Vec<String> {
    let services = &progress.services;
    let own = progress.stack.iter().flat_map(|stack| &stack.revisions).find(|it| it.number == applied.revision);
    let line = |service: &pb::StackServiceProgress| match has_completed_before(service, applied, own) {
        true => format!("{}: not run in this deploy", service.name),
        false => service_line(service),
    };
    let shown = services.iter().filter(|service| services.len() <= SERVICES_SHOWN_MAX || !has_converged(service));
    let mut lines: Vec<String> = shown.take(SERVICES_SHOWN_MAX).map(line).collect();
    if let Some(failed) = own.filter(|revision| revision.state() == StackState::RolledBack) {
        lines.insert(0, format!("rolling back, because {}", failed.message()));
    }
    lines.extend(progress.release_wait());
    let converged = services.iter().filter(|service| has_converged(service)).count();
    lines.push(format!("overall progress: {converged} out of {} services", services.len()));
    lines
}

/// The progress display for a file or a pipe. It has jobs, faults and the result, each once.
#[derive(Default)]
pub(super) struct PlainProgress {
    /// The printed lines, without their numbers.
    printed: BTreeSet<String>,
}

impl PlainProgress {
    /// Returns the lines that are news.
    pub(super) fn news(&mut self, progress: &pb::StackProgress, applied: &pb::StackPlan, is_done: bool) -> Vec<String> {
        let is_notable = |own: &pb::ServiceProgress| {
            own.job.is_some()
                || own.done > 0
                || own.update() == pb::UpdateState::Paused
                || !(own.converged || own.slots.is_empty())
        };
        let is_plain =
            |it: &&pb::StackServiceProgress| !it.waits_for.is_empty() || !it.progress.as_ref().is_some_and(is_notable);
        let plain = BTreeSet::from_iter(progress.services.iter().filter(is_plain).map(service_line));
        let mut all = lines(progress, applied);
        all.truncate(all.len() - usize::from(!is_done));
        all.retain(|line| {
            let (name, state) = line.split_once(": ").unwrap_or(("", line));
            !plain.contains(line) && self.printed.insert(format!("{name} {}", state.replace(char::is_numeric, "")))
        });
        all
    }
}

/// Returns whether the tasks of a service have succeeded in an earlier deploy than the revision `own`.
fn has_completed_before(
    service: &pb::StackServiceProgress,
    applied: &pb::StackPlan,
    own: Option<&pb::StackRevision>,
) -> bool {
    let Some(progress) = service.progress.as_ref().filter(|it| it.converged && it.done > 0) else { return false };
    let is_kept = |step: &pb::StackStep| {
        step.kind == "service" && step.name == service.name && step.action() == pb::StackAction::Keep
    };
    match progress.job.as_ref().and_then(|job| job.runs.last()).zip(own.filter(|_| applied.changes)) {
        Some((run, own)) => run.ended_at < own.created_at,
        None => applied.steps.iter().any(is_kept),
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::verdict::stack::verdict;

    use super::*;

    fn progress(states: &[StackState], converged: bool) -> pb::StackProgress {
        let revision = |(state, number): (&StackState, u64)| {
            let outcome = Some(pb::StackOutcome { state: (*state).into(), message: format!("cause {number}") });
            pb::StackRevision { number, outcome, restores: 7, ..Default::default() }
        };
        let stack = pb::StackContent { revisions: states.iter().zip(1..).map(revision).collect(), rollout: None };
        let progress = Some(pb::ServiceProgress { converged, ..Default::default() });
        let web = pb::StackServiceProgress { name: "web".to_owned(), progress, ..Default::default() };
        pb::StackProgress { stack: Some(stack), services: vec![web], ..Default::default() }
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
    fn deploy_progress_shows_that_a_user_paused_the_update() {
        let mut progress = progress(&[StackState::Deploying], false);
        progress.services[0].progress.as_mut().unwrap().set_update(pb::UpdateState::Paused);
        assert!(lines(&progress, &pb::StackPlan::default())[0].starts_with("web: a user has paused its update"));
    }

    #[test]
    fn job_is_called_completed_only_in_the_deploy_in_which_it_has_run() {
        use pb::StackAction::{Keep, Update};
        let (completed, earlier) = ("web: completed", "web: not run in this deploy");
        for (changes, action, ended_at, expected) in [
            (true, Update, 101, completed),
            (true, Update, 99, earlier),
            (true, Keep, 99, earlier),
            (false, Keep, 101, earlier),
        ] {
            let mut progress = progress(&[StackState::Completed], true);
            progress.stack.as_mut().unwrap().revisions[0].created_at = 100;
            let job = pb::JobStatus { runs: vec![pb::JobRun { ended_at, ..Default::default() }], ..Default::default() };
            let own = progress.services[0].progress.as_mut().unwrap();
            (own.done, own.job) = (1, Some(job));
            let step = pb::StackStep {
                kind: "service".into(),
                name: "web".into(),
                action: action.into(),
                ..Default::default()
            };
            let applied = pb::StackPlan { revision: 1, changes, steps: vec![step], ..Default::default() };
            assert_eq!(lines(&progress, &applied)[0], expected, "{changes} {action:?} {ended_at}");
        }
    }

    #[test]
    fn display_without_a_terminal_has_each_fault_once_and_the_result() {
        let (mut plain, mut printed) = (PlainProgress::default(), Vec::new());
        for (running, error) in [(0, ""), (1, ""), (1, "no room"), (2, "no room"), (3, "")] {
            let mut progress = progress(&[StackState::Deploying], running == 3);
            let own = progress.services[0].progress.as_mut().unwrap();
            (own.running, own.desired) = (running, 3);
            own.slots
                .extend((!error.is_empty()).then(|| pb::SlotProgress { error: error.into(), ..Default::default() }));
            printed.extend(plain.news(&progress, &pb::StackPlan::default(), running == 3));
        }
        assert_eq!(printed, ["web: 1/3 running: no room", "overall progress: 1 out of 1 services"]);
    }

    #[test]
    fn deploy_fails_if_an_unchanged_service_fails() {
        let mut progress = progress(&[], false);
        assert_eq!(verdict(&progress, 0), Verdict::Waiting);
        progress.services[0].failure = "it did not start".to_owned();
        assert_eq!(verdict(&progress, 0), Verdict::Failed("service web has failed: it did not start".to_owned()));
    }
}
