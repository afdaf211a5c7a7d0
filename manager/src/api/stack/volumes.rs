//! Keeps the slots of a service with their volumes when a stack removes the service and creates it
//! again, for example in the rollback of a deploy that has pruned it.
//!
//! A service knows which node has the volumes of each slot. A revision that removes the service
//! stores these nodes. A later revision that creates the service copies them to the new service.

use skep_proto::model::stack::stack_of;
use skep_proto::model::{Service, ServiceSpec, Slot, Task};
use skep_proto::pb;

use super::draft::{StackDraft, services_of};
use crate::store::State;

impl StackDraft<'_> {
    /// Returns the volume nodes of the services that this draft removes or replaces.
    pub(super) fn removed_volumes(&self) -> Vec<pb::ServiceVolumes> {
        let is_removed = |key: &str, live: &Service| self.wanted.get(key).is_none_or(|(id, _)| *id != live.id);
        let removed = self.live.iter().filter(|(key, live)| is_removed(key, live));
        removed.filter_map(|(_, live)| volumes_of(self.state, live)).collect()
    }

    /// Returns the known volume nodes of the services that this draft creates. `removed` is the
    /// result of [`Self::removed_volumes`].
    pub(super) fn restored_volumes(&self, removed: &[pb::ServiceVolumes]) -> Vec<pb::ServiceVolumes> {
        let revisions = self.history().map_or(&[][..], |stack| &stack.revisions);
        let known = || removed.iter().chain(revisions.iter().rev().flat_map(|revision| &revision.removed_volumes));
        let created = self.wanted.values().filter(|(id, _)| self.state.service(*id).is_none());
        let named = created.filter_map(|(_, spec)| known().find(|volumes| volumes.service == spec.name.as_str()));
        named.cloned().collect()
    }

    /// Lets each new service wait while a task of its predecessor may still use its volumes.
    pub(super) fn wait_for_predecessors(&mut self) {
        for (key, (id, spec)) in &self.wanted {
            let live = self.live.get(key);
            let is_new = live.is_none_or(|live| live.id != *id || self.state.is_held_by_stack(live));
            let is_replaced = live.is_some_and(|live| live.id != *id) && spec.task.has_slot_volumes();
            let is_listed = || self.rollout.waiting.iter().any(|waiting| waiting.id == id.to_bytes());
            if is_new && (is_replaced || has_running_predecessor(self.state, spec)) && !is_listed() {
                self.rollout.watched.push(id.to_bytes());
                self.rollout.waiting.push(pb::WaitingService { id: id.to_bytes(), dependencies: Vec::new() });
            }
        }
    }
}

/// Returns whether the service has per-slot volumes, and a removed service with the same name still
/// has a task. Two programs could then write to one volume. A task on a lost node does not count,
/// because that node cannot start the new task either.
pub(super) fn has_running_predecessor(state: &State, spec: &ServiceSpec) -> bool {
    let Some(stack) = stack_of(&spec.labels).filter(|_| spec.task.has_slot_volumes()) else { return false };
    let is_on_live_node =
        |task: &Task| task.node.and_then(|node| state.node(node)).is_some_and(|node| node.has_contact());
    let removed = services_of(state, stack).filter(|other| other.removing && other.spec.name == spec.name);
    removed.flat_map(|other| state.tasks_of(other.id)).any(|task| task.holds_resources() && is_on_live_node(task))
}

fn volumes_of(state: &State, service: &Service) -> Option<pb::ServiceVolumes> {
    let mut nodes = pb::PlacementStatus::from(&service.placement_status).volume_nodes;
    nodes.retain(|found| state.volume_node(service, Slot::Replica(found.slot)).is_some());
    (!nodes.is_empty()).then(|| pb::ServiceVolumes { service: service.spec.name.to_string(), nodes })
}
