//! Checks how many tasks of a group fit on a node.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use skep_proto::model::{Constraint, GenericResource, Node, Placement, Revision, Service};

use super::node_set::{NodeSet, Resource, demand};
use crate::data::{DataNeeds, DataView};
use crate::fit::NodeFit;
use crate::fit::ResolvedAffinity;
use skep_manager_state::feature::{NEWEST, OLDEST};
use skep_manager_state::store::State;

/// The requirements that a node must meet to run a task of a group.
#[derive(Debug)]
pub(super) struct TaskRequirements<'a> {
    pub(super) nano_cpus: u64,
    pub(super) memory_bytes: u64,
    /// The host ports and the generic resources that one task needs, and the amount of each.
    pub(super) others: Vec<(Resource, u64)>,
    /// The current priority of the service. This priority also applies to the tasks of older
    /// revisions.
    pub(super) priority: u32,
    pub(super) revision: &'a Revision,
    pub(super) placement: &'a Placement,
    /// The affinities to other services. Each is paired with the nodes on which this pass has
    /// placed tasks of the other service.
    pub(super) neighbors: Vec<(ResolvedAffinity<'a>, BTreeSet<usize>)>,
    /// The requirements of the volumes and host paths.
    pub(super) data: DataNeeds,
    /// The nodes that already have a copy of a source. They come first among equal nodes.
    pub(super) copies: BTreeSet<usize>,
    /// The nodes that have the images, if a task replaces one that has stopped. They come next among equal nodes.
    pub(super) supplied: BTreeSet<usize>,
    /// The constraint that keeps a confined task from the nodes that would confine it less.
    pub(super) confinement: Option<&'a Constraint>,
    pub(super) has_new_fields: OnceCell<bool>,
}

