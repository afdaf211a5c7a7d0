//! Checks the stored state after each applied entry, and compares it with earlier states.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::store::{ChangedObjects, State};
use skep_proto::model::{FeatureLevel, NodeId, ServiceId, TaskId};

use super::super::scenarios::Scenarios;
use super::super::time::Micros;
use super::{containers, networks, nodes, placement, secrets, stacks, tasks, updates};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    /// Name of the invariant.
    pub(crate) invariant: &'static str,
    /// What was wrong.
    pub(crate) details: String,
}

/// The result of a check.
pub(crate) type Verdict = Result<(), Violation>;

/// Returns a violation of this invariant.
pub(crate) fn violated<T>(invariant: &'static str, details: String) -> Result<T, Violation> {
    Err(Violation { invariant, details })
}

/// The information about earlier states that the invariants need.
#[derive(Debug, Default)]
pub(crate) struct InvariantChecker {
    pub(crate) now: Micros,
    pub(super) tasks: BTreeMap<TaskId, tasks::SeenTask>,
    pub(super) service_tasks: BTreeMap<ServiceId, BTreeSet<TaskId>>,
    pub(super) removed_tasks: BTreeSet<TaskId>,
    /// Tasks that are allowed to run at the same time as another task of their slot.
    pub(super) allowed_extras: BTreeSet<TaskId>,
    /// Time at which each node was last seen down, drained or removed.
    pub(super) unavailable_at: BTreeMap<NodeId, Micros>,
    pub(super) start_first_at: BTreeMap<ServiceId, Micros>,
    /// The slots of each service that an update has stopped.
    pub(super) updates: BTreeMap<ServiceId, updates::StoppedSlots>,
    pub(crate) jobs: super::jobs::JobChecker,
    pub(crate) rollouts: super::rollouts::RolloutChecker,
    pub(crate) networks: networks::NetworkChecker,
    pub(super) stacks: stacks::StackChecker,
    pub(super) volumes: placement::VolumeChecker,
    pub(crate) data: super::DataChecker,
    pub(super) recoveries: super::restores::RecoveryChecker,
    /// The tasks of a restored backup. Their nodes may be ahead of the stored state, or run them again.
    pub(crate) restored_tasks: BTreeSet<TaskId>,
    pub(crate) scenarios: Scenarios,
    /// The highest feature level that was seen.
    pub(super) feature_level: FeatureLevel,
    /// Index of the Raft entry that raised the cluster to the newest feature level.
    pub(super) newest_level_since: Option<u64>,
    /// The last start of each task.
    pub(crate) starts: BTreeMap<TaskId, containers::TaskStart>,
}

impl InvariantChecker {
    /// Checks the objects that a Raft entry has changed. Returns the tasks that their nodes have
    /// just reported as ended.
    pub(crate) fn check_entry(&mut self, state: &State, changes: &ChangedObjects) -> Result<Vec<TaskId>, Violation> {
        tasks::invariant_task_count_is_bounded(state)?;
        self.invariant_feature_level_never_falls(state)?;
        self.record_unavailable_nodes(state, changes);
        self.data.record_entry(state);
        self.recoveries.check(state, &mut self.scenarios)?;
        let mut ended = Vec::new();
        let mut nodes = BTreeSet::new();
        let mut services = changes.services.clone();
        if changes.all {
            services.extend(state.services().map(|service| service.id).chain(self.service_tasks.keys().copied()));
        }
        for service in services {
            state.service(service).into_iter().for_each(|service| self.volumes.record_service(service));
            self.check_service(state, service, &mut nodes, &mut ended)?;
        }
        if !changes.objects.is_empty() || changes.all {
            self.networks.invariant_networks_share_no_identifier_or_subnet(state)?;
            state.services().try_for_each(|service| secrets::invariant_used_file_is_never_removed(state, service))?;
        }
        self.stacks.check(state, &mut self.scenarios)?;
        if !changes.traffic.is_empty() || changes.all {
            networks::invariant_address_belongs_to_one_living_task(state)?;
        }
        nodes::invariant_published_ports_are_unique(state, changes)?;
        for node in nodes {
            nodes::invariant_reservations_are_never_overcommitted(state, node)?;
            nodes::invariant_host_port_is_used_once_per_node(state, node)?;
            nodes::invariant_node_usage_matches_its_tasks(state, node)?;
        }
        ended.retain(|task| !self.restored_tasks.contains(task));
        Ok(ended)
    }

    /// Notes the tasks and the lost nodes of a restored state, which no entry announces.
    pub(crate) fn begin_with(&mut self, state: &State) {
        self.restored_tasks = state.tasks().map(|task| task.id).collect();
        let lost = state.nodes().filter(|node| node.must_evict_tasks());
        self.unavailable_at = lost.map(|node| (node.id, self.now)).collect();
    }

    fn record_unavailable_nodes(&mut self, state: &State, changes: &ChangedObjects) {
        for id in changes.nodes.iter().filter(|id| state.node(**id).is_none_or(|node| node.must_evict_tasks())) {
            self.unavailable_at.insert(*id, self.now);
        }
    }
}
