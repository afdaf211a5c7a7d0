//! Reads a tree: to send it, to verify a copy, or to measure it.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use ring::digest::{SHA256, digest};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, Timespec, openat, readlinkat, statat};
use rustix::io::Errno;

use super::super::copy::next_data;
use super::super::file::grow;
use super::owners::OwnerRanges;
use super::wire::{FileHeader, PART_BYTES_MAX, write_bytes, write_number};
use super::{DEPTH_MAX, TransferMeter, enter, path_error, path_in, tree_error};
use crate::files::FilesError;
use crate::files::hard_links::FileId;

/// Holes are found, and zeros are left out of the checksum, in blocks of this size.
const BLOCK: usize = 4096;

/// Maximum number of files whose other hard links are still expected. Above this limit, the content
/// of a file is sent with each of its names. The receiver still creates links.
pub(super) const LINKED_FILES_MAX: usize = 250_000;

/// Extended attributes that belong to the machine, not to the data. The kernel sets them.
const MACHINE_XATTRS: [&[u8]; 4] = [b"security.selinux", b"security.SMACK64", b"security.ima", b"security.evm"];

/// Writes the directory `root` and all that is below it to `out`.
///
/// # Errors
/// If a file cannot be read or disappears, if `out` fails, or if `meter` is cancelled.
pub fn send_tree(root: &Path, out: &mut dyn Write, meter: &TransferMeter) -> Result<(), FilesError> {
    send_tree_of(OwnerRanges::default(), root, out, meter)
}

/// Like [`send_tree`], but the files get the ids that they have inside a user namespace.
///
/// # Errors
/// Same as [`send_tree`].
pub fn send_tree_of(
    owners: OwnerRanges,
    root: &Path,
    out: &mut dyn Write,
    meter: &TransferMeter,
) -> Result<(), FilesError> {
    let checksum = read_tree(root, out, meter, LINKED_FILES_MAX, owners)?;
    write_number(out, checksum).map_err(|source| path_error("send", root, source))
}

/// Writes the entries of a tree, and returns their checksum.
pub(super) fn read_tree(
    root: &Path,
    out: &mut dyn Write,
    meter: &TransferMeter,
    linked_max: usize,
    owners: OwnerRanges,
) -> Result<u64, FilesError> {
    let name = CString::new(root.file_name().unwrap_or_default().as_bytes()).unwrap_or_default();
    let parent = File::open(root.parent().unwrap_or(root)).map_err(|error| path_error("open", root, error))?;
    let mut reader = TreeReader { owners, ..TreeReader::new(out, meter, linked_max) };
    let read = reader.entry(parent.as_fd(), &name, 0);
    read.map(|()| reader.checksum).map_err(|error| tree_error("copy", &reader.path, error))
}

/// Returns about how many bytes of file content [`send_tree`] would send. Programs may change the
/// tree meanwhile.
///
/// # Errors
/// If a directory cannot be read, or if `meter` is cancelled.
pub fn measure_tree(root: &Path, meter: &TransferMeter) -> Result<u64, FilesError> {
    let measured = File::open(root).and_then(|dir| measure(dir.into(), meter, 1));
    measured.map_err(|error| path_error("measure", root, error))
}

fn measure(dir: OwnedFd, meter: &TransferMeter, depth: usize) -> io::Result<u64> {
    let mut total = 0;
    each_name(&dir, depth, |name| {
        meter.count(0)?;
        let Ok(stat) = statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW) else { return Ok(()) };
        if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            let used = wide(stat.st_size).min(wide(stat.st_blocks).saturating_mul(512));
            total += used / wide(stat.st_nlink).max(1);
        } else if let Ok(child) = open(dir.as_fd(), name, OFlags::DIRECTORY) {
            total += measure(child, meter, depth + 1)?;
        }
        Ok(())
    })?;
    Ok(total)
}

pub(super) struct TreeReader<'a> {
    out: &'a mut dyn Write,
    pub(super) meter: &'a TransferMeter,
    /// Path of the current file, below the root.
    pub(super) path: Vec<u8>,
    /// For each file with hard links: the checksum of its content, and how many names are missing.
    linked: BTreeMap<FileId, (u32, u64)>,
    linked_max: usize,
    owners: OwnerRanges,
    part: Vec<u8>,
    /// The sum of the checksums of all entries so far.
    pub(super) checksum: u64,
}

impl<'a> TreeReader<'a> {
    pub(super) fn new(out: &'a mut dyn Write, meter: &'a TransferMeter, linked_max: usize) -> Self {
        let part = vec![0; PART_BYTES_MAX];
        Self {
            out,
            meter,
            path: Vec::new(),
            linked: BTreeMap::new(),
            linked_max,
            owners: OwnerRanges::default(),
            part,
            checksum: 0,
        }
    }

    fn entry(&mut self, dir: BorrowedFd<'_>, name: &CStr, depth: usize) -> io::Result<()> {
        self.meter.count(0)?;
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let mut header = header(dir, name, &stat)?;
        self.owners.translate(&mut header);
        write_bytes(self.out, name.to_bytes())?;
        header.write(self.out)?;
        let content = match header.kind() {
            FileType::Directory => self.children(&open(dir, name, OFlags::DIRECTORY)?, depth + 1).map(|()| 0)?,
            FileType::RegularFile => self.content_once(dir, name, &header, wide(stat.st_nlink))?,
            _ => 0,
        };
        self.add_to_checksum(&header, content)
    }

