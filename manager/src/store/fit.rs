//! Checks whether a task fits on a node. This file covers the rules that depend on other tasks. The
//! scheduler, the orchestrator and the API must get the same results, so they share these
//! functions.

use skep_proto::model::{Node, NodeId, Placement, Revision, Service, ServiceId, Slot, Task};

use super::state::State;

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

impl State {
    /// Returns the affinities of a service. An anti-affinity applies in both directions, so the
    /// result also includes other services' anti-affinities against this service.
    #[must_use]
    pub fn neighbors<'a>(&'a self, service: &Service, placement: &'a Placement) -> Vec<ResolvedAffinity<'a>> {
        let own = placement.affinities.iter().map(|rule| ResolvedAffinity {
            name: &rule.service,
            service: self.service_by_name(&rule.service).map(|other| other.id),
            is_anti: rule.is_anti,
            is_soft: rule.is_soft,
        });
        let mut all: Vec<ResolvedAffinity<'a>> = own.collect();
        if !self.avoided.is_empty() {
            let name = service.spec.name.folded();
            let avoiding = self.avoided.range((name.clone(), ServiceId::new(0))..=(name, ServiceId::new(u128::MAX)));
            all.extend(avoiding.filter_map(|(_, id)| self.service(*id)).map(|other| ResolvedAffinity {
                name: other.spec.name.as_str(),
                service: Some(other.id),
                is_anti: true,
                is_soft: false,
            }));
        }
        all
    }

    /// Returns whether the tasks on the node satisfy an affinity.
    #[must_use]
    pub fn satisfies(&self, node: NodeId, neighbor: &ResolvedAffinity<'_>) -> bool {
        neighbor.service.is_some_and(|other| self.usage(node).by_service.contains_key(&other)) != neighbor.is_anti
    }

    /// Returns whether the node satisfies all required (not soft) affinities of a revision.
    #[must_use]
    pub fn has_right_neighbors(&self, node: NodeId, service: &Service, revision: &Revision) -> bool {
        let neighbors = self.neighbors(service, &revision.task.placement);
        neighbors.iter().all(|neighbor| neighbor.is_soft || self.satisfies(node, neighbor))
    }

    /// Returns whether a global service should have a task on a node, if the node is available. A task
    /// may stay if other tasks come or go, because affinities apply only when a task is placed.
    #[must_use]
    pub fn needs_global_task(&self, service: &Service, node: &Node) -> bool {
        let placement = &service.current().task.placement;
        let stays = |task: &Task| {
            let has_same_rules =
                service.revision_of(task).is_some_and(|it| it.task.placement.affinities == placement.affinities);
            task.is_live() && task.holds_resources() && has_same_rules
        };
        placement.allows(node)
            && (self.has_right_neighbors(node.id, service, service.current())
                || self.slot(service.id, Slot::Node(node.id)).any(stays))
    }

    /// Returns how many more tasks of the `wanted` revision fit into a node's generic resources,
    /// such as GPUs. If `held` is set, the resources of one task of the `held` revision count as
    /// free.
    #[must_use]
    pub fn room_for_units(&self, node: &Node, wanted: &Revision, held: Option<&Revision>) -> u64 {
        let rooms = wanted.task.generic_reservations.iter().map(|need| {
            let used = self.usage(node.id).units.get(&need.kind.to_ascii_lowercase()).copied().unwrap_or(0);
            let mut given = held.into_iter().flat_map(|held| &held.task.generic_reservations);
            let given = given.find(|it| it.is_kind(&need.kind)).map_or(0, |it| it.count);
            let free = node.description.units(&need.kind).saturating_sub(used.saturating_sub(given));
            free.checked_div(need.count).unwrap_or(u64::MAX)
        });
        rooms.min().unwrap_or(u64::MAX)
    }
}
