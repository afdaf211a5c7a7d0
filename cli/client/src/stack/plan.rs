//! Describes the planned changes and the applied changes of a stack.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use skep_api::diff::{self, DiffLine};
use skep_common::project_volume::SEED_FOLDER;
use skep_compose::Stack;
use skep_proto::model::{Mode, PortConfig, PublishMode, ServiceSpec};
use skep_proto::pb::{self, StackAction};

use crate::format::words::without_digest;

/// Maximum number of lines with the same problem. More such lines become one line.
const REPEATS_MAX: usize = 3;

/// Returns the labels of an action: a symbol and a verb for `stack plan` (such as `+` and
/// `create`), and a verb for `stack deploy` (such as `Creating`).
fn words(action: StackAction) -> Option<(char, &'static str, &'static str)> {
    match action {
        StackAction::Create => Some(('+', "create", "Creating")),
        StackAction::Update => Some(('~', "update", "Updating")),
        StackAction::Replace => Some(('~', "replace", "Replacing")),
        StackAction::Remove => Some(('-', "remove", "Removing")),
        StackAction::Keep | StackAction::Orphan => None,
    }
}

/// Returns one line for each change that the managers have made. The wording is the same as in
/// Docker.
pub(super) fn applied(name: &str, plan: &pb::StackPlan) -> String {
    if !plan.changes {
        return format!("Stack {name} is unchanged\n");
    }
    let line = |step: &pb::StackStep| {
        // Only a rollback has the specs.
        let specs = step.before.iter().zip(&step.after);
        let changes = specs.flat_map(|(old, new)| diff::rollback_lines(old, new)).map(|line| format!("    {line}\n"));
        Some(format!("{} {} {}\n{}", words(step.action())?.2, step.kind, step.name, String::from_iter(changes)))
    };
    let target = (plan.restores > 0).then(|| format!("Returning to revision {}\n", plan.restores));
    target.into_iter().chain(in_order(&plan.steps).into_iter().filter_map(line)).collect()
}

/// Sorts the steps so that each one follows those that it waits for.
fn in_order(steps: &[pb::StackStep]) -> Vec<&pb::StackStep> {
    let mut sorted = Vec::new();
    let mut open: Vec<&pb::StackStep> = steps.iter().collect();
    loop {
        let names: BTreeSet<&String> = open.iter().map(|step| &step.name).collect();
        let count = sorted.len();
        sorted.extend(open.extract_if(.., |step| step.waits_for.iter().all(|other| !names.contains(&other.service))));
        if sorted.len() == count {
            return [sorted, open].concat();
        }
    }
}

/// Describes one thing that a step waits for.
fn wait_line(other: &pb::Dependency) -> String {
    let condition = match other.condition() {
        pb::DependencyCondition::Started => "runs",
        pb::DependencyCondition::Healthy => "is healthy",
        pb::DependencyCondition::Completed => "has completed",
    };
    format!("    after {} {condition}", other.service)
}

/// Replaces network ids with network names. Existing networks are looked up in the map `names`. A
/// new network has no real id until it is deployed, so its name comes from the request.
pub(super) fn name_networks(plan: &mut pb::StackPlan, request: &pb::StackSpec, names: &BTreeMap<String, String>) {
    for step in &mut plan.steps {
        let requested = request.services.iter().find(|service| service.name() == step.name);
        let requested = requested.and_then(|service| service.spec.as_ref()?.task.as_ref());
        for (spec, requested) in [(&mut step.before, None), (&mut step.after, requested)] {
            let Some(task) = spec.as_mut().and_then(|spec| spec.task.as_mut()) else { continue };
            for (position, attachment) in task.networks.iter_mut().enumerate() {
                let new = requested.and_then(|task| task.networks.get(position)).map(|new| &new.network);
                if let Some(name) = names.get(&attachment.network).or(new) {
                    attachment.network.clone_from(name);
                }
            }
        }
    }
}

