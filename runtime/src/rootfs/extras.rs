//! Defines optional additions to the root filesystem of a container. A container with default
//! options has no additions.

use serde::{Deserialize, Serialize};

use crate::container::Mount;

/// Additions to the root filesystem. The default value describes a plain container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootExtras {
    /// Mounts that the user has requested, in the order in which they must be attached.
    pub mounts: Vec<Mount>,
    /// Devices that the container has in addition to the standard devices.
    pub devices: Vec<DeviceNode>,
    /// Kernel parameters, as paths below `/proc/sys` with their values.
    pub sysctls: Vec<(String, String)>,
    /// Size of `/dev/shm` in bytes. 0 means the default.
    pub shm_bytes: u64,
    /// Whether the container uses the network namespace of the machine or of another container. If
    /// so, the runtime sets only the kernel parameters that the user has listed in `sysctls`.
    pub has_shared_network: bool,
    /// Whether the container can write to `/sys` and to its cgroups.
    pub is_system_writable: bool,
    /// Whether sensitive paths in `/proc` and `/sys` are left unprotected. Normally, they are
    /// hidden or read-only.
    pub shows_system_paths: bool,
    /// The SELinux label of the root filesystem and of the memory filesystems.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount_label: Option<String>,
    /// Whether the container is a step of a build, which gets no generated `/etc/hostname`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_build_step: bool,
}

/// A device node in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// Path in the container.
    pub path: String,
    /// Whether it is a block device. Otherwise it is a character device.
    pub is_block: bool,
    /// Major and minor number.
    pub numbers: (u32, u32),
    /// Permission bits.
    pub mode: u32,
    /// User id and group id of the owner.
    pub owner: (u32, u32),
}
