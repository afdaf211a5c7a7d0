//! Explains why tasks have no node. The explanation says how many nodes each filter has rejected,
//! which nodes these are, and what would help.

use skep_proto::model::data::source_text;
use skep_proto::model::{Availability, DataKind, Node, NodeState};

use super::filter::{Rejection, TaskRequirements};
use super::node_set::{NodeSet, Resource};

/// Maximum number of nodes that are listed by name for each filter in an explanation. Further nodes
/// are only counted.
const NAMED_MAX: usize = 3;

/// The message texts for each filter: the text before the node count, the text after it, and a hint
/// for the user.
const FILTERS: [(&str, &str, &str); 9] = [
    ("", " not available for new tasks", "make a node available"),
    ("scheduling constraints not satisfied on ", "", "change the constraints or the labels of a node"),
    ("unsupported platform on ", "", "add a node with the platform"),
    ("affinity not satisfied on ", "", "change the affinities or the other service"),
    ("insufficient resources on ", "", "reserve less or free resources"),
    ("host-mode port already in use on ", "", "use another port or add a node"),
    ("max replicas per node limit reached on ", "", "raise the limit or add a node"),
    ("data missing on ", "", "provide the volume or path there, or see `skep volume ls --cluster`"),
    ("Skep is too old on ", "", "run `skep swarm upgrade`"),
];

fn filter_of(rejection: Rejection<'_>) -> usize {
    match rejection {
        Rejection::Unavailable => 0,
        Rejection::Constraint(_) => 1,
        Rejection::Platform => 2,
        Rejection::Neighbor(_) => 3,
        Rejection::Cpus | Rejection::Memory | Rejection::Units(_) => 4,
        Rejection::Port => 5,
        Rejection::Replicas(_) => 6,
        Rejection::Data => 7,
        Rejection::Version => 8,
    }
}

/// Explains why none of these nodes can run another task of the group. The filter that has rejected
/// the most nodes comes first.
pub(super) fn explain(need: &TaskRequirements<'_>, nodes: &NodeSet<'_>, of: impl Iterator<Item = usize>) -> String {
    let mut found: Vec<(usize, usize, Vec<String>)> =
        (0..FILTERS.len()).map(|filter| (filter, 0, Vec::new())).collect();
    let mut paused = None;
    for (index, rejection) in of.filter_map(|index| Some((index, need.room(nodes, index).err()?))) {
        let node = nodes.get(index).node;
        if matches!(rejection, Rejection::Unavailable) && is_paused(node) {
            paused.get_or_insert(&node.description.hostname);
        }
        let (_, count, named) = &mut found[filter_of(rejection)];
        *count += 1;
        if named.len() < NAMED_MAX {
            named.push(format!("{} {}", nodes.get(index).name(), detail(need, nodes, index, rejection)));
        }
    }
    found.retain(|(_, count, _)| *count > 0);
    if found.is_empty() {
        return "no suitable node (there are no nodes)".to_owned();
    }
    found.sort_by_key(|(_, count, _)| std::cmp::Reverse(*count));
    let (mut counted, mut details, mut remedies) = (Vec::new(), Vec::new(), Vec::new());
    for (filter, count, named) in found {
        let (before, after, remedy) = FILTERS[filter];
        counted.push(format!("{before}{count} node{}{after}", if count == 1 { "" } else { "s" }));
        details.extend(named);
        details.extend((count > NAMED_MAX).then(|| format!("{} more", count - NAMED_MAX)));
        remedies.push(match paused {
            Some(name) if filter == filter_of(Rejection::Unavailable) => {
                format!("run `skep node update --availability active {}`", skep_common::terminal::quote(name))
            }
            _ => remedy.to_owned(),
        });
    }
    format!("no suitable node ({}): {}; {}", counted.join("; "), details.join("; "), remedies.join(", or "))
}

/// Returns the details that follow the name of a node in an explanation.
fn detail(need: &TaskRequirements<'_>, nodes: &NodeSet<'_>, index: usize, rejection: Rejection<'_>) -> String {
    let candidate = nodes.get(index);
    match rejection {
        Rejection::Unavailable => candidate.node.absence(),
        Rejection::Constraint(constraint) if constraint.key.ends_with(skep_proto::model::confine::CONFINE_LABEL) => {
            "cannot confine tasks (run `skep system check` there)".to_owned()
        }
        Rejection::Constraint(constraint) => format!("does not satisfy {constraint}"),
        Rejection::Platform => format!("is {}", candidate.node.description.platform),
        Rejection::Version => format!("runs {}", candidate.node.description.engine_version),
        Rejection::Data => {
            let source = need.data.lacking(candidate.node).unwrap_or_default();
            let what = match candidate.node.description.data.kind(source) {
                Some(DataKind::Old) => "has only an old copy of",
                Some(DataKind::Local | DataKind::Created) => "does not have the current copy of",
                _ => "lacks",
            };
            format!("{what} {}", source_text(source))
        }
        Rejection::Neighbor(rule) => format!("has {} task of {}", if rule.is_anti { "a" } else { "no" }, rule.name),
        Rejection::Cpus => format!("has {} CPUs free, {} needed", cpus(candidate.cpus_free), cpus(need.nano_cpus)),
        Rejection::Memory => {
            format!("has {} MiB free, {} needed", candidate.memory_free >> 20, need.memory_bytes >> 20)
        }
        Rejection::Units(wanted) => {
            format!("has {} {} free, {} needed", nodes.free(index, &Resource::units(wanted)), wanted.kind, wanted.count)
        }
        Rejection::Port => "has another task with this port".to_owned(),
        Rejection::Replicas(max) => format!("has {max} already"),
    }
}

fn is_paused(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.spec.availability == Availability::Pause
}

fn cpus(nano: u64) -> String {
    let text = format!("{}.{:03}", nano / 1_000_000_000, nano % 1_000_000_000 / 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
