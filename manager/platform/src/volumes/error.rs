//! Errors of the calls that move, list and remove volumes.

use skep_manager_state::store::ProposeError;
use skep_manager_swarm::requests::lookup::LookupError;

/// A call about volumes that failed.
#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    /// A node does not exist.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// A node reports more often than an agent does.
    #[error("accept the report: the node sends too many")]
    TooFrequent,
    /// The volume cannot move.
    #[error("move volume {volume}: {reason}")]
    Refused {
        /// Name of the volume.
        volume: String,
        /// The obstacle, and what the user can do.
        reason: String,
    },
    /// The volume has no move that is still undecided.
    #[error("cancel the move of volume {volume}: it is not being moved, or has already arrived")]
    NotMoving {
        /// Name of the volume.
        volume: String,
    },
    /// The change was not stored.
    #[error(transparent)]
    Write(#[from] ProposeError),
}

/// A removal or a restore of a volume that failed. `action` is "remove" or "restore".
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeRequestError {
    #[error(transparent)]
    Lookup(#[from] LookupError),
    #[error("{action} {subject}: there is none with this name; see `skep volume ls --cluster`")]
    Missing { action: &'static str, subject: String },
    #[error("{action} {subject}: {reason}")]
    Refused { action: &'static str, subject: String, reason: String },
    #[error("{action} {subject}: the node has not confirmed it in time; check `skep volume ls --cluster`")]
    Unconfirmed { action: &'static str, subject: String },
}
