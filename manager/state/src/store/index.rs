//! Indexes for each node and each service. With these indexes, the scheduler does not have to count
//! or search tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::model::{
    DesiredState, Node, NodeClass, NodeId, PortConfig, Protocol, PublishMode, Resources, Revision, Service, ServiceId,
    Slot, Task, TaskState,
};

use super::job_index::JobIndex;
use super::task_table::{Handle, TaskTable};

/// The resources that tasks use on one node. These numbers are updated whenever a task changes, so
/// the scheduler does not have to add them up. A task whose program has exited counts as not ended
/// until the orchestrator has reacted.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeUsage {
    /// CPU reserved by assigned tasks that have not ended.
    pub nano_cpus: u64,
    /// Memory reserved by assigned tasks that have not ended.
    pub memory_bytes: u64,
    /// Generic resources reserved by assigned tasks that have not ended. The key is the kind of
    /// resource, in lower case.
    pub units: BTreeMap<String, u64>,
    /// Number of assigned tasks that have not ended.
    pub holding: u32,
    /// Number of assigned tasks that have not ended and should run (desired <= RUNNING).
    pub active: u32,
    /// Number of active tasks on this node for each service. The sum is `active`.
    pub by_service: BTreeMap<ServiceId, u32>,
    /// Host-mode ports of assigned tasks that have not ended, with the number of tasks that use
    /// each port.
    pub host_ports: BTreeMap<(Protocol, u16), u32>,
}

/// Resource usage of a node that has no tasks.
pub(super) static IDLE: NodeUsage = NodeUsage {
    nano_cpus: 0,
    memory_bytes: 0,
    units: BTreeMap::new(),
    holding: 0,
    active: 0,
    by_service: BTreeMap::new(),
    host_ports: BTreeMap::new(),
};

/// A node and its tasks. After the node is removed, the entry remains as long as a task refers to
/// the node.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeEntry {
    pub(super) node: Option<Arc<Node>>,
    /// Whether the node exists and accepts new tasks. Cached here to avoid a node lookup for each
    /// placement.
    pub(super) accepts_tasks: bool,
    /// The CPU and memory that the node has for tasks, and its class. They are cached for the same reason.
    pub(super) resources: Resources,
    pub(super) class: NodeClass,
    pub(super) tasks: BTreeSet<Handle>,
    /// The tasks that still use resources of the node, but should stop.
    pub(super) stopping: BTreeSet<Handle>,
    /// The tasks that use resources of the node, and have not run yet.
    pub(super) starting: BTreeSet<Handle>,
    pub(super) usage: NodeUsage,
}

/// The properties of a node that the scheduler reads in every pass. Only `node` needs an access to
/// the node's own memory, which is slow in a large cluster because it is rarely in the CPU cache.
#[derive(Clone, Copy, Debug)]
pub struct NodeCapacity<'a> {
    /// The node's id.
    pub id: NodeId,
    /// The whole node.
    pub node: &'a Node,
    /// Whether the node accepts new tasks.
    pub accepts_tasks: bool,
    /// The CPU and memory that the node has for tasks.
    pub resources: Resources,
    /// The class of the node.
    pub class: NodeClass,
    /// The resources that the node's tasks use.
    pub usage: &'a NodeUsage,
}

/// A service and its tasks.
#[derive(Clone, Debug)]
pub(super) struct ServiceEntry {
    pub(super) service: Arc<Service>,
    /// The oldest task of each slot of a replicated service, by slot number. The key is not a
    /// [`Slot`], because a `Slot` needs five times as much memory as a number.
    pub(super) replicas: BTreeMap<u32, Handle>,
    /// The oldest task of each slot of a global service.
    pub(super) on_nodes: BTreeMap<NodeId, Handle>,
    /// Number of tasks by spec version. A version without tasks has no entry.
    pub(super) tasks_by_version: BTreeMap<u64, u32>,
    /// The index of the job's slots. Empty if the service is not a replicated job.
    pub(super) job: JobIndex,
}

