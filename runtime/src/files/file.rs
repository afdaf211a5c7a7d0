//! Operations on a file of a container through an open descriptor.
//!
//! A running container can replace a file at any moment. So each path is opened only once, and all
//! later operations use the descriptor. Paths are opened with `O_PATH` (no access to the content),
//! because opening a device can have side effects. For example, a watchdog device restarts the
//! machine. Only regular files and directories are opened for reading.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, Stat, fstat, openat};
use rustix::io::Errno;
use rustix::path::Arg;
use skep_image::archive::keeps_xattr;

const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Maximum number of attempts to read a value of unknown size. An attempt fails if the buffer is
/// too small for the value.
const TRIES_MAX: usize = 10;

/// An open file handle with the file's attributes.
#[derive(Debug)]
pub(crate) struct FileHandle {
    pub(crate) fd: OwnedFd,
    pub(crate) stat: Stat,
}

impl FileHandle {
    /// Opens the entry `name` of a directory. Does not follow links.
    pub(crate) fn open(dir: BorrowedFd<'_>, name: impl Arg) -> rustix::io::Result<Self> {
        Self::new(openat(dir, name, HANDLE, Mode::empty())?)
    }

    pub(crate) fn new(fd: OwnedFd) -> rustix::io::Result<Self> {
        let stat = fstat(&fd)?;
        Ok(Self { fd, stat })
    }

    pub(crate) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind() == FileType::Directory
    }

    /// Returns whether this file is a whiteout. Overlayfs uses a whiteout to hide a file of a lower
    /// layer.
    pub(crate) fn is_whiteout(&self) -> bool {
        self.kind() == FileType::CharacterDevice && self.stat.st_rdev == 0
    }

    /// Opens the content of a regular file.
    pub(crate) fn open_content(&self) -> io::Result<File> {
        if self.kind() != FileType::RegularFile {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(File::from(rustix::fs::open(magic_path(&self.fd), flags, Mode::empty())?))
    }

    /// Opens a directory for reading its entries.
    pub(crate) fn open_dir(&self) -> rustix::io::Result<OwnedFd> {
        openat(&self.fd, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
    }

    /// Returns the target of a symbolic link.
    pub(crate) fn read_link(&self) -> rustix::io::Result<Vec<u8>> {
        Ok(rustix::fs::readlinkat(&self.fd, "", Vec::new())?.into_bytes())
    }

    /// Returns the extended attributes that are preserved in archives and volumes, sorted by name.
    pub(crate) fn xattrs(&self) -> rustix::io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        if self.kind() == FileType::Symlink {
            return Ok(Vec::new());
        }
        let path = magic_path(&self.fd);
        let names = match grow(|buffer| rustix::fs::listxattr(path.as_str(), buffer)) {
            Err(Errno::NOTSUP) => return Ok(Vec::new()),
            names => names?,
        };
        let mut found = Vec::new();
        for name in names.split(|byte| *byte == 0).filter(|name| keeps_xattr(name)) {
            // Another process may have removed the attribute.
            if let Some(value) = self.xattr(name)? {
                found.push((name.to_vec(), value));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Returns the value of one extended attribute, or `None` if the file does not have it.
    pub(crate) fn xattr(&self, name: &[u8]) -> rustix::io::Result<Option<Vec<u8>>> {
        let path = magic_path(&self.fd);
        match grow(|buffer| rustix::fs::getxattr(path.as_str(), name, buffer)) {
            Ok(value) => Ok(Some(value)),
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the `/proc` path of a descriptor. The path works even if the file was renamed or
/// removed.
pub(crate) fn magic_path(fd: impl AsFd) -> String {
    format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())
}

/// Reads a value of unknown size by calling the callback `read` with a growing buffer until the
/// value fits.
pub(super) fn grow(read: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Vec<u8>> {
    let mut buffer = vec![0; 256];
    for _ in 0..TRIES_MAX {
        match read(&mut buffer) {
            Err(Errno::RANGE) => buffer.resize(buffer.len() * 4, 0),
            read => {
                buffer.truncate(read?);
                return Ok(buffer);
            }
        }
    }
    Err(Errno::RANGE)
}
