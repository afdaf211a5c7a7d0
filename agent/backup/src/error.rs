//! The error of this crate, and the functions that turn some errors into `None`.

pub use skep_wire::backup::{RepoError, RepoErrorKind};

pub(crate) type Result<T, E = RepoError> = std::result::Result<T, E>;

/// Turns an error of this kind into `None`.
pub(crate) fn unless<T>(kind: RepoErrorKind, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == kind => Ok(None),
        result => result.map(Some),
    }
}

/// Turns the error of a missing or damaged object into `None`.
pub(crate) fn unless_lost<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_loss() => Ok(None),
        result => result.map(Some),
    }
}
