//! Errors of operations on the files of containers.

use std::io;

use skep_image::ImageError;

use crate::security::user::UnknownUser;

/// An operation on the files of a container failed. Paths in this type are paths in the container,
/// unless the comment of the field says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// The path does not exist.
    #[error("find {path}: the container has no such file or directory")]
    NotFound {
        /// The path.
        path: String,
    },
    /// The target path of a write operation is not a directory.
    #[error("write files to {path}: it is not a directory")]
    NotDirectory {
        /// The path.
        path: String,
    },
    /// The root filesystem or the mount is read-only.
    #[error("write files to {path}: the container's {what} is read-only")]
    ReadOnly {
        /// The path.
        path: String,
        /// The part that is read-only: `root filesystem` or `mount`.
        what: &'static str,
    },
    /// A directory would replace a file, or a file would replace a directory.
    #[error("write {path}: cannot overwrite {existing} with {new}")]
    Overwrite {
        /// Path of the file in the archive.
        path: String,
        /// What exists at this path: `a file` or `a directory`.
        existing: &'static str,
        /// What the archive contains: `a file` or `a directory`.
        new: &'static str,
    },
    /// The owner of the new files cannot be found.
    #[error("find the owner of the new files")]
    UnknownUser(#[from] UnknownUser),
    /// The archive is refused or damaged.
    #[error(transparent)]
    Archive(#[from] ImageError),
    /// The container has a file that cannot be stored in an image.
    #[error("add {path} to an image: {reason}")]
    NotForImages {
        /// Path of the file.
        path: String,
        /// Why the file cannot be stored, and what the user can do.
        reason: &'static str,
    },
    /// A directory tree is too large for this operation.
    #[error("read {path}: {reason}")]
    TooLarge {
        /// Path of the directory.
        path: String,
        /// The exceeded limit.
        reason: &'static str,
    },
    /// The archive cannot be sent to its receiver. The usual reason is that the client has
    /// disconnected.
    #[error("send the archive")]
    Output {
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The root filesystem of the container cannot be opened.
    #[error("open the root filesystem of the container: {step}")]
    Root {
        /// The failed step.
        step: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A file operation failed.
    #[error("{action} {path}")]
    File {
        /// The failed operation, for example `read`.
        action: &'static str,
        /// Path of the file, in the container or on this machine.
        path: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
}
