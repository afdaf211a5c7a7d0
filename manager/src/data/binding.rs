//! Binds a slot that owns data to a node.
//!
//! A claim decides if there is one (`tie.rs`). Until the leader has made it, the tasks of the slot show its node.

use std::time::Duration;

use skep_proto::model::{
    Availability, DataKind, DataMount, DesiredState, Moment, NodeId, NodeState, Revision, Service, Slot, Task, TaskId,
    TaskState,
};

use super::{DataTie, DataView, TieCause};
use crate::store::State;

/// Binds a task to the node that stores the data of the task's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeBinding {
    /// The node.
    pub node: NodeId,
    /// After this time, the task may start on another node, without its data.
    pub ends_at: Option<Moment>,
}

impl VolumeBinding {
    /// Returns whether the task must still wait for the node.
    #[must_use]
    pub fn holds(self, now: Moment) -> bool {
        self.ends_at.is_none_or(|end| end > now)
    }
}

/// Returns whether the slots of a revision own data.
#[must_use]
pub fn is_tied_to_data(service: &Service, revision: &Revision) -> bool {
    revision.task.owned_mounts(service.spec.mode).next().is_some()
}

/// Returns the end of a wait for data. A wait of no length is over even if the clock has gone back.
pub(super) fn end_of_wait(since: Moment, length: Duration) -> Moment {
    if length.is_zero() { Moment(0) } else { since + length }
}

/// Returns whether a node has rejected a task before its start, so that the task wrote nothing.
fn never_ran(task: &Task) -> bool {
    task.status.state == TaskState::Rejected && task.status.running_since.is_none()
}

/// Returns the node on which a task may have written data.
pub(super) fn used_node(task: &Task) -> Option<NodeId> {
    task.node.filter(|_| task.status.state >= TaskState::Assigned && !never_ran(task))
}

/// Returns the first tie to data on a disk, with the node that has it or has had it last.
fn local_tie<'t, 'a>(ties: &'t [DataTie<'a>]) -> Option<(NodeId, &'t DataTie<'a>)> {
    ties.iter().find_map(|tie| match tie.cause {
        TieCause::Claim(claim) | TieCause::HandsOver(claim) if !claim.is_shared => {
            Some((tie.nodes.first().copied().unwrap_or(claim.node), tie))
        }
        _ => None,
    })
}

impl State {
    /// Returns the slot of a service with at most one replica.
    #[must_use]
    pub(crate) fn only_slot(&self, service: &Service) -> Slot {
        let stays = |task: &&Task| task.desired != DesiredState::Remove;
        let occupied = self.tasks_of(service.id).find(stays).map(|task| task.slot);
        occupied.or_else(|| self.slots_by_data_age(service).first().copied()).unwrap_or(Slot::Replica(1))
    }

    /// Like [`Self::only_slot`], also before a scale-down to one replica, which keeps the oldest copy.
    pub(super) fn remaining_slot(&self, service: &Service) -> Slot {
        let oldest =
            if service.spec.mode.is_single() { None } else { self.slots_by_data_age(service).first().copied() };
        oldest.unwrap_or_else(|| self.only_slot(service))
    }

    /// Returns the node on which a waiting task must run because the data of its slot is there.
    #[must_use]
    pub fn volume_binding(&self, service: &Service, task: &Task) -> Option<VolumeBinding> {
        let view = DataView::of(self, service, service.revision_of(task)?);
        let ties = view.ties(task.slot);
        if let Some((node, tie)) = local_tie(&ties).filter(|_| matches!(task.slot, Slot::Replica(_))) {
            return Some(VolumeBinding { node, ends_at: view.end_of(tie, task.meta.created_at) });
        }
        let (node, _) = view.home(task.slot, task.replaces)?;
        Some(VolumeBinding { node, ends_at: view.gives_up_at(node, task.meta.created_at) })
    }

    /// Returns the only node on which a waiting task may run, or `None` if the task is not bound to
    /// a node.
    #[must_use]
    pub(crate) fn only_node(&self, service: &Service, task: &Task, now: Moment) -> Option<NodeId> {
        let bound = || self.volume_binding(service, task).filter(|binding| binding.holds(now));
        task.node.or_else(|| bound().map(|binding| binding.node))
    }
}

