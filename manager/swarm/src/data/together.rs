//! Keeps tasks on one node before a claim does: the replicas of a new service with one volume, and the single
//! replicas that share a cache. The first task that gets a node decides for all.

use std::collections::BTreeSet;

use skep_proto::model::settings::ONE_COPY_LABEL;
use skep_proto::model::{DataMount, Mode, Node, NodeId, ServiceId, ServiceSpec};

use super::{DataNeed, DataNeeds, DataView};

/// Lets the replicas of a new service share their volumes. An existing service keeps its way.
pub fn choose_copies(spec: &mut ServiceSpec, live: Option<&ServiceSpec>) {
    let has_replicas = matches!(spec.mode, Mode::Replicated { replicas: 2.. });
    let is_due = has_replicas && spec.task.written_volumes().next().is_some();
    if live.map_or(is_due, |live| live.settings().keeps_one_copy()) {
        spec.labels.insert(ONE_COPY_LABEL.to_owned(), true.to_string());
    }
}

impl DataView<'_> {
    /// Returns the nodes that take tasks of this service, and on which these services have tasks.
    fn open_nodes_of(&self, services: &BTreeSet<ServiceId>) -> BTreeSet<NodeId> {
        let tasks = services.iter().flat_map(|id| self.state.tasks_of(*id)).filter(|task| task.holds_resources());
        let nodes = tasks.filter_map(|task| self.state.node(task.node?));
        nodes.filter(|node| self.is_open(node)).map(|node| node.id).collect()
    }

    /// Returns whether a node has the resources for the replicas that it does not have yet.
    fn has_room_for_all(&self, node: &Node, replicas: u32) -> bool {
        let usage = self.state.usage(node.id);
        let present = usage.by_service.get(&self.id).copied().unwrap_or(0);
        let missing = u64::from(replicas.saturating_sub(present));
        let free_cpus = node.description.resources.nano_cpus.saturating_sub(usage.nano_cpus);
        let free_memory = node.description.task_resources().memory_bytes.saturating_sub(usage.memory_bytes);
        let each = &self.task.reservations;
        free_cpus >= each.nano_cpus.saturating_mul(missing) && free_memory >= each.memory_bytes.saturating_mul(missing)
    }

    /// Returns the nodes on which all replicas can share a volume that has no files yet. Without any, they spread.
    pub(super) fn nodes_for_one_copy(&self, mount: &DataMount, source: &str) -> BTreeSet<NodeId> {
        let is_wanted = self.spec.settings().keeps_one_copy() && mount.is_written;
        if !is_wanted || !self.stays_together(mount, source) || self.is_filled(source) {
            return BTreeSet::new();
        }
        let Mode::Replicated { replicas } = self.spec.mode else { return BTreeSet::new() };
        let used = self.open_nodes_of(&[self.id].into());
        let mut nodes = BTreeSet::new();
        for node in self.state.nodes() {
            let runs_elsewhere = used.iter().any(|id| *id != node.id);
            if !runs_elsewhere && self.is_open(node) && self.has_room_for_all(node, replicas) {
                nodes.insert(node.id);
            }
        }
        nodes
    }

    /// Sends a single replica to the other users of its caches, unless its data or their absence forbids that.
    pub(super) fn join_cache_users(&self, all: &mut DataNeeds) {
        if !self.spec.mode.is_single() {
            return;
        }
        let caches = self.task.data_targets().filter(|(mount, target)| self.is_cache_mount(mount, target));
        for source in caches.map(|(mount, _)| mount.source) {
            let others: BTreeSet<ServiceId> = self.partners(&source).map(|other| other.id).collect();
            let mut nodes = self.open_nodes_of(&others);
            nodes.retain(|id| self.meets(all, *id));
            if nodes.is_empty() {
                all.undecided.extend(others);
            } else {
                all.needs.push(DataNeed::on(source, nodes));
            }
        }
    }
}
