//! The nodes during one scheduling pass, with their free resources.
//!
//! The scheduler does not cache the node set, so the set cannot become stale. Each pass rebuilds
//! the set from the state. Rebuilding takes about one microsecond per six nodes, which is much
//! faster than a Raft commit.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Constraint, GenericResource, Node, NodeClass, NodeId, Protocol, Revision, ServiceId};

use super::filter::TaskRequirements;
use crate::fit::ResolvedAffinity;
use crate::siblings::siblings;
use skep_manager_state::store::{NodeCapacity, NodeUsage, State};

/// Maximum number of node classes that a pass remembers. A node of any other class represents
/// itself. The limit keeps a pass fast in a cluster where each node has a unique label.
const CLASSES_MAX: usize = 64;

/// Something that a task reserves on its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Cpus,
    Memory,
    /// A generic resource. The value is its kind, in lower case.
    Units(String),
    /// A host port. Only one task on a node can use each port.
    Port(Protocol, u16),
}

impl Resource {
    pub(super) fn units(wanted: &GenericResource) -> Self {
        Self::Units(wanted.kind.to_ascii_lowercase())
    }
}

/// Returns the resources that each task of a revision reserves, and the amount of each resource.
pub(super) fn demand(revision: &Revision) -> impl Iterator<Item = (Resource, u64)> {
    let reserved = revision.task.reservations;
    let usual = [(Resource::Cpus, reserved.nano_cpus), (Resource::Memory, reserved.memory_bytes)];
    let units = revision.task.generic_reservations.iter().map(|it| (Resource::units(it), it.count));
    let ports =
        State::host_ports(&revision.ports).into_iter().map(|(protocol, port)| (Resource::Port(protocol, port), 1));
    usual.into_iter().filter(|(_, amount)| *amount > 0).chain(units).chain(ports)
}

/// A node, and the resources that are still free on this node in the current pass.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) id: NodeId,
    pub(super) node: &'a Node,
    /// A node of the same [`NodeClass`]. Most clusters have few classes, so this node is usually in
    /// the CPU cache.
    representative: &'a Node,
    /// Whether the node accepts tasks.
    pub(super) is_available: bool,
    /// The node's total CPU and memory.
    pub(super) cpus: u64,
    pub(super) memory: u64,
    pub(super) cpus_free: u64,
    pub(super) memory_free: u64,
    /// Number of tasks of all services that should run on the node, including the tasks that this
    /// pass has placed there.
    pub(super) active: u32,
    usage: &'a NodeUsage,
}

/// All nodes, sorted by id.
#[derive(Debug)]
pub(super) struct NodeSet<'a> {
    state: &'a State,
    candidates: Vec<Candidate<'a>>,
    /// The service that is currently being scheduled. `service_tasks` has its task count per node.
    service: Option<ServiceId>,
    service_tasks: Vec<u32>,
    /// How many of these tasks stop as soon as their replacements run, by node.
    leaving: BTreeMap<usize, u32>,
    /// The tasks of the services whose names differ from its name only in a number, by node.
    siblings: BTreeMap<usize, u32>,
    /// Host ports and generic resources that this pass has assigned, by node.
    taken: BTreeMap<(usize, Resource), u64>,
    /// The service and the node of each task that this pass has placed.
    placed: Vec<(Option<ServiceId>, usize)>,
    /// The service and the node of each task that waits for a preemption.
    reserved: Vec<(Option<ServiceId>, usize)>,
}

