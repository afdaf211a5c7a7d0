//! Builds a tree from a stream.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{
    Advice, AtFlags, FileType, Gid, Mode, OFlags, Stat, Timestamps, Uid, XattrFlags, chmodat, chownat, fadvise, fstat,
    linkat, lsetxattr, mkdirat, mknodat, openat, symlinkat, utimensat,
};
use rustix::io::Errno;

use super::send::{add_part, wide};
use super::verify::{LIST, ReceivedTree, SAME_AS_LINK};
use super::wire::{
    FileHeader, PART_BYTES_MAX, invalid, read_bytes, read_length, read_number, write_bytes, write_number,
};
use super::{DEPTH_MAX, TransferMeter, enter, path_error, path_in, tree_error};
use crate::files::FilesError;

/// The kernel is asked to write a large file to the disk after each of these many bytes. So the disk
/// works while the stream arrives, and the sync at the end is short.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// Creates the directory `root` from the output of [`super::send_tree`]. The parent of `root` must be
/// a directory that nothing else uses. After an error, the caller removes the parent.
///
/// # Errors
/// If the stream is invalid or ends early, if a file cannot be written, or if `meter` is cancelled.
pub fn receive_tree(root: &Path, input: &mut dyn Read, meter: &TransferMeter) -> Result<ReceivedTree, FilesError> {
    let links = root.with_extension("links");
    let parent = File::open(root.parent().unwrap_or(root)).map_err(|error| path_error("open", root, error))?;
    // New files would inherit this list. Nearly always there is none, and the call fails.
    let _ = rustix::fs::fremovexattr(&parent, "system.posix_acl_default");
    let made = fs::create_dir(&links).and_then(|()| File::open(&links));
    let links_dir = made.map_err(|error| path_error("create", &links, error))?;
    let list = BufWriter::new(File::create(links.join(LIST)).map_err(|error| path_error("create", &links, error))?);
    let mut writer =
        TreeWriter { input, meter, path: Vec::new(), links: links_dir, list, part: vec![0; PART_BYTES_MAX] };
    let name = CString::new(root.file_name().unwrap_or_default().as_bytes()).unwrap_or_default();
    let checksum = writer.root(parent.as_fd(), &name).map_err(|error| tree_error("write", &writer.path, error))?;
    Ok(ReceivedTree { root: root.to_owned(), links, checksum })
}

struct TreeWriter<'a> {
    input: &'a mut dyn Read,
    meter: &'a TransferMeter,
    /// Path of the current file, below the root.
    path: Vec<u8>,
    /// Has a link to each file with several names, named after the sender's inode. So the table of
    /// hard links needs no memory.
    links: File,
    /// The file [`LIST`].
    list: BufWriter<File>,
    part: Vec<u8>,
}