/// Returns the output of `stack plan`.
pub(super) fn describe(stack: &Stack, plan: &pb::StackPlan) -> String {
    let mut lines = Vec::new();
    for step in in_order(&plan.steps) {
        if let Some((sign, verb, _)) = words(step.action()) {
            lines.push(format!("{sign} {verb} {} {}", step.kind, step.name));
            lines.extend(step.waits_for.iter().map(wait_line));
            lines.extend(details(step).into_iter().map(|detail| format!("    {detail}")));
        } else if step.action() == StackAction::Orphan {
            lines.push(format!("  keep service {}, which is not in the files; --prune removes it", step.name));
        }
        lines.extend((!step.notice.is_empty()).then(|| format!("! {}", step.notice)));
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
    // List only the problems of services. Secrets and configs with missing data are already listed
    // in `remarks.missing`.
    let is_service = |name: &str| stack.spec.services.iter().any(|service| service.name() == name);
    let external = plan.problems.iter().filter(|problem| is_service(&problem.subject));
    let mut missing: Vec<String> = stack.remarks.missing.iter().map(|remark| format!("  {remark}")).collect();
    missing.extend(external.map(|problem| format!("  {}: failed to {}", place(stack, problem), problem.message)));
    if !missing.is_empty() {
        lines.push("The plan is incomplete, and a deploy would be refused:".to_owned());
    }
    lines.into_iter().chain(missing).map(|line| line + "\n").collect()
}

/// Returns the changed fields of an existing service, or a summary of a new service.
fn details(step: &pb::StackStep) -> Vec<String> {
    let read = |spec: &Option<pb::ServiceSpec>| ServiceSpec::try_from(spec.clone()?).ok();
    match (read(&step.before), read(&step.after)) {
        (Some(mut before), Some(mut after)) => {
            let [old, new] = [&mut before, &mut after].map(|spec| {
                Vec::from_iter(spec.task.container.mounts.extract_if(.., |it| it.target.starts_with(SEED_FOLDER)))
            });
            let files = (old != new).then(|| "other files of the project".to_owned());
            let new_ports = after.ports.iter().filter(|port| !before.ports.contains(port));
            differences(&before, &after).into_iter().chain(files).chain(new_ports.map(port_text)).collect()
        }
        (None, Some(new)) => {
            let count = if let Mode::Replicated { replicas } = new.mode {
                format!("replicas {replicas}")
            } else {
                format!("mode {}", new.mode.name())
            };
            let mut facts = vec![format!("image {}", without_digest(&new.task.container.image)), count];
            facts.extend(new.ports.iter().map(port_text));
            facts.extend(new.routes.iter().map(|route| format!("route {route}")));
            vec![facts.join(", ")]
        }
        (_, None) => Vec::new(),
    }
}

/// Describes a published port. `*` stands for a port number that Skep chooses.
fn port_text(port: &PortConfig) -> String {
    let published = match (port.bind_address, port.published) {
        (None, 0) => "*".to_owned(),
        (None, number) => number.to_string(),
        (Some(address), 0) => format!("{address}:*"),
        (Some(address), number) => SocketAddr::new(address, number).to_string(),
    };
    let mode = if port.mode == PublishMode::Host { " in host mode" } else { "" };
    let clients = match port.bind_address {
        Some(address) if address.is_loopback() => "each node itself",
        _ if port.is_private => "nodes and private networks",
        Some(address) if !address.is_unspecified() => "all who reach this address",
        _ => "everybody",
    };
    format!("port {published}:{}/{}{mode} for {clients}", port.target, port.protocol)
}

/// Returns diff lines for the changed fields. Each field's old values come before its new values.
fn differences(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let mut lines = diff::lines(&before.into(), &after.into());
    // A global mode has no fields, so the comparison of fields would not show it.
    if before.mode.name() != after.mode.name() {
        let mode = |is_new, spec: &ServiceSpec| DiffLine {
            field: "Mode".to_owned(),
            is_new,
            text: spec.mode.name().to_owned(),
        };
        lines.extend([mode(false, before), mode(true, after)]);
        lines.sort();
    }
    lines.iter().map(|line| format!("{} {}: {}", if line.is_new { '+' } else { '-' }, line.field, line.text)).collect()
}

fn place(stack: &Stack, problem: &pb::StackProblem) -> String {
    let subject = &problem.subject;
    stack.place_of(problem).map_or_else(|| subject.clone(), |place| format!("{subject} ({place})"))
}

/// Describes problems. The caller puts "failed to" in front of each text. `verb` is the command,
/// such as "plan".
pub(super) fn problem_texts<'a>(
    verb: &str,
    stack: &Stack,
    problems: impl Iterator<Item = &'a pb::StackProblem>,
) -> Vec<String> {
    let problems: Vec<_> = problems.map(|problem| (place(stack, problem), problem.message.as_str())).collect();
    summarized(&problems)
        .into_iter()
        .map(|(subject, message)| format!("{verb} {subject}: failed to {message}"))
        .collect()
}

