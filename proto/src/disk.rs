//! File operations that several crates need.

use std::fs::{DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;
pub use skep_common::disk::sync_parent;

/// A block of zeros. To overwrite a file, this block is written repeatedly.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Creates a directory and its parents, if they are missing. Only the owner can access the new
/// directories.
///
/// # Errors
/// If the system call fails.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Replaces the content of a file atomically, and syncs it to disk. `mode` contains the permissions
/// of the new file.
///
/// # Errors
/// If a system call fails.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    skep_common::disk::replace(path, content, mode, true)
}

/// Overwrites the whole content of a file with zeros. Copy-on-write file systems and flash memory
/// may still keep a copy of the old content.
///
/// # Errors
/// If a system call fails.
pub fn wipe(file: &File) -> io::Result<()> {
    write_zeros(file, 0..file.metadata()?.len())?;
    file.sync_all()
}

/// Allocates disk space for the first `length` bytes of a file. If the file was shorter, the new
/// bytes are zeros.
///
/// # Errors
/// If the disk is full, or the file system returns another error.
pub fn allocate(file: &File, length: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, length) {
        // Some older file systems and some network file systems cannot allocate blocks. Write zeros
        // instead.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => extend(file, length),
        allocated => Ok(allocated?),
    }
}

fn extend(file: &File, length: u64) -> io::Result<()> {
    write_zeros(file, file.metadata()?.len()..length)
}

fn write_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    let mut at = range.start;
    while at < range.end {
        let count = ZEROS.len().min(usize::try_from(range.end - at).unwrap_or(usize::MAX));
        file.write_all_at(&ZEROS[..count], at)?;
        at += count as u64;
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests: use real files")]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn newly_allocated_part_of_a_file_contains_zeros() {
        for allocate in [allocate, extend] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            fs::write(&path, b"there").unwrap();
            allocate(&File::options().write(true).open(&path).unwrap(), 100_000).unwrap();
            let bytes = fs::read(&path).unwrap();
            assert!(bytes.len() == 100_000 && bytes.starts_with(b"there\0"));
        }
    }

    #[test]
    fn replaced_file_has_the_new_content_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        replace(&path, b"first", 0o644).unwrap();
        replace(&path, b"second", 0o600).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!((fs::read(&path).unwrap(), mode), (b"second".to_vec(), 0o600));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file stays");
    }

    #[test]
    fn wiped_file_contains_only_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, vec![7; 100_000]).unwrap();
        wipe(&File::options().write(true).open(&path).unwrap()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), vec![0; 100_000]);
    }
}
