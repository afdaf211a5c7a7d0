//! The configuration of a manager, and a summary of its cluster.

use std::net::SocketAddr;
use std::path::PathBuf;

use skep_proto::model::{Autolock, Availability, ClusterEpoch, ClusterSpec, FeatureLevel, NodeDescription};
use skep_proto::seal::NodeKey;

use skep_manager_state::feature::ManagerLevels;
use skep_manager_state::raft::RaftOptions;
use skep_manager_swarm::ca::NodeIdentity;

/// Settings of a new cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// State directory. It must be empty or missing.
    pub state_dir: PathBuf,
    /// Address on which the manager listens.
    pub listen: SocketAddr,
    /// HOST:PORT at which other managers reach this machine.
    pub advertise: String,
    /// Whether tasks may run on this machine.
    pub availability: Availability,
    /// Settings of the cluster.
    pub spec: ClusterSpec,
    /// Description of this machine.
    pub description: NodeDescription,
    /// The unlock key of the managers, if autolock is on.
    pub lock: Autolock,
    /// The key that encrypts this node's own keys, if autolock is on.
    pub node_key: Option<NodeKey>,
    /// The newest feature level that this manager supports, usually [`skep_manager_state::feature::NEWEST`].
    pub newest_level: FeatureLevel,
}

/// Configuration of a manager of an existing cluster.
#[derive(Clone, Debug)]
pub struct ManagerConfig {
    /// State directory.
    pub state_dir: PathBuf,
    /// Identity of this node.
    pub identity: NodeIdentity,
    /// Address on which the manager listens.
    pub listen: SocketAddr,
    /// HOST:PORT at which other managers reach this machine. If the host is empty, the other
    /// managers use the source address of this machine's connections.
    pub advertise: String,
    /// HOST:PORT of other known managers.
    pub managers: Vec<String>,
    /// The key that encrypts this node's own keys, if autolock is on.
    pub node_key: Option<NodeKey>,
    /// The latest cluster epoch that this node knows. The node refuses to join a cluster whose
    /// epoch is older.
    pub epoch: ClusterEpoch,
    /// The newest feature level that this manager supports, usually [`skep_manager_state::feature::NEWEST`].
    pub newest_level: FeatureLevel,
}

/// Size and settings of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSummary {
    /// Number of nodes, including this one.
    pub nodes: u32,
    /// Number of managers.
    pub managers: u32,
    /// Settings of the cluster.
    pub spec: ClusterSpec,
    /// Whether the root certificate is being replaced.
    pub root_rotating: bool,
    /// Options of this Raft member.
    pub raft: RaftOptions,
    /// The current feature level of the cluster, and the newest one that this manager supports.
    pub levels: ManagerLevels,
}
