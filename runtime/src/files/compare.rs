//! Decides which files of a container differ from its image.

use std::collections::BTreeSet;

use super::ChangeKind;
use crate::rootfs::mounts::FILES;

/// The attributes that are compared to find out whether a file was changed. *Source:* Docker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// Type and permissions, as in `stat(2)`.
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) device: u64,
    pub(super) size: i64,
    /// Modification time in seconds and nanoseconds.
    pub(super) mtime: (i64, u64),
    pub(super) capability: Option<Vec<u8>>,
}

const TYPE_MASK: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;

impl Fingerprint {
    fn is_dir(&self) -> bool {
        self.mode & TYPE_MASK == DIRECTORY
    }

    /// Returns whether a file was changed. The size and the time of a directory are ignored,
    /// because they also change when a file in the directory is created or removed.
    fn differs(&self, old: &Self) -> bool {
        let attributes = |file: &Self| (file.mode, file.owner, file.device, file.capability.clone());
        let content = self.size != old.size || !is_same_time(self.mtime, old.mtime);
        attributes(self) != attributes(old) || (!self.is_dir() && content)
    }
}

/// Returns whether two timestamps are equal. Ignores the nanoseconds if one timestamp has 0
/// nanoseconds, because image archives often store only whole seconds.
fn is_same_time(one: (i64, u64), other: (i64, u64)) -> bool {
    one.0 == other.0 && (one.1 == other.1 || one.1 == 0 || other.1 == 0)
}

/// Compares a file of the container with the file at the same path in the image. Returns the kind
/// of change, or `None` if the files are equal.
pub(super) fn change(new: &Fingerprint, old: Option<&Fingerprint>) -> Option<ChangeKind> {
    match old {
        None => Some(ChangeKind::Added),
        Some(old) => new.differs(old).then_some(ChangeKind::Modified),
    }
}

/// The mount points of a container. If the image lacks a mount point, the engine creates an empty
/// file or directory there. These empty entries are not reported as changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct MountPoints {
    /// Relative paths without a slash at the end.
    points: BTreeSet<Vec<u8>>,
}

impl MountPoints {
    /// Creates the set from the mount targets, which are paths in the container.
    pub(super) fn new<'a>(targets: impl Iterator<Item = &'a str>) -> Self {
        Self { points: targets.chain(FILES).map(relative).collect() }
    }

    /// Returns whether something is mounted at this path.
    pub(super) fn contains(&self, path: &[u8]) -> bool {
        self.points.contains(path)
    }

    /// Returns whether something is mounted below this path.
    pub(super) fn has_below(&self, path: &[u8]) -> bool {
        let start = [path, b"/"].concat();
        self.points.range(start.clone()..).next().is_some_and(|point| point.starts_with(&start))
    }
}

/// Normalizes a path: removes `.`, `..` and repeated slashes, and makes the path relative to the
/// root.
fn relative(path: &str) -> Vec<u8> {
    skep_common::path::clean_path(path).into_bytes().split_off(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_with_a_new_size_or_new_attributes_counts_as_modified() {
        let old = Fingerprint { mode: 0o100_644, size: 5, mtime: (9, 0), ..Fingerprint::default() };
        assert_eq!(change(&old, None), Some(ChangeKind::Added));
        assert_eq!(change(&Fingerprint { mtime: (9, 7), ..old.clone() }, Some(&old)), None);
        let changed = [
            Fingerprint { size: 6, ..old.clone() },
            Fingerprint { mtime: (10, 0), ..old.clone() },
            Fingerprint { mode: 0o100_600, ..old.clone() },
            Fingerprint { owner: (0, 1), ..old.clone() },
            Fingerprint { capability: Some(vec![1]), ..old.clone() },
        ];
        for new in changed {
            assert_eq!(change(&new, Some(&old)), Some(ChangeKind::Modified), "{new:?}");
        }
        let dir = Fingerprint { mode: 0o040_755, size: 1, ..old.clone() };
        assert_eq!(change(&Fingerprint { size: 9, mtime: (10, 0), ..dir.clone() }, Some(&dir)), None);
    }

    #[test]
    fn mount_points_are_found_by_their_normalised_path() {
        let points = MountPoints::new(["/a/b/../c/", "//data"].into_iter());
        assert!(points.contains(b"a/c") && points.contains(b"data") && points.contains(b"etc/hosts"));
        assert!(points.has_below(b"a") && points.has_below(b"etc") && !points.has_below(b"data"));
        assert!(!points.has_below(b"dat"));
    }
}
