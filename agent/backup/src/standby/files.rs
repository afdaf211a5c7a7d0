//! Opens files by paths that are not trusted, and syncs the ones that have changed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::mem::take;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{Mode, OFlags, openat, syncfs};

use super::wire::{ROW_BYTES, block_hashes};
use crate::capture::direct::{AlignedBuffer, bypass_cache, read_at};
use crate::format::is_safe_name;

/// Beyond this many files, one sync of the filesystem is cheaper. That also waits for the writes of all other programs.
const SINGLE_SYNCS_MAX: usize = 128;

/// Opens one name in a directory, and follows no symbolic link.
pub(crate) fn open_name(folder: &File, name: &[u8], flags: OFlags) -> io::Result<File> {
    if !is_safe_name(name) {
        return Err(io::ErrorKind::InvalidFilename.into());
    }
    Ok(openat(folder, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

/// Opens the directory that has the last name of a path, and returns it with that name.
pub(crate) fn open_parent<'a>(top: &File, path: &'a [u8]) -> io::Result<(File, &'a [u8])> {
    let mut names = path.split(|byte| *byte == b'/');
    let last = names.next_back().filter(|name| is_safe_name(name)).ok_or(io::ErrorKind::InvalidFilename)?;
    // The whole path may be longer than the kernel accepts.
    let parent = names.try_fold(top.try_clone()?, |folder, name| open_name(&folder, name, OFlags::DIRECTORY))?;
    Ok((parent, last))
}

/// Opens a regular file. Opening a device could already have an effect.
pub(crate) fn open_regular(folder: &File, name: &[u8], flags: OFlags) -> io::Result<File> {
    let handle = open_name(folder, name, OFlags::PATH)?;
    if !handle.metadata()?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    Ok(rustix::fs::open(path, flags | OFlags::NOATIME | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Returns the hashes of one row of a file, as its disk has them.
pub(crate) fn hash_row(file: &File, seed: u64, row: u64) -> io::Result<Vec<u64>> {
    bypass_cache(file);
    let mut buffer = AlignedBuffer::new(ROW_BYTES.try_into().map_err(io::Error::other)?);
    let length = read_at(file, &mut buffer, row.saturating_mul(ROW_BYTES))?;
    Ok(block_hashes(seed, &buffer[..length]))
}

/// The files and directories whose changes a power loss could undo.
#[derive(Default)]
pub(super) struct UnsyncedFiles {
    by_inode: BTreeMap<u64, File>,
    needs_all: bool,
}

impl UnsyncedFiles {
    pub(super) fn add(&mut self, file: File) -> io::Result<()> {
        if self.by_inode.len() >= SINGLE_SYNCS_MAX {
            self.add_all();
        }
        if !self.needs_all {
            self.by_inode.insert(file.metadata()?.ino(), file);
        }
        Ok(())
    }

    /// Notes a change to an entry that cannot be opened.
    pub(super) fn add_all(&mut self) {
        *self = Self { by_inode: BTreeMap::new(), needs_all: true };
    }

    /// Syncs the files. `neighbor` is on their filesystem.
    pub(super) fn sync(&mut self, neighbor: &File) -> io::Result<()> {
        let Self { by_inode, needs_all } = take(self);
        if needs_all { Ok(syncfs(neighbor)?) } else { by_inode.values().try_for_each(File::sync_all) }
    }
}
