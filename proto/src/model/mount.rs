//! The mounts of a task's container: volumes, paths of the node, filesystems in memory, and images.

use std::collections::BTreeMap;

pub use skep_common::path::clean_path;

/// One mount of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// The mount type and its options.
    pub kind: MountKind,
    /// Name of the volume or image, or path on the node. It can contain placeholders. Empty for a
    /// tmpfs or an anonymous volume.
    pub source: String,
    /// Absolute path in the container. It can contain placeholders.
    pub target: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The path to mount, relative to the volume or image. If empty, the whole source is mounted.
    pub subpath: String,
}

/// The type of a mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountKind {
    /// A volume of the node. The node creates a missing volume.
    Volume(VolumeOptions),
    /// A file or directory of the node.
    Bind(BindOptions),
    /// An empty filesystem in memory.
    Tmpfs(TmpfsOptions),
    /// The root filesystem of an image, which is always read-only.
    Image,
}

impl Default for MountKind {
    fn default() -> Self {
        Self::Volume(VolumeOptions::default())
    }
}

impl MountKind {
    /// Returns Docker's name for this mount type.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Self::Volume(_) => "volume",
            Self::Bind(_) => "bind",
            Self::Tmpfs(_) => "tmpfs",
            Self::Image => "image",
        }
    }
}

/// Options of a volume. The labels and the driver apply only when the node creates the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeOptions {
    /// If `true`, an empty volume stays empty. If `false`, it is filled with files from the image.
    pub no_copy: bool,
    /// Labels of the volume. Their values can contain placeholders.
    pub labels: BTreeMap<String, String>,
    /// Name of the driver. Empty for `local`.
    pub driver: String,
    /// Options of the driver. Their values can contain placeholders.
    pub driver_options: BTreeMap<String, String>,
}

/// Options of a bind mount, which mounts a path of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BindOptions {
    /// One of [`PROPAGATIONS`]. Empty for `rprivate`.
    pub propagation: String,
    /// Whether submounts of the source are excluded.
    pub non_recursive: bool,
    /// Whether the node creates a missing source directory. If `false`, a missing source causes the
    /// node to reject the task.
    pub create_source: bool,
    /// Whether submounts of a read-only source stay writable.
    pub read_only_non_recursive: bool,
    /// Whether the task fails if the kernel cannot make the submounts read-only.
    pub read_only_force_recursive: bool,
}

/// The kinds of mount propagation. *Source:* mount(8).
pub const PROPAGATIONS: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];

/// Options of a filesystem in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TmpfsOptions {
    /// Maximum size in bytes. If zero, the kernel's default is used.
    pub size_bytes: u64,
    /// Permissions of the root directory. If zero, 01777 is used.
    pub mode: u32,
    /// Further mount options, such as `exec` or `uid=1000`.
    pub options: Vec<String>,
}