/// The reason why a node cannot run a task. The variants are listed in the order of the checks, and
/// the first failed check is reported. Permanent reasons come before temporary ones, which go away
/// when other tasks end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection<'a> {
    /// The node does not accept tasks.
    Unavailable,
    /// The node does not satisfy this constraint.
    Constraint(&'a Constraint),
    /// The node has a different platform than the task needs.
    Platform,
    /// The node runs a version that would ignore a part of the spec.
    Version,
    /// The node lacks a volume or a host path.
    Data,
    /// The node does not satisfy this affinity.
    Neighbor(ResolvedAffinity<'a>),
    /// The node has too few free CPUs.
    Cpus,
    /// The node has too little free memory.
    Memory,
    /// The node has too few free units of this generic resource.
    Units(&'a GenericResource),
    /// A published port is already used on the node.
    Port,
    /// The node has reached the service's limit of replicas per node.
    Replicas(u32),
}

impl<'a> TaskRequirements<'a> {
    pub(super) fn new(
        state: &'a State,
        service: &Service,
        revision: &'a Revision,
        data: DataNeeds,
        nodes: &NodeSet<'_>,
    ) -> Self {
        let (reserved, placement) = (&revision.task.reservations, &revision.task.placement);
        let with_nodes = |rule: ResolvedAffinity<'a>| (rule, nodes.new_nodes_of(&rule));
        let mut copies = BTreeSet::new();
        for (_, source) in DataView::of(state, service, revision).common_mounts() {
            let holders = state.data_holders(&source).filter(|(_, kind)| kind.is_local());
            copies.extend(holders.filter_map(|(node, _)| nodes.find(node)));
        }
        Self {
            confinement: state.confinement(&revision.task, data.tied_node()),
            has_new_fields: OnceCell::new(),
            data,
            copies,
            supplied: BTreeSet::new(),
            nano_cpus: reserved.nano_cpus,
            memory_bytes: reserved.memory_bytes,
            others: demand(revision).filter(|(kind, _)| !matches!(kind, Resource::Cpus | Resource::Memory)).collect(),
            priority: service.spec.task.placement.priority,
            revision,
            placement,
            neighbors: state.neighbors(service, placement).into_iter().map(with_nodes).collect(),
        }
    }

    /// Returns how many more tasks of the group fit on the node. The result is never zero: if no
    /// task fits, the error says why.
    pub(super) fn room(&self, nodes: &NodeSet<'_>, index: usize) -> Result<u32, Rejection<'a>> {
        if !nodes.get(index).is_available {
            return Err(Rejection::Unavailable);
        }
        self.room_if_available(nodes, index)
    }

    /// Like [`Self::room`], also for a node that accepts no tasks.
    pub(super) fn room_if_available(&self, nodes: &NodeSet<'_>, index: usize) -> Result<u32, Rejection<'a>> {
        self.check_rules(nodes, index)?;
        let candidate = nodes.get(index);
        let cpus = fitting(candidate.cpus_free, self.nano_cpus).ok_or(Rejection::Cpus)?;
        let mut room = cpus.min(fitting(candidate.memory_free, self.memory_bytes).ok_or(Rejection::Memory)?);
        for (resource, amount) in &self.others {
            room = room.min(fitting(nodes.free(index, resource), *amount).ok_or_else(|| self.lack_of(resource))?);
        }
        Ok(room.min(self.room_for_replicas(nodes, index)?))
    }

    /// Returns whether the node would be suitable for the task if it had enough free resources.
    pub(super) fn lacks_only_resources(&self, nodes: &NodeSet<'_>, index: usize) -> bool {
        nodes.get(index).is_available
            && self.check_rules(nodes, index).is_ok()
            && self.room_for_replicas(nodes, index).is_ok()
    }

    fn check_rules(&self, nodes: &NodeSet<'_>, index: usize) -> Result<(), Rejection<'a>> {
        let candidate = nodes.get(index);
        let mut constraints = self.placement.constraints.iter().chain(self.confinement);
        if let Some(broken) = constraints.find(|constraint| !candidate.satisfies(constraint)) {
            return Err(Rejection::Constraint(broken));
        }
        if !self.placement.allows_platform(candidate.node) {
            return Err(Rejection::Platform);
        }
        if !self.is_understood_by(candidate.node) {
            return Err(Rejection::Version);
        }
        if self.data.lacking(candidate.node).is_some() {
            return Err(Rejection::Data);
        }
        let broken = self.broken_affinities(nodes, index).find(|rule| !rule.is_soft);
        broken.map_or(Ok(()), |rule| Err(Rejection::Neighbor(rule)))
    }

    /// Returns whether a node knows all settings of the tasks. A node that was down can return with an older version.
    fn is_understood_by(&self, node: &Node) -> bool {
        match node.description.protocol() {
            protocol if protocol >= NEWEST => true,
            protocol => protocol >= OLDEST && !*self.has_new_fields.get_or_init(|| self.revision.has_new_fields()),
        }
    }

    fn broken_affinities(&self, nodes: &NodeSet<'_>, index: usize) -> impl Iterator<Item = ResolvedAffinity<'a>> {
        let broken = self.neighbors.iter().filter(move |(rule, placed)| {
            let is_there = placed.contains(&index) || rule.service.is_some_and(|id| nodes.get(index).has_task_of(id));
            is_there == rule.is_anti
        });
        broken.map(|(rule, _)| *rule)
    }

    /// Returns whether the group has soft constraints or soft affinities.
    pub(super) fn has_soft_rules(&self) -> bool {
        !self.placement.preferred.is_empty() || self.neighbors.iter().any(|(rule, _)| rule.is_soft)
    }

    /// Returns how many soft constraints and soft affinities are violated on the node.
    pub(super) fn misses(&self, nodes: &NodeSet<'_>, index: usize) -> usize {
        let constraints = self.placement.preferred.iter().filter(|rule| !nodes.get(index).satisfies(rule));
        constraints.count() + self.broken_affinities(nodes, index).filter(|rule| rule.is_soft).count()
    }

    fn lack_of(&self, resource: &Resource) -> Rejection<'a> {
        let mut wanted = self.revision.task.generic_reservations.iter();
        wanted
            .find(|it| matches!(resource, Resource::Units(kind) if it.is_kind(kind)))
            .map_or(Rejection::Port, Rejection::Units)
    }

    fn room_for_replicas(&self, nodes: &NodeSet<'_>, index: usize) -> Result<u32, Rejection<'a>> {
        let Some(max) = self.placement.max_replicas_per_node else { return Ok(u32::MAX) };
        match max.saturating_sub(nodes.service_tasks(index)) {
            0 => Err(Rejection::Replicas(max)),
            room => Ok(room),
        }
    }
}

/// Returns how many times `need` fits into `free`, or `None` if it does not fit at all.
fn fitting(free: u64, need: u64) -> Option<u32> {
    match free.checked_div(need) {
        None => Some(u32::MAX),
        Some(0) => None,
        Some(times) => Some(u32::try_from(times).unwrap_or(u32::MAX)),
    }
}
