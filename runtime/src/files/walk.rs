//! Walks through a directory tree in sorted order. Does not follow links.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::Dir;
use rustix::io::Errno;

use super::file::FileHandle;
use crate::files::FilesError;

/// Maximum number of nested directories. Each level needs one open descriptor. Real trees have up
/// to about 50 levels.
const DEPTH_MAX: usize = 512;

/// Maximum total size in bytes of the file names that the walk keeps in memory. A directory needs
/// more than a million files to reach this limit.
const NAMES_BYTES_MAX: usize = 128 << 20;

/// Memory overhead of each stored name, in bytes.
const NAME_OVERHEAD: usize = 40;

/// A walk through a directory tree. [`Self::next`] returns the next file or directory. To descend
/// into a returned directory, call [`Self::enter`].
#[derive(Debug)]
pub(crate) struct Walk {
    /// The open directories, outermost first.
    levels: Vec<Level>,
    /// Path of the last returned file, relative to the directory in which the walk started.
    path: Vec<u8>,
    held_bytes: usize,
}

#[derive(Debug)]
struct Level {
    dir: OwnedFd,
    /// Names of the files that were not returned yet, in reverse order.
    names: Vec<Vec<u8>>,
    /// Length of the directory's path.
    path_length: usize,
}

impl Walk {
    /// Begins to walk through the directory `start`, which must be open for reading.
    pub(crate) fn new(start: OwnedFd) -> Result<Self, FilesError> {
        let mut walk = Self { levels: Vec::new(), path: Vec::new(), held_bytes: 0 };
        walk.push(start)?;
        Ok(walk)
    }

    /// Returns the next file. Skips files that another process has removed.
    pub(crate) fn next(&mut self) -> Result<Option<FileHandle>, FilesError> {
        while let Some(level) = self.levels.last_mut() {
            self.path.truncate(level.path_length);
            let Some(name) = level.names.pop() else {
                self.levels.pop();
                continue;
            };
            self.held_bytes -= name.len() + NAME_OVERHEAD;
            if !self.path.is_empty() {
                self.path.push(b'/');
            }
            self.path.extend_from_slice(&name);
            match FileHandle::open(level.dir.as_fd(), &name[..]) {
                Ok(file) => return Ok(Some(file)),
                Err(Errno::NOENT) => {}
                Err(error) => return Err(self.error("open", error)),
            }
        }
        Ok(None)
    }

    /// Descends into the directory that the last call of [`Self::next`] returned.
    pub(crate) fn enter(&mut self, found: &FileHandle) -> Result<(), FilesError> {
        let dir = found.open_dir().map_err(|error| self.error("open", error))?;
        self.push(dir)
    }

    /// Returns the path of the last returned file, relative to the directory in which the walk
    /// started.
    pub(crate) fn path(&self) -> &[u8] {
        &self.path
    }

    /// Returns the last part of [`Self::path`].
    pub(crate) fn name(&self) -> &[u8] {
        self.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
    }

    /// Returns the depth of the last returned file, which is the number of parent directories in
    /// [`Self::path`].
    pub(crate) fn depth(&self) -> usize {
        self.levels.len() - 1
    }

    /// Creates an error that contains the path of the last returned file.
    pub(crate) fn error(&self, action: &'static str, source: impl Into<std::io::Error>) -> FilesError {
        FilesError::File { action, path: shown(&self.path), source: source.into() }
    }

    fn push(&mut self, dir: OwnedFd) -> Result<(), FilesError> {
        if self.levels.len() == DEPTH_MAX {
            return Err(self.too_large("it has more than 512 nested directories"));
        }
        let mut names = Vec::new();
        let entries = Dir::read_from(&dir).map_err(|error| self.error("list", error))?;
        for entry in entries {
            let entry = entry.map_err(|error| self.error("list", error))?;
            let name = entry.file_name().to_bytes();
            if matches!(name, b"." | b"..") {
                continue;
            }
            self.held_bytes += name.len() + NAME_OVERHEAD;
            if self.held_bytes > NAMES_BYTES_MAX {
                return Err(self.too_large("its directories have too many files; remove some, or read them in parts"));
            }
            names.push(name.to_vec());
        }
        names.sort_unstable_by(|a, b| b.cmp(a));
        self.levels.push(Level { dir, names, path_length: self.path.len() });
        Ok(())
    }

    fn too_large(&self, reason: &'static str) -> FilesError {
        FilesError::TooLarge { path: shown(&self.path), reason }
    }
}

/// Formats a container path for messages.
pub(crate) fn shown(path: &[u8]) -> String {
    format!("/{}", skep_image::printable(path).trim_start_matches('/'))
}

/// Returns whether a directory has no entries.
pub(crate) fn is_empty(dir: BorrowedFd<'_>) -> rustix::io::Result<bool> {
    for entry in Dir::read_from(dir)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            return Ok(false);
        }
    }
    Ok(true)
}
