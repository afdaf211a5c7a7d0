//! Facts about the node and its swarm. The daemon provides them, because this crate depends neither
//! on the managers nor on the agent.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use ipnet::Ipv4Net;
use skep_proto::model::{ApiToken, BearerToken};
use skep_proto::pb;
use tonic::Status;

/// Gives the API access to this node's swarm state.
pub trait NodeInfo: Send + Sync + fmt::Debug {
    /// Returns the current state of the node in its swarm. The function must not block, because the
    /// API calls it for every ping of a client.
    fn swarm(&self) -> SwarmStatus;

    /// Returns the path of the socket on which the daemon serves its gRPC services.
    fn control_socket(&self) -> PathBuf;

    /// Returns the swarm networks that this node's containers use.
    fn used_networks(&self) -> Vec<pb::Object> {
        Vec::new()
    }

    /// Returns the stored form of a token.
    ///
    /// # Errors
    /// If the token is not valid, or if this node is no manager.
    fn authenticate(&self, _token: &BearerToken) -> Result<Arc<ApiToken>, Status> {
        Err(Status::unauthenticated("failed to check the token: this node knows no tokens"))
    }

    /// Adds a record to the audit log. The function must not block.
    fn audit(&self, _record: pb::AuditRecord) {}

    /// Lets the leader take a snapshot of a volume before its removal. Returns `None` if it needs none.
    fn snapshot_before_removal(&self, _volume: pb::FoundVolume) -> BoxFuture<'_, Option<pb::SafetySnapshot>> {
        Box::pin(std::future::ready(None))
    }
}

/// The state and the role of a node in its swarm.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SwarmStatus {
    /// Whether the node is a member of a swarm.
    pub state: SwarmState,
    /// Id of this node. Empty if it has none.
    pub node_id: String,
    /// Address at which the other nodes reach this node. Empty if it has none.
    pub node_address: String,
    /// Whether the node is a manager and can serve swarm requests.
    pub is_manager: bool,
    /// The error that prevents the node from working in the swarm. Empty if there is no error.
    pub error: String,
    /// The managers that this node knows.
    pub managers: Vec<ManagerAddress>,
    /// Number of nodes in the swarm. 0 on a worker, because only managers know the number.
    pub nodes: usize,
    /// The description of the cluster, without its keys. `None` on a worker.
    pub cluster: Option<pb::Cluster>,
}

/// The state of a node's membership in a swarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SwarmState {
    /// The node belongs to no swarm.
    #[default]
    Inactive,
    /// The node is joining a swarm.
    Pending,
    /// The node belongs to a swarm.
    Active,
    /// The node belongs to a swarm, but an error prevents it from working.
    Error,
    /// The node is a manager that waits for its unlock key.
    Locked,
}

impl SwarmState {
    /// Returns Docker's name of the state.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Error => "error",
            Self::Locked => "locked",
        }
    }
}

/// The address of a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManagerAddress {
    /// Id of the manager's node.
    pub node_id: String,
    /// Address of the manager with the port.
    pub address: String,
}

/// Settings of the daemon, for `docker info` and `docker network`.
#[derive(Clone, Debug)]
pub struct DaemonSettings {
    /// Id of the daemon, which stays the same after a restart.
    pub id: String,
    /// Name of the machine.
    pub hostname: String,
    /// Directory with the data of the daemon.
    pub data_dir: PathBuf,
    /// Labels of the node, `KEY=VALUE`.
    pub labels: Vec<String>,
    /// The cgroup version of the machine, as [`skep_runtime::Runtime::cgroup_version`] returns it.
    pub cgroup_version: String,
    /// Name of the bridge for containers.
    pub bridge_name: String,
    /// Address of the bridge and prefix length of the container network.
    pub bridge_address: Ipv4Net,
    /// URLs of the mirrors of Docker's registry.
    pub registry_mirrors: Vec<String>,
    /// Registries and networks to which the daemon may connect without encryption.
    pub insecure_registries: Vec<String>,
}
