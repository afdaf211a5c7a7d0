//! The changes that can be proposed. A change already contains the time, all random ids and all
//! choices, so that every manager applies it in the same way.

use std::collections::BTreeMap;

use prost::Message;
use skep_proto::model::{
    ApiToken, ApiTokenId, Cluster, DesiredState, FeatureLevel, JobStatus, Mode, Moment, MoveStatus, Node,
    NodeDescription, NodeId, NodeSpec, NodeStatus, ObjectId, ObjectSpec, PortConfig, ServiceId, ServiceSpec, Task,
    TaskId, TaskStatus, TokenText, UpdateStatus, VolumeMove,
};
use skep_proto::new_fields::NewFields;
use skep_proto::pb;

use super::State;
use crate::feature;

/// Changes that are applied together or not at all. Bulk changes are an exception: an outdated item
/// of a bulk change is skipped, and everything else is applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Transaction {
    /// The changes in order. Each change sees the effects of the earlier ones.
    pub changes: Vec<Change>,
    /// Time of the proposal, by the proposer's clock. This time is stored as `created_at`,
    /// `updated_at` and `applied_at` in the written objects.
    pub at: Moment,
}

impl Transaction {
    /// Returns whether the transaction may use the Raft log's reserved disk space when the disk is
    /// full. This is allowed for changes that free resources, stop or move tasks, or report a
    /// state.
    #[must_use]
    pub(crate) fn may_use_reserve(&self, state: &State) -> bool {
        !matches!(self.changes[..], [Change::Audit(_)])
            && self.changes.iter().all(|change| change.may_use_reserve(state))
    }
}

impl Change {
    fn may_use_reserve(&self, state: &State) -> bool {
        match self {
            Self::PutCluster(_)
            | Self::UseToken(_)
            | Self::CreateApiToken(_)
            | Self::SetLoginRule(_)
            | Self::SetRegistryLogin { .. }
            | Self::AddObjectVersion { .. }
            | Self::PutNode(_)
            | Self::CreateService { .. }
            | Self::SetServicePorts { .. }
            | Self::CreateObject { .. }
            | Self::SetObjectLabels { .. } => false,
            Self::UpdateService { service, spec, .. } => {
                state.service(*service).is_some_and(|service| is_scaled_down(&service.spec, spec))
            }
            Self::ScaleService { service, replicas, .. } => state
                .service(*service)
                .is_some_and(|it| matches!(it.spec.mode, Mode::Replicated { replicas: had } if *replicas < had)),
            Self::SetNodeSpec { node, spec, .. } => {
                state.node(*node).is_some_and(|node| is_demoted_or_drained(&node.spec, spec))
            }
            // Allow automatic rollbacks. Otherwise the slots of a failed update would stay down
            // until an operator frees disk space.
            Self::RollbackService { cause, .. } => cause.is_some(),
            Self::SetAttachment(_, container) => container.names.is_empty(),
            Self::RemoveApiToken(_) | Self::Audit(_) => true,
            // An admin must be able to log in, to free the disk.
            Self::AddLogin { .. } => true,
            // A full disk must not let a certificate expire.
            Self::SetCertificates(_) => true,
            Self::CreateTask(_) => !self.adds_task(),
            // A placement is always allowed, because a task that leaves its node needs a
            // replacement on another node.
            Self::Assign(_) => true,
            // The operator must hear of the full disk.
            Self::SetNotify(_) => true,
            // The operator may need a maintenance page while the disk is full.
            Self::SetRoutePause(_) => true,
            // A release waits for its baseline, and may be the cure of the full disk.
            Self::SetReleaseRecord(_) => true,
            Self::SetBackupRecord(_) | Self::SetFollower(_) | Self::SetFormerService(_) => true,
            // A move can free the disk, and stops tasks until it ends.
            Self::SetVolumeMove(_) | Self::SetDataClaims(_) | Self::UpdateClaims(_) => true,
            Self::SetJobStatus { .. } | Self::SetMoveStatus { .. } | Self::PreemptTask { .. } => true,
            Self::SetNodeStatus { .. }
            | Self::SetInspectedVolumes(..)
            | Self::RemoveNode { .. }
            | Self::RemoveService { .. }
            | Self::SetUpdateStatus { .. }
            | Self::SetDesired { .. }
            | Self::Report(_)
            | Self::RemoveTask { .. }
            | Self::RaiseFeatureLevel(_)
            | Self::RemoveObject { .. } => true,
            Self::ChangeStack { change, .. } => change.added.is_empty(),
        }
    }

