//! The mounts of a task's container: volumes, paths of the node, filesystems in memory, and images.

pub use skep_common::path::clean_path;

pub use crate::pb::{BindOptions, TmpfsOptions, VolumeOptions};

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

// `Eq` is valid, because the message contains no floating-point numbers.
impl Eq for VolumeOptions {}

/// The kinds of mount propagation. *Source:* mount(8).
pub const PROPAGATIONS: [&str; 6] = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];
