//! Checks whether a task fits on a node. This file covers the rules that depend on other tasks. The
//! scheduler, the orchestrator and the API must get the same results, so they share these
//! functions.

use skep_proto::model::{
    Availability, DesiredState, Mode, Moment, Node, NodeId, NodeState, Placement, Revision, Service, ServiceId, Slot,
    Task, TaskId, TaskState,
};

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

/// Binds a task to the node that stores the volumes of the task's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeBinding {
    /// The node.
    pub node: NodeId,
    /// After this time, the task may start on another node, with empty volumes.
    pub ends_at: Option<Moment>,
}

impl VolumeBinding {
    /// Returns whether the task must still wait for the node.
    #[must_use]
    pub fn holds(self, now: Moment) -> bool {
        self.ends_at.is_none_or(|end| end > now)
    }
}

/// Returns whether the tasks of a revision prefer the node on which their predecessor has run. This
/// is true for a single replica with a named volume, such as a database.
#[must_use]
pub fn prefers_last_node(service: &Service, revision: &Revision) -> bool {
    service.spec.mode == (Mode::Replicated { replicas: 1 }) && revision.task.written_volumes().next().is_some()
}

/// Returns whether the tasks of a revision require or prefer the nodes that have their volumes.
#[must_use]
pub fn is_tied_to_data(service: &Service, revision: &Revision) -> bool {
    revision.task.has_slot_volumes() || prefers_last_node(service, revision)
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

    /// Returns the node that stores the volumes of a slot. Returns `None` if that node rejected all
    /// tasks of the slot, because the volumes then contain no data.
    #[must_use]
    pub fn volume_node(&self, service: &Service, slot: Slot) -> Option<NodeId> {
        self.volume_node_without(service, slot, None)
    }

    /// Returns the node on which a slot has last used its volumes. It differs from
    /// [`State::volume_node`] if a move of the slot was cancelled, or has only just begun.
    #[must_use]
    pub fn data_node(&self, service: &Service, slot: Slot) -> Option<NodeId> {
        let has_data = |task: &&Task| {
            task.status.running_since.is_some()
                && task.desired != DesiredState::Remove
                && service.revision_of(task).is_some_and(|revision| revision.task.has_slot_volumes())
        };
        let last = self.slot(service.id, slot).filter(has_data).last();
        last.and_then(|task| task.node).or_else(|| self.volume_node(service, slot))
    }

    /// Does the same as [`State::volume_node`], but ignores one task.
    pub(super) fn volume_node_without(&self, service: &Service, slot: Slot, ignored: Option<TaskId>) -> Option<NodeId> {
        let Slot::Replica(number) = slot else { return None };
        let found = service.placement_status.volume_nodes.get(&number)?;
        let never_ran = |task: &Task| task.status.state == TaskState::Rejected && task.status.running_since.is_none();
        // The volumes may hold data even if the first task was rejected. Another task of the slot
        // may have been assigned to this node before the managers learned of the rejection.
        let may_have_run = |task: &Task| {
            let is_there = task.node == Some(found.node) && task.status.state >= TaskState::Assigned;
            is_there && Some(task.id) != ignored && !never_ran(task)
        };
        let is_empty =
            self.task(found.first_task).is_some_and(never_ran) && !self.slot(service.id, slot).any(may_have_run);
        (!is_empty).then_some(found.node)
    }

    /// Returns the node on which the slot's previous task used its volumes. This is usually the
    /// node that the service records for the slot's volumes. The two nodes differ after a cancelled
    /// move: the slot began to move to another node, but then the old node became available again.
    fn previous_volume_node(&self, service: &Service, task: &Task) -> Option<NodeId> {
        let Slot::Replica(number) = task.slot else { return None };
        service.placement_status.volume_nodes.get(&number)?;
        let is_placed =
            |other: &&Task| other.status.state >= TaskState::Assigned && other.desired != DesiredState::Remove;
        let previous = match task.replaces {
            Some(id) => self.task(id)?,
            None => self.slot(service.id, task.slot).filter(is_placed).last()?,
        };
        let has_data =
            previous.status.running_since.is_some() && service.revision_of(previous)?.task.has_slot_volumes();
        previous.node.filter(|_| has_data)
    }

    /// Returns the node on which a waiting task must run because the volumes of its slot are there.
    #[must_use]
    pub fn volume_binding(&self, service: &Service, task: &Task) -> Option<VolumeBinding> {
        let id = self.previous_volume_node(service, task).or_else(|| self.volume_node(service, task.slot))?;
        let spec = &service.revision_of(task).filter(|revision| revision.task.has_slot_volumes())?.task;
        let away_since = match self.node(id) {
            Some(node) if node.status.state == NodeState::Down || node.status.drained_since.is_some() => {
                let down_since = (node.status.state == NodeState::Down).then_some(node.status.since);
                let since = down_since.into_iter().chain(node.status.drained_since).min();
                since.max(Some(task.meta.created_at))
            }
            Some(node) if node.spec.availability != Availability::Drain && spec.placement.allows(node) => None,
            // The time of a label change is not stored. The node's last change is never earlier, so
            // the task never gives up its volumes too soon.
            Some(node) => Some(node.meta.updated_at.max(task.meta.created_at)),
            None => Some(task.meta.created_at),
        };
        let ends_at = away_since.zip(spec.placement.volume_move_after).map(|(since, after)| since + after);
        Some(VolumeBinding { node: id, ends_at })
    }

    /// Returns the only node on which a waiting task may run, or `None` if the task is not bound to
    /// a node.
    #[must_use]
    pub fn only_node(&self, service: &Service, task: &Task, now: Moment) -> Option<NodeId> {
        let bound = || self.volume_binding(service, task).filter(|binding| binding.holds(now));
        task.node.or_else(|| bound().map(|binding| binding.node))
    }
}