    fn children(&mut self, dir: &OwnedFd, depth: usize) -> io::Result<()> {
        each_name(dir, depth, |name| {
            let length = enter(&mut self.path, name);
            self.entry(dir.as_fd(), name, depth)?;
            self.path.truncate(length);
            Ok(())
        })?;
        write_bytes(self.out, b"")
    }

    /// Writes the content of a file, unless it was written with another name of the file. Returns the
    /// checksum of the content.
    pub(super) fn content_once(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        header: &FileHeader,
        names: u64,
    ) -> io::Result<u32> {
        let (checksum, missing) = match header.inode.and_then(|inode| self.linked.remove(&inode)) {
            Some(known) => known,
            None => (self.content(&open(dir, name, OFlags::NONBLOCK)?.into(), header.size)?, names),
        };
        if let Some(inode) = header.inode.filter(|_| missing > 1 && self.linked.len() < self.linked_max) {
            self.linked.insert(inode, (checksum, missing - 1));
        }
        write_number(self.out, 0)?;
        write_bytes(self.out, b"")?;
        Ok(checksum)
    }

    fn content(&mut self, file: &File, size: u64) -> io::Result<u32> {
        let (mut checksum, mut position, block) = (crc32fast::Hasher::new(), 0, BLOCK as u64);
        while position < size {
            let Some((start, end)) = next_data(file, position, size)? else { break };
            position = start - start % block;
            let end = end.next_multiple_of(block).min(size);
            while position < end {
                let length = usize::try_from(end - position).map_or(PART_BYTES_MAX, |rest| rest.min(PART_BYTES_MAX));
                let part = &mut self.part[..length];
                file.read_exact_at(part, position)?;
                write_number(self.out, position)?;
                write_bytes(self.out, part)?;
                add_part(&mut checksum, position, part);
                position += length as u64;
                self.meter.count(length)?;
            }
        }
        Ok(checksum.finalize())
    }

    /// Adds the current file. Fractions of seconds do not count, because some filesystems have none.
    pub(super) fn add_to_checksum(&mut self, header: &FileHeader, content: u32) -> io::Result<()> {
        let mut facts = Vec::new();
        write_bytes(&mut facts, &self.path)?;
        write_number(&mut facts, header.modified.tv_sec.cast_unsigned())?;
        write_number(&mut facts, content.into())?;
        header.write_portable(&mut facts)?;
        let first = digest(&SHA256, &facts).as_ref().first_chunk().copied().unwrap_or_default();
        self.checksum = self.checksum.wrapping_add(u64::from_le_bytes(first));
        Ok(())
    }
}

/// Adds the part of a file that begins at `offset` to the checksum of the file's content.
pub(super) fn add_part(checksum: &mut crc32fast::Hasher, offset: u64, part: &[u8]) {
    for (index, bytes) in part.chunks(BLOCK).enumerate() {
        if bytes != &[0; BLOCK][..bytes.len()] {
            checksum.update(&offset.wrapping_add((index * BLOCK) as u64).to_le_bytes());
            checksum.update(bytes);
        }
    }
}

/// Calls `visit` for each entry of a directory, in the order of the filesystem.
fn each_name(dir: &OwnedFd, depth: usize, mut visit: impl FnMut(&CStr) -> io::Result<()>) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other("it has more than 512 nested directories"));
    }
    // The copy of the descriptor shares its flags, so the time of the last access stays.
    for entry in Dir::new(dir.try_clone()?)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            visit(entry.file_name())?;
        }
    }
    Ok(())
}

pub(super) fn open(dir: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> io::Result<OwnedFd> {
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::NOATIME | OFlags::CLOEXEC;
    Ok(openat(dir, name, flags, Mode::empty())?)
}

pub(super) fn header(dir: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> io::Result<FileHeader> {
    let kind = FileType::from_raw_mode(stat.st_mode);
    Ok(FileHeader {
        mode: stat.st_mode,
        uid: stat.st_uid,
        gid: stat.st_gid,
        accessed: Timespec { tv_sec: stat.st_atime, tv_nsec: wide(stat.st_atime_nsec).cast_signed() },
        modified: Timespec { tv_sec: stat.st_mtime, tv_nsec: wide(stat.st_mtime_nsec).cast_signed() },
        size: if kind == FileType::RegularFile { wide(stat.st_size) } else { stat.st_rdev },
        inode: (kind != FileType::Directory && stat.st_nlink > 1).then_some((stat.st_dev, stat.st_ino)),
        target: if kind == FileType::Symlink { readlinkat(dir, name, Vec::new())?.into_bytes() } else { Vec::new() },
        xattrs: xattrs(&path_in(dir, name))?,
    })
}

fn xattrs(path: &[u8]) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let names = match grow(|buffer| rustix::fs::llistxattr(path, buffer)) {
        Err(Errno::NOTSUP) => Vec::new(),
        names => names?,
    };
    let mut found = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !MACHINE_XATTRS.contains(name)) {
        found.push((name.to_vec(), grow(|buffer| rustix::fs::lgetxattr(path, name, buffer))?));
    }
    found.sort_unstable();
    Ok(found)
}

/// Converts a field of [`Stat`]. Their types depend on the architecture.
pub(super) fn wide(number: impl TryInto<u64>) -> u64 {
    number.try_into().unwrap_or(0)
}
