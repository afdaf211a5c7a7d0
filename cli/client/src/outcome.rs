//! Decides whether the requested version of a service can still run. If it cannot, explains why.
//! This file does no I/O.

use anyhow::anyhow;
use skep_proto::model::{FailureEvidence, ServiceSpec};
use skep_proto::pb;
use skep_proto::verdict::Verdict;
use skep_proto::verdict::service::verdict;
pub(crate) use skep_proto::verdict::service::{failed_task, is_undone, rollback_reason};

use super::error::CommandError;
use super::service::conflict::overwritten_field;
use crate::exit::Exit;

/// If a task failed because it could not be scheduled, appends the scheduler's explanation to the
/// task's error. The user cannot find this explanation in `service ps`, because the managers delete
/// the task. The explanation is available only while the task is pending, so the parameter `reason`
/// stores it between calls.
pub(crate) fn explain_missing_node(progress: &mut pb::ServiceProgress, reason: &mut Option<String>) {
    let is_pending = |slot: &&pb::SlotProgress| slot.state() == pb::TaskState::Pending && !slot.error.is_empty();
    let has_failed = progress.failure.is_some() || progress.rollback_cause.is_some();
    if let Some(slot) = progress.slots.iter().find(is_pending).filter(|_| !has_failed) {
        *reason = Some(slot.error.clone());
    }
    let Some(reason) = reason else { return };
    for failure in progress.failure.iter_mut().chain(&mut progress.rollback_cause) {
        if failure.node.is_empty() && failure.evidence() == FailureEvidence::Task {
            failure.error = format!("{}: {reason}", failure.error);
        }
    }
}

/// Returns whether the requested service version has converged.
///
/// # Errors
/// If it has failed, or was rolled back.
pub(crate) fn is_done(progress: &pb::ServiceProgress, asked: &pb::Service) -> anyhow::Result<bool> {
    match verdict(progress, asked) {
        Verdict::Failed(why) => Err(anyhow!(why)),
        Verdict::RolledBack(why) => {
            Err(CommandError { exit: Exit::RolledBack, message: format!("failed to {why}") }.into())
        }
        Verdict::Waiting => Ok(false),
        Verdict::Done => Ok(true),
    }
}

/// Checks that a newer service version still contains this command's change. The parameter `asked`
/// is the version that this command created.
///
/// # Errors
/// If another user has overwritten this change.
pub(crate) fn check_not_overwritten(asked: &pb::Service, current: &pb::Service) -> anyhow::Result<()> {
    let read = |spec: &Option<pb::ServiceSpec>| spec.clone().and_then(|spec| ServiceSpec::try_from(spec).ok());
    let (Some(before), Some(mine), Some(now)) = (read(&asked.previous_spec), read(&asked.spec), read(&current.spec))
    else {
        return Ok(());
    };
    let name = &mine.name;
    overwritten_field(&before, &mine, &now).map_or(Ok(()), |field| {
        Err(anyhow!(
            "update service {name}: another user has changed its {field} meanwhile; see `skep service history {name}`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{exit, message};

    fn ending(progress: &pb::ServiceProgress, spec_version: u64) -> Option<(Exit, String)> {
        let spec = Some(pb::ServiceSpec { name: "web".into(), ..Default::default() });
        is_done(progress, &pb::Service { spec, spec_version, ..Default::default() })
            .err()
            .map(|it| (exit(&it), message(&it)))
    }

    fn rolled_back(update: pb::UpdateState) -> pb::ServiceProgress {
        pb::ServiceProgress {
            spec_version: 5,
            converged: update == pb::UpdateState::RollbackCompleted,
            update: update.into(),
            rollback: Some(pb::Rollback { from: 4, to: 2, cause: None }),
            rollback_cause: Some(pb::SlotProgress { slot: 1, error: "exit 1".into(), ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn rolled_back_update_has_its_own_exit_code() {
        let done = rolled_back(pb::UpdateState::RollbackCompleted);
        let exits = [2, 3, 4, 5].map(|version| ending(&done, version).map(|(exit, _)| exit));
        assert_eq!(exits, [None, Some(Exit::RolledBack), Some(Exit::RolledBack), None]);
        assert!(ending(&done, 4).unwrap().1.contains("rolled back to version 2, because task web.1 did not keep"));
        assert_eq!(ending(&rolled_back(pb::UpdateState::RollbackStarted), 4), None, "the command waits for the end");
    }

    #[test]
    fn command_fails_if_the_new_version_of_the_service_cannot_run() {
        let failure = Some(pb::SlotProgress::default());
        let plain = |update: pb::UpdateState| pb::ServiceProgress {
            spec_version: 4,
            update: update.into(),
            ..Default::default()
        };
        let cases = [
            (pb::ServiceProgress { removed: true, converged: true, ..Default::default() }, "was removed"),
            (plain(pb::UpdateState::Paused), "a user has paused it"),
            (
                pb::ServiceProgress { failure: failure.clone(), ..plain(pb::UpdateState::Completed) },
                "did not keep running",
            ),
            (pb::ServiceProgress { failure, ..rolled_back(pb::UpdateState::RollbackPaused) }, "the rollback is paused"),
        ];
        for (progress, words) in cases {
            let (exit, text) = ending(&progress, 4).unwrap();
            assert!(exit == Exit::Failed && text.contains(words), "{text}");
        }
        assert_eq!(ending(&plain(pb::UpdateState::Paused), 5), None, "the progress is of an older version");
    }

    #[test]
    fn error_says_why_the_scheduler_found_no_node_for_a_task() {
        let state = pb::TaskState::Pending.into();
        let slots = vec![pb::SlotProgress { state, error: "n1 is full".into(), ..Default::default() }];
        let mut reason = None;
        explain_missing_node(&mut pb::ServiceProgress { slots, ..Default::default() }, &mut reason);
        for (node, expected) in [(vec![], "too late: n1 is full"), (vec![1], "too late")] {
            let failure = Some(pb::SlotProgress { node, error: "too late".into(), ..Default::default() });
            let mut progress = pb::ServiceProgress { failure, ..Default::default() };
            explain_missing_node(&mut progress, &mut reason);
            assert_eq!(progress.failure.unwrap().error, expected);
        }
    }
}
