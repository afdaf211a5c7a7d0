//! The error of `skep_backup`. It is plain text with a kind, because callers store it and send it to
//! other machines.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::time::Duration;

use skep_common::terminal::escape_line;

pub(super) type Result<T, E = RepoError> = std::result::Result<T, E>;

/// The cause of a [`RepoError`], for programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepoErrorKind {
    /// The target works, but lacks the object, repository, snapshot or file.
    NotFound,
    /// The target did not answer, or is busy. Only such calls are repeated.
    Unreachable,
    /// The target is full or not mounted, lacks the bucket, or rejects the credentials.
    Refused,
    /// The node that keeps the snapshots has no room for them.
    HolderFull,
    /// The key does not open the repository.
    WrongKey,
    /// The target returned other data than it got.
    Damaged,
    /// Another program uses the repository.
    Locked,
    /// The files could change before they were all read.
    PauseExpired,
    /// The files need a longer pause than the allowed one. This is an estimate, and at least the limit.
    PauseTooLong(Duration),
    /// The local disk has no room for the changes that were read in the pause.
    SpoolFull,
    /// A file or a stream on this machine failed.
    Local,
    /// The input is wrong.
    Invalid,
    /// The caller has cancelled the work.
    Cancelled,
}

/// A failure. Its text is a complete sentence without credentials or control characters.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct RepoError {
    kind: RepoErrorKind,
    message: String,
    is_archived: bool,
    /// The time for which a busy server wants no further request.
    retry_after: Duration,
}

impl RepoError {
    /// Returns an error with this text.
    pub fn new(kind: RepoErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: escape_line(&message.into()), is_archived: false, retry_after: Duration::ZERO }
    }

    /// Returns the cause.
    pub fn kind(&self) -> RepoErrorKind {
        self.kind
    }

    /// Returns whether the object exists, but in an archive from which it cannot be read.
    pub fn is_archived(&self) -> bool {
        self.is_archived
    }

    /// Describes an object that is in an archive.
    pub fn archived(name: &str) -> Self {
        let message = format!(
            "{name} is archived in the target (Glacier); remove the lifecycle rule that does this, and restore the \
             archived objects at the provider"
        );
        Self { is_archived: true, ..Self::new(RepoErrorKind::Damaged, message) }
    }

    /// Returns the time for which a busy server wants no further request.
    pub fn retry_after(&self) -> Duration {
        self.retry_after
    }

    /// Sets that time.
    pub fn with_retry_after(self, retry_after: Duration) -> Self {
        Self { retry_after, ..self }
    }

    /// Returns whether the target has answered, and its data is missing or wrong.
    pub fn is_loss(&self) -> bool {
        matches!(self.kind, RepoErrorKind::NotFound | RepoErrorKind::Damaged)
    }

    /// Describes wrong data in the target.
    pub fn damaged(what: impl Display) -> Self {
        Self::new(RepoErrorKind::Damaged, format!("{what} is damaged in the target"))
    }

    /// Describes wrong or missing data in the target.
    pub fn lost(what: impl Display) -> Self {
        Self::new(RepoErrorKind::Damaged, format!("{what} is damaged or missing in the target"))
    }

    /// Describes wrong input.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(RepoErrorKind::Invalid, message)
    }

    /// Says that the caller has cancelled the work.
    pub fn cancelled() -> Self {
        Self::new(RepoErrorKind::Cancelled, "the operation was cancelled")
    }

    /// Describes a local failure. A `RepoError` that has passed through I/O code stays as it is.
    pub fn local(action: impl Display, error: impl Into<io::Error>) -> Self {
        let describe = |error| Self::new(RepoErrorKind::Local, format!("failed to {action}: {error}"));
        error.into().downcast().unwrap_or_else(describe)
    }

    /// Describes a failure of a local file.
    pub fn file(verb: &str, path: &Path, error: impl Into<io::Error>) -> Self {
        Self::local(format_args!("{verb} {}", path.display()), error)
    }
}

impl From<RepoError> for io::Error {
    fn from(error: RepoError) -> Self {
        Self::other(error)
    }
}
