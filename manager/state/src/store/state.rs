//! The state of the cluster, and the functions that read it. `edit.rs` changes the state and
//! updates the indexes, and `apply.rs` checks the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::model::{
    ApiToken, ApiTokenId, Cluster, FeatureLevel, Node, NodeId, Object, ObjectId, ObjectKind, PortConfig, Protocol,
    PublishMode, Service, ServiceId, Slot, Task, TaskId, TaskState,
};

use super::audit::AuditLog;
use super::certificates::CertificateTable;
use super::claims::ClaimTable;
use super::data_index::DataIndex;
use super::freeze::FrozenState;
use super::index::{self, IDLE, NodeCapacity, NodeEntry, NodeUsage, ServiceEntry};
use super::job_index::JobIndex;
use super::network_index::NetworkIndex;
use super::object_table::ObjectTable;
use super::rule::notify::NotifyRecord;
use super::task_table::{Handle, TaskTable};

/// Maps lower-case service names to ids. A hash map does not break determinism here, because no
/// code depends on its iteration order. A `BTreeMap` would be slower: if 100,000 names share a
/// prefix, each comparison during a lookup reads dozens of characters.
#[expect(clippy::disallowed_types, reason = "no code iterates over it")]
pub(super) type Names = std::collections::HashMap<String, ServiceId>;

/// The replicated state of the cluster, and the indexes that are needed for decisions. Only
/// [`State::apply`] changes the state.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(super) index: u64,
    /// The index of the last entry that has raised the feature level in this process, or 0. It is not stored.
    pub(crate) risen_at: u64,
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) nodes: BTreeMap<NodeId, NodeEntry>,
    pub(super) services: BTreeMap<ServiceId, ServiceEntry>,
    pub(super) tasks: TaskTable,
    pub(super) objects: ObjectTable,
    /// The certificates of routes.
    pub certificates: Arc<CertificateTable>,
    pub(super) api_tokens: BTreeMap<ApiTokenId, Arc<ApiToken>>,
    /// The tokens that are rules for logins.
    pub(super) login_rules: BTreeMap<ApiTokenId, Arc<skep_proto::pb::StoredLoginRule>>,
    pub(super) audit: AuditLog,
    /// The webhook, and what it has been told.
    pub notify: NotifyRecord,
    pub(super) pauses: super::pauses::PauseTable,
    pub(super) followers: super::rule::followers::FollowerTable,
    pub(super) releases: super::releases::ReleaseTable,
    pub(super) former: super::former::FormerTable,
    pub(super) networks: NetworkIndex,
    pub(super) backups: super::backup_table::BackupTable,
    pub(super) data: DataIndex,
    /// Which slot has used which copy of data.
    pub claims: ClaimTable,
    /// Lower-case names of services that are not being removed.
    pub(super) names: Names,
    /// Ingress ports of services that are not being removed. Each port belongs to one service.
    /// While a transaction swaps ports between two services, a port can briefly belong to both.
    pub(super) ports: BTreeSet<(Protocol, u16, ServiceId)>,
    /// Host-mode ports that have a fixed number. Services that are being removed are not included.
    pub(super) host_ports: BTreeSet<(Protocol, u16, ServiceId)>,
    /// The services that have a route and are not being removed.
    pub routed: BTreeSet<ServiceId>,
    /// Global services. They are marked as changed whenever a node is added or changes.
    pub(super) globals: BTreeSet<ServiceId>,
    /// The services that are being removed.
    pub(super) removing: BTreeSet<ServiceId>,
    /// The nodes that are managers.
    pub(super) managers: BTreeSet<NodeId>,
    /// The nodes that are being promoted or demoted.
    pub(super) changing_roles: BTreeSet<NodeId>,
    /// The nodes that are the target of a move that is not settled.
    pub(super) move_targets: BTreeSet<NodeId>,
    /// The nodes that accept no tasks, including removed nodes that still have tasks.
    pub(super) unavailable: BTreeSet<NodeId>,
    /// Pairs of lower-case stack name and service id, for each service that belongs to a stack.
    pub(super) stack_services: BTreeSet<(String, ServiceId)>,
    /// Hard anti-affinities. Each pair has the lower-case name of the avoided service, and the id
    /// of the service that has the rule.
    pub(super) avoided: BTreeSet<(String, ServiceId)>,
    /// The secrets and configs that each service uses, either in one of its revisions or in its
    /// previous spec.
    pub files: BTreeSet<(ObjectId, ServiceId)>,
    /// Tasks that wait for the scheduler, by service and spec version.
    pub(super) waiting: BTreeMap<(ServiceId, u64), BTreeMap<TaskId, Handle>>,
    /// Number of tasks by stored state.
    pub(super) tasks_by_state: BTreeMap<TaskState, u32>,
    /// Number of slots with a task that runs and should run, by service.
    pub(super) running_slots: BTreeMap<ServiceId, u32>,
    /// Point-in-time views for unfinished snapshots and backups, the oldest first.
    pub(super) frozen: Vec<FrozenState>,
}

