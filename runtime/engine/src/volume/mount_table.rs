//! Reads the mount table of the kernel.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Returns the mount points at or below a directory. `table` is the text of `/proc/self/mountinfo`.
/// *Source:* proc_pid_mountinfo(5).
pub(super) fn mount_points_in(table: &[u8], dir: &Path) -> Vec<PathBuf> {
    let lines = table.split(|byte| *byte == b'\n');
    let points = lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4)).map(unescaped);
    points.filter(|point| point.starts_with(dir)).collect()
}

/// Returns the mount point and the filesystem type of each mount. `table` is the text of
/// `/proc/self/mountinfo`. A later mount hides an earlier one at the same point.
#[must_use]
pub fn filesystems(table: &[u8]) -> Vec<(PathBuf, String)> {
    mount_entries(table).into_iter().map(|mount| (mount.point, mount.filesystem)).collect()
}

/// A line of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// No other mount has this number while this one exists.
    pub id: u64,
    /// The directory of the filesystem that is mounted.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// The type of the filesystem.
    pub filesystem: String,
    /// The device or network share.
    pub source: String,
}

/// Parses the text of `/proc/self/mountinfo`.
#[must_use]
pub fn mount_entries(table: &[u8]) -> Vec<MountEntry> {
    let text = |field: &[u8]| unescaped(field).to_string_lossy().into_owned();
    let entry = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let id = text(fields.next()?).parse().ok()?;
        let (root, point) = (unescaped(fields.nth(2)?), unescaped(fields.next()?));
        let mut rest = fields.skip_while(|field| field != b"-").skip(1).map(text);
        Some(MountEntry { id, root, point, filesystem: rest.next()?, source: rest.next().unwrap_or_default() })
    };
    table.split(|byte| *byte == b'\n').filter_map(entry).collect()
}

/// Decodes octal escapes such as `\040`.
fn unescaped(field: &[u8]) -> PathBuf {
    let (mut rest, mut path) = (field, Vec::with_capacity(field.len()));
    while let Some((first, more)) = rest.split_first() {
        let number = more.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match number.and_then(|digits| u8::from_str_radix(digits, 8).ok()).filter(|_| *first == b'\\') {
            Some(character) => {
                path.push(character);
                rest = &more[3..];
            }
            None => {
                path.push(*first);
                rest = more;
            }
        }
    }
    PathBuf::from(OsString::from_vec(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_at_or_below_a_directory_are_found() {
        let table = b"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 22 0:5 / /data/my\\040volumes/a/_data rw - tmpfs tmpfs rw\n\
                      31 22 0:6 / /data/my\\040volumes-2 rw - tmpfs tmpfs rw\n32 22 0:7 / /b\\134 rw - tmpfs x rw\nbroken\n";
        let found = |dir: &str| mount_points_in(table, Path::new(dir));
        assert_eq!(found("/data/my volumes"), [Path::new("/data/my volumes/a/_data")]);
        assert_eq!(found("/b\\"), [Path::new("/b\\")]);
        assert!(found("/data/my volumes/b").is_empty());
        assert_eq!(found("/").len(), 4);
    }
}
