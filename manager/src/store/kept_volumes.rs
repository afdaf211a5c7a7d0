//! Finds the data of removed services. Volumes stay on their nodes when a service is removed, and the
//! nodes remember them. So a new service with the same volumes can start where the data is.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{KeptVolumes, NodeId, Service, Slot, Task, TaskState};

use super::fit::prefers_last_node;
use super::state::State;

/// Maximum number of volume names in one record. One common name is enough to match a new service.
const NAMES_MAX: usize = 4;

/// Returns the names of the volumes that tie the service's tasks to their nodes. The names are
/// templates if each slot has its own volumes.
fn volume_names(service: &Service) -> Vec<&str> {
    let task = &service.spec.task;
    if task.has_slot_volumes() { task.slot_volumes().collect() } else { task.written_volumes().collect() }
}

/// Returns whether a volume name means the same volume in all services.
fn is_same_in_all_services(name: &str) -> bool {
    !name.contains(".Service.")
}

impl State {
    /// Returns the record that each node must keep when this service is removed.
    pub(super) fn volumes_to_keep(&self, service: &Service) -> BTreeMap<NodeId, KeptVolumes> {
        let status = &service.placement_status;
        let slots: Vec<(u32, NodeId)> = if service.spec.task.has_slot_volumes() {
            let node = |slot: &u32| Some((*slot, self.volume_node(service, Slot::Replica(*slot))?));
            status.volume_nodes.keys().filter_map(node).collect()
        } else {
            // A service that was scaled down to one replica has not stored its node yet.
            let runs = |task: &&Task| task.is_live() && task.status.state == TaskState::Running;
            let is_single = prefers_last_node(service, service.current());
            let running = is_single.then(|| self.tasks_of(service.id).find(runs)?.node).flatten();
            running.or(status.last_node).map(|node| (1, node)).into_iter().collect()
        };
        let names: Vec<String> = volume_names(service).into_iter().take(NAMES_MAX).map(str::to_owned).collect();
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

    /// Returns the nodes on which a removed service has left the volumes of this service, by slot
    /// number. A removed service with the same name comes first. Another name counts only if no other
    /// service uses the volumes now, because two services should not be drawn to the same data.
    #[must_use]
    pub fn nodes_with_kept_volumes(&self, service: &Service) -> BTreeMap<u32, NodeId> {
        if !service.spec.task.has_slot_volumes() && !prefers_last_node(service, service.current()) {
            return BTreeMap::new();
        }
        let (own_name, names) = (service.spec.name.folded(), volume_names(service));
        let matches = |kept: &KeptVolumes| {
            let is_same = |name: &String| kept.service == own_name || is_same_in_all_services(name);
            kept.names.iter().any(|name| names.contains(&name.as_str()) && is_same(name))
        };
        let all = self.nodes().flat_map(|node| node.status.kept_volumes.iter().map(|kept| (kept, node.id)));
        let mut found: Vec<(&KeptVolumes, NodeId)> = all.filter(|(kept, _)| matches(kept)).collect();
        found.sort_by_key(|(kept, _)| (kept.service == own_name, kept.version));
        let is_rival = |other: &Service| other.id != service.id && !other.removing && shares_volumes(other, &names);
        let owner = found.last().map(|(kept, _)| &kept.service);
        let owner = owner.filter(|owner| **owner == own_name || !self.services().any(|other| is_rival(other)));
        // A newer record for a slot replaces an older one.
        let records = found.iter().filter(|(kept, _)| Some(&kept.service) == owner);
        records.flat_map(|(kept, node)| kept.slots.iter().map(|slot| (*slot, *node))).collect()
    }

    /// Returns the node and the slot of each unfinished task of a removed service that had this
    /// service's name or volumes. Such a task may still write to the volumes of its slot.
    #[must_use]
    pub fn slots_of_predecessors(&self, service: &Service) -> BTreeSet<(NodeId, Slot)> {
        let names = volume_names(service);
        let is_predecessor = |other: &&Service| other.spec.name == service.spec.name || shares_volumes(other, &names);
        let tasks = self.removed_services().filter(is_predecessor).flat_map(|other| self.tasks_of(other.id));
        tasks.filter(|task| task.holds_resources()).filter_map(|task| Some((task.node?, task.slot))).collect()
    }

    /// Returns the services that are being removed, and still have tasks.
    pub fn removed_services(&self) -> impl Iterator<Item = &Service> {
        self.removing.iter().filter_map(|id| self.service(*id)).map(AsRef::as_ref)
    }
}

fn shares_volumes(service: &Service, names: &[&str]) -> bool {
    volume_names(service).into_iter().any(|name| is_same_in_all_services(name) && names.contains(&name))
}
