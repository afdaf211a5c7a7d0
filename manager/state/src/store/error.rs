//! The reasons why a proposal fails.

use std::time::Duration;

use ipnet::IpNet;
use skep_proto::model::{FeatureLevel, GrantError, NodeId, ObjectId, ObjectKind, Protocol, ServiceId, TaskId};

/// Delay before a leader loop retries a proposal that failed with [`ProposeError::ReadOnly`].
/// Proposals fail until an operator frees disk space, so faster retries would be useless.
pub const FULL_DISK_RETRY: Duration = Duration::from_millis(250);

/// The reason why `apply` refused a transaction. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The change was computed from an outdated version of the object.
    #[error(
        "write {what}: update out of sequence (it is at version {is}, but the request was computed from version \
         {was}); read it again and retry"
    )]
    Stale {
        /// Kind and id of the object.
        what: String,
        /// Current version of the object.
        is: u64,
        /// Version that the change expected.
        was: u64,
    },
    /// The node does not exist.
    #[error("find node {0}")]
    NoNode(NodeId),
    /// The service does not exist.
    #[error("find service {0}")]
    NoService(ServiceId),
    /// This spec version is not in the history of the service.
    #[error(
        "roll back service {name} to version {version}: it has no such earlier version; see `skep service history {name}`"
    )]
    NoSpec {
        /// Name of the service.
        name: String,
        /// The spec version.
        version: u64,
    },
    /// A route conflicts with another route or a port, or its secret is unusable.
    #[error("{0}")]
    Route(String),
    /// The task does not exist.
    #[error("find task {0}")]
    NoTask(TaskId),
    /// Invalid change to the cluster object. Possible causes: updating a cluster that does not
    /// exist, creating it twice, or setting a feature level that is not higher than the current
    /// one.
    #[error("write the cluster: {0}")]
    Cluster(&'static str),
    /// The join token has expired, was used up or was replaced.
    #[error(transparent)]
    Token(#[from] GrantError),
    /// The cluster has no such join token.
    #[error("join: the token is not valid (any more); get the current one with `swarm join-token`")]
    NoToken,
    /// Another object already has the id of the new object.
    #[error("create {0}: the id is taken")]
    Exists(String),
    /// An API token has this name.
    #[error("create token {0}: a token has this name; choose another one, or run `skep token rm {0}`")]
    ApiTokenExists(String),
    /// The swarm has too many API tokens.
    #[error("create the token: the swarm has {} tokens; remove unused ones", crate::limits::API_TOKENS_MAX)]
    ApiTokensFull,
    /// The rule of a login was removed meanwhile.
    #[error("log in: the rule was removed")]
    NoLoginRule,
    /// Another service already has the name of the new service.
    #[error("create service {name}: the name is taken by service {by}; use another name, or remove that service first")]
    NameTaken {
        /// The name.
        name: String,
        /// The service that has the name.
        by: ServiceId,
    },
    /// Another service already uses a published port of this service.
    #[error("publish port {port}/{protocol}: service {by} already publishes it; use another port")]
    PortTaken {
        /// The port.
        port: u16,
        /// Transport protocol of the port.
        protocol: Protocol,
        /// Name of the service that uses the port.
        by: String,
    },
    /// The new spec changes a field that cannot be changed.
    #[error("update service {name}: {field} cannot be changed; remove the service and create it again")]
    Immutable {
        /// Name of the service.
        name: String,
        /// The changed field.
        field: &'static str,
    },
    /// A secret or config cannot be used, changed or removed.
    #[error(transparent)]
    File(#[from] super::files::FileError),
    /// The service uses an option that is forbidden in this cluster.
    #[error(
        "accept service {name}: this swarm denies the options of the group {option}; remove them, or allow them with \
         `skep swarm update --allow-option {option}`"
    )]
    Denied {
        /// Name of the service.
        name: String,
        /// The forbidden group of options.
        option: skep_proto::model::danger::DangerousOption,
    },
    /// After the change, the cluster would have no manager.
    #[error("demote node {0}: it is the last manager, and a swarm needs one; promote another node first")]
    LastManager(NodeId),
    /// The change would lower the desired state of a task. A desired state can only advance.
    #[error("lower the desired state of task {0}: it can only advance")]
    Backward(TaskId),
    /// There is no config, secret or other named object with this id.
    #[error("find object {0}")]
    NoObject(ObjectId),
    /// Another config or secret already has the name of the new object.
    #[error("create {kind} {name}: it already exists; use another name, or remove it first")]
    ObjectExists {
        /// The kind of object.
        kind: ObjectKind,
        /// The name.
        name: String,
    },
    /// The new object would exceed the total size limit for configs and secrets.
    #[error(
        "create {kind} {name}: all configs and secrets together may have {} MiB, and there is no room for this one; \
         remove some that are not used", max >> 20
    )]
    ObjectsFull {
        /// The kind of object.
        kind: ObjectKind,
        /// The name.
        name: String,
        /// Maximum size of all objects in bytes.
        max: usize,
    },
    /// The change breaks a rule of overlay networks.
    #[error(transparent)]
    Network(#[from] NetworkRefusal),
    /// The change needs a higher feature level than the cluster has. Some managers may have an
    /// older version that does not know this change.
    #[error(
        "write the change: the swarm works at feature level {level}, and this needs level {needed}; finish the upgrade \
         of all nodes with `skep swarm upgrade`"
    )]
    Level {
        /// The level that the change needs.
        needed: FeatureLevel,
        /// The current feature level of the cluster.
        level: FeatureLevel,
    },
    /// The step does not fit the state of the move.
    #[error("move the volume: {0}")]
    VolumeMove(&'static str),
    /// The log entry contains a value that is not valid.
    #[error("read the change: {0}")]
    Unknown(String),
    /// A newer version of Skep wrote the log entry, and this version does not know the kind of
    /// change in the entry.
    #[error("apply the change: this version of skep does not know it")]
    UnknownKind,
}

