//! Finds where confinement is missing, and where it is in the way.

use skep_proto::model::confine::{CONFINE_LABEL, FULL, is_confined};
use skep_proto::model::follow::follow_command;
use skep_proto::model::stack::stack_of;
use skep_proto::pb::{self, Availability, SymptomKind};

use super::Finding;
use crate::summary::{NodeSummary, ServiceSummary};
use crate::words::{Tone, url};

/// Confined tasks avoid such a node while another one can map ids, unless it has their data. A manager also builds.
pub(super) fn of_confinement(services: &[ServiceSummary], nodes: &[NodeSummary]) -> Vec<Finding> {
    let confined = Vec::from_iter(services.iter().filter(|service| is_confined(&service.container.labels)));
    if confined.is_empty() {
        return Vec::new();
    }
    let label = |node: &NodeSummary| node.description.engine_labels.get(CONFINE_LABEL).cloned();
    let has_capable = nodes
        .iter()
        .any(|node| node.spec.availability() != Availability::Drain && label(node).is_some_and(|it| it == FULL));
    let is_confined_stack = |name: &String| confined.iter().any(|it| stack_of(&it.spec.labels) == Some(name.as_str()));
    let finding = |node: &NodeSummary| {
        let obstacle = label(node).filter(|it| it != FULL)?;
        let gets_tasks = !has_capable || node.description.data.iter().flat_map(|it| &it.stacks).any(is_confined_stack);
        let what = if gets_tasks { "stacks" } else { node.is_manager.then_some("builds")? };
        let (reason, advice) = obstacle.split_once("; ").unwrap_or((&obstacle, ""));
        let title = format!("Root in confined {what} is root on node {}", node.name());
        let found = Finding::new(format!("node/{}/confinement", node.id), Tone::Warning, title, url("nodes", &node.id));
        Some(found.because(
            &format!("{reason}, so only the network rules apply"),
            &format!("{advice}, and restart the daemon"),
        ))
    };
    nodes.iter().filter_map(finding).collect()
}

/// Returns a problem for a follower whose user has never decided, and whose code is root on the nodes.
pub(super) fn of_follower(follower: &pb::Follower, services: &[ServiceSummary]) -> Option<Finding> {
    let is_own = |service: &&ServiceSummary| follower.stacks.iter().any(|it| service.stack() == Some(&it.stack));
    let is_root = services.iter().filter(is_own).any(|service| !is_confined(&service.container.labels));
    if follower.spec().confine.is_some() || !is_root {
        return None;
    }
    let (name, command) = (&follower.name, follow_command(&follower.name));
    let problem = Finding::new(
        format!("unconfined/{name}"),
        Tone::Warning,
        format!("Code that is pushed to {name} is not confined"),
        "/ui/stacks",
    );
    let advice = format!("run `{command} --confine`, or accept this with `{command} --confine=false`");
    Some(problem.because("it is root on the nodes, and reaches their ports", &advice))
}

/// Returns a problem for a service whose connections the rules refuse.
pub(super) fn of_refusals(service: &ServiceSummary, followers: &[pb::Follower]) -> Option<Finding> {
    let (name, targets) = (&service.spec.name, &service.symptom(SymptomKind::Refused)?.targets);
    let first = targets.first()?;
    let more = if targets.len() > 1 { format!(" and {} more", targets.len() - 1) } else { String::new() };
    let is_own = |follower: &&pb::Follower| follower.stacks.iter().any(|it| service.stack() == Some(&it.stack));
    let advice = match followers.iter().find(is_own) {
        Some(follower) => format!("if it needs this, run `{} --allow 'reach={first}'`", follow_command(&follower.name)),
        None => format!(
            "if it needs this, deploy with a token that has `--allow 'reach={first}'`, or as an admin with \
             `x-skep: {{confine: true, reach: [\"{first}\"]}}`"
        ),
    };
    let title = format!("{name} is refused at {first}{more}");
    let problem = Finding::new(format!("refused/{name}"), Tone::Warning, title, url("services", name));
    Some(problem.because("it is confined, so it reaches no port of a node and no metadata service", &advice))
}
