//! The leader's list of one-off containers. An entry lets a node fetch what the container needs.

use std::sync::Arc;

use skep_proto::model::{NodeId, Service, Slot, TaskId};

use super::StoreView;

/// A container that runs one command with the current revision of a service.
#[derive(Clone, Debug)]
pub struct OneOff {
    /// The id under which its node runs it.
    pub id: TaskId,
    /// The service as it was at the request.
    pub service: Arc<Service>,
    /// The slot whose volumes it uses.
    pub slot: Slot,
    /// The node that runs it.
    pub node: NodeId,
    /// The only user who may open tunnels to the container. `None`: the node only fetches the images, for a later task.
    pub user: Option<String>,
}

/// Keeps a one-off container in the list until it is dropped.
#[derive(Debug)]
pub struct OneOffEntry(StoreView, TaskId);

impl Drop for OneOffEntry {
    fn drop(&mut self) {
        self.0.inner.leader_state.write().one_offs.remove(&self.1);
    }
}

impl StoreView {
    /// Adds a one-off container to the list.
    pub fn add_one_off(&self, one_off: OneOff) -> OneOffEntry {
        let entry = OneOffEntry(self.clone(), one_off.id);
        self.inner.leader_state.write().one_offs.insert(one_off.id, one_off);
        entry
    }

    /// Returns the one-off container with this id.
    pub fn one_off(&self, id: TaskId) -> Option<OneOff> {
        self.leader_state().one_offs.get(&id).cloned()
    }

    /// Returns the one-off container with this id, if it belongs to `node`.
    pub fn one_off_on(&self, node: NodeId, id: TaskId) -> Option<OneOff> {
        self.one_off(id).filter(|one_off| one_off.node == node)
    }
}
