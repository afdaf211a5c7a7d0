//! Errors of cgroup operations.

use std::io;
use std::path::PathBuf;

/// A cgroup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// A file or a directory of a cgroup or a hierarchy cannot be used.
    #[error(transparent)]
    File(#[from] skep_common::disk::FileError),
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
    /// No hierarchy can restrict access to devices.
    #[error(
        "restrict the access of containers to devices: no cgroup hierarchy for this is mounted; mount cgroup2 at \
         /sys/fs/cgroup and restart the daemon"
    )]
    NoDeviceControl,
    /// The kernel refused the eBPF program with the device rules.
    #[error("load the device rules into the kernel; with cgroup v2 this needs a kernel with CONFIG_CGROUP_BPF")]
    LoadDeviceProgram(#[source] io::Error),
}
