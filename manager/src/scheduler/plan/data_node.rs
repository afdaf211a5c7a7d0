//! Places a task that is not bound to a node, but prefers the node that has its data.

use std::collections::BTreeSet;

use skep_proto::model::{Availability, NodeId, NodeState, Service, Slot, Task};

use super::super::filter::TaskRequirements;
use super::super::volumes::{has_other_writer, last_node, slot_without_data, was_rejected_by};
use super::{BUSY_VOLUMES, OTHER_WRITER, PassBuilder, ROOM_SOON, Unplaced};
use crate::store::{KeptVolumeIndex, prefers_last_node};

const NO_CONTACT: &str = "waits for the node with its volumes to connect again, or to be marked as down";

impl PassBuilder<'_> {
    /// Places a task on the node that has its data, or lets it wait for that node. Returns `false` if
    /// the task needs another node. `busy` contains the slots that removed services still use.
    pub(super) fn place_at_data(
        &mut self,
        (service, need): (&Service, &TaskRequirements<'_>),
        task: &Task,
        busy: &BTreeSet<(NodeId, Slot)>,
        left: &mut Unplaced,
    ) -> bool {
        let state = self.state;
        let has_contact = |node: &NodeId| state.node(*node).is_some_and(|node| node.has_contact());
        if busy.iter().any(|(node, slot)| *slot == task.slot && has_contact(node)) {
            self.hold_room_at_kept_volumes(service, need, task);
            left.blocked.insert(None, BUSY_VOLUMES);
            return true;
        }
        if let Some(node) = self.node_with_kept_volumes(service, task) {
            let is_removed = |other: &Task| state.service(other.service).is_some_and(|it| it.removing);
            let frees_room = state.removed_services().next().is_some()
                && state.tasks_on(node).any(|other| other.holds_resources() && is_removed(other));
            let reason =
                if has_other_writer(state, task, node) { Some(OTHER_WRITER) } else { frees_room.then_some(ROOM_SOON) };
            return self.place_or_wait(need, task, (node, reason), left);
        }
        let last = prefers_last_node(service, need.revision).then(|| last_node(state, service, task)).flatten();
        last.is_some_and(|(node, is_stopping)| {
            self.place_or_wait(need, task, (node, is_stopping.then_some(OTHER_WRITER)), left)
        })
    }

    /// Keeps other services of this pass out of the room that a waiting task will need.
    pub(super) fn hold_room_at_kept_volumes(&mut self, service: &Service, need: &TaskRequirements<'_>, task: &Task) {
        let index = self.node_with_kept_volumes(service, task).and_then(|node| self.nodes.find(node));
        if let Some(index) = index.filter(|index| need.lacks_only_resources(&self.nodes, *index)) {
            self.nodes.hold(index, need);
        }
    }

    /// Returns the node on which a removed service has left the volumes of a task that has no data of
    /// its own yet.
    fn node_with_kept_volumes(&mut self, service: &Service, task: &Task) -> Option<NodeId> {
        let (state, slot) = (self.state, slot_without_data(self.state, service, task)?);
        let node = self.kept.get_or_insert_with(|| KeptVolumeIndex::new(state)).node_of(service, slot)?;
        (!was_rejected_by(state, task, node)).then_some(node)
    }

    /// Places a task on a node if it fits. Otherwise, lets it wait if the node has only just lost
    /// contact, or if the obstacle will end. `reason` describes such an obstacle.
    fn place_or_wait(
        &mut self,
        need: &TaskRequirements<'_>,
        task: &Task,
        (id, reason): (NodeId, Option<&'static str>),
        left: &mut Unplaced,
    ) -> bool {
        let (Some(node), Some(index)) = (self.state.node(id), self.nodes.find(id)) else { return false };
        let may_return = matches!(node.status.state, NodeState::Disconnected | NodeState::Unknown)
            && node.spec.availability == Availability::Active
            && need.revision.task.placement.allows(node);
        if may_return {
            left.blocked.insert(None, NO_CONTACT);
        } else if need.room(&self.nodes, index).is_ok() && !has_other_writer(self.state, task, id) {
            self.place(need, task, index);
        } else if let Some(reason) = reason.filter(|_| need.lacks_only_resources(&self.nodes, index)) {
            self.nodes.hold(index, need);
            left.blocked.insert(None, reason);
        } else {
            return false;
        }
        true
    }
}
