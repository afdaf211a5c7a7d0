//! Errors of the container runtime.

use std::io;

use skep_image::ImageError;
use skep_network::NetworkError;
use skep_network::dns::DnsError;
use skep_network::mesh::MeshError;

use crate::cgroup::{CgroupError, InvalidLimit};
use crate::container::{ContainerId, ContainerStatus, OptionError};
use crate::logs::LogOptionError;
use crate::security::UnknownCapability;

/// An operation on a container failed.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// No container has this id.
    #[error("find container {id}: this node has no such container")]
    NotFound {
        /// The requested container id.
        id: ContainerId,
    },
    /// A container with this id already exists, or is being created or removed.
    #[error("create container {id}: a container with this id exists; remove it first")]
    Exists {
        /// The requested container id.
        id: ContainerId,
    },
    /// The container's state does not allow the operation.
    #[error("{action} container {id}: it is {status:?}")]
    WrongState {
        /// Id of the container.
        id: ContainerId,
        /// The operation, for example `start`.
        action: &'static str,
        /// The container's state.
        status: ContainerStatus,
    },
    /// Neither the spec nor the image has a command.
    #[error("create container {id}: no command is given and image {image} has none")]
    NoCommand {
        /// Id of the container.
        id: ContainerId,
        /// Name of the image.
        image: String,
    },
    /// The kernel cannot enforce a limit of the container, because a cgroup controller is missing.
    #[error(
        "limit the {controller} of container {id}: the kernel has no {controller} controller; boot it with cgroup_enable={controller}, \
         or remove the limit"
    )]
    NoController {
        /// Id of the container.
        id: ContainerId,
        /// The missing cgroup controller.
        controller: &'static str,
    },
    /// A limit of the container is invalid.
    #[error("limit container {id}")]
    InvalidLimit {
        /// Id of the container.
        id: ContainerId,
        /// The invalid limit.
        #[source]
        source: InvalidLimit,
    },
    /// The kernel refused to limit, pause or resume the container.
    #[error("{action} container {id}")]
    Control {
        /// Id of the container.
        id: ContainerId,
        /// The operation, for example `pause`.
        action: &'static str,
        /// The cause.
        #[source]
        source: CgroupError,
    },
    /// The operation is not possible while the container is paused.
    #[error("{action} container {id}: it is paused")]
    Paused {
        /// Id of the container.
        id: ContainerId,
        /// The operation, for example `pause`.
        action: &'static str,
    },
    /// The container cannot be resumed, because it is not paused.
    #[error("unpause container {id}: it is not paused")]
    NotPaused {
        /// Id of the container.
        id: ContainerId,
    },
    /// The stop signal is unknown.
    #[error("use the signal {name:?}: it must be a name such as SIGTERM or TERM, or a number from 1 to 64")]
    UnknownSignal {
        /// The unknown name.
        name: String,
    },
    /// The spec contains an unknown capability.
    #[error("set the capabilities of container {id}")]
    Capability {
        /// Id of the container.
        id: ContainerId,
        /// Name of the unknown capability.
        #[source]
        source: UnknownCapability,
    },
    /// The spec contains an invalid logging option.
    #[error("configure the log of container {id}")]
    Log {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        #[source]
        source: LogOptionError,
    },
    /// An option of the container is not valid or not possible on this machine.
    #[error(transparent)]
    Option(#[from] OptionError),
    /// An operation of the image store failed.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A network operation failed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// An operation on the mesh network, which connects the machines, failed.
    #[error(transparent)]
    Mesh(#[from] MeshError),
    /// The DNS server could not be started in the container's network namespace.
    #[error("start the name server of container {id}")]
    NameServer {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        #[source]
        source: DnsError,
    },
    /// A cgroup operation failed.
    #[error("create or remove cgroups")]
    Cgroup(#[from] CgroupError),
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
    /// The shim could not be started.
    #[error("start the shim of container {id}")]
    Spawn {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The connection to the shim failed.
    #[error("communicate with the shim of container {id}")]
    Shim {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The shim could not create the container.
    #[error("{reason}")]
    Make {
        /// The failed step and the cause.
        reason: String,
    },
    /// The shim could not carry out a request.
    #[error("{action} container {id}: {reason}")]
    Refused {
        /// Id of the container.
        id: ContainerId,
        /// The request, for example `signal`.
        action: &'static str,
        /// The cause.
        reason: String,
    },
    /// The program could not be executed. The container has exited with the exit code `code`.
    #[error("{reason}")]
    Execute {
        /// Id of the container.
        id: ContainerId,
        /// The cause, for example `exec: "nope": executable file not found in $PATH`.
        reason: String,
        /// Exit code of the container: 127 if the program does not exist, otherwise 126.
        code: i32,
    },
    /// The container's processes did not end after SIGKILL.
    #[error(
        "kill container {id}: its processes still run {seconds} s after SIGKILL; they probably wait for a disk or a network filesystem"
    )]
    Unkillable {
        /// Id of the container.
        id: ContainerId,
        /// Time that the runtime waited, in seconds.
        seconds: u64,
    },
}
