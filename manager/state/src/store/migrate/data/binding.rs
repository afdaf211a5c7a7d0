//! The records of the nodes on which slots have run.

use skep_proto::model::{
    DataKind, DesiredState, Mode, NodeId, Revision, Service, Slot, Task, TaskId, TaskState, VolumeNode,
};

use super::{EarlierCause, EarlierTie, EarlierView};
use crate::store::migrate::OldRule;
use crate::store::state::State;

/// Returns whether a service records the node on which a revision has last run. This is true for a
/// single replica with a named volume. Feature level 3 has no other record of such a node.
pub(in crate::store) fn prefers_last_node(service: &Service, revision: &Revision) -> bool {
    service.spec.mode == (Mode::Replicated { replicas: 1 }) && revision.task.written_volumes().next().is_some()
}

/// Returns whether the slots of a revision own data.
pub(in crate::store) fn is_tied_to_data(service: &Service, revision: &Revision) -> bool {
    revision.task.owned_mounts(service.spec.mode).next().is_some()
}

/// Returns whether a node has rejected a task before its start, so that the task wrote nothing.
fn never_ran(task: &Task) -> bool {
    task.status.state == TaskState::Rejected && task.status.running_since.is_none()
}

/// Returns the node on which a task may have written data.
fn used_node(task: &Task) -> Option<NodeId> {
    task.node.filter(|_| task.status.state >= TaskState::Assigned && !never_ran(task))
}

/// Returns the first tie to data on a disk, with the node that has it or has had it last.
fn local_tie<'t, 'a>(ties: &'t [EarlierTie<'a>]) -> Option<(NodeId, &'t EarlierTie<'a>)> {
    ties.iter().find_map(|tie| match tie.cause {
        EarlierCause::Claim(claim) if !claim.is_shared => Some((tie.nodes.first().copied().unwrap_or(claim.node), tie)),
        _ => None,
    })
}

impl State {
    /// Returns whether `apply` records the nodes of a revision's slots.
    pub(in crate::store) fn earlier_records_data_of(&self, service: &Service, revision: &Revision) -> bool {
        revision.task.has_slot_volumes() || (!self.follows(OldRule::NoLocalData) && is_tied_to_data(service, revision))
    }

    /// Returns the key of a slot in the service's `volume_nodes`. A single replica has the key 1,
    /// because it can be in any slot after scaling down.
    pub(in crate::store) fn earlier_volume_key(&self, service: &Service, slot: Slot) -> Option<u32> {
        let Slot::Replica(number) = slot else { return None };
        let is_single = service.spec.mode.is_single() && !self.follows(OldRule::NoLocalData);
        Some(if number != 1 && is_single && !service.spec.task.has_slot_data() { 1 } else { number })
    }

    /// Returns the node that the service records for the data of a slot. Returns `None` if that node
    /// rejected all tasks of the slot, because they then wrote no data.
    pub(in crate::store) fn earlier_volume_node(&self, service: &Service, slot: Slot) -> Option<NodeId> {
        self.earlier_volume_node_without(service, slot, None)
    }

    /// Does the same as [`State::earlier_volume_node`], but ignores one task.
    pub(in crate::store) fn earlier_volume_node_without(
        &self,
        service: &Service,
        slot: Slot,
        ignored: Option<TaskId>,
    ) -> Option<NodeId> {
        let found = service.placement_status.volume_nodes.get(&self.earlier_volume_key(service, slot)?)?;
        // The volumes may hold data even if the first task was rejected. Another task of the slot
        // may have been assigned to this node before the managers learned of the rejection.
        let may_have_run = |task: &Task| Some(task.id) != ignored && used_node(task) == Some(found.node);
        let is_empty =
            self.task(found.first_task).is_some_and(never_ran) && !self.slot(service.id, slot).any(may_have_run);
        (!is_empty).then_some(found.node)
    }

    /// Returns the node on which a slot has last used its data. It differs from
    /// [`State::earlier_volume_node`] if a move of the slot was cancelled, or has only just begun.
    pub(in crate::store) fn earlier_data_node(&self, service: &Service, slot: Slot) -> Option<NodeId> {
        let has_data = |task: &&Task| {
            task.status.running_since.is_some()
                && task.desired != DesiredState::Remove
                && service.revision_of(task).is_some_and(|revision| self.earlier_records_data_of(service, revision))
        };
        let last = self.slot(service.id, slot).filter(has_data).last();
        last.and_then(|task| task.node).or_else(|| self.earlier_volume_node(service, slot))
    }

    /// Returns the slot of a service with at most one replica.
    pub fn earlier_only_slot(&self, service: &Service) -> Slot {
        let stays = |task: &&Task| task.desired != DesiredState::Remove;
        let occupied = self.tasks_of(service.id).find(stays).map(|task| task.slot);
        occupied.or_else(|| self.earlier_slots_by_data_age(service).first().copied()).unwrap_or(Slot::Replica(1))
    }

