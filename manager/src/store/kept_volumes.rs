//! Finds the data of removed services. Volumes stay on their nodes when a service is removed, and the
//! nodes remember them. So a new service with the same volumes can start where the data is.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{KeptVolumes, NodeId, Service, ServiceId, Slot, Task, TaskState};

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

/// The kept volumes of all nodes, for fast lookups in one state.
#[derive(Debug)]
pub struct KeptVolumeIndex<'a> {
    state: &'a State,
    by_name: BTreeMap<&'a str, Vec<(&'a KeptVolumes, NodeId)>>,
    /// The results for the services that were looked up, by slot number.
    found: BTreeMap<ServiceId, BTreeMap<u32, NodeId>>,
}

impl<'a> KeptVolumeIndex<'a> {
    /// Reads the records of all nodes.
    #[must_use]
    pub fn new(state: &'a State) -> Self {
        let mut by_name: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for node in state.nodes() {
            for kept in &node.status.kept_volumes {
                kept.names.iter().for_each(|name| by_name.entry(name).or_default().push((kept, node.id)));
            }
        }
        Self { state, by_name, found: BTreeMap::new() }
    }

    /// Returns the node on which a removed service has left the volumes for a slot of this service.
    pub fn node_of(&mut self, service: &Service, slot: u32) -> Option<NodeId> {
        if !self.found.contains_key(&service.id) {
            self.found.insert(service.id, self.search(service));
        }
        self.found.get(&service.id)?.get(&slot).copied()
    }

    /// Prefers a removed service with the same name. Another name counts only if no other service uses
    /// the volumes now, because two services should not both start on the same data.
    fn search(&self, service: &Service) -> BTreeMap<u32, NodeId> {
        let (own_name, names) = (service.spec.name.folded(), volume_names(service));
        let mut found = Vec::new();
        for name in &names {
            let records = self.by_name.get(name).into_iter().flatten();
            found.extend(records.filter(|(kept, _)| kept.service == own_name || is_same_in_all_services(name)));
        }
        found.sort_by_key(|(kept, _): &(&KeptVolumes, NodeId)| (kept.service == own_name, kept.version));
        let is_rival = |other: &Service| other.id != service.id && !other.removing && shares_volumes(other, &names);
        let owner = found.last().map(|(kept, _)| &kept.service);
        let owner = owner.filter(|owner| **owner == own_name || !self.state.services().any(|other| is_rival(other)));
        // A newer record for a slot replaces an older one.
        let records = found.iter().filter(|(kept, _)| Some(&kept.service) == owner);
        records.flat_map(|(kept, node)| kept.slots.iter().map(|slot| (*slot, *node))).collect()
    }
}

impl State {
    /// Returns the record that each node must keep when this service is removed.
    pub(super) fn volumes_to_keep(&self, service: &Service) -> BTreeMap<NodeId, KeptVolumes> {
        let status = &service.placement_status;
        let slots: Vec<(u32, NodeId)> = if service.spec.task.has_slot_volumes() {
            let node = |slot: &u32| Some((*slot, self.data_node(service, Slot::Replica(*slot))?));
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
