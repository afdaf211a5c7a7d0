//! Snapshots of directories in restic's repository format, and standbys of them. The crate knows nothing of clusters.
//!
//! **Input**: a [`CaptureRequest`], and a [`Storage`] for each target. **Output**: repositories that
//! [`Repository`] and the program `restic` can read.
//!
//! Life of a snapshot: `capture` reads one moment of the files and cuts them into pieces. `format`
//! encrypts the pieces, `repository` collects them in packs, and `storage` sends the packs. `restore`
//! writes the files again. Start reading at [`capture()`].
//!
//! A [`StandbyFeed`] uses the same passes and pauses to keep plain files in a [`StandbyFolder`] up to date.
//!
//! The public functions are async. Each runs blocking code on a thread of its own (`job`), and
//! dropping its future cancels that code.

mod capture;
mod error;
mod format;
mod job;
mod repository;
mod restore;
mod standby;
mod storage;

pub use capture::{
    CaptureReport, CaptureRequest, CaptureSource, CaptureVolume, CapturedFolder, Doubt, FeedRound, FeedVolume,
    NamedFile, Pause, StandbyFeed, StandbyLink, Trackers, Tracking, TrackingFault, TrackingObstacle, capture,
};
pub use error::{RepoError, RepoErrorKind};
pub use format::{ContentId, RepositoryKey};
pub use job::Meter;
pub use repository::{
    CheckOptions, CheckSummary, PruneReport, Repository, RepositorySpace, SnapshotInfo, SnapshotList, TrimGoal,
};
pub use restore::{LostFiles, Replicas};
pub use skep_wire::backup::new_recovery_key;
pub use standby::{StandbyFolder, StandbyMoment};
pub use storage::{
    FolderList, FolderStorage, S3Bucket, S3Credentials, S3Location, S3Request, S3Signer, S3Storage, Storage,
    StoredObject, TARGET_MARKER, is_object_name, probe, retrying,
};
