//! File operations that are shared by several parts of the runtime and by the engine.

use std::io;
use std::path::Path;

mod response;

pub use response::{RESPONSE_TIME_MAX, SHORT_RESPONSE_TIME, check_responds};
pub use skep_common::disk::{BackgroundRemover, TempPath, remove_tree};

/// Replaces a file in a run directory atomically. Does not sync the file to disk, because the files
/// in run directories are not needed after a reboot.
///
/// # Errors
/// If the file cannot be written or renamed.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with_sync(path, content, false)
}

/// Replaces a file atomically. The new content survives a power loss if `is_synced` is set.
///
/// # Errors
/// If the file cannot be written, synced or renamed.
pub fn replace_with_sync(path: &Path, content: &[u8], is_synced: bool) -> io::Result<()> {
    skep_common::disk::replace(path, content, 0o666, is_synced)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn replacing_a_file_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        replace(&path, b"first").unwrap();
        replace(&path, b"second").unwrap();
        assert_eq!((fs::read(&path).unwrap(), fs::read_dir(dir.path()).unwrap().count()), (b"second".to_vec(), 1));
    }
}
