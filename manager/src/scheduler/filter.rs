//! Checks how many tasks of a group fit on a node, and explains why tasks of a group have no node.

use skep_proto::model::{Availability, Constraint, Node, NodeState, Placement, Protocol, Revision};

use super::node_set::{Candidate, NodeSet};
use crate::store::State;

/// Maximum number of nodes that an explanation names. Three examples are sufficient, because the
/// explanation also counts all nodes with the same reason.
const NAMED_MAX: usize = 3;

/// The requirements that each task of a group has for its node.
#[derive(Debug)]
pub(super) struct TaskRequirements<'a> {
    pub(super) nano_cpus: u64,
    pub(super) memory_bytes: u64,
    pub(super) ports: Vec<(Protocol, u16)>,
    pub(super) placement: &'a Placement,
}

/// The first reason why a node cannot run a task. The variants are in the order of the checks.
/// Cheap checks and the most common reasons come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection<'a> {
    /// The node does not accept tasks.
    Unavailable,
    /// The node has too few free CPUs.
    Cpus,
    /// The node has too little free memory.
    Memory,
    /// The node does not satisfy this constraint.
    Constraint(&'a Constraint),
    /// A published port is already used on the node.
    Port,
    /// The node already runs as many replicas of the service as the user allows on one node.
    Replicas(u32),
}

impl<'a> TaskRequirements<'a> {
    pub(super) fn new(revision: &'a Revision) -> Self {
        let reserved = &revision.task.reservations;
        Self {
            nano_cpus: reserved.nano_cpus,
            memory_bytes: reserved.memory_bytes,
            ports: State::host_ports(&revision.ports),
            placement: &revision.task.placement,
        }
    }

