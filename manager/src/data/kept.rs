//! Finds the data of removed services. Volumes and paths stay on their nodes when a service is
//! removed, and the nodes remember them. So a new service with the same sources starts on the right
//! copy, also if several nodes have one.

use std::collections::BTreeSet;

use skep_proto::model::data::image_volume_path;
use skep_proto::model::{DataKind, NodeId, Service, Slot, TaskSpec};

use super::DataView;
use crate::store::State;

/// Returns the sources that tie tasks to their nodes, with their placeholders.
fn source_names(task: &TaskSpec) -> Vec<String> {
    let is_per_slot = task.has_slot_data();
    let mounts = task.data_mounts().filter(|mount| if is_per_slot { mount.is_per_slot } else { mount.is_written });
    mounts.map(|mount| mount.source).collect()
}

/// Returns whether a name means the same source in all services.
fn is_same_in_all_services(name: &str) -> bool {
    !name.contains(".Service.")
}

/// Looks up the data that removed services have left on the nodes.
#[derive(Debug)]
pub struct KeptVolumeIndex<'a>(&'a State);

impl<'a> KeptVolumeIndex<'a> {
    /// Returns the index of a state.
    #[must_use]
    pub fn new(state: &'a State) -> Self {
        Self(state)
    }

    /// Returns the node on which a removed service has left the data for a slot of this service.
    pub fn node_of(&mut self, service: &Service, slot: u32) -> Option<NodeId> {
        DataView::of(self.0, service, service.current()).kept_node(slot)
    }
}

impl DataView<'_> {
    /// Returns the node on which a removed service has left the data for a slot.
    pub(super) fn kept_node(&self, slot: u32) -> Option<NodeId> {
        let names = source_names(self.task);
        names.iter().find_map(|name| self.node_that_keeps(name, slot)).map(|(_, node)| node)
    }

    /// Returns the node on which a removed service has left a source that may still exist. A service
    /// with the same name comes first, and then the newest record. The flag says whether the name is
    /// the same.
    pub(super) fn node_that_keeps(&self, name: &str, slot: u32) -> Option<(bool, NodeId)> {
        let own_name = self.spec.name.folded();
        let mut found = Vec::new();
        for node in self.state.nodes_that_keep(name).filter_map(|id| self.state.node(id)) {
            let is_gone = matches!(node.description.data.kind(name), Some(DataKind::Missing | DataKind::Old));
            for kept in node.status.kept_volumes.iter().filter(|_| !is_gone) {
                let is_own = kept.service == own_name;
                let has_source = kept.names.iter().any(|other| other == name) && kept.slots.contains(&slot);
                if has_source && (is_own || is_same_in_all_services(name)) {
                    found.push((is_own, kept.version, node.id));
                }
            }
        }
        found.into_iter().max().map(|(is_own, _, node)| (is_own, node))
    }
}

impl State {
    /// Returns the node and the slot of each unfinished task of a removed service that wrote to this
    /// service's data. Such a task may still write to it.
    #[must_use]
    pub fn slots_of_predecessors(&self, service: &Service) -> BTreeSet<(NodeId, Slot)> {
        if self.removed_services().next().is_none() {
            return BTreeSet::new();
        }
        let names = source_names(&service.spec.task);
        let has_image_volume =
            self.claims().of_service(&service.spec.name.folded()).any(|it| image_volume_path(&it.source).is_some());
        let is_predecessor = |other: &&Service| {
            let is_same = |name: &String| other.spec.name == service.spec.name || is_same_in_all_services(name);
            source_names(&other.spec.task).iter().any(|name| is_same(name) && names.contains(name))
                || (has_image_volume && other.spec.name == service.spec.name)
        };
        let tasks = self.removed_services().filter(is_predecessor).flat_map(|other| self.tasks_of(other.id));
        tasks.filter(|task| task.holds_resources()).filter_map(|task| Some((task.node?, task.slot))).collect()
    }
}