impl State {
    /// Returns the services that have a hard anti-affinity to this one.
    pub fn services_that_avoid(&self, service: &Service) -> impl Iterator<Item = &Service> + use<'_> {
        // Most swarms have no such rule, and need no copy of the name.
        let name = if self.avoided.is_empty() { String::new() } else { service.spec.name.folded() };
        let avoiding = self.avoided.range((name.clone(), ServiceId::new(0))..=(name, ServiceId::new(u128::MAX)));
        avoiding.filter_map(|(_, id)| self.service(*id)).map(AsRef::as_ref)
    }

    /// Returns the Raft index of the last applied entry.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the cluster object, or `None` if it was not created yet.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// Returns the current feature level. Before the cluster is created, this is the first level.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        self.cluster.as_ref().map(|cluster| cluster.feature_level).unwrap_or_default()
    }

    /// Returns one config, secret or other named object.
    #[must_use]
    pub fn object(&self, kind: ObjectKind, id: ObjectId) -> Option<&Arc<Object>> {
        self.objects.get(kind, id)
    }

    /// Looks up an object by kind and name. Names are case-insensitive.
    #[must_use]
    pub fn object_by_name(&self, kind: ObjectKind, name: &str) -> Option<&Arc<Object>> {
        self.objects.by_name(kind, name)
    }

    /// Returns all objects of a kind, ordered by id.
    pub fn objects(&self, kind: ObjectKind) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.of_kind(kind)
    }

    /// Returns the indexes of the overlay networks and ingress ports.
    #[must_use]
    pub fn networks(&self) -> &NetworkIndex {
        &self.networks
    }

    /// Returns one node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.nodes.get(&id)?.node.as_ref()
    }

    /// Returns whether the task's node was removed or accepts no tasks. The task must belong to
    /// this state. This function searches only the set of unavailable nodes. That set is usually
    /// small, so the search is much faster than looking up the node.
    #[must_use]
    pub fn is_on_unavailable_node(&self, task: &Task) -> bool {
        task.node.is_some_and(|node| self.unavailable.contains(&node))
    }

    /// Returns all nodes, ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values().filter_map(|entry| entry.node.as_ref())
    }

    /// Returns an upper bound for the number of nodes: it includes removed nodes that still have
    /// tasks. This is faster than an exact count.
    #[must_use]
    pub fn nodes_max(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len() - self.unavailable.len() + self.unavailable_nodes().count()
    }

    /// Returns the nodes that accept no tasks, ordered by id.
    pub fn unavailable_nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.unavailable.iter().filter_map(|id| self.node(*id))
    }

    /// Returns the managers and the nodes whose role must change, ordered by id.
    pub fn managers_and_candidates(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.managers.union(&self.changing_roles).filter_map(|id| self.node(*id))
    }

    /// Returns all managers, ordered by node id.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.managers.iter().filter_map(|id| self.node(*id))
    }

    /// Looks up a manager by its Raft id.
    #[must_use]
    pub fn manager(&self, raft_id: u64) -> Option<&Arc<Node>> {
        self.managers().find(|node| node.manager.as_ref().is_some_and(|manager| manager.raft_id == raft_id))
    }

    /// Returns all nodes, ordered by id, each with the resources that its tasks use. This is faster
    /// than a lookup for each node.
    pub fn node_capacities(&self) -> impl Iterator<Item = NodeCapacity<'_>> {
        self.nodes.iter().filter_map(|(&id, entry)| {
            let NodeEntry { accepts_tasks, resources, class, ref usage, .. } = *entry;
            Some(NodeCapacity { id, node: entry.node.as_deref()?, accepts_tasks, resources, class, usage })
        })
    }

    /// Returns one service, even if it is being removed.
    #[must_use]
    pub fn service(&self, id: ServiceId) -> Option<&Arc<Service>> {
        self.services.get(&id).map(|entry| &entry.service)
    }

    /// Returns all services, ordered by id, including those that are being removed.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values().map(|entry| &entry.service)
    }

    /// Returns the ids of the global services and global jobs.
    pub fn global_services(&self) -> impl Iterator<Item = ServiceId> {
        self.globals.iter().copied()
    }

    /// Returns the services of a stack, ordered by id, including those that are being removed. Names
    /// of stacks are case-insensitive.
    pub fn services_of_stack(&self, name: &str) -> impl Iterator<Item = &Arc<Service>> + use<'_> {
        let key = |bits| (name.to_ascii_lowercase(), ServiceId::new(bits));
        self.stack_services.range(key(0)..=key(u128::MAX)).filter_map(|(_, id)| self.service(*id))
    }

    /// Returns the number of services, including those that are being removed.
    #[must_use]
    pub fn service_count(&self) -> usize {
        self.services.len()
    }

    /// Looks up a service by name. Ignores services that are being removed. Names are
    /// case-insensitive.
    #[must_use]
    pub fn service_by_name(&self, name: &str) -> Option<&Arc<Service>> {
        self.service(*self.names.get(&name.to_ascii_lowercase())?)
    }

    /// Returns one task.
    #[must_use]
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.tasks.find(id).map(|handle| self.tasks.get(handle))
    }

    /// Returns all tasks, ordered by id.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter()
    }

    /// Returns the number of tasks.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// Returns the slots of a service and the tasks of each slot, the oldest task first.
    pub fn slots(&self, service: ServiceId) -> impl Iterator<Item = (Slot, Vec<&Task>)> {
        let slots = self.services.get(&service).into_iter().flat_map(ServiceEntry::slots);
        slots.map(|(slot, oldest)| (slot, self.tasks.linked_from(oldest).collect()))
    }

    /// Returns the tasks of one slot, the oldest first.
    pub fn slot(&self, service: ServiceId, slot: Slot) -> impl Iterator<Item = &Task> {
        self.tasks.linked_from(self.services.get(&service).map_or(Handle::NONE, |entry| entry.oldest(slot)))
    }

    /// Returns the slot index of a replicated job. For any other service, the index is empty.
    #[must_use]
    pub fn job_index(&self, service: ServiceId) -> Option<&JobIndex> {
        self.services.get(&service).map(|entry| &entry.job)
    }

    /// Returns the tasks of a service, ordered by slot.
    pub fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        let slots = self.services.get(&service).into_iter().flat_map(ServiceEntry::slots);
        slots.flat_map(|(_, oldest)| self.tasks.linked_from(oldest))
    }

    /// Returns the tasks of a node in no particular order. The result is empty if the node was
    /// removed. The result includes tasks that have ended, and tasks that were created for this
    /// node but still wait for free resources there.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        let entry = self.nodes.get(&node).filter(|entry| entry.node.is_some());
        entry.into_iter().flat_map(|entry| &entry.tasks).map(|&handle| self.tasks.get(handle))
    }

    /// Returns the tasks that still use resources of a node but should stop, in no particular order.
    pub fn stopping_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.nodes.get(&node).into_iter().flat_map(|entry| &entry.stopping).map(|&handle| self.tasks.get(handle))
    }

    /// Returns the tasks that use resources of a node and have not run yet, in no particular order.
    pub fn starting_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        let entry = self.nodes.get(&node).filter(|entry| entry.node.is_some());
        entry.into_iter().flat_map(|entry| &entry.starting).map(|&handle| self.tasks.get(handle))
    }

    /// Returns the tasks that wait for the scheduler (PENDING, desired <= RUNNING), grouped by
    /// service and spec version. This includes tasks that were created for one node and wait for
    /// free resources there. The tasks of a group are ordered by id.
    pub fn unassigned(&self) -> impl Iterator<Item = ((ServiceId, u64), impl ExactSizeIterator<Item = &Task>)> {
        self.waiting.iter().map(|(&group, tasks)| (group, tasks.values().map(|&handle| self.tasks.get(handle))))
    }

    /// Returns the resources that are used by the tasks on a node.
    #[must_use]
    pub fn usage(&self, node: NodeId) -> &NodeUsage {
        self.nodes.get(&node).map_or(&IDLE, |entry| &entry.usage)
    }

    /// Returns the service that has this ingress port. Ignores services that are being removed.
    #[must_use]
    pub fn published_by(&self, protocol: Protocol, port: u16) -> Option<ServiceId> {
        users_of(&self.ports, protocol, port).next()
    }

    /// Returns a service that already uses this port as an ingress port or a host-mode port. The
    /// service in the argument `except` is ignored.
    #[must_use]
    pub fn port_taken_by(&self, protocol: Protocol, port: u16, except: ServiceId) -> Option<ServiceId> {
        self.port_conflicts(protocol, port, PublishMode::Ingress).find(|by| *by != except)
    }

    /// Returns the services that conflict with publishing this port in `mode`. Two host-mode ports
    /// do not conflict.
    pub(super) fn port_conflicts(
        &self,
        protocol: Protocol,
        port: u16,
        mode: PublishMode,
    ) -> impl Iterator<Item = ServiceId> {
        let hosts = users_of(&self.host_ports, protocol, port).take_while(move |_| mode == PublishMode::Ingress);
        users_of(&self.ports, protocol, port).chain(hosts)
    }

    /// Returns the host-mode ports that a task uses on its node. `ports` are all published ports of
    /// the task.
    #[must_use]
    pub fn host_ports(ports: &[PortConfig]) -> Vec<(Protocol, u16)> {
        index::host_ports(ports).collect()
    }
}

fn users_of(
    ports: &BTreeSet<(Protocol, u16, ServiceId)>,
    protocol: Protocol,
    port: u16,
) -> impl Iterator<Item = ServiceId> {
    let all = (protocol, port, ServiceId::new(0))..=(protocol, port, ServiceId::new(u128::MAX));
    ports.range(all).map(|(.., by)| *by)
}
