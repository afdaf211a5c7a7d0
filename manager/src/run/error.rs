//! Errors that can occur when a manager starts.

use std::time::Duration;

use skep_manager_state::feature::{IncompatibleLevels, UnsupportedLevel};
use skep_manager_state::net::NetError;
use skep_manager_state::raft::RaftError;
use skep_manager_state::store::ProposeError;
use skep_manager_swarm::ca::CaError;

/// The reason why a manager did not start.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    /// The keys or certificates of the new cluster could not be created.
    #[error("make the cluster's keys")]
    Keys(#[source] CaError),
    /// The cluster's state cannot be read.
    #[error("open the cluster's state")]
    Raft(#[source] RaftError),
    /// The port cannot be opened.
    #[error("serve the cluster's port")]
    Port(#[source] NetError),
    /// The state directory of the new cluster already contains a state.
    #[error("create the cluster: its state directory already contains a cluster; remove it first")]
    NotEmpty,
    /// No leader was elected in time.
    #[error("create the cluster: no leader was elected within {0:?}")]
    NoLeader(Duration),
    /// The first transaction failed.
    #[error("write the new cluster")]
    Write(#[source] ProposeError),
    /// This Skep version does not support the feature level of the cluster that it tries to join.
    #[error("join as a manager")]
    Levels(#[source] IncompatibleLevels),
    /// This version of Skep does not support the feature level of the backup.
    #[error("use the backup")]
    Level(#[source] UnsupportedLevel),
    /// The backup does not contain the state of a cluster.
    #[error("use the backup: it contains no cluster")]
    NoCluster,
    /// The join was cancelled because the node is leaving the swarm.
    #[error("become a manager: the node is leaving the swarm")]
    Cancelled,
    /// The other managers rejected the request to join or leave, or no other manager could be
    /// reached.
    #[error("{}", message(.0))]
    Membership(tonic::Status),
}

impl ManagerError {
    /// Returns whether the state directory is empty. If so, this machine has lost its state as a
    /// manager, or it never was a manager.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Raft(RaftError::Empty { .. }))
    }
}

/// Strips "failed to" from another manager's error message, because the caller adds the same prefix
/// again.
fn message(status: &tonic::Status) -> &str {
    status.message().strip_prefix("failed to ").unwrap_or(status.message())
}
