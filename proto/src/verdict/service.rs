//! Interprets the progress of a service. The text of a verdict completes "failed to".

use std::collections::BTreeMap;

use super::{Verdict, routes};
use crate::model::{FailureEvidence, NodeId, TaskId, TaskState};
use crate::pb;

/// Maximum number of failure reasons in one message. Usually all stuck tasks have the same reason,
/// and a long list does not help.
const REASONS_MAX: usize = 3;

impl pb::SlotProgress {
    /// Returns what has shown the failure that this message describes.
    #[must_use]
    pub fn evidence(&self) -> FailureEvidence {
        TaskId::from_bytes(&self.task).map_or(FailureEvidence::Task, FailureEvidence::of)
    }
}

/// Returns the state of the spec version of `asked`. For a job, the newest run decides.
#[must_use]
pub fn verdict(progress: &pb::ServiceProgress, asked: &pb::Service) -> Verdict {
    let name = asked.spec.as_ref().map_or("", |spec| &spec.name);
    let failed = |why: &str| Verdict::Failed(format!("run service {name}: {why}; see `skep service logs {name}`"));
    if let Some(run) = progress.job.as_ref().and_then(|job| job.runs.last()) {
        match run.state() {
            _ if run.spec_version < asked.spec_version => {}
            pb::RunState::Complete => return Verdict::Done,
            pb::RunState::Failed | pb::RunState::Replaced => return failed(&run.message),
            pb::RunState::Running | pb::RunState::Unspecified => return Verdict::Waiting,
        }
    }
    ending(progress, asked).unwrap_or_else(|| match &progress.failure {
        _ if progress.spec_version < asked.spec_version => Verdict::Waiting,
        _ if progress.converged => routes::verdict(&progress.routes, &format!("skep service rollback {name}")),
        Some(failure) if progress.job.is_some() => failed(&failed_task(name, failure)),
        Some(failure) => Verdict::Failed(failure_message(progress, name, failure)),
        None if is_stuck(progress) => Verdict::Failed(stuck_message(progress, name)),
        None => Verdict::Waiting,
    })
}

fn failure_message(progress: &pb::ServiceProgress, name: &str, failure: &pb::SlotProgress) -> String {
    let what = failed_task(name, failure);
    let logs = format!("see `skep service logs {name}` and `skep service ps {name}`, then update the service again");
    if progress.update() == pb::UpdateState::Paused {
        let effect = match failure.evidence() {
            FailureEvidence::Task | FailureEvidence::Image => "replaces no more tasks",
            FailureEvidence::Requests => "visitors return to the earlier version",
        };
        format!("update service {name}: {what}; the update is paused and {effect}: {logs}, or use --resume or --abort")
    } else {
        format!("start service {name}: {what}; the service still exists: {logs}, or remove it")
    }
}

fn stuck_message(progress: &pb::ServiceProgress, name: &str) -> String {
    let mut parts = vec![format!("{} of {} tasks are running", progress.running, progress.desired)];
    parts.extend(reasons(progress));
    format!(
        "bring service {name} to its desired state: {}; the restart policy does not start the other tasks again: update the service, or remove it",
        parts.join("; ")
    )
}

/// Returns the reasons why tasks do not run. Slots with the same reason are listed together.
#[must_use]
pub fn reasons(progress: &pb::ServiceProgress) -> Vec<String> {
    let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for slot in progress.slots.iter().filter(|slot| slot.state != i32::from(pb::TaskState::Running)) {
        let reason = if slot.error.is_empty() { state_word(slot) } else { &slot.error };
        by_reason.entry(reason.to_owned()).or_default().push(place(slot));
    }
    let mut reasons: Vec<(String, Vec<String>)> = by_reason.into_iter().collect();
    // The most frequent reason comes first.
    reasons.sort_by_key(|(_, places)| std::cmp::Reverse(places.len()));
    reasons
        .into_iter()
        .take(REASONS_MAX)
        .map(|(reason, places)| format!("{}: {reason}", places_text(&places)))
        .collect()
}

fn place(slot: &pb::SlotProgress) -> String {
    match (slot.slot, slot.node_name.as_str()) {
        (0, "") => format!("node {}", NodeId::from_bytes(&slot.node).map(|id| id.to_string()).unwrap_or_default()),
        (0, name) => format!("node {name}"),
        (number, _) => format!("slot {number}"),
    }
}

