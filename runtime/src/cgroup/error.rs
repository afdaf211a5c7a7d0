//! Errors of cgroup operations.

use std::io;
use std::path::PathBuf;

/// A cgroup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// The directory of a cgroup could not be created.
    #[error("create the cgroup {}", dir.display())]
    Create {
        /// Directory of the cgroup.
        dir: PathBuf,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The kernel refused a value.
    #[error("write {value} to {}", path.display())]
    Write {
        /// Path of the file.
        path: PathBuf,
        /// The refused value.
        value: String,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// A file could not be read or opened.
    #[error("open {}", path.display())]
    Open {
        /// Path of the file.
        path: PathBuf,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The path in a block I/O limit is not a block device.
    #[error("limit the disk {}: this path is not a block device", path.display())]
    NoBlockDevice {
        /// The path.
        path: PathBuf,
    },
    /// The new memory limit is lower than the current memory usage.
    #[error("lower the memory limit to {limit} bytes: the container uses {used} bytes, and they cannot be freed")]
    MemoryInUse {
        /// The requested limit in bytes.
        limit: String,
        /// The used memory in bytes.
        used: String,
    },
    /// The kernel cannot suspend processes.
    #[error("suspend processes: this needs the freezer controller of cgroup v1, or cgroup v2")]
    NoFreezer,
    /// Some processes were not suspended within two seconds.
    #[error(
        "suspend the processes in {}: some do not stop; they probably wait for a disk or a network filesystem",
        dir.display()
    )]
    Freeze {
        /// Directory of the cgroup.
        dir: PathBuf,
    },
    /// A hierarchy could not be mounted.
    #[error("mount a cgroup hierarchy at {}", path.display())]
    Mount {
        /// The mount point.
        path: PathBuf,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// No hierarchy can restrict access to devices.
    #[error(
        "restrict the access of containers to devices: no cgroup hierarchy for this is mounted; mount cgroup2 at \
         /sys/fs/cgroup and restart the daemon"
    )]
    NoDeviceControl,
    /// The kernel refused the eBPF program with the device rules.
    #[error("load the device rules into the kernel; with cgroup v2 this needs a kernel with CONFIG_CGROUP_BPF")]
    LoadDeviceProgram {
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The eBPF program with the device rules could not be attached to a cgroup.
    #[error("attach the device rules to the cgroup {}", dir.display())]
    AttachDeviceProgram {
        /// Directory of the cgroup.
        dir: PathBuf,
        /// The error of the kernel.
        #[source]
        source: io::Error,
    },
    /// The directory of a cgroup could not be removed.
    #[error("remove the cgroup {}", dir.display())]
    Remove {
        /// Directory of the cgroup.
        dir: PathBuf,
        /// The error of the last attempt.
        #[source]
        source: io::Error,
    },
}
