//! The error of a build.

use std::error::Error;
use std::{fmt, io};

use skep_image::ImageError;

/// The reason why a build has failed.
#[derive(Clone, Debug)]
pub struct BuildError {
    /// The class of the error.
    pub kind: BuildErrorKind,
    /// One sentence for the user, with all causes.
    pub message: String,
    /// The instruction that has failed.
    pub location: Option<Box<ErrorLocation>>,
    /// The command of a [`BuildErrorKind::Exit`].
    pub command: Option<String>,
}

/// The class of a [`BuildError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BuildErrorKind {
    /// The Dockerfile or the request is wrong.
    Invalid,
    /// A command has ended with this code.
    Exit(i32),
    /// The user or the daemon has ended the build.
    Cancelled,
    /// Any other failure.
    Failed,
}

/// Lines of a Dockerfile.
#[derive(Clone, Debug)]
pub struct ErrorLocation {
    /// The name of the Dockerfile.
    pub file: String,
    /// The whole Dockerfile.
    pub text: Vec<u8>,
    /// The first line, from 1.
    pub first_line: u32,
    /// The last line.
    pub last_line: u32,
}

impl BuildError {
    pub(crate) fn new(kind: BuildErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), location: None, command: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(BuildErrorKind::Invalid, message)
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::new(BuildErrorKind::Failed, message)
    }

    pub(crate) fn cancelled() -> Self {
        Self::new(BuildErrorKind::Cancelled, "the build was cancelled")
    }

    /// Converts an error whose text completes "failed to".
    pub(crate) fn failed_to(error: impl Error + 'static) -> Self {
        Self::with_causes("failed to ", &error)
    }

    fn with_causes(prefix: &str, error: &(dyn Error + 'static)) -> Self {
        let causes = || std::iter::successors(Some(error), |cause| (*cause).source());
        let is_full = |cause: &(dyn Error + 'static)| {
            matches!(cause.downcast_ref(), Some(ImageError::NoSpace { .. }))
                || cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::StorageFull)
        };
        if causes().any(is_full) {
            return Self::failed(
                "no space left on the disk of the daemon; free some, for example with skep builder prune, and build again",
            );
        }
        Self::failed(format!("{prefix}{}", causes().map(ToString::to_string).collect::<Vec<_>>().join(": ")))
    }
}

impl From<io::Error> for BuildError {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(|error| Self::with_causes("failed to transfer files: ", &error))
    }
}

impl From<ImageError> for BuildError {
    fn from(error: ImageError) -> Self {
        Self::failed_to(error)
    }
}

impl fmt::Display for BuildError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(out, "{}:{}: ", location.file, location.first_line)?;
        }
        out.write_str(&self.message)
    }
}

impl Error for BuildError {}

pub(crate) type Result<T, E = BuildError> = std::result::Result<T, E>;
