//! Errors of the agent as a whole. An error of a single task is reported in the status of that
//! task.

use std::path::PathBuf;

use crate::identity::IdentityError;
use crate::record::DecodeError;
use crate::sys::ExecError;
use crate::vault::VaultError;

/// The reason why an agent could not start or stop.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
    /// The task list is damaged.
    #[error(
        "read the task list {path}; move the file away and start the daemon again: it then removes this node's containers, and the \
         managers send the tasks again"
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The kind of damage.
        #[source]
        source: DecodeError,
    },
    /// The encryption key for the task list cannot be used.
    #[error(transparent)]
    ListKey(#[from] VaultError),
    /// The containers of this node cannot be listed. In this case the agent must not start, because
    /// it could run tasks twice.
    #[error("list the containers of this node")]
    Recover(#[source] ExecError),
    /// The description of the machine cannot be read.
    #[error("describe this machine")]
    Describe(#[source] ExecError),
    /// The certificate or the key cannot be used.
    #[error("use the node's certificate")]
    Identity(#[from] IdentityError),
    /// The node tried to leave the cluster, but some containers could not be removed.
    #[error(
        "remove all containers: {count} are left; stop them manually, or start the daemon again to repeat the attempt"
    )]
    LeaveIncomplete {
        /// Number of remaining containers.
        count: usize,
    },
    /// The agent exited before it answered the daemon's request. The daemon log contains the
    /// reason.
    #[error("reach the agent: it has ended; see the log of the daemon")]
    Ended,
}
