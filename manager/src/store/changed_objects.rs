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
    pub fn merge_topics(&mut self, other: &Self, topics: Topics) -> bool {
        let of = |wanted: bool, is_there: bool| wanted && is_there;
        let news = [
            of(topics.services, !other.services.is_empty()),
            of(topics.assignments, !other.assignments.is_empty()),
            of(topics.nodes, !other.nodes.is_empty()),
            of(topics.scheduling, other.scheduling),
            of(topics.cluster, other.cluster),
            of(topics.objects, !other.objects.is_empty()),
        ];
        let [services, assignments, nodes, scheduling, cluster, objects] = news;
        self.services.extend(other.services.iter().filter(|_| services));
        self.assignments.extend(other.assignments.iter().filter(|_| assignments));
        self.nodes.extend(other.nodes.iter().filter(|_| nodes));
        self.scheduling |= scheduling;
        self.cluster |= cluster;
        self.objects.extend(other.objects.iter().filter(|_| objects));
        self.all |= other.all;
        other.all || news.contains(&true)
    }

    /// Adds all changes of `other`.
    pub fn merge(&mut self, other: Self) {
        self.services.extend(other.services);
        self.assignments.extend(other.assignments);
        for (node, tasks) in other.tasks {
            self.tasks.entry(node).or_default().extend(tasks);
        }
        self.nodes.extend(other.nodes);
        self.traffic.extend(other.traffic);
        self.scheduling |= other.scheduling;
        self.cluster |= other.cluster;
        self.objects.extend(other.objects);
        self.all |= other.all;
    }

    /// Records that the assignment of a task changed and that its node must be informed.
    pub(super) fn add_assignment(&mut self, node: NodeId, task: TaskId) {
        self.assignments.insert(node);
        self.tasks.entry(node).or_default().push(task);
    }

    /// Returns whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