impl<'a> NodeSet<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        let (mut candidates, mut classes) = (Vec::with_capacity(state.nodes_max()), BTreeMap::new());
        for capacity in state.node_capacities() {
            let representative = match classes.get(&capacity.class) {
                Some(known) => *known,
                None if classes.len() < CLASSES_MAX => *classes.entry(capacity.class).or_insert(capacity.node),
                None => capacity.node,
            };
            candidates.push(Candidate::new(capacity, representative));
        }
        let service_tasks = vec![0; candidates.len()];
        let (leaving, siblings, taken, placed, reserved) = Default::default();
        Self { state, candidates, service: None, service_tasks, leaving, siblings, taken, placed, reserved }
    }

    /// Selects the service to schedule next, and counts its live tasks on each node. The counts
    /// replace those of the previous service. If the service has more tasks than there are nodes,
    /// the counts are copied from the store's per-node counters, which is faster.
    pub(super) fn select_service(&mut self, service: ServiceId) {
        if self.service.replace(service) == Some(service) {
            return;
        }
        self.service_tasks.fill(0);
        self.leaving.clear();
        let node_count = self.candidates.len();
        for (seen, task) in self.state.tasks_of(service).enumerate() {
            if seen == node_count {
                return self.read_node_counts(service);
            }
            let node = task.node.filter(|_| task.is_live() && task.holds_resources());
            if let Some(index) = node.and_then(|node| self.find(node)) {
                self.service_tasks[index] += 1;
            }
        }
    }

    fn read_node_counts(&mut self, service: ServiceId) {
        for (service_tasks, candidate) in self.service_tasks.iter_mut().zip(&self.candidates) {
            *service_tasks = candidate.usage.by_service.get(&service).copied().unwrap_or(0);
        }
    }

    /// Finds the tasks of the selected service that have a replacement in their slot.
    pub(super) fn count_leaving_tasks(&mut self) {
        let Some(service) = self.service.filter(|_| self.leaving.is_empty()) else { return };
        let state = self.state;
        for (_, tasks) in state.slots(service) {
            let replaced = tasks.into_iter().rev().filter(|task| task.is_live()).skip(1);
            for node in replaced.filter(|task| task.holds_resources()).filter_map(|task| task.node) {
                if let Some(index) = self.find(node) {
                    *self.leaving.entry(index).or_default() += 1;
                }
            }
        }
    }

    /// Finds the tasks of the selected service's siblings, including those of this pass.
    pub(super) fn count_siblings(&mut self) {
        self.siblings.clear();
        let Some(service) = self.service.and_then(|id| self.state.service(id)) else { return };
        for sibling in siblings(self.state, service) {
            let tasks = self.state.tasks_of(sibling).filter(|task| task.is_live() && task.holds_resources());
            let stored = tasks.filter_map(|task| self.find(task.node?));
            let planned = self.placed.iter().filter(|(id, _)| *id == Some(sibling)).map(|(_, index)| *index);
            if let Some(index) = planned.chain(stored).next() {
                *self.siblings.entry(index).or_default() += 1;
            }
        }
    }

    /// Returns how many siblings of the selected service run on the node.
    pub(super) fn sibling_tasks(&self, index: usize) -> u32 {
        self.siblings.get(&index).copied().unwrap_or(0)
    }

    /// Returns how many tasks of the selected service stay on the node. Only these count for the spread.
    pub(super) fn staying_tasks(&self, index: usize) -> u32 {
        self.service_tasks[index].saturating_sub(self.leaving.get(&index).copied().unwrap_or(0))
    }

    pub(super) fn len(&self) -> usize {
        self.candidates.len()
    }

    pub(super) fn get(&self, index: usize) -> &Candidate<'a> {
        &self.candidates[index]
    }

    pub(super) fn find(&self, node: NodeId) -> Option<usize> {
        self.candidates.binary_search_by_key(&node, |candidate| candidate.id).ok()
    }

    /// Returns how many live (not stopping) tasks of the selected service are on the node.
    pub(super) fn service_tasks(&self, index: usize) -> u32 {
        self.service_tasks[index]
    }

    /// Returns the nodes on which this pass has placed tasks of the other service of an affinity.
    /// An anti-affinity also avoids the nodes that are reserved for that service.
    pub(super) fn new_nodes_of(&self, rule: &ResolvedAffinity<'_>) -> BTreeSet<usize> {
        let reserved = self.reserved.iter().filter(|_| rule.is_anti);
        self.placed.iter().chain(reserved).filter(|(of, _)| *of == rule.service).map(|(_, index)| *index).collect()
    }

    /// Returns how much of a resource is free on the node.
    pub(super) fn free(&self, index: usize, resource: &Resource) -> u64 {
        let Candidate { node, usage, cpus_free, memory_free, .. } = &self.candidates[index];
        let before = match resource {
            Resource::Cpus => return *cpus_free,
            Resource::Memory => return *memory_free,
            Resource::Units(kind) => {
                node.description.units(kind).saturating_sub(usage.units.get(kind).copied().unwrap_or(0))
            }
            Resource::Port(protocol, port) => u64::from(!usage.host_ports.contains_key(&(*protocol, *port))),
        };
        before.saturating_sub(self.taken.get(&(index, resource.clone())).copied().unwrap_or(0))
    }

    /// Subtracts an amount from the free resources of the node.
    pub(super) fn take(&mut self, index: usize, resource: &Resource, amount: u64) {
        let candidate = &mut self.candidates[index];
        match resource {
            Resource::Cpus => candidate.cpus_free = candidate.cpus_free.saturating_sub(amount),
            Resource::Memory => candidate.memory_free = candidate.memory_free.saturating_sub(amount),
            Resource::Units(_) | Resource::Port(..) => {
                *self.taken.entry((index, resource.clone())).or_default() += amount
            }
        }
    }

    /// Keeps a place on the node for a waiting task of the selected service.
    pub(super) fn reserve(&mut self, index: usize) {
        self.count_task(index);
        self.reserved.push((self.service, index));
    }

    /// Increments the node's task count for the selected service.
    fn count_task(&mut self, index: usize) {
        self.candidates[index].active += 1;
        self.service_tasks[index] += 1;
    }

    /// Places a task on the node, and subtracts the task's reservations from the node's free
    /// resources.
    pub(super) fn place(&mut self, index: usize, need: &TaskRequirements<'_>) {
        self.take_all(index, need);
        self.count_task(index);
        self.placed.push((self.service, index));
    }

    /// Keeps a place and the resources on the node for a task that must still wait.
    pub(super) fn hold(&mut self, index: usize, need: &TaskRequirements<'_>) {
        self.take_all(index, need);
        self.reserve(index);
    }

    fn take_all(&mut self, index: usize, need: &TaskRequirements<'_>) {
        self.take(index, &Resource::Cpus, need.nano_cpus);
        self.take(index, &Resource::Memory, need.memory_bytes);
        need.others.iter().for_each(|(resource, amount)| self.take(index, resource, *amount));
    }
}

