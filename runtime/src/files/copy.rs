//! Copies a directory tree exactly. Preserves owners, modes, times, extended attributes, hard
//! links, holes in files, devices, pipes and sockets.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, linkat, mkdirat, mknodat, openat, openat2, symlinkat};
use rustix::io::Errno;

use super::file::FileHandle;
use super::walk::Walk;
use crate::files::FilesError;
use crate::files::hard_links::HardLinks;

pub(super) const CREATE_FILE: OFlags =
    OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Copies the content and the attributes of the directory `source` to the empty directory `target`.
pub(crate) fn copy_directory(source: &FileHandle, target: &FileHandle) -> Result<(), FilesError> {
    let open = source.open_dir().map_err(|error| FilesError::File {
        action: "open",
        path: "/".to_owned(),
        source: error.into(),
    })?;
    let mut walk = Walk::new(open)?;
    let mut copier = Copier { root: target.fd.as_fd(), open: Vec::new(), links: HardLinks::default() };
    while let Some(file) = walk.next()? {
        let depth = walk.depth();
        let copied = copier.leave(depth).and_then(|()| copier.copy(walk.path(), walk.name(), &file));
        copied.map_err(|error| walk.error("copy", error))?;
        if file.is_dir() {
            walk.enter(&file)?;
        }
    }
    let finished = copier.leave(0).and_then(|()| Ok(target.set_attributes(&source.attributes()?)?));
    finished.map_err(|error| FilesError::File { action: "copy", path: "/".to_owned(), source: error })
}

struct Copier<'a> {
    root: BorrowedFd<'a>,
    /// The parent directories of the current file, as pairs (copy, original). The attributes of a
    /// copied directory are set after all its files have been copied.
    open: Vec<(FileHandle, FileHandle)>,
    links: HardLinks,
}

impl Copier<'_> {
    /// Closes the open directories that are deeper than `depth`, and sets their attributes.
    fn leave(&mut self, depth: usize) -> io::Result<()> {
        while self.open.len() > depth {
            if let Some((new, old)) = self.open.pop() {
                new.set_attributes(&old.attributes()?)?;
            }
        }
        Ok(())
    }

    fn copy(&mut self, path: &[u8], name: &[u8], file: &FileHandle) -> io::Result<()> {
        let dir = self.open.last().map_or(self.root, |(new, _)| new.fd.as_fd());
        let stat = &file.stat;
        if file.is_dir() {
            mkdirat(dir, name, Mode::RWXU)?;
            let (new, old) = (FileHandle::open(dir, name)?, FileHandle::new(file.fd.try_clone()?)?);
            self.open.push((new, old));
            return Ok(());
        }
        if let Some(first) = self.links.first_name((stat.st_dev, stat.st_ino), stat.st_nlink.into(), path) {
            let (parent, first) = open_parent(self.root, &first)?;
            return Ok(linkat(parent, first, dir, name, AtFlags::empty())?);
        }
        let new = match file.kind() {
            FileType::RegularFile => FileHandle::new(copy_content(file, dir, name)?)?,
            FileType::Symlink => {
                symlinkat(&file.read_link()?[..], dir, name)?;
                FileHandle::open(dir, name)?
            }
            kind => {
                mknodat(dir, name, kind, Mode::RUSR | Mode::WUSR, stat.st_rdev)?;
                FileHandle::open(dir, name)?
            }
        };
        Ok(new.set_attributes(&file.attributes()?)?)
    }
}

/// Opens the parent directory of `path` in the copy. Returns this directory and the name of the
/// file. Does not follow links, because another program may have replaced a copied directory with a
/// link.
fn open_parent<'a>(root: BorrowedFd<'_>, path: &'a [u8]) -> io::Result<(OwnedFd, &'a [u8])> {
    let slash = path.iter().rposition(|byte| *byte == b'/');
    let (parent, name) = slash.map_or((&b"."[..], path), |at| (&path[..at], &path[at + 1..]));
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok((openat2(root, parent, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH)?, name))
}

/// Copies the content of a file. Sparse files stay sparse, so the copy does not need more disk
/// space than the original.
fn copy_content(file: &FileHandle, dir: BorrowedFd<'_>, name: &[u8]) -> io::Result<OwnedFd> {
    let mut from = file.open_content()?;
    let mut to = File::from(openat(dir, name, CREATE_FILE, Mode::RUSR | Mode::WUSR)?);
    let size = from.metadata()?.len();
    let mut position = 0;
    while position < size {
        let Some((start, end)) = next_data(&from, position, size)? else { break };
        from.seek(SeekFrom::Start(start))?;
        to.seek(SeekFrom::Start(start))?;
        io::copy(&mut from.by_ref().take(end - start), &mut to)?;
        position = end;
    }
    to.set_len(size)?;
    Ok(to.into())
}

/// Returns the first range after `position` that contains data, or `None` if the rest of the file
/// is a hole. If the filesystem cannot report holes, returns the rest of the file.
pub(super) fn next_data(file: &File, position: u64, size: u64) -> io::Result<Option<(u64, u64)>> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(position)) {
        Ok(start) => {
            let end = rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(start))?;
            Ok(Some((start, end.min(size).max(start + 1))))
        }
        Err(Errno::NXIO) => Ok(None),
        Err(Errno::INVAL | Errno::NOTSUP) => Ok(Some((position, size))),
        Err(error) => Err(error.into()),
    }
}