    /// Returns whether the change creates an additional task, as opposed to a replacement.
    #[must_use]
    pub fn adds_task(&self) -> bool {
        matches!(self, Self::CreateTask(task) if task.replaces.is_none())
    }
}

/// Returns whether the new spec has fewer replicas and is otherwise equal to the old one.
fn is_scaled_down(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let (Mode::Replicated { replicas: had }, Mode::Replicated { replicas }) = (before.mode, after.mode) else {
        return false;
    };
    replicas < had && *after == ServiceSpec { mode: after.mode, ..before.clone() }
}

/// Returns whether the new spec only demotes the node or reduces its availability.
fn is_demoted_or_drained(before: &NodeSpec, after: &NodeSpec) -> bool {
    (&after.name, &after.labels) == (&before.name, &before.labels)
        && after.role <= before.role
        && after.availability >= before.availability
}

/// One change. `if_version` is the version that the object had when the change was computed. The
/// change is refused if the object's version has changed since then.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Creates the cluster if `meta.version` is 0. Replaces it otherwise.
    PutCluster(Box<Cluster>),
    /// Writes certificates of routes, or their settings.
    SetCertificates(super::certificates::CertificateChange),
    /// Checks a join token, and counts this use if the token has a use limit. Refused if the token
    /// is not valid. Another change in the same transaction creates the new node.
    UseToken(TokenText),
    /// Creates an API token.
    CreateApiToken(Box<ApiToken>),
    /// Removes an API token, if it exists.
    RemoveApiToken(ApiTokenId),
    /// Makes a new token a rule for logins.
    SetLoginRule(Box<pb::StoredLoginRule>),
    /// Adds a login to the rule with this id, and removes the expired logins.
    AddLogin {
        /// The token of the rule.
        rule: ApiTokenId,
        /// The login.
        token: Box<ApiToken>,
    },
    /// Replaces the state of the notifications.
    SetNotify(super::rule::notify::NotifyRecord),
    /// Stores, replaces or ends the pause of a host or a stack.
    SetRoutePause(Box<pb::RoutePause>),
    /// Stores, replaces or removes the follower of a branch.
    SetFollower(Box<pb::Follower>),
    /// Stores or removes a fact about a release.
    SetReleaseRecord(Box<pb::ReleaseRecord>),
    /// Stores or forgets a service that a user has removed from its stack.
    SetFormerService(Box<pb::FormerService>),
    /// Stores the unwritten volumes of a node that does not report them.
    SetInspectedVolumes(NodeId, Vec<String>),
    /// Adds records to the audit log. It must be the last change of its transaction.
    Audit(Box<pb::AuditBatch>),
    /// Creates a node if `meta.version` is 0. Replaces it otherwise.
    PutNode(Box<Node>),
    /// Sets the spec of a node.
    SetNodeSpec {
        /// The node.
        node: NodeId,
        /// Expected version of the node.
        if_version: u64,
        /// The new spec.
        spec: NodeSpec,
    },
    /// Sets the status of a node. Only the dispatcher writes this status, so there is no version
    /// check.
    SetNodeStatus {
        /// The node.
        node: NodeId,
        /// The new status.
        status: NodeStatus,
        /// The agent's description of the machine. If `None`, the old description is kept.
        description: Option<Box<NodeDescription>>,
    },
    /// Removes a node. Its tasks become ORPHANED.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// Expected version of the node.
        if_version: u64,
    },
    /// Creates a service. Refused if another service already uses the same name or one of the same
    /// published ports.
    CreateService {
        /// The new service.
        service: ServiceId,
        /// The spec. All other fields of the new service are derived from it.
        spec: Box<ServiceSpec>,
    },
    /// Sets a new spec for a service: `spec_version` increases, and the old spec becomes
    /// `previous_spec`. Refused if the name or the mode changes, or if another service uses one of
    /// the ports.
    UpdateService {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
        /// The new spec.
        spec: Box<ServiceSpec>,
    },
    /// Starts a rollback: an earlier spec is stored as a new version, as with
    /// [`Change::UpdateService`]. If the earlier spec is no longer valid, an automatic rollback
    /// (one with a `cause`) pauses the update instead.
    RollbackService {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
        /// The spec version to copy.
        to: u64,
        /// The failure that caused the rollback. `None` if a user requested the rollback.
        cause: Option<skep_proto::model::TaskFailure>,
        /// Whether the service keeps its number of replicas.
        keeps_replicas: bool,
    },
    /// Sets the number of replicas that the autoscaler has chosen. The spec version stays the same,
    /// so the history, the restart counters and a paused update are not affected.
    ScaleService {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
        /// The new number of replicas.
        replicas: u32,
        /// The measurement that caused the change.
        reason: String,
    },
    /// Marks a service as `removing` and frees its name and ports immediately. The service object
    /// is removed together with its last task.
    RemoveService {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
    },
    /// Sets the ports that the allocator chose. Refused if another service uses one of the ports.
    SetServicePorts {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
        /// All ports of the service, with the chosen numbers.
        ports: Vec<PortConfig>,
    },
    /// Sets the progress of a service update.
    SetUpdateStatus {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
        /// The progress, or `None` if there is no update.
        status: Option<UpdateStatus>,
    },
    /// Sets the status of a job, which lists the job's runs.
    SetJobStatus {
        /// The service.
        service: ServiceId,
        /// Expected version of the service.
        if_version: u64,
        /// The new status, with the job's runs.
        status: Box<JobStatus>,
    },
    /// Records that a task's move to another node has started or failed.
    SetMoveStatus {
        /// The service.
        service: ServiceId,
        /// Expected version of the service. If it is 0, the version is not checked.
        if_version: u64,
        /// The new status of the move.
        status: MoveStatus,
    },
    /// Stops a low-priority task to free resources for a higher-priority one. Skipped if the
    /// low-priority task has changed.
    PreemptTask {
        /// The task.
        task: TaskId,
        /// Expected version of the task.
        if_version: u64,
    },
    /// Creates a task of an existing service.
    CreateTask(Box<Task>),
    /// Sets the desired state of a task. Refused if this would move the desired state backward.
    SetDesired {
        /// The task.
        task: TaskId,
        /// Expected version of the task.
        if_version: u64,
        /// The new desired state.
        desired: DesiredState,
    },
    /// Bulk change: assigns PENDING tasks to nodes. An item is skipped if the task has changed
    /// since the placement was planned, or if the node accepts no tasks.
    Assign(Vec<TaskPlacement>),
    /// Bulk change: sets observed states, which can only advance. An item is skipped if the task
    /// does not exist, is on another node, or has already reached a later state.
    Report(Vec<ObservedStatus>),
    /// Removes a task.
    RemoveTask {
        /// The task.
        task: TaskId,
        /// Expected version of the task.
        if_version: u64,
    },
    /// Raises the feature level. Refused if the new level is not higher than the current one. A
    /// manager that does not support the new level stops before it applies the change.
    RaiseFeatureLevel(FeatureLevel),
    /// Creates a config, a secret or another named object. Refused if an object of the same kind
    /// already has this name.
    CreateObject {
        /// The new object.
        id: ObjectId,
        /// The spec. All other fields of the new object are derived from it.
        spec: Box<ObjectSpec>,
    },
    /// Connects a container on a node to a network. If the attachment has no DNS names, the
    /// container is disconnected instead.
    SetAttachment(NodeId, Box<skep_proto::model::AttachedContainer>),
    /// Stores the login of a service for one registry.
    SetRegistryLogin {
        /// The service.
        service: ServiceId,
        /// The login.
        login: Box<skep_proto::model::RegistryLogin>,
    },
    /// Gives a secret or config a new version.
    AddObjectVersion {
        /// The object.
        id: ObjectId,
        /// Expected version of the object.
        if_version: u64,
        /// The new content. Only its data is used: the object's template driver does not change.
        content: skep_proto::model::FileContent,
    },
    /// Replaces the labels of a named object.
    SetObjectLabels {
        /// The object.
        id: ObjectId,
        /// Expected version of the object.
        if_version: u64,
        /// The new labels. They replace all old ones.
        labels: BTreeMap<String, String>,
    },
    /// Changes the stored object that represents a stack. Creates it if `if_version` is 0.
    ChangeStack {
        /// The object.
        id: ObjectId,
        /// Expected version of the object.
        if_version: u64,
        /// The new revisions, and the new state.
        change: Box<pb::StackChange>,
    },
    /// Creates a move of volumes if its version is 0. Replaces it otherwise. The step to the phase
    /// `Committed` also binds the users of the volumes to the target.
    SetVolumeMove(Box<VolumeMove>),
    /// Stores or removes a backup target, the status of a volume, or a backup job.
    SetBackupRecord(Box<pb::BackupRecord>),
    /// Binds slots to data that a user has chosen. Replaces their claims on these sources.
    SetDataClaims(Vec<super::DataClaim>),
    /// Stores the claims that the leader has derived from the reports. Skipped if one of them has changed.
    UpdateClaims(Vec<super::ClaimUpdate>),
    /// Removes a named object.
    RemoveObject {
        /// The object.
        id: ObjectId,
        /// Expected version of the object.
        if_version: u64,
    },
}

