//! Describes the changes of a stack, before and after they are made.

use skep_compose::Stack;
use skep_proto::model::{Mode, ServiceSpec};
use skep_proto::pb::{self, StackAction};

use crate::cli::service::conflict::changes;
use crate::cli::service::list::without_digest;

/// Returns the sign and the verb for a plan, and the verb for a change that was made.
fn words(action: StackAction) -> Option<(char, &'static str, &'static str)> {
    match action {
        StackAction::Create => Some(('+', "create", "Creating")),
        StackAction::Update => Some(('~', "update", "Updating")),
        StackAction::Replace => Some(('~', "replace", "Replacing")),
        StackAction::Remove => Some(('-', "remove", "Removing")),
        StackAction::Keep | StackAction::Orphan => None,
    }
}

/// Returns one line for each change that the managers have made, with Docker's words.
pub(super) fn applied(name: &str, plan: &pb::StackPlan) -> String {
    if !plan.changes {
        return format!("Stack {name} is unchanged\n");
    }
    let line = |step: &pb::StackStep| Some(format!("{} {} {}\n", words(step.action())?.2, step.kind, step.name));
    plan.steps.iter().filter_map(line).collect()
}

/// Returns the output of `stack plan`.
pub(super) fn describe(stack: &Stack, plan: &pb::StackPlan) -> String {
    let mut lines = Vec::new();
    for step in &plan.steps {
        if let Some((sign, verb, _)) = words(step.action()) {
            lines.push(format!("{sign} {verb} {} {}", step.kind, step.name));
            lines.extend(details(step).into_iter().map(|detail| format!("    {detail}")));
        } else if step.action() == StackAction::Orphan {
            lines.push(format!("  keep service {}, which is not in the files; --prune removes it", step.name));
        }
    }
    let count = |actions: &[StackAction]| plan.steps.iter().filter(|step| actions.contains(&step.action())).count();
    lines.push(format!(
        "Stack {}: {} to create, {} to update, {} to remove, {} unchanged",
        stack.spec.name,
        count(&[StackAction::Create]),
        count(&[StackAction::Update, StackAction::Replace]),
        count(&[StackAction::Remove]),
        count(&[StackAction::Keep, StackAction::Orphan]),
    ));
    // The remarks already name each secret and config without data.
    let is_service = |name: &str| stack.spec.services.iter().any(|service| service.name() == name);
    let external = plan.problems.iter().filter(|problem| is_service(&problem.subject));
    let mut missing: Vec<String> = stack.remarks.missing.iter().map(|remark| format!("  {remark}")).collect();
    missing.extend(external.map(|problem| format!("  {}: failed to {}", place(stack, problem), problem.message)));
    if !missing.is_empty() {
        lines.push("The plan is incomplete, and a deploy would be refused:".to_owned());
    }
    lines.into_iter().chain(missing).map(|line| line + "\n").collect()
}

/// Returns the changed fields of a service, or the main facts about a new one.
fn details(step: &pb::StackStep) -> Vec<String> {
    let read = |spec: &Option<pb::ServiceSpec>| ServiceSpec::try_from(spec.clone()?).ok();
    match (read(&step.before), read(&step.after)) {
        (Some(before), Some(after)) => {
            let mut lines = Vec::new();
            for change in changes(&before, &after) {
                for (sign, value) in [('-', &change.old), ('+', &change.new)] {
                    lines.extend(value.iter().map(|value| format!("{sign}{}: {value}", change.field())));
                }
            }
            lines
        }
        (None, Some(new)) => {
            let count = if let Mode::Replicated { replicas } = new.mode {
                format!("replicas {replicas}")
            } else {
                format!("mode {}", new.mode.name())
            };
            let mut facts = vec![format!("image {}", without_digest(&new.task.container.image)), count];
            let published = new.ports.iter().filter(|port| port.published != 0);
            facts.extend(published.map(|port| format!("port {}:{}/{}", port.published, port.target, port.protocol)));
            vec![facts.join(", ")]
        }
        (_, None) => Vec::new(),
    }
}

fn place(stack: &Stack, problem: &pb::StackProblem) -> String {
    let subject = &problem.subject;
    stack.places.get(subject).map_or_else(|| subject.clone(), |place| format!("{subject} ({place})"))
}

/// Returns a problem as a text that completes "failed to".
pub(super) fn problem_text(stack: &Stack, problem: &pb::StackProblem) -> String {
    format!("deploy {}: failed to {}", place(stack, problem), problem.message)
}
