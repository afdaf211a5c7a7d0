//! Does this node's backup jobs, and gives its manager access to the targets.
//!
//! - **Input and output.** The leader sends the node's jobs. Each job reports its progress and its result.
//! - **Credentials** stay on the managers. A node gets the key of each repository of a job, and a permit
//!   for each request (`permits.rs`). So it cannot write after its job has ended.
//! - **Leader change.** Jobs outlive the session, and wait for the next one.
//! - **Crash.** The next daemon gets the jobs again and repeats their current phase. A snapshot exists
//!   only when its last object is written, and a pause ends with the daemon.
//! - **Trackers** of large volumes outlive their jobs, and end with the daemon (`tracking.rs`).
//! - **Standbys** have no jobs. Their feeds run while the leader lists them (`standby`).
//! - **Damage.** Each job reports the damage that it meets. The next snapshot heals it (`mending.rs`).
//! - **Room.** After a snapshot on a holder, the node forgets the oldest snapshots that exceed the budget or the
//!   room there, and frees their data (`room.rs`, `budget.rs`). Other targets free expired data in the daily checks.
//!
//! Read next: `worker.rs` for the loop, then `snapshot.rs`, `restore.rs` and `install.rs`.

mod budget;
mod check;
mod command;
mod comparison;
mod export;
mod holder;
mod host_path;
mod install;
mod intact;
mod listing;
mod mending;
mod own_storage;
mod pause;
mod permits;
mod restore;
mod retention;
mod room;
mod snapshot;
mod standby;
mod target_rules;
mod targets;
mod tracking;
mod worker;

use skep_backup::{RepoError, RepoErrorKind};
use skep_proto::chain::chain;

pub(crate) use holder::Holder;
pub(crate) use listing::describe as describe_snapshot;
pub(crate) use standby::HeldStandbys;
pub(crate) use targets::{Targets, check_writer, direct_storage, open_state, repository_key};
pub(crate) use tracking::trackers;
pub(crate) use worker::BackupWorker;

type RepoResult<T> = Result<T, RepoError>;

fn refused(reason: impl Into<String>) -> RepoError {
    RepoError::new(RepoErrorKind::Refused, reason)
}

/// Returns the cause of an error, if a decision of the leader depends on it.
pub(crate) fn failure_of(error: &RepoError) -> Option<skep_proto::pb::BackupFailure> {
    (error.kind() == RepoErrorKind::HolderFull).then_some(skep_proto::pb::BackupFailure::HolderFull)
}

/// Converts an error of this machine whose text completes "failed to".
fn local(error: impl std::error::Error + 'static) -> RepoError {
    RepoError::new(RepoErrorKind::Local, format!("failed to {}", chain(&error)))
}

/// Returns the text of a failure. A success has the empty text.
fn error_text<T>(result: &RepoResult<T>) -> String {
    result.as_ref().err().map(ToString::to_string).unwrap_or_default()
}

/// Runs work that waits for a disk.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> RepoResult<T> + Send + 'static) -> RepoResult<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| refused(error.to_string()))?
}