impl DataView<'_> {
    /// Returns the node to which a slot is bound, and one source that binds it. `replaced` is the
    /// task that the slot's next task replaces.
    #[must_use]
    pub fn home(&self, slot: Slot, replaced: Option<TaskId>) -> Option<(NodeId, String)> {
        let Slot::Replica(number) = slot else { return None };
        let ties = self.ties(slot);
        if let Some((node, tie)) = local_tie(&ties) {
            return Some((node, tie.source.clone()));
        }
        let is_unclaimed_data = |mount: &DataMount| {
            self.data_targets().any(|(it, _)| it == *mount) && self.own_claim(mount, slot).is_none()
        };
        let owned = self.task.owned_mounts(self.spec.mode).filter(is_unclaimed_data);
        let mut sources: Vec<String> = owned.map(|mount| mount.source_of(self.id, self.spec, number)).collect();
        sources.retain(|source| ties.iter().all(|tie| tie.source != *source));
        if sources.is_empty() {
            return None;
        }
        let mut nodes = Vec::from_iter(self.last_node(slot, replaced));
        if nodes.first().is_some_and(|node| self.state.node(*node).is_none()) {
            nodes.splice(..0, sources.iter().find_map(|source| self.rejoined_node(source)));
        }
        // `needs.rs` finds the data of a new single replica, because it may be on several nodes.
        if self.task.has_slot_data() {
            nodes.extend(sources.iter().find_map(|source| self.local_holders(source).find(|node| self.allows(*node))));
        }
        nodes.into_iter().find_map(|node| {
            let is_old = sources.iter().any(|source| self.kind(node, source) == Some(DataKind::Old));
            let source = sources.iter().find(|source| !is_old && self.is_bound_by(source, slot, node))?;
            Some((node, source.clone()))
        })
    }

    /// Returns the home of a service that has at most one replica.
    #[must_use]
    pub(crate) fn only_home(&self) -> Option<(NodeId, String)> {
        let service = self.state.service(self.id).filter(|_| self.spec.mode.is_single())?;
        self.home(self.state.remaining_slot(service), None)
    }

    /// Returns the node on which the last task of a slot may have used its data.
    fn last_node(&self, slot: Slot, replaced: Option<TaskId>) -> Option<NodeId> {
        let service = self.state.service(self.id)?;
        let has_data = |task: &&Task| service.revision_of(task).is_some_and(|it| is_tied_to_data(service, it));
        let stays = |task: &&Task| used_node(task).is_some() && task.desired != DesiredState::Remove;
        let replaced = replaced.and_then(|id| self.state.task(id)).filter(|task| used_node(task).is_some());
        let previous = replaced.or_else(|| self.state.slot(service.id, slot).filter(stays).last());
        previous.filter(has_data).and_then(used_node).or_else(|| self.state.recorded_node(service, slot))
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
    pub(crate) fn is_mounted_by(&self, task: &Task, source: &str) -> bool {
        let Some(service) = self.state.service(task.service) else { return false };
        let slot = if let Slot::Replica(number) = task.slot { number } else { 0 };
        let mut mounts = service.revision_of(task).into_iter().flat_map(|revision| revision.task.data_mounts());
        mounts.any(|mount| mount.source_of(service.id, &service.spec, slot) == source)
    }

    /// Returns the time at which a task stops waiting for the data on a node. Returns `None` if the
    /// node is not away, or if the spec never lets a task start without its data.
    pub(super) fn gives_up_at(&self, node: NodeId, waits_since: Moment) -> Option<Moment> {
        let after = self.task.placement.volume_move_after?;
        let Some(node) = self.state.node(node) else { return Some(end_of_wait(waits_since, after)) };
        let down_since = (node.status.state == NodeState::Down).then_some(node.status.since);
        let is_closed = match node.spec.availability {
            Availability::Active => false,
            Availability::Pause => after.is_zero() && !self.task.has_slot_data(),
            Availability::Drain => true,
        };
        // The time of a label change is not stored. The node's last change is never earlier, so the
        // task never gives up its data too soon.
        let changed_at = (is_closed || !self.task.placement.allows(node)).then_some(node.meta.updated_at);
        let away_since = down_since.into_iter().chain(node.status.drained_since).min().or(changed_at)?;
        Some(end_of_wait(away_since.max(waits_since), after))
    }
}