/// The properties of a task that affect the node indexes and the list of waiting tasks. When a task
/// changes, the indexes replace the task's old footprint with the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    pub(super) node: Option<NodeId>,
    /// Whether the task waits for the scheduler.
    pub(super) waits: bool,
    /// Whether the task uses resources and ports of its node.
    pub(super) holds: bool,
    /// Whether the task uses resources of its node and should continue to run.
    pub(super) active: bool,
    /// Whether the task uses resources of its node, and has not run yet.
    pub(super) starts: bool,
}

impl Footprint {
    /// The value for a task that does not exist and therefore affects no index.
    pub(super) const NONE: Self = Self { node: None, waits: false, holds: false, active: false, starts: false };

    /// Extracts the properties of a task that affect the indexes.
    pub(super) fn of(task: &Task) -> Self {
        let holds = task.holds_resources() || awaits_restart(task);
        let starts = task.holds_resources() && task.status.running_since.is_none();
        Self { node: task.node, waits: waits(task), holds, active: holds && task.is_live(), starts }
    }
}

/// Returns whether a task's program has exited, and the orchestrator has not reacted yet. The task
/// keeps its resources for its successor. Otherwise, any waiting task could take them first. Jobs
/// are left out, because a run that has ended does not react to failures.
fn awaits_restart(task: &Task) -> bool {
    task.desired == DesiredState::Running
        && matches!(task.status.state, TaskState::Failed | TaskState::Complete)
        && task.status.running_since.is_some()
        && task.job_iteration == 0
}

/// Returns whether the task waits for the scheduler. This includes tasks that are bound to one node
/// and wait for free resources there.
pub(super) fn waits(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.desired.is_live()
}

/// Returns the host-mode ports that have a fixed number. Two tasks with the same host-mode port
/// cannot run on the same node. A port that is bound to several addresses is returned once.
pub(super) fn host_ports(ports: &[PortConfig]) -> impl Iterator<Item = (Protocol, u16)> {
    let is_second = move |port: &PortConfig| {
        port.bind_address.is_some()
            && ports.iter().any(|other| other.bind_address < port.bind_address && other.pairs_with(port))
    };
    let fixed = ports.iter().filter(|port| port.mode == PublishMode::Host && port.published != 0);
    fixed.filter(move |port| !is_second(port)).map(|port| (port.protocol, port.published))
}

impl NodeUsage {
    /// Adds the resources and ports that a task uses. The sums use wrapping arithmetic, which lets
    /// [`NodeUsage::sub`] restore the old value even after an overflow. Real sums are far below
    /// 2^64, because the scheduler never assigns more resources than the machine has.
    pub(super) fn add(&mut self, service: ServiceId, footprint: Footprint, revision: &Revision) {
        if footprint.holds {
            let reserved = &revision.task.reservations;
            self.nano_cpus = self.nano_cpus.wrapping_add(reserved.nano_cpus);
            self.memory_bytes = self.memory_bytes.wrapping_add(reserved.memory_bytes);
            self.holding += 1;
            self.change_units(revision, u64::wrapping_add);
            host_ports(&revision.ports).for_each(|port| *self.host_ports.entry(port).or_default() += 1);
        }
        if footprint.active {
            self.active += 1;
            *self.by_service.entry(service).or_default() += 1;
        }
    }

    fn change_units(&mut self, revision: &Revision, change: fn(u64, u64) -> u64) {
        for reserved in &revision.task.generic_reservations {
            let kind = reserved.kind.to_ascii_lowercase();
            let count = change(self.units.remove(&kind).unwrap_or(0), reserved.count);
            self.units.extend((count != 0).then_some((kind, count)));
        }
    }

    /// Subtracts the resources and ports that a task uses.
    pub(super) fn sub(&mut self, service: ServiceId, footprint: Footprint, revision: &Revision) {
        if footprint.holds {
            let reserved = &revision.task.reservations;
            self.nano_cpus = self.nano_cpus.wrapping_sub(reserved.nano_cpus);
            self.memory_bytes = self.memory_bytes.wrapping_sub(reserved.memory_bytes);
            self.holding -= 1;
            self.change_units(revision, u64::wrapping_sub);
            host_ports(&revision.ports).for_each(|port| count_down(&mut self.host_ports, port));
        }
        if footprint.active {
            self.active -= 1;
            count_down(&mut self.by_service, service);
        }
    }
}