/// The reason why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The change was refused.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This manager is not the leader, or has lost leadership. The change may or may not have been
    /// applied.
    #[error(
        "write the change: this manager does not lead the swarm (any more), so the change may or may not have been \
         made; check this before you try again"
    )]
    NotLeader,
    /// Writing the Raft log failed, so the change was not applied. However, the entry may still
    /// have reached the disk. If this manager is killed before its next successful write, it may
    /// apply the change after the restart.
    #[error("write the change: this manager is read-only: {0}; free space on its disk, and it accepts changes again")]
    ReadOnly(String),
    /// The change is larger than a log entry can be. Nothing was changed.
    #[error("write the change: it takes {bytes} bytes, and at most {max} are possible; split it into smaller changes")]
    TooLarge {
        /// Size of the change in bytes.
        bytes: usize,
        /// Maximum size in bytes.
        max: usize,
    },
    /// The user lacks a right. Nothing was changed.
    #[error("{0}")]
    Forbidden(String),
    /// Too many proposals are waiting.
    #[error("write the change: too many changes are already waiting; try again in a moment")]
    Busy,
}

/// The reason why a change to a network, or to a service or container on a network, was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkRefusal {
    /// The network does not exist.
    #[error("find network {0}: it was removed; connect the service to another network")]
    Missing(ObjectId),
    /// The subnet of a new network is already in use.
    #[error("create network {name}: its subnet {subnet} overlaps {other}; use another subnet, or omit it")]
    Overlap {
        /// Name of the new network.
        name: String,
        /// The subnet of the new network.
        subnet: IpNet,
        /// The addresses that are in use, and their owner.
        other: String,
    },
    /// The address pools have no free subnet.
    #[error("create network {name}: the address pools have no free subnet; remove a network, or give a --subnet")]
    NoSubnet {
        /// Name of the new network.
        name: String,
    },
    /// The cluster has the maximum number of networks.
    #[error("create network {name}: a swarm has at most {max} networks; remove one that is not used")]
    TooMany {
        /// Name of the new network.
        name: String,
        /// Maximum number of networks.
        max: usize,
    },
    /// The network has no free address.
    #[error(
        "get an address on network {name}: all addresses of {subnet} are in use; run fewer tasks on it, or use a \
         network with a larger subnet"
    )]
    Full {
        /// Name of the network.
        name: String,
        /// The range from which the addresses are given out.
        subnet: IpNet,
    },
    /// Services still use the network.
    #[error(
        "remove network {name}: it is in use by {users}; remove the services, or disconnect them with --network-rm"
    )]
    InUse {
        /// Name of the network.
        name: String,
        /// The services that use the network.
        users: String,
    },
    /// A container cannot be connected to the network.
    #[error("get an address on network {name}: {why}")]
    Attach {
        /// Name of the network.
        name: String,
        /// The reason, and what the user can do.
        why: String,
    },
    /// A standalone container is still connected to the network.
    #[error("remove network {name}: it is in use by container {container} on node {node}; stop or disconnect it")]
    HasContainer {
        /// Name of the network.
        name: String,
        /// Name of the container.
        container: String,
        /// Hostname of the container's node.
        node: String,
    },
    /// The ingress network cannot be created or removed while a service has an ingress port.
    #[error(
        "change the ingress network: service {0} publishes a port through it; remove the port or the service first"
    )]
    IngressInUse(String),
    /// A service has an ingress port, but the cluster has no ingress network.
    #[error(
        "publish the ports of service {0}: the swarm has no ingress network; create one with 'skep network create --driver overlay --ingress ingress'"
    )]
    NoIngress(String),
    /// The cluster already has an ingress network.
    #[error("create an ingress network: the swarm already has one; first remove it with 'skep network rm {0}'")]
    IngressExists(String),
    /// The subnet of a new ingress network has too few addresses for the nodes.
    #[error("create an ingress network: the nodes need {needed} addresses in {subnet}; use a larger subnet")]
    IngressTooSmall {
        /// The requested subnet.
        subnet: IpNet,
        /// The highest node number.
        needed: u16,
    },
    /// The ingress network has no address for a new node.
    #[error(
        "add the node: all addresses of the ingress network {0} are in use; remove a node, or create this network \
         again with a larger subnet"
    )]
    IngressFull(String),
}
