//! Binds a slot that owns data to a node.
//!
//! A claim decides if there is one (`tie.rs`). Until the leader has made it, the tasks of the slot show its node.

use std::time::Duration;

use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::{
    Availability, DataKind, DesiredState, Moment, Node, NodeId, NodeState, Revision, Service, Slot, Task, TaskId,
    TaskState,
};

use super::{DataTie, DataView, TieCause};
use skep_manager_state::store::State;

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
    let may_have_run = task.status.state >= TaskState::Assigned && !never_ran(task);
    if may_have_run { task.node } else { None }
}

/// Returns whether a task has a node, and must go on running there.
pub(super) fn is_placed(task: &Task) -> bool {
    task.is_live() && task.holds_resources()
}

/// Returns the first tie to data on a disk, with the node that has it or has had it last.
fn local_tie<'t, 'a>(ties: &'t [DataTie<'a>]) -> Option<(NodeId, &'t DataTie<'a>)> {
    for tie in ties {
        if let TieCause::Claim(claim) | TieCause::HandsOver(claim) = tie.cause
            && !claim.is_shared
        {
            let node = tie.nodes.first().copied().unwrap_or(claim.node);
            return Some((node, tie));
        }
    }
    None
}

/// The nodes to which data binds the slots of services.
#[ext(DataBindings)]
pub impl State {
    /// Returns the slot of a service with at most one replica.
    fn only_slot(&self, service: &Service) -> Slot {
        if let Some(staying) = self.tasks_of(service.id).find(|task| task.desired != DesiredState::Remove) {
            return staying.slot;
        }
        self.slots_by_data_age(service).first().copied().unwrap_or(Slot::Replica(1))
    }

    /// Like [`Self::only_slot`], also before a scale-down to one replica, which keeps the oldest copy.
    fn remaining_slot(&self, service: &Service) -> Slot {
        if !service.spec.mode.is_single()
            && let Some(oldest) = self.slots_by_data_age(service).first()
        {
            return *oldest;
        }
        self.only_slot(service)
    }

    /// Returns the node on which a waiting task must run because the data of its slot is there.
    fn volume_binding(&self, service: &Service, task: &Task) -> Option<VolumeBinding> {
        let view = DataView::of(self, service, service.revision_of(task)?);
        let ties = view.ties(task.slot);
        let is_replica = matches!(task.slot, Slot::Replica(_));
        if is_replica && let Some((node, tie)) = local_tie(&ties) {
            return Some(VolumeBinding { node, ends_at: view.end_of(tie, task.meta.created_at) });
        }
        let (node, _) = view.home(task.slot, task.replaces)?;
        Some(VolumeBinding { node, ends_at: view.gives_up_at(node, task.meta.created_at) })
    }

    /// Returns the only node on which a waiting task may run, or `None` if the task is not bound to
    /// a node.
    fn only_node(&self, service: &Service, task: &Task, now: Moment) -> Option<NodeId> {
        if task.node.is_some() {
            return task.node;
        }
        let binding = self.volume_binding(service, task)?;
        if binding.holds(now) { Some(binding.node) } else { None }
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
        let sources = self.unclaimed_sources(number, &ties);
        if sources.is_empty() {
            return None;
        }
        for node in self.possible_homes(slot, replaced, &sources) {
            let has_old_copy = sources.iter().any(|source| self.kind(node, source) == Some(DataKind::Old));
            if has_old_copy {
                continue;
            }
            if let Some(source) = sources.iter().find(|source| self.is_bound_by(source, slot, node)) {
                return Some((node, source.clone()));
            }
        }
        None
    }

    /// Returns the sources that a replica owns, and for which it has neither a claim nor a tie.
    fn unclaimed_sources(&self, number: u32, ties: &[DataTie<'_>]) -> Vec<String> {
        let mut sources = Vec::new();
        for mount in self.task.owned_mounts(self.spec.mode) {
            if !self.is_data(&mount) || self.own_claim(&mount, Slot::Replica(number)).is_some() {
                continue;
            }
            let source = mount.source_of(self.id, self.spec, number);
            let is_tied = ties.iter().any(|tie| tie.source == source);
            if !is_tied {
                sources.push(source);
            }
        }
        sources
    }

    /// Returns the nodes on which a slot may have left these sources, the most likely one first.
    fn possible_homes(&self, slot: Slot, replaced: Option<TaskId>, sources: &[String]) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        if let Some(last) = self.last_node(slot, replaced) {
            let is_removed = self.state.node(last).is_none();
            if is_removed {
                nodes.extend(sources.iter().find_map(|source| self.rejoined_node(source)));
            }
            nodes.push(last);
        }
        // `needs.rs` finds the data of a new single replica, because it may be on several nodes.
        if self.task.has_slot_data() {
            nodes.extend(sources.iter().find_map(|source| self.allowed_holder(source)));
        }
        nodes
    }

