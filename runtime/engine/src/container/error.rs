//! Errors of containers.

use skep_image::ImageError;
use skep_runtime::RuntimeError;
use skep_runtime::files::FilesError;

use crate::network::NetworksError;
use crate::volume::VolumeError;

/// An operation on a container that failed.
#[derive(Debug, thiserror::Error)]
pub enum ContainerError {
    /// No container has this id or name.
    #[error("find container {reference}: there is none with this name or id")]
    NotFound {
        /// The name or id that the caller has given.
        reference: String,
    },
    /// Several container ids begin with the given prefix.
    #[error("find container {reference}: several ids begin with these characters; give more of them")]
    Ambiguous {
        /// The name or id that the caller has given.
        reference: String,
    },
    /// Another container has this name.
    #[error("use the name {name}: container {id} has it; remove or rename that container first")]
    NameInUse {
        /// The name.
        name: String,
        /// Id of the container with this name.
        id: String,
    },
    /// The request contains an invalid value.
    #[error("{reason}")]
    Invalid {
        /// What is wrong, and what the user can do. Unlike the other error messages, this one is
        /// shown without the prefix "failed to".
        reason: String,
    },
    /// The container does not run.
    #[error("{action} container {id}: it is not running")]
    NotRunning {
        /// The operation, for example `pause`.
        action: &'static str,
        /// Id of the container.
        id: String,
    },
    /// The container is paused.
    #[error("{action} container {id}: it is paused; unpause it first")]
    Paused {
        /// The operation, for example `start`.
        action: &'static str,
        /// Id of the container.
        id: String,
    },
    /// The container is not paused.
    #[error("unpause container {id}: it is not paused")]
    NotPaused {
        /// Id of the container.
        id: String,
    },
    /// The container must be stopped before it can be removed.
    #[error("remove container {id}: it is {state}; stop it first, or force the removal")]
    MustStop {
        /// Id of the container.
        id: String,
        /// Docker's name for the state of the container.
        state: &'static str,
    },
    /// Only the agent may start the container of a task.
    #[error(
        "{action} container {name}: it belongs to a task of the swarm, which runs only once; stop it and the swarm \
         replaces it, or use `service update --force`"
    )]
    Task {
        /// The operation.
        action: &'static str,
        /// Name of the container.
        name: String,
    },
    /// The container is being removed.
    #[error("{action} container {id}: it is being removed")]
    Removing {
        /// The operation.
        action: &'static str,
        /// Id of the container.
        id: String,
    },
    /// The operation was interrupted by another call, or by the shutdown of the daemon.
    #[error("{action} container {id}: {cause}")]
    Interrupted {
        /// The operation.
        action: &'static str,
        /// Id of the container.
        id: String,
        /// What has happened, and the current state of the container.
        cause: &'static str,
    },
    /// No exec program (`docker exec`) has this id.
    #[error("find exec {id}: there is none with this id")]
    NoExec {
        /// The id that the caller has given.
        id: String,
    },
    /// The exec program was already started.
    #[error("start exec {id}: it was started before")]
    ExecStarted {
        /// Id of the program.
        id: String,
    },
    /// The output of the container is not stored.
    #[error("read the log of container {id}: its log driver stores no output that can be read")]
    NoLog {
        /// Id of the container.
        id: String,
    },
    /// An operation of the runtime failed.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The image is missing or damaged.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The files of the container could not be read or written.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// A volume could not be used.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// A network cannot be used.
    #[error(transparent)]
    Network(#[from] NetworksError),
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
}

pub(super) fn invalid(reason: impl Into<String>) -> ContainerError {
    ContainerError::Invalid { reason: reason.into() }
}