fn places_text(places: &[String]) -> String {
    match places {
        [first, rest @ ..] if !rest.is_empty() => format!("{first} and {} more", rest.len()),
        [only] => only.clone(),
        _ => String::new(),
    }
}

fn state_word(slot: &pb::SlotProgress) -> &'static str {
    TaskState::try_from(slot.state()).map_or("unknown", TaskState::name)
}

/// Returns whether a task has failed, and no more tasks will be started or restarted.
#[must_use]
pub fn is_stuck(progress: &pb::ServiceProgress) -> bool {
    !progress.converged
        && progress.update() != pb::UpdateState::RollbackStarted
        && progress.ended > progress.done
        && progress.running + progress.ended == progress.desired
}

/// Returns whether a rollback has undone this spec version.
#[must_use]
pub fn is_undone(progress: &pb::ServiceProgress, spec_version: u64) -> bool {
    progress.rollback.as_ref().is_some_and(|rollback| rollback.to < spec_version && spec_version <= rollback.from)
}

/// Extracts the reason for a rollback from a progress message.
#[must_use]
pub fn rollback_reason(progress: &pb::ServiceProgress, name: &str) -> String {
    progress
        .rollback_cause
        .as_ref()
        .map_or_else(|| "a user has asked for it".to_owned(), |cause| failed_task(name, cause))
}

/// Describes a task that has failed.
#[must_use]
pub fn failed_task(name: &str, failure: &pb::SlotProgress) -> String {
    if failure.evidence() != FailureEvidence::Task {
        return failure.error.clone();
    }
    let task = if failure.slot == 0 { name.to_owned() } else { format!("{name}.{}", failure.slot) };
    let at = if failure.node_name.is_empty() { "" } else { " on node " };
    format!("task {task}{at}{} did not keep running: {}", failure.node_name, failure.error)
}

/// Returns a verdict if the requested service version can no longer converge. This happens if the
/// service was removed, or if the update was rolled back, was paused, or ended with failures.
#[must_use]
pub fn ending(progress: &pb::ServiceProgress, asked: &pb::Service) -> Option<Verdict> {
    let name = asked.spec.as_ref().map_or("", |spec| &spec.name);
    if progress.removed || progress.removing {
        return Some(Verdict::Failed(format!(
            "bring service {name} to its desired state: the service was removed meanwhile"
        )));
    }
    if progress.spec_version < asked.spec_version {
        return None;
    }
    let see = format!("see `skep service logs {name}` and `skep service ps {name}`");
    let undone = progress.rollback.as_ref().filter(|_| is_undone(progress, asked.spec_version));
    if let Some(rollback) = undone.filter(|_| progress.converged) {
        let why = rollback_reason(progress, name);
        let message =
            format!("update service {name}: it was rolled back to version {}, because {why}; {see}", rollback.to);
        return Some(Verdict::RolledBack(message));
    }
    let verb = if progress.rollback.is_some() { "roll back" } else { "update" };
    let resume = format!("continue with `skep service update --resume {name}`");
    let failure = progress.failure.as_ref().map(|failure| failed_task(name, failure));
    let why = match (progress.update(), failure) {
        (pb::UpdateState::Paused | pb::UpdateState::RollbackPaused, None) => format!("a user has paused it; {resume}"),
        (pb::UpdateState::RollbackPaused, Some(what)) => {
            format!("{what}; the rollback is paused: {see}, then {resume}")
        }
        (pb::UpdateState::Paused, Some(what)) if rolls_back(asked) => {
            format!("{what}; {}; {see}", progress.update_message)
        }
        (pb::UpdateState::Completed | pb::UpdateState::RollbackCompleted, Some(what)) => {
            format!("{what}; {}: {see}", progress.update_message)
        }
        _ => return None,
    };
    Some(Verdict::Failed(format!("{verb} service {name}: {why}")))
}

fn rolls_back(service: &pb::Service) -> bool {
    let config = service.spec.as_ref().and_then(|spec| spec.update.as_ref());
    config.is_some_and(|config| config.failure_action() == pb::FailureAction::Rollback)
}