    /// Returns the home of a service that has at most one replica.
    #[must_use]
    pub(crate) fn only_home(&self) -> Option<(NodeId, String)> {
        if !self.spec.mode.is_single() {
            return None;
        }
        let service = self.state.service(self.id)?;
        self.home(self.state.remaining_slot(service), None)
    }

    /// Returns the node on which the last task of a slot may have used its data.
    fn last_node(&self, slot: Slot, replaced: Option<TaskId>) -> Option<NodeId> {
        let service = self.state.service(self.id)?;
        if let Some(previous) = self.previous_task(slot, replaced)
            && let Some(revision) = service.revision_of(previous)
            && is_tied_to_data(service, revision)
        {
            return used_node(previous);
        }
        self.state.recorded_node(service, slot)
    }

    /// Returns the replaced task if it has used a node, or else the last such task that stays in the slot.
    fn previous_task(&self, slot: Slot, replaced: Option<TaskId>) -> Option<&Task> {
        if let Some(task) = replaced.and_then(|id| self.state.task(id))
            && used_node(task).is_some()
        {
            return Some(task);
        }
        let stays = |task: &&Task| used_node(task).is_some() && task.desired != DesiredState::Remove;
        self.state.slot(self.id, slot).filter(stays).last()
    }

    /// Returns whether a source binds a slot to a node that the slot has used.
    fn is_bound_by(&self, source: &str, slot: Slot, node: NodeId) -> bool {
        if self.is_shared(source, Some(node)) {
            return false;
        }
        if self.kind(node, source) != Some(DataKind::Missing) {
            return true;
        }
        // The node's report on a new source can arrive after the end of the task.
        let has_used_it_there = |task: &Task| used_node(task) == Some(node) && self.is_mounted_by(task, source);
        self.state.slot(self.id, slot).any(has_used_it_there) && self.allowed_holder(source).is_none()
    }

    /// Returns the node that may be a removed node's machine: it has joined after the creation of the
    /// service, and has the source. Older nodes can only have an outdated copy.
    fn rejoined_node(&self, source: &str) -> Option<NodeId> {
        let created_at = self.state.service(self.id)?.meta.created_at;
        let holders = self.local_holders(source).filter_map(|node| self.state.node(node));
        let newest = holders.max_by_key(|node| node.meta.created_at)?;
        if newest.meta.created_at > created_at { Some(newest.id) } else { None }
    }

    /// Returns whether a task of any service mounts a source.
    pub fn is_mounted_by(&self, task: &Task, source: &str) -> bool {
        let Some(service) = self.state.service(task.service) else { return false };
        let Some(revision) = service.revision_of(task) else { return false };
        let slot = if let Slot::Replica(number) = task.slot { number } else { 0 };
        revision.task.data_mounts().any(|mount| mount.source_of(service.id, &service.spec, slot) == source)
    }

    /// Returns the time at which a task stops waiting for the data on a node. Returns `None` if the
    /// node is not away, or if the spec never lets a task start without its data.
    pub(super) fn gives_up_at(&self, node: NodeId, waits_since: Moment) -> Option<Moment> {
        let after = self.task.placement.volume_move_after?;
        let Some(node) = self.state.node(node) else { return Some(end_of_wait(waits_since, after)) };
        let away_since = self.away_since(node, after)?;
        Some(end_of_wait(away_since.max(waits_since), after))
    }

    /// Returns the time since which a node is away for a task that waits `move_after` for its data.
    fn away_since(&self, node: &Node, move_after: Duration) -> Option<Moment> {
        let status = &node.status;
        if skep_proto::model::reboot::RebootMark::is_away(&node.spec) {
            return None;
        }
        if status.state == NodeState::Down {
            return Some(status.since.min(status.drained_since.unwrap_or(status.since)));
        }
        if status.drained_since.is_some() {
            return status.drained_since;
        }
        let is_closed = match node.spec.availability {
            Availability::Active => false,
            Availability::Pause => move_after.is_zero() && !self.task.has_slot_data(),
            Availability::Drain => true,
        };
        // The time of a label change is not stored. The node's last change is never earlier, so the
        // task never gives up its data too soon.
        if is_closed || !self.task.placement.allows(node) { Some(node.meta.updated_at) } else { None }
    }
}