    /// Returns a record of the node on which a single replica has last run, if the service lacks one.
    /// That happens after an upgrade, after scaling down to 1, and after a cancelled move.
    pub(in crate::store) fn missing_record(&self, service: &Service) -> Option<VolumeNode> {
        let is_single = service.spec.mode.is_single() && !service.spec.task.has_slot_data();
        if !is_single || !self.earlier_records_data_of(service, service.current()) {
            return None;
        }
        let slot = self.earlier_only_slot(service);
        let (node, _) = EarlierView::of(self, service, service.current()).home(slot, None)?;
        let first_task = self.slot(service.id, slot).filter(|task| used_node(task) == Some(node)).last()?.id;
        (self.earlier_volume_node(service, slot) != Some(node)).then_some(VolumeNode { node, first_task })
    }
}

impl EarlierView<'_> {
    /// Returns the node to which a slot is bound, and one source that binds it. `replaced` is the
    /// task that the slot's next task replaces.
    pub fn home(&self, slot: Slot, replaced: Option<TaskId>) -> Option<(NodeId, String)> {
        let Slot::Replica(number) = slot else { return None };
        let ties = self.ties(slot);
        if let Some((node, tie)) = local_tie(&ties) {
            return Some((node, tie.source.clone()));
        }
        let owned = self.task.owned_mounts(self.spec.mode).filter(|mount| self.own_claim(mount, slot).is_none());
        let mut sources: Vec<String> = owned.map(|mount| mount.source_of(self.id, self.spec, number)).collect();
        sources.retain(|source| ties.iter().all(|tie| tie.source != *source));
        if sources.is_empty() {
            return None;
        }
        let mut nodes = self.state.service(self.id).map(|it| self.used_nodes(it, slot, replaced)).unwrap_or_default();
        if nodes.first().is_some_and(|node| self.state.node(*node).is_none()) {
            nodes.splice(..0, sources.iter().find_map(|source| self.rejoined_node(source)));
        }
        // The scheduler finds the data of a new single replica, because it may be on several nodes.
        if self.task.has_slot_data() {
            nodes.extend(self.kept_node(number).filter(|node| self.allows(*node)));
            nodes.extend(sources.iter().find_map(|source| self.local_holders(source).find(|node| self.allows(*node))));
        }
        nodes.into_iter().find_map(|node| {
            let is_old = sources.iter().any(|source| self.kind(node, source) == Some(DataKind::Old));
            let source = sources.iter().find(|source| !is_old && self.is_bound_by(source, slot, node))?;
            Some((node, source.clone()))
        })
    }

    /// Returns the home of a service that has at most one replica.
    pub(in crate::store) fn only_home(&self) -> Option<(NodeId, String)> {
        let service = self.state.service(self.id).filter(|_| self.spec.mode.is_single())?;
        self.home(self.state.earlier_only_slot(service), None)
    }

    /// Returns the nodes on which a slot may have used its data, the most certain one first. The
    /// previous task and the record differ after a cancelled move: the slot began to move to another
    /// node, but then the old node became available again.
    fn used_nodes(&self, service: &Service, slot: Slot, replaced: Option<TaskId>) -> Vec<NodeId> {
        let has_data = |task: &&Task| service.revision_of(task).is_some_and(|it| is_tied_to_data(service, it));
        let stays = |task: &&Task| used_node(task).is_some() && task.desired != DesiredState::Remove;
        let replaced = replaced.and_then(|id| self.state.task(id)).filter(|task| used_node(task).is_some());
        let previous = replaced.or_else(|| self.state.slot(service.id, slot).filter(stays).last()).filter(has_data);
        let has_run = previous.filter(|task| task.status.running_since.is_some());
        let last = service.placement_status.last_node.filter(|_| !self.task.has_slot_data());
        let recorded = self.state.earlier_volume_node(service, slot).or(last);
        [has_run.and_then(used_node), recorded, previous.and_then(used_node)].into_iter().flatten().collect()
    }

    /// Returns whether a source binds a slot to a node that the slot has used.
    fn is_bound_by(&self, source: &str, slot: Slot, node: NodeId) -> bool {
        // The node's report on a new source can arrive after the end of the task.
        let is_unreported = || {
            let is_there = |task: &Task| used_node(task) == Some(node) && self.is_mounted_by(task, source);
            self.state.slot(self.id, slot).any(is_there) && !self.local_holders(source).any(|other| self.allows(other))
        };
        !self.is_shared(source, Some(node)) && (self.kind(node, source) != Some(DataKind::Missing) || is_unreported())
    }

    /// Returns the node that may be a removed node's machine: it has joined after the creation of the
    /// service, and has the source. Older nodes can only have an outdated copy.
    fn rejoined_node(&self, source: &str) -> Option<NodeId> {
        let created_at = self.state.service(self.id)?.meta.created_at;
        let nodes = self.local_holders(source).filter_map(|node| self.state.node(node));
        nodes.filter(|node| node.meta.created_at > created_at).max_by_key(|node| node.meta.created_at).map(|it| it.id)
    }

    /// Returns whether a task of any service mounts a source.
    pub(super) fn is_mounted_by(&self, task: &Task, source: &str) -> bool {
        let Some(service) = self.state.service(task.service) else { return false };
        let slot = if let Slot::Replica(number) = task.slot { number } else { 0 };
        let mut mounts = service.revision_of(task).into_iter().flat_map(|revision| revision.task.data_mounts());
        mounts.any(|mount| mount.source_of(service.id, &service.spec, slot) == source)
    }
}