impl TreeWriter<'_> {
    /// Creates the whole tree, and returns the sender's checksum.
    fn root(&mut self, parent: BorrowedFd<'_>, name: &CStr) -> io::Result<u64> {
        self.next_name()?;
        let header = FileHeader::read(self.input)?;
        if header.kind() != FileType::Directory {
            return Err(invalid("no directory"));
        }
        self.entry(parent, name, &header, 0)?;
        self.list.flush()?;
        read_number(self.input)
    }

    /// Returns the name of the next entry, or `None` at the end of a directory.
    fn next_name(&mut self) -> io::Result<Option<CString>> {
        let mut name = Vec::new();
        read_bytes(self.input, &mut name)?;
        if name.contains(&b'/') || matches!(&name[..], b"." | b"..") {
            return Err(invalid("a path instead of a name"));
        }
        write_bytes(&mut self.list, &name)?;
        Ok(Some(CString::new(name)?).filter(|name| !name.is_empty()))
    }

    fn entry(&mut self, dir: BorrowedFd<'_>, name: &CStr, header: &FileHeader, depth: usize) -> io::Result<()> {
        self.meter.count(0)?;
        header.write(&mut self.list)?;
        let link = header.inode.map(|(device, inode)| format!("{device}-{inode}"));
        if let Some(link) = &link {
            match linkat(&self.links, link, dir, name, AtFlags::empty()) {
                Ok(()) if header.kind() == FileType::RegularFile => return self.content(None),
                Err(Errno::NOENT) => {}
                linked => return Ok(linked?),
            }
        }
        let made = self.create(dir, name, header, depth)?;
        set_attributes(dir, name, header, made.as_ref())?;
        Ok(link.map_or(Ok(()), |link| linkat(dir, name, &self.links, link, AtFlags::empty()))?)
    }

    /// Creates a file with its content, and returns the state of a regular file. Each call fails if the name exists.
    fn create(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        header: &FileHeader,
        depth: usize,
    ) -> io::Result<Option<Stat>> {
        // The directory is private until it is complete, so its files can have their permissions from the start.
        let (flags, mode) = (OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::from_raw_mode(header.mode & 0o777));
        match header.kind() {
            FileType::Directory if depth >= DEPTH_MAX => return Err(invalid("more than 512 nested directories")),
            FileType::Directory => {
                mkdirat(dir, name, Mode::RWXU)?;
                let new = openat(dir, name, flags | OFlags::PATH | OFlags::DIRECTORY, Mode::empty())?;
                while let Some(name) = self.next_name()? {
                    let length = enter(&mut self.path, &name);
                    let header = FileHeader::read(self.input)?;
                    self.entry(new.as_fd(), &name, &header, depth + 1)?;
                    self.path.truncate(length);
                }
            }
            FileType::RegularFile => {
                let file = File::from(openat(dir, name, flags | OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, mode)?);
                self.content(Some(&file))?;
                let made = fstat(&file)?;
                if wide(made.st_size) != header.size {
                    file.set_len(header.size)?;
                }
                return Ok(Some(made));
            }
            FileType::Symlink => symlinkat(&header.target[..], dir, name)?,
            FileType::Unknown => return Err(invalid("an unknown type of file")),
            kind => mknodat(dir, name, kind, mode, header.size)?,
        }
        Ok(None)
    }

    /// Writes the parts of a file, or skips them if `file` is `None`.
    fn content(&mut self, file: Option<&File>) -> io::Result<()> {
        let mut written_back = 0;
        let mut checksum = crc32fast::Hasher::new();
        loop {
            let (offset, length) = (read_number(self.input)?, read_length(self.input)?);
            if length == 0 {
                return write_number(&mut self.list, file.map_or(SAME_AS_LINK, |_| checksum.finalize().into()));
            }
            self.input.read_exact(&mut self.part[..length])?;
            self.meter.count(length)?;
            let Some(file) = file else { continue };
            file.write_all_at(&self.part[..length], offset)?;
            add_part(&mut checksum, offset, &self.part[..length]);
            if offset.saturating_sub(written_back) >= WRITE_BACK_BYTES {
                // This advice starts the writing of changed pages, and does not drop them. It is
                // only advice, so a failure does no harm.
                let _ = fadvise(file, written_back, NonZeroU64::new(offset - written_back), Advice::DontNeed);
                written_back = offset;
            }
        }
    }
}

/// Sets the attributes that a new file lacks. The owner comes first, because `chown` clears the setuid bit
/// and the capabilities.
fn set_attributes(dir: BorrowedFd<'_>, name: &CStr, header: &FileHeader, made: Option<&Stat>) -> io::Result<()> {
    if made.is_none_or(|made| (made.st_uid, made.st_gid) != (header.uid, header.gid)) {
        let (user, group) = (Uid::from_raw(header.uid), Gid::from_raw(header.gid));
        chownat(dir, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    if header.kind() != FileType::Symlink && made.is_none_or(|made| made.st_mode != header.mode) {
        chmodat(dir, name, Mode::from_raw_mode(header.mode), AtFlags::empty())?;
    }
    for (key, value) in header.data_xattrs() {
        lsetxattr(&path_in(dir, name)[..], &key[..], value, XattrFlags::empty()).map_err(|error| {
            io::Error::other(format!("set the extended attribute {}: {error}", skep_image::printable(key)))
        })?;
    }
    let times = Timestamps { last_access: header.accessed, last_modification: header.modified };
    Ok(utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
