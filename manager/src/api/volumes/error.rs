//! Errors of the calls that move and list volumes.

use crate::api::lookup::LookupError;
use crate::store::ProposeError;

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