/// Keeps only the first subject of a message that more than [`REPEATS_MAX`] subjects have, and
/// counts the others.
fn summarized<'a>(problems: &[(String, &'a str)]) -> Vec<(String, &'a str)> {
    let mut counts = BTreeMap::<&str, usize>::new();
    problems.iter().for_each(|(_, message)| *counts.entry(message).or_default() += 1);
    let mut lines = Vec::new();
    for (subject, message) in problems {
        match counts.get(message).copied() {
            Some(count) if count > REPEATS_MAX => {
                lines.push((format!("{subject} and {} others", count - 1), *message));
                counts.remove(message);
            }
            Some(_) => lines.push((subject.clone(), *message)),
            None => {}
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Protocol;

    use super::*;

    #[test]
    fn problem_of_many_services_is_one_line() {
        let problems = [("a", "x"), ("b", "full"), ("c", "full"), ("d", "x"), ("e", "full"), ("f", "full")];
        let wanted = [("a", "x"), ("b and 3 others", "full"), ("d", "x")];
        let owned = |(subject, message): (&str, &'static str)| (subject.to_owned(), message);
        assert_eq!(summarized(&problems.map(owned)), wanted.map(owned));
    }

    #[test]
    fn plan_shows_the_address_and_mode_of_each_port() {
        let port = |published, mode| PortConfig::new(Protocol::Tcp, 80, published, mode);
        let local = PortConfig { bind_address: "::1".parse().ok(), ..port(81, PublishMode::Ingress) };
        assert_eq!(
            [port(0, PublishMode::Ingress), port(81, PublishMode::Host), local].each_ref().map(port_text),
            [
                "port *:80/tcp for everybody",
                "port 81:80/tcp in host mode for everybody",
                "port [::1]:81:80/tcp for each node itself"
            ]
        );
    }

    #[test]
    fn plan_shows_the_old_and_new_values_of_changed_fields() {
        let spec = |image: &str, variable: &str| {
            let env = vec!["SAME=1".to_owned(), variable.to_owned()];
            let container = Some(pb::ContainerSpec { image: image.to_owned(), env, ..Default::default() });
            let task = Some(pb::TaskSpec { container, ..Default::default() });
            let mode = Some(Mode::Global.into());
            Some(pb::ServiceSpec { name: "web".to_owned(), task, mode, ..Default::default() })
        };
        let step = pb::StackStep { before: spec("web:2", "B=1"), after: spec("web:1", "A=1"), ..Default::default() };
        assert_eq!(details(&step), ["- Env: B=1", "+ Env: A=1", "- Image: web:2", "+ Image: web:1"]);
        let mode = Some(Mode::Replicated { replicas: 2 }.into());
        let before = step.after.clone().map(|spec| pb::ServiceSpec { mode, ..spec });
        assert_eq!(details(&pb::StackStep { before, ..step })[..2], ["- Mode: replicated", "+ Mode: global"]);
    }

    #[test]
    fn plan_shows_the_names_of_networks() {
        let spec = |networks: &[&str]| {
            let attachment = |name: &&str| pb::NetworkAttachment { network: (*name).to_owned(), ..Default::default() };
            let container = Some(pb::ContainerSpec { image: "web".to_owned(), ..Default::default() });
            let networks = networks.iter().map(attachment).collect();
            let task = Some(pb::TaskSpec { container, networks, ..Default::default() });
            Some(pb::ServiceSpec {
                name: "web".to_owned(),
                task,
                mode: Some(Mode::Global.into()),
                ..Default::default()
            })
        };
        let (before, after) = (spec(&["1"]), spec(&["1", "2"]));
        let step = pb::StackStep { name: "web".to_owned(), before, after, ..Default::default() };
        let mut plan = pb::StackPlan { steps: vec![step], ..Default::default() };
        let service = pb::StackService { spec: spec(&["front", "back"]), dependencies: Vec::new() };
        let request = pb::StackSpec { services: vec![service], ..Default::default() };
        name_networks(&mut plan, &request, &[("1".to_owned(), "front".to_owned())].into());
        assert_eq!(
            details(&plan.steps[0]),
            ["- Networks: {Target=front}", "+ Networks: {Target=front}, {Target=back}"]
        );
    }
}
