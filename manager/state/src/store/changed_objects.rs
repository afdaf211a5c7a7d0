//! The set of objects that have changed. The set does not say how they changed, so a subscriber
//! must read the new state.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{NodeId, ObjectId, ObjectKind, ServiceId, TaskId};

/// The objects that have changed since a subscriber last asked. Several such sets can be merged
/// into one without loss, so a slow subscriber needs no queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedObjects {
    /// Services whose spec or tasks changed, or whose tasks run on a changed node.
    pub services: BTreeSet<ServiceId>,
    /// Nodes whose agent must be notified, because the node's assignments or role changed. A node
    /// is not added for changes that its own agent reported, because the agent already knows them.
    pub assignments: BTreeSet<NodeId>,
    /// For each node, the tasks whose assignments have changed. Only a `Watch` on that node
    /// receives the list. Subscriptions do not.
    pub tasks: BTreeMap<NodeId, Vec<TaskId>>,
    /// Nodes whose agent must be notified of a change in the node's networks or in the ingress
    /// ports. Such a change wakes only per-node watchers (`Watch`).
    pub traffic: BTreeSet<NodeId>,
    /// Nodes that were added, changed or removed.
    pub nodes: BTreeSet<NodeId>,
    /// Whether the scheduler has work, because a task waits for a node or resources of a node
    /// became free.
    pub scheduling: bool,
    /// Whether the cluster object changed.
    pub cluster: bool,
    /// Configs, secrets and other named objects that were added, changed or removed.
    pub objects: BTreeSet<(ObjectKind, ObjectId)>,
    /// Whether a snapshot replaced the state. Subscribers must then check all objects.
    pub all: bool,
}

/// The kinds of changes that a subscriber wants. If a snapshot replaces the state, all subscribers
/// are woken, regardless of their topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topics {
    /// Whether the subscriber wants [`ChangedObjects::services`].
    pub services: bool,
    /// Whether the subscriber wants [`ChangedObjects::assignments`].
    pub assignments: bool,
    /// Whether the subscriber wants [`ChangedObjects::nodes`].
    pub nodes: bool,
    /// Whether the subscriber wants [`ChangedObjects::scheduling`].
    pub scheduling: bool,
    /// Whether the subscriber wants [`ChangedObjects::cluster`].
    pub cluster: bool,
    /// Whether the subscriber wants [`ChangedObjects::objects`].
    pub objects: bool,
}

impl Topics {
    /// No topics. To select a few topics, set them to `true` and add `..Topics::NONE`.
    pub const NONE: Self =
        Self { services: false, assignments: false, nodes: false, scheduling: false, cluster: false, objects: false };
    /// All topics.
    pub const ALL: Self =
        Self { services: true, assignments: true, nodes: true, scheduling: true, cluster: true, objects: true };
}

impl ChangedObjects {
    /// Adds the changes of `other` that belong to these topics. Returns whether there were any such
    /// changes.
    pub(crate) fn merge_topics(&mut self, other: &Self, topics: Topics) -> bool {
        let services = topics.services && !other.services.is_empty();
        let assignments = topics.assignments && !other.assignments.is_empty();
        let nodes = topics.nodes && !other.nodes.is_empty();
        let scheduling = topics.scheduling && other.scheduling;
        let cluster = topics.cluster && other.cluster;
        let objects = topics.objects && !other.objects.is_empty();
        self.services.extend(other.services.iter().filter(|_| services));
        self.assignments.extend(other.assignments.iter().filter(|_| assignments));
        self.nodes.extend(other.nodes.iter().filter(|_| nodes));
        self.scheduling |= scheduling;
        self.cluster |= cluster;
        self.objects.extend(other.objects.iter().filter(|_| objects));
        self.all |= other.all;
        other.all || services || assignments || nodes || scheduling || cluster || objects
    }

    /// Adds all changes of `other`.
    pub fn merge(&mut self, other: Self) {
        unite(&mut self.services, other.services);
        unite(&mut self.assignments, other.assignments);
        if self.tasks.is_empty() {
            self.tasks = other.tasks;
        } else {
            other.tasks.into_iter().for_each(|(node, tasks)| self.tasks.entry(node).or_default().extend(tasks));
        }
        unite(&mut self.nodes, other.nodes);
        unite(&mut self.traffic, other.traffic);
        self.scheduling |= other.scheduling;
        self.cluster |= other.cluster;
        unite(&mut self.objects, other.objects);
        self.all |= other.all;
    }

    /// Records that the assignment of a task changed and that its node must be informed.
    pub(super) fn add_assignment(&mut self, node: NodeId, task: TaskId) {
        self.assignments.insert(node);
        self.tasks.entry(node).or_default().push(task);
    }

    /// Does the same as [`Self::add_assignment`] for many tasks. Building a tree from a sorted list
    /// is several times faster than inserting the items one by one.
    pub(super) fn add_assignments(&mut self, mut assigned: Vec<(NodeId, TaskId)>) {
        assigned.sort_by_key(|(node, _)| *node);
        let of_node = |pairs: &[(NodeId, TaskId)]| (pairs[0].0, pairs.iter().map(|(_, task)| *task).collect());
        let tasks: BTreeMap<NodeId, Vec<TaskId>> = assigned.chunk_by(|a, b| a.0 == b.0).map(of_node).collect();
        self.merge(Self { assignments: tasks.keys().copied().collect(), tasks, ..Self::default() });
    }

    /// Returns whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Adds the items of `other` to `items`. Only the items of the smaller set are moved.
pub(super) fn unite<T: Ord>(items: &mut BTreeSet<T>, mut other: BTreeSet<T>) {
    if items.len() < other.len() {
        std::mem::swap(items, &mut other);
    }
    items.extend(other);
}
