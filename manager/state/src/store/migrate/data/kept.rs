//! The records that nodes get of the data of removed services.

use std::collections::BTreeMap;

use skep_proto::model::{DataKind, KeptVolumes, Mode, NodeId, Service, ServiceSpec, Slot, Task, TaskSpec, TaskState};

use super::EarlierView;
use super::binding::prefers_last_node;
use crate::store::migrate::OldRule;
use crate::store::state::State;

/// Maximum number of sources in one record. One common source is enough to match a new service.
const NAMES_MAX: usize = 4;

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

impl EarlierView<'_> {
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
        for node in self.state.nodes().filter(|node| !node.status.kept_volumes.is_empty()) {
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
    /// Returns the record that each node must keep when this service is removed.
    pub(in crate::store) fn volumes_to_keep(&self, service: &Service) -> BTreeMap<NodeId, KeptVolumes> {
        let (mut names, slots) = if !self.follows(OldRule::NoLocalData) {
            (source_names(&service.spec.task), self.homes(service))
        } else {
            self.homes_at_level_3(service)
        };
        names.truncate(NAMES_MAX);
        let mut records = BTreeMap::new();
        for (slot, node) in slots.into_iter().filter(|_| !names.is_empty()) {
            let record = records.entry(node).or_insert_with(|| KeptVolumes {
                service: service.spec.name.folded(),
                names: names.clone(),
                slots: Vec::new(),
                version: self.index,
            });
            record.slots.push(slot);
        }
        records
    }

    /// Returns the node of each slot that owns data.
    fn homes(&self, service: &Service) -> Vec<(u32, NodeId)> {
        // A service with several replicas has a home if it had only one before.
        let spec = ServiceSpec { mode: Mode::Replicated { replicas: 1 }, ..service.spec.clone() };
        let view = EarlierView::of_spec(self, service.id, &spec);
        if !spec.task.has_slot_data() {
            return view.only_home().map(|(node, _)| (1, node)).into_iter().collect();
        }
        let home = |slot: &u32| Some((*slot, view.home(Slot::Replica(*slot), None)?.0));
        service.placement_status.volume_nodes.keys().filter_map(home).collect()
    }

    /// Returns the volumes of a service and the node of each slot, by the rules of feature level 3.
    fn homes_at_level_3(&self, service: &Service) -> (Vec<String>, Vec<(u32, NodeId)>) {
        let (status, task) = (&service.placement_status, &service.spec.task);
        if task.has_slot_volumes() {
            let node = |slot: &u32| Some((*slot, self.earlier_data_node(service, Slot::Replica(*slot))?));
            let names = task.slot_volumes().map(str::to_owned).collect();
            return (names, status.volume_nodes.keys().filter_map(node).collect());
        }
        // A service that was scaled down to one replica has not stored its node yet.
        let runs = |task: &&Task| task.is_live() && task.status.state == TaskState::Running;
        let is_single = prefers_last_node(service, service.current());
        let running = is_single.then(|| self.tasks_of(service.id).find(runs)?.node).flatten();
        let names = task.written_volumes().map(str::to_owned).collect();
        (names, running.or(status.last_node).map(|node| (1, node)).into_iter().collect())
    }
}
