//! Errors for the RPCs that let managers join and leave the Raft group.

use skep_proto::model::NodeId;

use skep_manager_state::caller::CallerError;
use skep_manager_state::feature::IncompatibleLevels;
use skep_manager_state::group::QuorumLoss;
use skep_manager_state::net::NetError;
use skep_manager_state::store::ProposeError;

/// The reason why a manager could not join or leave the Raft group.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The caller has no permission.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// The new manager does not support the feature level of the cluster.
    #[error("join as a manager")]
    Levels(#[from] IncompatibleLevels),
    /// The request contains no Raft id.
    #[error("join as a manager: the request has no raft id")]
    NoRaftId,
    /// The address of the new manager does not have the form HOST:PORT.
    #[error("join as a manager: {address:?} is not HOST:PORT; give one with --advertise-addr")]
    Address {
        /// The given address.
        address: String,
    },
    /// No machine answers at the address of the new manager.
    #[error(
        "join as a manager: nobody answers at {address}, the address for the other managers; open that port, or give \
         another address with --advertise-addr"
    )]
    Unreachable {
        /// HOST:PORT of the new manager.
        address: String,
        /// The reason.
        #[source]
        source: NetError,
    },
    /// A different machine answers at the address of the new manager.
    #[error("join as a manager: another machine answers at {address}; give the right address with --advertise-addr")]
    OtherMachine {
        /// HOST:PORT of the new manager.
        address: String,
    },
    /// The machine at the address of the new manager did not confirm its identity.
    #[error("join as a manager: identify the machine at {address}: {why}")]
    NotIdentified {
        /// HOST:PORT of the new manager.
        address: String,
        /// The reason that the machine sent in its reply.
        why: String,
    },
    /// The node was demoted to a worker during the join.
    #[error("join as a manager: node {node} was demoted to a worker")]
    Demoted {
        /// The node that called.
        node: NodeId,
    },
    /// The change to the Raft group timed out.
    #[error(
        "change the group of managers: the change was not complete after {seconds} s and continues; check `skep node ls`"
    )]
    Timeout {
        /// The time limit in seconds.
        seconds: u64,
    },
    /// The remaining managers would have no quorum.
    #[error("leave")]
    Quorum(#[from] QuorumLoss),
    /// This manager is not the leader.
    #[error("change the group of managers: this manager does not lead the swarm")]
    NotLeader,
    /// The state could not be written.
    #[error("store the node object")]
    Write(#[from] ProposeError),
}
