//! Errors of the Raft log and its snapshots.

use std::io;
use std::path::PathBuf;

use skep_common::disk::FileError;

use crate::feature::UnsupportedLevel;

/// The reason why Raft failed to start or to write.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// Another process uses the directory.
    #[error("lock {path}: another process uses this data directory; stop it first")]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The data key is invalid, or it is missing although encrypted files exist.
    #[error(
        "use the data key {path}: {why}; restore the file from a backup, or, if other managers run, remove this \
         manager with `skep swarm leave --force` and join again"
    )]
    Key {
        /// The key file.
        path: PathBuf,
        /// The reason.
        why: &'static str,
    },
    /// The raft directory contains no cluster state, although this manager was told to resume from
    /// a stored state.
    #[error("open the cluster state in {path}: the directory is empty")]
    Empty {
        /// The raft directory.
        path: PathBuf,
    },
    /// The file that stores this member's Raft id is damaged, or is missing although a Raft log
    /// exists.
    #[error(
        "read this manager's Raft id from {path}: the file is missing or damaged, so nothing was changed; restore \
         the raft directory from a backup, or move it away and let the manager join the cluster again"
    )]
    Member {
        /// The file.
        path: PathBuf,
    },
    /// The recovered state does not contain this node, so the node cannot use this state.
    #[error(
        "continue from the state in {path}: it does not contain this node, which was removed from the swarm or \
         belongs to another one"
    )]
    UnknownNode {
        /// The raft directory.
        path: PathBuf,
    },
    /// A log file is corrupt in a way that an interrupted last write cannot explain.
    #[error(
        "read the log: {path} is damaged at byte {offset} and acknowledged writes follow, so nothing was changed; \
         restore the directory `manager` of the data directory from a backup, or remove this manager with `skep \
         swarm leave --force`"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Offset of the first unreadable record.
        offset: usize,
    },
    /// A log file is missing before or between other log files.
    #[error(
        "read the log: {path} is missing, so nothing was changed; restore the directory `manager` of the data \
         directory from a backup, or remove this manager with `skep swarm leave --force`"
    )]
    Missing {
        /// The missing file.
        path: PathBuf,
    },
    /// All log files are valid, but entries are missing between them.
    #[error(
        "read the log in {dir}: entries after entry {index} are missing, so nothing was changed; restore the \
         directory `manager` of the data directory from a backup, or remove this manager with `skep swarm leave \
         --force`"
    )]
    Gap {
        /// The raft directory.
        dir: PathBuf,
        /// Index of the last entry before the gap.
        index: u64,
    },
    /// While this manager was writing a snapshot, a snapshot from another manager replaced the
    /// state.
    #[error("write the snapshot")]
    SnapshotReplaced(#[source] crate::store::SnapshotReplaced),
    /// The thread that writes a snapshot panicked.
    #[error("write the snapshot: its thread panicked, which is a bug; see the panic message earlier in the log")]
    Panicked,
    /// This version of Skep does not support the feature level of the cluster.
    #[error(transparent)]
    Level(UnsupportedLevel),
    /// A newer version of Skep wrote a log entry that this version does not understand.
    #[error(
        "apply log entry {index}: this skep does not know its kind of change; install the newer version that the \
         other managers run"
    )]
    UnknownChange {
        /// Index of the entry.
        index: u64,
    },
    /// The operating system refused to start a thread.
    #[error("start the raft thread")]
    Thread(#[source] io::Error),
    /// A snapshot file is damaged.
    #[error(
        "read the snapshot: {path} is damaged at byte {offset} ({why}), so nothing was changed; restore the \
         directory `manager` of the data directory from a backup, or remove this manager with `skep swarm leave \
         --force`"
    )]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// Offset of the damage.
        offset: u64,
        /// The reason.
        why: &'static str,
    },
    /// The raft crate returned an error.
    #[error("{action} the raft state machine")]
    Machine {
        /// The operation that failed, for example `start`.
        action: &'static str,
        /// The error of the raft crate.
        #[source]
        source: raft::Error,
    },
}

impl RaftError {
    /// Returns whether this version of skep is too old for the cluster. Retrying cannot fix such an
    /// error.
    pub(super) fn is_too_old(&self) -> bool {
        matches!(self, Self::Level(_) | Self::UnknownChange { .. })
    }

    /// Returns a function that wraps an I/O error with the attempted action and the path.
    pub(super) fn file<'a>(action: &'static str, path: &'a std::path::Path) -> impl FnOnce(io::Error) -> Self + 'a {
        skep_common::disk::file_error(action, path)
    }
}
