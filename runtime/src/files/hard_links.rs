//! Remembers files that have several hard links, so that a copy of a directory tree can have the
//! same hard links.

use std::collections::BTreeMap;

/// Maximum total size of the stored names in bytes. Above this limit, new files are not tracked, so
/// their hard links become separate copies.
const NAMES_BYTES_MAX: usize = 64 << 20;

/// Memory overhead of each remembered file, in bytes.
const FILE_OVERHEAD: usize = 80;

/// Identifies a file by its device number and inode number.
pub(super) type FileId = (u64, u64);

/// Maps each hard-linked file to the first name under which it was seen.
#[derive(Debug, Default)]
pub(super) struct HardLinks {
    files: BTreeMap<FileId, KnownFile>,
    bytes: usize,
}

#[derive(Debug)]
struct KnownFile {
    first_name: Vec<u8>,
    /// Number of hard links to this file that were not seen yet.
    left: u128,
}

impl HardLinks {
    /// Returns the first name under which this file was seen, or `None` if the file is seen for the
    /// first time. `count` is the file's number of hard links.
    pub(super) fn first_name(&mut self, file: FileId, count: u128, name: &[u8]) -> Option<Vec<u8>> {
        if count < 2 {
            return None;
        }
        if let Some(known) = self.files.get_mut(&file) {
            let first_name = known.first_name.clone();
            known.left = known.left.saturating_sub(1);
            if known.left == 0 {
                self.bytes -= first_name.len() + FILE_OVERHEAD;
                self.files.remove(&file);
            }
            return Some(first_name);
        }
        let bytes = self.bytes + name.len() + FILE_OVERHEAD;
        if bytes <= NAMES_BYTES_MAX {
            self.bytes = bytes;
            self.files.insert(file, KnownFile { first_name: name.to_vec(), left: count - 1 });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_hard_links_point_to_the_first_path() {
        let mut links = HardLinks::default();
        assert_eq!(links.first_name((1, 1), 1, b"single"), None);
        assert_eq!(links.first_name((1, 2), 3, b"a"), None);
        assert_eq!(links.first_name((2, 2), 2, b"other"), None);
        assert_eq!(links.first_name((1, 2), 3, b"b"), Some(b"a".to_vec()));
        assert_eq!(links.first_name((1, 2), 3, b"c"), Some(b"a".to_vec()));
        assert_eq!((links.files.len(), links.bytes), (1, 5 + FILE_OVERHEAD), "complete files are forgotten");
    }
}
