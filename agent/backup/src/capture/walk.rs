//! Reads a directory tree that its programs may change at any time.
//!
//! Each name is resolved once, to a descriptor that opens nothing (`O_PATH`). So a program cannot make
//! the walk follow a symbolic link, or open a device, by replacing a file.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, FileType, Mode, OFlags, SeekFrom, getxattr, listxattr, openat, readlinkat, seek};
use rustix::io::Errno;

use super::CapturedFolder;
use super::direct::{ALIGNMENT, read_at};
use super::settled::SettledIndex;
use crate::error::{RepoError, Result};
use crate::format::{DEPTH_MAX, JsonTime, ROOT_NAME, TreeNode, TreeNodeKind, XATTR_BYTES_MAX, Xattr};

pub(crate) enum WalkStep<'a> {
    /// An entry. The entries of a directory follow it, in the order of their names.
    Entry(&'a FoundEntry<'a>),
    /// A file that the index of [`walk_unsettled`] knows. It was not opened.
    Settled {
        name: &'a [u8],
        position: u64,
    },
    EndOfDirectory,
    /// An entry was removed or renamed after its directory was listed.
    Vanished,
}

pub(crate) struct FoundEntry<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) path: &'a Path,
    handle: File,
    pub(crate) metadata: Metadata,
}

type Visit<'a> = dyn FnMut(WalkStep<'_>) -> io::Result<()> + 'a;

pub(crate) fn walk(root: &CapturedFolder, visit: &mut Visit<'_>) -> Result<()> {
    walk_unsettled(root, &SettledIndex::default(), visit)
}

/// Like [`walk`], but only names the files that are in `settled`.
pub(super) fn walk_unsettled(folder: &CapturedFolder, settled: &SettledIndex, visit: &mut Visit<'_>) -> Result<()> {
    walk_from(folder, OFlags::DIRECTORY, settled, visit)
}

/// Like [`walk`], but the root may also be a single file.
pub(super) fn walk_any(root: &CapturedFolder, visit: &mut Visit<'_>) -> Result<()> {
    walk_from(root, OFlags::empty(), &SettledIndex::default(), visit)
}

fn walk_from(folder: &CapturedFolder, flags: OFlags, settled: &SettledIndex, visit: &mut Visit<'_>) -> Result<()> {
    let root = &folder.path;
    let handle = rustix::fs::open(root, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let entry = handle.map_err(Into::into).and_then(|it| FoundEntry::new(ROOT_NAME.as_bytes(), root, it.into()));
    entry
        .and_then(|entry| descend(&entry, 1, &folder.skipped, settled, visit))
        .map_err(|error| RepoError::file("read", root, error))
}

fn descend(
    entry: &FoundEntry<'_>,
    depth: usize,
    skipped: &[PathBuf],
    settled: &SettledIndex,
    visit: &mut Visit<'_>,
) -> io::Result<()> {
    if kind_of(&entry.metadata) != TreeNodeKind::Socket {
        visit(WalkStep::Entry(entry))?;
    }
    if !entry.metadata.is_dir() {
        return Ok(());
    }
    if depth > DEPTH_MAX {
        return Err(super::upload::too_deep().into());
    }
    // One buffer for all names needs half the memory of a string for each.
    let mut buffer = Vec::new();
    for child in Dir::new(entry.open()?)? {
        buffer.extend_from_slice(child?.file_name().to_bytes_with_nul());
    }
    let mut names: Vec<_> =
        buffer.split(|byte| *byte == 0).filter(|name| !matches!(*name, b"" | b"." | b"..")).collect();
    names.sort_unstable();
    names.dedup();
    for name in names {
        if let Some(position) = settled.find(&entry.handle, name) {
            visit(WalkStep::Settled { name, position })?;
            continue;
        }
        let path = entry.path.join(OsStr::from_bytes(name));
        if skipped.contains(&path) {
            continue;
        }
        let walked = match openat(&entry.handle, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
        {
            Ok(handle) => FoundEntry::new(name, &path, handle.into())
                .and_then(|it| descend(&it, depth + 1, skipped, settled, visit)),
            Err(Errno::NOENT) => visit(WalkStep::Vanished),
            Err(error) => Err(error.into()),
        };
        walked.map_err(|error| RepoError::file("read", &path, error))?;
    }
    visit(WalkStep::EndOfDirectory)
}

impl<'a> FoundEntry<'a> {
    pub(crate) fn new(name: &'a [u8], path: &'a Path, handle: File) -> io::Result<Self> {
        Ok(Self { name, path, metadata: handle.metadata()?, handle })
    }

    fn proc_path(&self) -> String {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd())
    }

    /// Opens a regular file or a directory for reading.
    pub(crate) fn open(&self) -> io::Result<File> {
        let open = |flags| rustix::fs::open(self.proc_path(), flags | OFlags::CLOEXEC, Mode::empty());
        // Only the owner and root may keep the access time.
        Ok(open(OFlags::NOATIME).or_else(|_| open(OFlags::RDONLY))?.into())
    }

    /// Returns the metadata, without the size and the content.
    pub(crate) fn node(&self) -> io::Result<TreeNode> {
        let mut node = node_of(&self.metadata);
        node.name = self.name.into();
        node.xattrs = self.xattrs()?;
        node.set_link_target(&self.link_target()?);
        Ok(node)
    }

    /// Returns the target of a symbolic link, and nothing for any other entry.
    pub(crate) fn link_target(&self) -> io::Result<Vec<u8>> {
        Ok(if self.metadata.is_symlink() { readlinkat(&self.handle, "", Vec::new())?.into_bytes() } else { Vec::new() })
    }

    fn xattrs(&self) -> io::Result<Vec<Xattr>> {
        let path = self.proc_path();
        if matches!(listxattr(&path, &mut [0_u8; 1]), Ok(0) | Err(Errno::NOTSUP)) {
            return Ok(Vec::new());
        }
        let mut buffer = vec![0_u8; XATTR_BYTES_MAX];
        let length = listxattr(&path, &mut buffer[..])?;
        let names = buffer[..length].to_vec();
        let mut xattrs = Vec::new();
        for name in names.split(|byte| *byte == 0).filter(|name| Xattr::is_portable(name)) {
            match getxattr(&path, name, &mut buffer[..]) {
                Err(Errno::NODATA) => {}
                length => xattrs.push(Xattr::new(name, buffer[..length?].into())),
            }
        }
        Ok(xattrs)
    }
}

pub(crate) fn kind_of(metadata: &Metadata) -> TreeNodeKind {
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::RegularFile => TreeNodeKind::File,
        FileType::Directory => TreeNodeKind::Dir,
        FileType::Symlink => TreeNodeKind::Symlink,
        FileType::BlockDevice => TreeNodeKind::BlockDevice,
        FileType::CharacterDevice => TreeNodeKind::CharDevice,
        FileType::Fifo => TreeNodeKind::Fifo,
        FileType::Socket | FileType::Unknown => TreeNodeKind::Socket,
    }
}

