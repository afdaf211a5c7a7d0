//! The leader's list of one-off containers. An entry lets a node fetch what the container needs.

use std::sync::Arc;

use skep_proto::model::{NodeId, Service, Slot, TaskId};

use super::StoreView;

/// A container that runs one command with the current revision of a service.
#[derive(Clone, Debug)]
pub(crate) struct OneOff {
    pub(crate) id: TaskId,
    /// The service as it was at the request.
    pub(crate) service: Arc<Service>,
    pub(crate) slot: Slot,
    pub(crate) node: NodeId,
    /// The only user who may open tunnels to the container.
    pub(crate) user: String,
}

/// Keeps a one-off container in the list until it is dropped.
pub(crate) struct OneOffEntry(StoreView, TaskId);

impl Drop for OneOffEntry {
    fn drop(&mut self) {
        self.0.inner.leader_state.write().one_offs.remove(&self.1);
    }
}

impl StoreView {
    /// Adds a one-off container to the list.
    pub(crate) fn add_one_off(&self, one_off: OneOff) -> OneOffEntry {
        let entry = OneOffEntry(self.clone(), one_off.id);
        self.inner.leader_state.write().one_offs.insert(one_off.id, one_off);
        entry
    }

    /// Returns the one-off container with this id.
    pub(crate) fn one_off(&self, id: TaskId) -> Option<OneOff> {
        self.leader_state().one_offs.get(&id).cloned()
    }

    /// Returns the one-off container with this id, if it belongs to `node`.
    pub(crate) fn one_off_on(&self, node: NodeId, id: TaskId) -> Option<OneOff> {
        self.one_off(id).filter(|one_off| one_off.node == node)
    }
}