impl Change {
    /// Returns the feature level that this change needs, or `None` if `level` is high enough. A manager of the last
    /// release would skip a newer field, and its state would then differ.
    #[must_use]
    pub fn missing_level(&self, level: FeatureLevel) -> Option<FeatureLevel> {
        if level >= feature::NEWEST || matches!(self, Self::RaiseFeatureLevel(_)) {
            return None;
        }
        if NewFields::OF_CHANGE.first_in(&pb::Change { change: Some(self.into()) }.encode_to_vec()).is_some() {
            return Some(feature::NEWEST);
        }
        (level < feature::OLDEST).then_some(feature::OLDEST)
    }
}

/// The node that was chosen for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPlacement {
    /// The task.
    pub task: TaskId,
    /// Version of the task when the node was chosen.
    pub if_version: u64,
    /// The node.
    pub node: NodeId,
}

/// The observed status of a task.
#[derive(Clone, Debug, PartialEq)]
pub struct ObservedStatus {
    /// The task.
    pub task: TaskId,
    /// The node that reported the status. The task must be assigned to this node. `None` if a
    /// manager set the status.
    pub node: Option<NodeId>,
    /// The observed status.
    pub status: TaskStatus,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_proto::model::{Availability, NodeRole, ServiceName, Slot};

    use super::*;
    use crate::fixture::{World, node_id, pending, replicated};

