//! Checks that the tasks which a move or a restore would stop can run on the node that gets their data,
//! and that the data fits there.

use std::collections::{BTreeMap, BTreeSet};

use crate::fit::NodeFit;
use skep_proto::model::{Node, NodeId, ServiceId, Slot, Task};
use skep_proto::pb::BackupJobKind;

use skep_manager_state::store::{LeaderState, State};

/// A node should keep this much space beside new data, and a tenth of its size.
const DISK_RESERVE_BYTES: u64 = 256 << 20;

/// The space that the nodes have reported, without the data that is on its way to them.
#[derive(Clone, Debug, Default)]
pub struct FreeDisks(pub BTreeMap<NodeId, u64>);

impl FreeDisks {
    /// Collects the free bytes that the nodes have reported.
    pub fn of(state: &State, leader_state: &LeaderState) -> Self {
        let reported =
            state.nodes().filter_map(|node| Some((node.id, leader_state.load.disk(node.id)?.available_bytes)));
        let mut disks = Self(reported.collect());
        for job in state.backup_jobs().filter(|it| it.kind() == BackupJobKind::Restore && !it.has_ended()) {
            disks.take(job.node_id(), job.total_bytes);
        }
        for it in state.volume_moves().filter(|it| !it.has_ended()) {
            disks.take(it.target, it.total_bytes);
        }
        disks
    }

    /// Counts data that a node is about to get.
    pub fn take(&mut self, node: NodeId, bytes: u64) {
        self.0.entry(node).and_modify(|free| *free = free.saturating_sub(bytes));
    }

    /// Returns the space that a node lacks for data of this size. A node without a report lacks none.
    pub fn shortage(&self, node: NodeId, bytes: u64) -> u64 {
        let needed = bytes.saturating_add(bytes / 10).saturating_add(DISK_RESERVE_BYTES);
        self.0.get(&node).map_or(0, |free| needed.saturating_sub(*free))
    }
}

/// Checks that the slots of these tasks fit on a node together, beside the tasks that it has.
/// `companions` are the services that use the same data. The affinities between them stay as they are.
///
/// # Errors
/// If a slot does not fit. The text is the reason.
pub fn check_room(
    state: &State,
    target: &Node,
    tasks: &[&Task],
    companions: &BTreeSet<ServiceId>,
) -> Result<(), String> {
    check_slots(state, target, &tasks.iter().map(|task| (task.service, task.slot)).collect(), companions)
}

/// Like [`check_room`], for slots.
///
/// # Errors
/// Like [`check_room`].
pub fn check_slots(
    state: &State,
    target: &Node,
    slots: &BTreeSet<(ServiceId, Slot)>,
    companions: &BTreeSet<ServiceId>,
) -> Result<(), String> {
    let host = &target.description.hostname;
    let total = target.description.task_resources();
    let mut used = state.usage(target.id).clone();
    for service in slots.iter().filter_map(|(id, _)| state.service(*id)) {
        let name = &service.spec.name;
        let revision = service.current();
        used.nano_cpus = used.nano_cpus.saturating_add(revision.task.reservations.nano_cpus);
        used.memory_bytes = used.memory_bytes.saturating_add(revision.task.reservations.memory_bytes);
        if used.nano_cpus > total.nano_cpus
            || used.memory_bytes > total.memory_bytes
            || state.room_for_units(target, revision, None) == 0
        {
            return Err(format!("node {host} has too few free resources for the reservations of service {name}"));
        }
        let replicas = used.by_service.entry(service.id).or_default();
        *replicas += 1;
        if let Some(max) = revision.task.placement.max_replicas_per_node.filter(|max| *replicas > *max) {
            return Err(format!(
                "node {host} has no room for another replica of service {name}, which allows {max} for each node; \
                 choose another node, or raise --replicas-max-per-node"
            ));
        }
        for port in State::host_ports(&revision.ports) {
            if used.host_ports.insert(port, 1).is_some_and(|users| users > 0) {
                return Err(format!("port {} of service {name} is in use on node {host}; choose another node", port.1));
            }
        }
        let rules = state.neighbors(service, &revision.task.placement);
        let mut foreign = rules.iter().filter(|it| it.service.is_none_or(|id| !companions.contains(&id)));
        if let Some(rule) = foreign.find(|it| !it.is_soft && !state.satisfies(target.id, it)) {
            return Err(format!("the affinity between the services {name} and {} excludes node {host}", rule.name));
        }
    }
    Ok(())
}