pub(crate) fn node_of(metadata: &Metadata) -> TreeNode {
    let mtime = JsonTime::from_unix(metadata.mtime(), metadata.mtime_nsec());
    let mut node = TreeNode::new(kind_of(metadata), metadata.mode(), mtime);
    node.uid = metadata.uid();
    node.gid = metadata.gid();
    node.device = metadata.rdev();
    if metadata.is_file() && metadata.nlink() > 1 {
        node.links = metadata.nlink();
        node.inode = metadata.ino();
        node.device_id = metadata.dev();
    }
    node
}

/// A part of a file. Only the last part is shorter than the buffer.
pub(crate) enum FilePart<'a> {
    Data(&'a [u8]),
    /// A hole with the length of the buffer.
    Hole,
}

/// Reads a file up to the size in `metadata`, so that a growing file has an end. Returns the bytes read.
pub(crate) fn each_part(
    file: &File,
    metadata: &Metadata,
    buffer: &mut [u8],
    visit: &mut dyn FnMut(FilePart<'_>) -> io::Result<()>,
) -> io::Result<u64> {
    let step = buffer.len() as u64;
    let is_sparse = metadata.blocks().saturating_mul(512) < metadata.len();
    let mut offset = 0;
    while offset < metadata.len() {
        let wanted = usize::try_from(metadata.len() - offset).unwrap_or(usize::MAX).min(buffer.len());
        if is_sparse && wanted == buffer.len() && next_data(file, offset)? >= offset + step {
            visit(FilePart::Hole)?;
            offset += step;
            continue;
        }
        let whole_blocks = wanted.next_multiple_of(ALIGNMENT).min(buffer.len());
        let length = read_at(file, &mut buffer[..whole_blocks], offset)?.min(wanted);
        if length > 0 {
            visit(FilePart::Data(&buffer[..length]))?;
        }
        offset += length as u64;
        if length < wanted {
            break;
        }
    }
    Ok(offset)
}

fn next_data(file: &File, offset: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(file.metadata()?.len()),
        found => Ok(found.unwrap_or(offset)),
    }
}

/// Calls `read` with the rest of the buffer and its position, until the buffer is full or the input ends.
pub(crate) fn fill(
    buffer: &mut [u8],
    mut read: impl FnMut(&mut [u8], usize) -> io::Result<usize>,
) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match read(&mut buffer[filled..], filled) {
            Ok(0) => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            length => filled += length?,
        }
    }
    Ok(filled)
}
