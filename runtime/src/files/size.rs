//! Computes the size of directory trees.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, openat2, statat};
use rustix::io::Errno;

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Maximum number of nested directories. Each level needs one open descriptor.
const DEPTH_MAX: usize = 512;

/// Number of fractional bits in the fixed-point sum of the sizes.
const FRACTION_BITS: u32 = 32;

/// Returns the total size in bytes of all files below a directory. A file with several hard links
/// is counted once. Other mounts are not included. *Source:* Docker, which also sums file lengths
/// rather than disk usage.
///
/// # Errors
/// If the directory cannot be read, or if it has more than 512 nested directories.
pub fn size_bytes(dir: &Path) -> io::Result<u64> {
    let start = rustix::fs::open(dir, DIRECTORY, Mode::empty())?;
    let mut open = vec![Dir::new(start)?];
    // For a file with N hard links, each link adds 1/N of the file's size. So the loop does not
    // need to remember which files were already counted.
    let mut sum: u128 = 0;
    while let Some(current) = open.last_mut() {
        let Some(entry) = current.read().transpose()? else {
            open.pop();
            continue;
        };
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        // Do not examine a directory, because it can be the mount point of a filesystem that hangs.
        if entry.file_type() != FileType::Directory {
            let Some(stat) = existing(statat(current.fd()?, name, AtFlags::SYMLINK_NOFOLLOW))? else { continue };
            if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
                let size = u128::try_from(stat.st_size).unwrap_or(0);
                sum += (size << FRACTION_BITS) / u128::from(stat.st_nlink.max(1));
                continue;
            }
        }
        let child: rustix::io::Result<OwnedFd> =
            openat2(current.fd()?, name, DIRECTORY, Mode::empty(), ResolveFlags::NO_XDEV);
        if open.len() == DEPTH_MAX {
            return Err(io::Error::other("it has more than 512 nested directories"));
        }
        if let Some(child) = existing(child)? {
            open.push(Dir::new(child)?);
        }
    }
    let rounded = (sum + (1 << (FRACTION_BITS - 1))) >> FRACTION_BITS;
    Ok(u64::try_from(rounded).unwrap_or(u64::MAX))
}

/// Converts an error to `None` if it means that the file was just removed or replaced, or is on
/// another mount.
fn existing<T>(result: rustix::io::Result<T>) -> rustix::io::Result<Option<T>> {
    match result {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
        result => result.map(Some),
    }
}