impl<'a> Candidate<'a> {
    fn new(
        NodeCapacity { id, node, accepts_tasks, resources: has, usage, .. }: NodeCapacity<'a>,
        representative: &'a Node,
    ) -> Self {
        Self {
            id,
            node,
            representative,
            is_available: accepts_tasks,
            cpus: has.nano_cpus,
            memory: has.memory_bytes,
            cpus_free: has.nano_cpus.saturating_sub(usage.nano_cpus),
            memory_free: has.memory_bytes.saturating_sub(usage.memory_bytes),
            active: usage.active,
            usage,
        }
    }

    /// Returns a node that has the same value as this node for the key of a constraint or of a
    /// placement preference.
    pub(super) fn node_for(&self, key: &str) -> &'a Node {
        if NodeClass::determines(key) { self.representative } else { self.node }
    }

    /// Returns whether the node satisfies a constraint.
    pub(super) fn satisfies(&self, constraint: &Constraint) -> bool {
        constraint.holds(self.node_for(&constraint.key))
    }

    /// Returns whether the node has a live (not stopping) task of the service. Ignores the
    /// placements of this pass.
    pub(super) fn has_task_of(&self, service: ServiceId) -> bool {
        self.usage.by_service.contains_key(&service)
    }

    /// Returns whether a task on the node will soon release its resources.
    pub(super) fn has_stopping_tasks(&self) -> bool {
        self.usage.holding > self.usage.active
    }

    /// Returns the node's name for use in messages: the hostname, or the id if the hostname is
    /// unknown.
    pub(super) fn name(&self) -> String {
        let hostname = &self.node.description.hostname;
        if hostname.is_empty() { self.node.id.to_string() } else { hostname.clone() }
    }
}
