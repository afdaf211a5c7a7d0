//! Removes from errors, warnings and notices what their reader must not see.
//!
//! The same stored text goes to all readers, so its author cannot leave these parts out.

use skep_proto::model::Allowance;
use skep_proto::model::data::is_path;
use skep_proto::pb;

use super::hide::HIDDEN;
use super::scope::{Decision, Passage, Scope};

/// In the errors of a node, these words precede the value of an option of a volume or a log driver.
const BEFORE_VALUES: [&str; 5] = ["the address of ", " filesystem ", "the device ", "the syslog ", "the log tag "];

/// The words that precede the name of a service or a volume. Elsewhere, a name such as `data` is just a
/// word.
const BEFORE_NAMES: [&str; 6] = ["service", "services", "volume", "beside", "rm", "move"];

impl Scope<'_> {
    /// Hides the services and the data of other stacks, and the values that a spec would hide.
    pub(super) fn censor<'t>(&self, texts: impl IntoIterator<Item = &'t mut String>) {
        for text in texts {
            if self.hides_values() {
                hide_values(text);
            }
            if !self.rights.covers(None) {
                *text = self.without_other_names(text);
            }
        }
    }

    fn without_other_names(&self, text: &str) -> String {
        let mut shown = String::new();
        let mut before = [""; 3];
        for part in text.split_inclusive(' ') {
            let word = part.trim_matches([' ', ',', ';', ':', '`', '"', '(', ')']);
            let is_name = word.contains(['_', '/'])
                || BEFORE_NAMES.contains(&before[2])
                || matches!(before, ["services", _, "and"] | [_, "task", "of"]);
            shown +=
                &if is_name && self.belongs_to_others(word) { part.replace(word, HIDDEN) } else { part.to_owned() };
            before = [before[1], before[2], word];
        }
        shown
    }

    fn belongs_to_others(&self, word: &str) -> bool {
        let exception =
            if is_path(word) { Allowance::Bind(word.to_owned()) } else { Allowance::Volume(word.to_owned()) };
        let claims = self.state.claims();
        let sources = claims.on_source(word).filter(|_| !self.rights.allows(&exception));
        let by_claims =
            sources.chain(claims.of_service(&word.to_ascii_lowercase())).map(|it| self.rights.covers(Some(&it.stack)));
        let by_name = self.state.service_by_name(word).map(|service| self.owns_service(&service.spec));
        by_claims.chain(by_name).reduce(|a, b| a || b) == Some(false)
    }
}

/// Hides each value up to the next cause in the error.
pub fn hide_values(text: &mut String) {
    if !text.contains("volume ") && !text.contains("log ") {
        return;
    }
    let hidden = |part: &str| {
        let start = BEFORE_VALUES.iter().filter_map(|words| Some(part.find(words)? + words.len())).min();
        let end = if part.ends_with(" cannot be found") { " cannot be found" } else { "" };
        start.map_or_else(|| part.to_owned(), |start| format!("{}{HIDDEN}{end}", &part[..start]))
    };
    *text = text.split(": ").map(hidden).collect::<Vec<_>>().join(": ");
}

/// Returns the texts in the status of a service.
pub(super) fn of_service(service: &mut pb::Service) -> Vec<&mut String> {
    let mut all: Vec<_> = service.job_status.iter_mut().flat_map(of_job).collect();
    all.extend(service.placement_status.iter_mut().flat_map(|it| &mut it.last_move).map(|it| &mut it.error));
    if let Some(update) = &mut service.update_status {
        let causes = update.rollback.iter_mut().flat_map(|it| &mut it.cause);
        all.extend(causes.chain(&mut update.failure).map(|it| &mut it.reason).chain([&mut update.message]));
    }
    all
}

fn of_job(job: &mut pb::JobStatus) -> impl Iterator<Item = &mut String> {
    job.runs.iter_mut().map(|run| &mut run.message)
}

/// Returns the texts in the history of a stack.
pub(super) fn of_stack(stack: &mut pb::StackContent) -> impl Iterator<Item = &mut String> {
    stack.revisions.iter_mut().flat_map(|it| &mut it.outcome).map(|outcome| &mut outcome.message)
}

pub(super) fn progress(scope: &Scope<'_>, progress: &mut pb::ServiceProgress) -> Decision {
    let pb::ServiceProgress { slots, failure, rollback_cause, paused, job, update_message, .. } = progress;
    let slots =
        slots.iter_mut().chain(failure).chain(rollback_cause).chain(paused.iter_mut().flat_map(|it| &mut it.failure));
    scope.censor(slots.map(|slot| &mut slot.error).chain(job.iter_mut().flat_map(of_job)).chain([update_message]));
    Ok(Passage::Edited)
}

pub(super) fn stack_progress(scope: &Scope<'_>, stack: &mut pb::StackProgress) -> Decision {
    scope.censor(stack.stack.iter_mut().flat_map(of_stack));
    scope.censor(stack.snapshots.iter_mut().map(|it| &mut it.message).chain(&mut stack.warnings));
    for service in &mut stack.services {
        scope.censor([&mut service.failure]);
        service.progress.as_mut().map(|it| progress(scope, it)).transpose()?;
    }
    Ok(Passage::Edited)
}

pub(super) fn plan(scope: &Scope<'_>, plan: &mut pb::StackPlan) -> Decision {
    let problems = plan.problems.iter_mut().filter(|it| !it.denied).map(|it| &mut it.message);
    scope.censor(problems.chain(plan.steps.iter_mut().map(|step| &mut step.notice)));
    Ok(Passage::Edited)
}

pub(super) fn created(scope: &Scope<'_>, reply: &mut pb::CreateServiceReply) -> Decision {
    scope.censor(&mut reply.warnings);
    Ok(Passage::Edited)
}

pub(super) fn rebound(scope: &Scope<'_>, reply: &mut pb::RebindDataReply) -> Decision {
    scope.censor(&mut reply.changes);
    Ok(Passage::Edited)
}