    fn update(edit: impl FnOnce(&mut ServiceSpec)) -> Change {
        let mut spec = replicated(3);
        edit(&mut spec);
        Change::UpdateService { service: ServiceId::new(1), if_version: 1, spec: Box::new(spec) }
    }

    fn scaled(replicas: u32) -> impl FnOnce(&mut ServiceSpec) {
        move |spec| spec.mode = Mode::Replicated { replicas }
    }

    fn node_spec(edit: impl FnOnce(&mut NodeSpec)) -> Change {
        let (labels, availability, role) = (BTreeMap::new(), Availability::Pause, NodeRole::Manager);
        let mut spec = NodeSpec { name: String::new(), labels, availability, role };
        edit(&mut spec);
        Change::SetNodeSpec { node: node_id(1), if_version: 1, spec }
    }

    fn task(replaces: Option<TaskId>) -> Change {
        Change::CreateTask(Box::new(Task { replaces, ..pending(7, ServiceId::new(1), Slot::Replica(1)) }))
    }

    #[test]
    fn manager_with_a_full_disk_accepts_changes_that_free_resources() {
        let mut world = World::new(1);
        world.edit_node(1, |node| (node.spec.availability, node.spec.role) = (Availability::Pause, NodeRole::Manager));
        world.apply(vec![Change::CreateService { service: ServiceId::new(1), spec: Box::new(replicated(3)) }]);
        let label = |labels: &mut BTreeMap<String, String>| drop(labels.insert("a".to_owned(), String::new()));
        let other = Box::new(ServiceSpec { name: ServiceName::new("other").unwrap(), ..replicated(1) });
        let service = ServiceId::new(1);
        let cases = [
            ("create a service", Change::CreateService { service: ServiceId::new(2), spec: other }, false),
            ("scale up", update(scaled(4)), false),
            ("scale down", update(scaled(2)), true),
            ("stop all tasks", update(scaled(0)), true),
            ("no change", update(|_| {}), false),
            ("label a service", update(|spec| label(&mut spec.labels)), false),
            ("another image", update(|spec| spec.task.container.image = "other".to_owned()), false),
            (
                "scale down with another image",
                update(|spec| {
                    scaled(2)(spec);
                    spec.task.container.image = "other".to_owned();
                }),
                false,
            ),
            ("remove a service", Change::RemoveService { service, if_version: 1 }, true),
            ("drain a node", node_spec(|spec| spec.availability = Availability::Drain), true),
            ("activate a node", node_spec(|spec| spec.availability = Availability::Active), false),
            ("demote a manager", node_spec(|spec| spec.role = NodeRole::Worker), true),
            ("label a node", node_spec(|spec| label(&mut spec.labels)), false),
            ("remove a node", Change::RemoveNode { node: node_id(1), if_version: 1 }, true),
            ("an additional task", task(None), false),
            ("a moved task", task(Some(TaskId::new(6))), true),
            ("a report", Change::Report(Vec::new()), true),
        ];
        for (what, change, expected) in cases {
            let both = vec![Change::Assign(Vec::new()), change];
            let transaction = Transaction { changes: both, at: Moment(1) };
            assert_eq!(transaction.may_use_reserve(&world.state), expected, "{what}");
        }
    }
}
