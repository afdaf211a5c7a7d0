//! Checks whether a task fits on a node. This file covers the rules that depend on other tasks. The
//! scheduler, the orchestrator and the API must get the same results, so they share these
//! functions.

use std::sync::LazyLock;

use easy_ext::ext;
use skep_proto::model::confine::{CONFINE_LABEL, FULL};
use skep_proto::model::{
    Availability, Constraint, DesiredState, Node, NodeId, NodeRole, NodeState, Placement, Revision, Service, ServiceId,
    Slot, Task, TaskSpec,
};

use crate::data::DataBindings;
use crate::data::DataView;
use skep_manager_state::store::{SMALL_SWARM_MAX, State};

/// An affinity, together with the id of the service that the affinity refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedAffinity<'a> {
    /// Name of the other service.
    pub name: &'a str,
    /// The other service, or `None` if it does not exist.
    pub service: Option<ServiceId>,
    /// Whether the node must have no task of the other service.
    pub is_anti: bool,
    /// Whether the rule is only a preference.
    pub is_soft: bool,
}

/// The rules that say whether a task fits on a node.
#[ext(NodeFit)]
pub impl State {
    /// Returns the affinities of a service. An anti-affinity applies in both directions, so the
    /// result also includes other services' anti-affinities against this service.
    fn neighbors<'a>(&'a self, service: &Service, placement: &'a Placement) -> Vec<ResolvedAffinity<'a>> {
        let own = placement.affinities.iter().map(|rule| ResolvedAffinity {
            name: &rule.service,
            service: self.service_by_name(&rule.service).map(|other| other.id),
            is_anti: rule.is_anti,
            is_soft: rule.is_soft,
        });
        let mut all: Vec<ResolvedAffinity<'a>> = own.collect();
        all.extend(self.services_that_avoid(service).map(|other| ResolvedAffinity {
            name: other.spec.name.as_str(),
            service: Some(other.id),
            is_anti: true,
            is_soft: false,
        }));
        all
    }

    /// Returns whether the tasks on the node satisfy an affinity.
    fn satisfies(&self, node: NodeId, neighbor: &ResolvedAffinity<'_>) -> bool {
        neighbor.service.is_some_and(|other| self.usage(node).by_service.contains_key(&other)) != neighbor.is_anti
    }

    /// Returns whether the node satisfies all required (not soft) affinities of a revision.
    fn has_right_neighbors(&self, node: NodeId, service: &Service, revision: &Revision) -> bool {
        let neighbors = self.neighbors(service, &revision.task.placement);
        neighbors.iter().all(|neighbor| neighbor.is_soft || self.satisfies(node, neighbor))
    }

    /// Returns whether a global service should have a task on a node, if the node is available. A task
    /// may stay if other tasks come or go, because affinities apply only when a task is placed.
    fn needs_global_task(&self, service: &Service, node: &Node) -> bool {
        let placement = &service.current().task.placement;
        let stays = |task: &Task| {
            let has_same_rules =
                service.revision_of(task).is_some_and(|it| it.task.placement.affinities == placement.affinities);
            task.is_live() && task.holds_resources() && has_same_rules
        };
        placement.allows(node)
            && self.can_confine(service, Slot::Node(node.id), node)
            && (self.has_right_neighbors(node.id, service, service.current())
                || self.slot(service.id, Slot::Node(node.id)).any(stays))
    }

    /// Returns the constraint for a confined task: its node must map ids. The network rules are enough if
    /// only drained nodes can, or if `home`, the node with the data of the task, cannot.
    ///
    /// The placement does not count, because a commit could choose it to become root on a node.
    fn confinement(&self, task: &TaskSpec, home: Option<NodeId>) -> Option<&'static Constraint> {
        static RULES: LazyLock<[Constraint; 2]> = LazyLock::new(|| {
            [format!("engine.labels.{CONFINE_LABEL}=={FULL}"), format!("engine.labels.{CONFINE_LABEL} exists")]
                .map(|text| text.parse().expect("the text is a constraint"))
        });
        let [maps_ids, has_rules] = task.is_confined().then(|| &*RULES)?;
        let can_map = match home.and_then(|id| self.node(id)) {
            Some(node) => maps_ids.holds(node),
            None => self.nodes().any(|node| node.spec.availability != Availability::Drain && maps_ids.holds(node)),
        };
        Some(if can_map && task.keeps_node_ids().is_none() { maps_ids } else { has_rules })
    }

    /// Returns whether a node satisfies [`Self::confinement`] for a new task of a slot.
    fn can_confine(&self, service: &Service, slot: Slot, node: &Node) -> bool {
        let revision = service.current();
        let holds = |home| self.confinement(&revision.task, home).is_none_or(|rule| rule.holds(node));
        let ties = || DataView::of(self, service, revision).ties(slot);
        holds(None) || (holds(Some(node.id)) && ties().iter().any(|tie| tie.nodes.iter().eq([&node.id])))
    }

    /// Returns whether a node gets the addresses that confined containers must not reach. In a large
    /// swarm, the list is too long for the workers without a confined task.
    fn gets_closed_nodes(&self, node: NodeId, checks_tasks: bool) -> bool {
        let is_confined = |task: &Task| {
            let revision = self.service(task.service).and_then(|service| service.revision_of(task));
            revision.is_some_and(|revision| revision.task.is_confined())
        };
        self.nodes().nth(SMALL_SWARM_MAX).is_none()
            || self.node(node).is_some_and(|node| node.role == NodeRole::Manager)
            || (checks_tasks && self.tasks_on(node).any(is_confined))
    }

    /// Returns how many more tasks of the `wanted` revision fit into a node's generic resources,
    /// such as GPUs. If `held` is set, the resources of one task of the `held` revision count as
    /// free.
    fn room_for_units(&self, node: &Node, wanted: &Revision, held: Option<&Revision>) -> u64 {
        let rooms = wanted.task.generic_reservations.iter().map(|need| {
            let used = self.usage(node.id).units.get(&need.kind.to_ascii_lowercase()).copied().unwrap_or(0);
            let mut given = held.into_iter().flat_map(|held| &held.task.generic_reservations);
            let given = given.find(|it| it.is_kind(&need.kind)).map_or(0, |it| it.count);
            let free = node.description.units(&need.kind).saturating_sub(used.saturating_sub(given));
            free.checked_div(need.count).unwrap_or(u64::MAX)
        });
        rooms.min().unwrap_or(u64::MAX)
    }

    /// Returns whether a replica could not start again, because its nodes are down, paused or drained.
    fn is_stranded(&self, service: &Service) -> bool {
        let is_open =
            |node: &Node| node.spec.availability == Availability::Active && node.status.state != NodeState::Down;
        let has_place = || self.nodes().any(|node| is_open(node) && service.spec.task.placement.allows(node));
        let last = self.slots(service.id).filter_map(|(_, tasks)| tasks.last().copied());
        let mut newest = last.filter(|task| task.desired != DesiredState::Remove || task.holds_resources());
        !service.spec.mode.is_global()
            && newest.any(|task| match self.volume_binding(service, task) {
                Some(binding) => !self.node(binding.node).is_some_and(|node| is_open(node)),
                None => !has_place(),
            })
    }
}