    /// Returns how many more tasks of the group fit on the node. If no task fits, returns the
    /// reason as an error, never zero.
    pub(super) fn room(&self, nodes: &NodeSet<'_>, index: usize) -> Result<u32, Rejection<'a>> {
        let candidate = nodes.get(index);
        if !candidate.is_available {
            return Err(Rejection::Unavailable);
        }
        let cpus = fitting(candidate.cpus_free, self.nano_cpus).ok_or(Rejection::Cpus)?;
        let memory = fitting(candidate.memory_free, self.memory_bytes).ok_or(Rejection::Memory)?;
        if let Some(broken) = self.placement.constraints.iter().find(|constraint| !constraint.holds(candidate.node)) {
            return Err(Rejection::Constraint(broken));
        }
        let ports = self.room_for_ports(nodes, index)?;
        Ok(cpus.min(memory).min(ports).min(self.room_for_replicas(nodes, index)?))
    }

    fn room_for_ports(&self, nodes: &NodeSet<'_>, index: usize) -> Result<u32, Rejection<'a>> {
        match self.ports.as_slice() {
            [] => Ok(u32::MAX),
            ports if nodes.is_port_taken(index, ports) => Err(Rejection::Port),
            _ => Ok(1),
        }
    }

    fn room_for_replicas(&self, nodes: &NodeSet<'_>, index: usize) -> Result<u32, Rejection<'a>> {
        let Some(max) = self.placement.max_replicas_per_node else { return Ok(u32::MAX) };
        match max.saturating_sub(nodes.service_tasks(index)) {
            0 => Err(Rejection::Replicas(max)),
            room => Ok(room),
        }
    }

    /// Explains why none of these nodes can run another task of the group.
    pub(super) fn explain(&self, nodes: &NodeSet<'_>, of: impl Iterator<Item = usize>) -> String {
        let mut counts = RejectionCounts::default();
        for index in of {
            if let Err(rejection) = self.room(nodes, index) {
                counts.add(rejection, || self.detail(rejection, nodes.get(index)));
            }
        }
        counts.explanation()
    }

    fn detail(&self, rejection: Rejection<'_>, candidate: &Candidate<'_>) -> String {
        let name = candidate.name();
        match rejection {
            Rejection::Unavailable => format!("{name} {}", unavailable_reason(candidate.node)),
            Rejection::Cpus => {
                format!("{name} has {} CPUs free, {} needed", cpus(candidate.cpus_free), cpus(self.nano_cpus))
            }
            Rejection::Memory => {
                format!("{name} has {} MiB free, {} needed", mib(candidate.memory_free), mib(self.memory_bytes))
            }
            Rejection::Constraint(constraint) => format!("{name} does not satisfy {constraint}"),
            Rejection::Port => format!("{name} has another task with this port"),
            Rejection::Replicas(max) => format!("{name} has {max} already"),
        }
    }
}

/// Returns how often `need` fits into `free`, or `None` if `free` is smaller than `need`.
fn fitting(free: u64, need: u64) -> Option<u32> {
    match free.checked_div(need) {
        None => Some(u32::MAX),
        Some(0) => None,
        Some(times) => Some(u32::try_from(times).unwrap_or(u32::MAX)),
    }
}

/// Returns why a node does not accept tasks.
fn unavailable_reason(node: &Node) -> String {
    let why = match (node.status.state, node.spec.availability) {
        (NodeState::Down, _) => "is down",
        (NodeState::Disconnected, _) => "is stopped",
        (NodeState::Unknown, _) => "has not connected yet",
        (NodeState::Ready, Availability::Drain) => "is drained",
        (NodeState::Ready, Availability::Pause) => "is paused",
        (NodeState::Ready, Availability::Active) => return format!("cannot start tasks: {}", node.description.trouble),
    };
    why.to_owned()
}

fn cpus(nano: u64) -> String {
    let text = format!("{}.{:03}", nano / 1_000_000_000, nano % 1_000_000_000 / 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn mib(bytes: u64) -> u64 {
    bytes / (1024 * 1024)
}

/// The kinds of rejections. Each has the texts that an explanation shows before and after the
/// number of nodes.
const CLASSES: [(&str, &str); 5] = [
    ("", " not available for new tasks"),
    ("insufficient resources on ", ""),
    ("scheduling constraints not satisfied on ", ""),
    ("host-mode port already in use on ", ""),
    ("max replicas per node limit reached on ", ""),
];

fn class(rejection: Rejection<'_>) -> usize {
    match rejection {
        Rejection::Unavailable => 0,
        Rejection::Cpus | Rejection::Memory => 1,
        Rejection::Constraint(_) => 2,
        Rejection::Port => 3,
        Rejection::Replicas(_) => 4,
    }
}

/// Counts rejections by kind.
#[derive(Debug, Default)]
struct RejectionCounts {
    counts: [usize; CLASSES.len()],
    named: Vec<String>,
}

impl RejectionCounts {
    fn add(&mut self, rejection: Rejection<'_>, detail: impl FnOnce() -> String) {
        self.counts[class(rejection)] += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(detail());
        }
    }

    /// Returns the explanation. The most frequent reason comes first, followed by some nodes with
    /// their names.
    fn explanation(self) -> String {
        let total: usize = self.counts.iter().sum();
        if total == 0 {
            return "no suitable node (there are no nodes)".to_owned();
        }
        let mut classes: Vec<(usize, usize)> = self.counts.into_iter().enumerate().filter(|(_, n)| *n > 0).collect();
        classes.sort_by_key(|&(_, count)| std::cmp::Reverse(count));
        let counted: Vec<String> = classes.into_iter().map(|(class, count)| clause(CLASSES[class], count)).collect();
        let more = total - self.named.len();
        let rest = if more == 0 { String::new() } else { format!("; {more} more") };
        format!("no suitable node ({}): {}{rest}", counted.join("; "), self.named.join("; "))
    }
}

fn clause((before, after): (&str, &str), count: usize) -> String {
    format!("{before}{count} node{}{after}", if count == 1 { "" } else { "s" })
}
