//! Errors of volumes.

use std::io;
use std::path::PathBuf;

use skep_runtime::files::FilesError;

/// An operation on a volume that failed.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// No volume has this name.
    #[error("find volume {name}: there is none with this name")]
    NotFound {
        /// The name.
        name: String,
    },
    /// The name has characters that are not allowed.
    #[error(
        "create volume {name:?}: a name has 2 to 255 characters of a-z, A-Z, 0-9, '_', '.' and '-', and begins with a letter or digit"
    )]
    InvalidName {
        /// The name.
        name: String,
    },
    /// No driver has this name.
    #[error("create volume {name}: there is no volume driver {driver:?}; use the driver local")]
    NoDriver {
        /// Name of the volume.
        name: String,
        /// Name of the driver.
        driver: String,
    },
    /// An option is unknown, missing or invalid.
    #[error("create volume {name}: {reason}")]
    InvalidOptions {
        /// Name of the volume.
        name: String,
        /// Describes the mistake and how the user can correct it.
        reason: String,
    },
    /// A volume with this name exists, but with other options.
    #[error("create volume {name}: it exists with other options; remove it first, or use another name")]
    Exists {
        /// Name of the volume.
        name: String,
    },
    /// The directory of the volume exists, but its record is missing or damaged.
    #[error("create volume {name}: {} exists, but it has no valid record; move this directory away", path.display())]
    Damaged {
        /// Name of the volume.
        name: String,
        /// The directory.
        path: PathBuf,
    },
    /// The volume cannot be removed, because containers refer to it.
    #[error("remove volume {name}: container {} refers to it; remove the container first", users.join(", "))]
    InUse {
        /// Name of the volume.
        name: String,
        /// Ids of the containers.
        users: Vec<String>,
    },
    /// The volume holds the data of services.
    #[error(
        "remove volume {name}: it holds the data of service {}; remove the service first, or use --force, after which \
         the service waits for its data",
        services.join(", ")
    )]
    Bound {
        /// Name of the volume.
        name: String,
        /// Names of the services.
        services: Vec<String>,
    },
    /// A filesystem is mounted inside the volume, so removing the volume would delete that
    /// filesystem's files.
    #[error("remove volume {name}: a filesystem is mounted at {}; unmount it first", path.display())]
    Mounted {
        /// Name of the volume.
        name: String,
        /// The mount point.
        path: PathBuf,
    },
    /// The volume is the copy that a move has left behind.
    #[error(
        "mount volume {name}: it was moved to node {moved_to}, and this copy is old; use it there, or move it back with `skep volume move`, or accept the old data with `skep volume restore {name}`"
    )]
    Old {
        /// Name of the volume.
        name: String,
        /// Hostname of the machine that received the volume.
        moved_to: String,
    },
    /// The volume is being copied to another machine.
    #[error("use volume {name}: it is being moved to another node; wait until the move has ended")]
    Leaving {
        /// Name of the volume.
        name: String,
    },
    /// The volume stands for data that an import will bring.
    #[error(
        "use volume {name}: its data is still in Docker; stop its writers there, and run `skep migrate import` on this \
         node, or remove the volume to start without that data"
    )]
    Placeholder {
        /// Name of the volume.
        name: String,
    },
    /// A volume of this name is being copied to this machine.
    #[error("use volume {name}: it is being moved to {} on this node; wait until the move has ended", path.display())]
    Arriving {
        /// Name of the volume.
        name: String,
        /// The directory of the copy.
        path: PathBuf,
    },
    /// The volume cannot leave this machine, or cannot arrive on it.
    #[error("copy volume {name}: {reason}")]
    Immovable {
        /// Name of the volume.
        name: String,
        /// Describes the obstacle and what the user can do.
        reason: String,
    },
    /// The address of a file server cannot be found.
    #[error("mount volume {name}: the address of {host} cannot be found")]
    NoAddress {
        /// Name of the volume.
        name: String,
        /// Name of the server.
        host: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The kernel refused to mount the volume.
    #[error("mount volume {name}: mount the {filesystem} filesystem {device}")]
    Mount {
        /// Name of the volume.
        name: String,
        /// Type of the filesystem.
        filesystem: String,
        /// The device, directory or network share.
        device: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The filesystem of the volume hangs.
    #[error("mount volume {name}")]
    NoResponse {
        /// Name of the volume.
        name: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The files of the image could not be copied to a new volume.
    #[error("fill volume {name} with the files of the image")]
    Fill {
        /// Name of the volume.
        name: String,
        /// The cause.
        #[source]
        source: FilesError,
    },
    /// The files of an import could not be written or verified.
    #[error("import volume {name}")]
    Import {
        /// Name of the volume.
        name: String,
        /// The cause.
        #[source]
        source: FilesError,
    },
    /// A file or a directory cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
}