/// Decreases a counter by one. Removes the counter if it reaches zero.
pub(super) fn count_down<K: Ord + Copy>(counts: &mut BTreeMap<K, u32>, key: K) {
    if let Some(count) = counts.get_mut(&key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

impl ServiceEntry {
    /// Creates the entry for a service that has no tasks.
    pub(super) fn new(service: Arc<Service>) -> Self {
        let (replicas, on_nodes, tasks_by_version, job) = Default::default();
        Self { service, replicas, on_nodes, tasks_by_version, job }
    }

    /// Returns the revision that belongs to this spec version.
    pub(super) fn revision(&self, version: u64) -> &Arc<Revision> {
        self.service.revisions.get(&version).expect("a revision exists while a task uses it")
    }

    /// Returns the oldest task of a slot, or [`Handle::NONE`].
    pub(super) fn oldest(&self, slot: Slot) -> Handle {
        let handle = match slot {
            Slot::Replica(number) => self.replicas.get(&number),
            Slot::Node(node) => self.on_nodes.get(&node),
        };
        handle.copied().unwrap_or(Handle::NONE)
    }

    /// Returns all slots that have tasks, in order, each with its oldest task.
    pub(super) fn slots(&self) -> impl Iterator<Item = (Slot, Handle)> {
        let replicas = self.replicas.iter().map(|(&number, &handle)| (Slot::Replica(number), handle));
        replicas.chain(self.on_nodes.iter().map(|(&node, &handle)| (Slot::Node(node), handle)))
    }

    fn set_oldest(&mut self, slot: Slot, handle: Handle) {
        match (slot, handle == Handle::NONE) {
            (Slot::Replica(number), false) => self.replicas.insert(number, handle),
            (Slot::Replica(number), true) => self.replicas.remove(&number),
            (Slot::Node(node), false) => self.on_nodes.insert(node, handle),
            (Slot::Node(node), true) => self.on_nodes.remove(&node),
        };
    }

    /// Updates the index of a job after a task of this slot was added, changed or removed.
    pub(super) fn update_job(&mut self, tasks: &TaskTable, slot: Slot) {
        let Slot::Replica(number) = slot else { return };
        let all: Vec<&Task> = tasks.linked_from(self.oldest(slot)).collect();
        self.job.update(number, &all);
    }

    /// Inserts a task into the linked list of its slot, ordered by age. Tasks of the same age are
    /// ordered by id, so that all managers have the same order.
    pub(super) fn link(&mut self, tasks: &mut TaskTable, handle: Handle) {
        let (slot, age) = (tasks.get(handle).slot, age(tasks.get(handle)));
        let (mut before, mut after) = (Handle::NONE, self.oldest(slot));
        while after != Handle::NONE && self::age(tasks.get(after)) < age {
            (before, after) = (after, tasks.younger(after));
        }
        tasks.set_younger(handle, after);
        self.set_next(tasks, slot, (before, handle));
    }

    /// Removes a task from the linked list of its slot.
    pub(super) fn unlink(&mut self, tasks: &mut TaskTable, handle: Handle) {
        let slot = tasks.get(handle).slot;
        let (mut before, mut here) = (Handle::NONE, self.oldest(slot));
        while here != handle {
            assert!(here != Handle::NONE, "every task is in the list of its slot");
            (before, here) = (here, tasks.younger(here));
        }
        let after = tasks.younger(handle);
        self.set_next(tasks, slot, (before, after));
    }

    fn set_next(&mut self, tasks: &mut TaskTable, slot: Slot, (before, after): (Handle, Handle)) {
        if before == Handle::NONE {
            self.set_oldest(slot, after);
        } else {
            tasks.set_younger(before, after);
        }
    }
}

fn age(task: &Task) -> (skep_proto::model::Moment, skep_proto::model::TaskId) {
    (task.meta.created_at, task.id)
}

/// Adds an item to a set, or removes it if `is_member` is `false`.
pub(super) fn set<T: Ord>(items: &mut BTreeSet<T>, item: T, is_member: bool) {
    if is_member {
        items.insert(item);
    } else {
        items.remove(&item);
    }
}
