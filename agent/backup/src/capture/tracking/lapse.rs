//! The reasons for which a tracker ends.

use std::io;
use std::path::PathBuf;

use crate::error::RepoError;

/// A reason to distrust all that a tracker knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// The buffer of the trace has overflowed, or could not be read.
    #[error("the kernel has lost events of the trace")]
    LostEvents,
    /// The trace was switched off, or the device does not report all its writes.
    #[error("the disk has counted more writes than the trace")]
    UntracedWrites,
    /// The queue of the changed names has overflowed, or could not be read.
    #[error("the kernel has lost names of changed files")]
    LostNames,
    /// The path leads to another directory, or its filesystem was mounted again.
    #[error("the directory was replaced")]
    Replaced,
}

/// A reason for which the writes to a directory cannot be tracked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrackingObstacle {
    /// Only on ext4 and XFS is it known that a block stays where its map says.
    #[error("its filesystem is neither ext4 nor XFS")]
    Filesystem,
    /// With this option, writes do not go to the blocks of their file.
    #[error("its filesystem is mounted with {0}")]
    MountOption(String),
    /// The trace covers one filesystem.
    #[error("another filesystem is mounted inside it")]
    InnerMount,
    /// The trace does not show where the writes go.
    #[error("a test write did not appear in the kernel's trace")]
    Probe,
    /// The same tracker had to begin again several times in a row.
    #[error("{0} several times")]
    Doubts(Doubt),
    /// A call has failed, as in a container.
    #[error("it failed to {action}: {error}")]
    Call {
        /// The purpose of the call.
        action: &'static str,
        /// The error of the kernel.
        error: String,
    },
}

impl TrackingObstacle {
    /// Returns a function that describes the failure of a call.
    pub(super) fn of_call<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> Self {
        move |error| Self::Call { action, error: error.into().to_string() }
    }
}

/// A finding that a person must see. It ends all trackers of the machine.
#[derive(Debug, thiserror::Error)]
pub(in crate::capture) enum FileFault {
    #[error("the node has missed a write to {}", .0.display())]
    Mismatch(PathBuf),
    /// The kernel reports such an error only once to a program that opens the file later.
    #[error("the disk has lost a write to {}, and its program may not know that ({})", .0.display(), .1)]
    LostWrite(PathBuf, io::Error),
}

/// The failure of a tracker's work. Only `Failed` leaves the tracker usable.
#[derive(Debug, thiserror::Error)]
pub(in crate::capture) enum Lapse {
    #[error(transparent)]
    Doubt(#[from] Doubt),
    #[error(transparent)]
    Obstacle(#[from] TrackingObstacle),
    #[error(transparent)]
    Fault(#[from] FileFault),
    #[error(transparent)]
    Failed(#[from] RepoError),
}

pub(super) type Tracked<T> = Result<T, Lapse>;

/// The end of an attempt to fix the moment of a capture.
#[derive(Debug)]
pub(in crate::capture) enum Setback {
    /// A tracker has ended, or a directory now needs one. The capture chooses its ways again.
    Replan,
    Failed(RepoError),
}

impl From<RepoError> for Setback {
    fn from(error: RepoError) -> Self {
        Self::Failed(error)
    }
}
