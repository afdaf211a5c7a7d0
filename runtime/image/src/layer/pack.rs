//! Writes the writable layer of a container as the tar archive of an image layer.
//!
//! A program in the container may change the files while they are being packed. To stay safe, the
//! packer opens a path one component at a time, and never follows a link. The packer never opens
//! devices or pipes. For each file, it writes exactly as many bytes as the tar header states, even
//! if the file grows or shrinks. Files that are deleted during packing are left out.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, major, minor};
use rustix::io::Errno;
use tar::{Builder, EntryType, Header};

use super::writer::{OPAQUE, OPEN_DIRECTORY};
use crate::archive::{ArchiveLimits, ArchiveRefusal, DEPTH_MAX, keeps_xattr};
use crate::error::ImageError;
use crate::header::new_header;

/// Extended attributes that overlayfs uses to refer to files in lower layers. A file or directory
/// with such an attribute is incomplete without the lower layers. *Source:* the kernel's
/// Documentation/filesystems/overlayfs.rst.
const REFERENCES: [&[u8]; 2] = [b"trusted.overlay.redirect", b"trusted.overlay.metacopy"];

/// Length of the fields for names and link targets in a tar header.
const NAME_BYTES: usize = 100;

/// Writes all files below `directory` as a tar archive. The directory is in the format of
/// overlayfs. The same files with the same times always give the same archive.
///
/// # Errors
/// If a file cannot be read, if there are too many files, or if `output` fails.
pub(crate) fn pack(directory: &Path, output: impl Write, limits: &ArchiveLimits) -> Result<(), ImageError> {
    let members_max = limits.members;
    let mut packer =
        Packer { tar: Builder::new(output), links: BTreeMap::new(), path: Vec::new(), members: 0, members_max };
    let packed = rustix::fs::open(directory, OPEN_DIRECTORY, Mode::empty())
        .map_err(PackError::from)
        .and_then(|root| packer.add_children(root.as_fd(), 0))
        .and_then(|()| Ok(packer.tar.finish()?));
    packed.map_err(|error| match error {
        PackError::Refused(refusal) => ImageError::member(&packer.path, refusal),
        PackError::Io(source) => ImageError::disk("pack the files in", directory, source),
    })
}

enum PackError {
    Refused(ArchiveRefusal),
    Io(io::Error),
}

impl From<io::Error> for PackError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<Errno> for PackError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}

struct Packer<W: Write> {
    tar: Builder<W>,
    /// Maps each hard-linked file to the first path under which it was seen.
    links: BTreeMap<(u64, u64), Vec<u8>>,
    /// Path of the current file. After an error, it is the path of the refused file.
    path: Vec<u8>,
    members: u64,
    members_max: u64,
}

/// Key-value pairs for the extended header of an archive member, for example the extended
/// attributes of a file.
type PaxRecords = Vec<(String, Vec<u8>)>;

impl<W: Write> Packer<W> {
    fn add_children(&mut self, dir: BorrowedFd<'_>, depth: usize) -> Result<(), PackError> {
        let mut names: Vec<Vec<u8>> = Vec::new();
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
                self.members += 1;
                if self.members > self.members_max {
                    return Err(PackError::Refused(ArchiveRefusal::TooManyMembers(self.members_max)));
                }
                names.push(entry.file_name().to_bytes().to_vec());
            }
        }
        names.sort_unstable();
        let length = self.path.len();
        for name in names {
            if length > 0 {
                self.path.push(b'/');
            }
            self.path.extend(&name);
            if depth >= DEPTH_MAX {
                return Err(PackError::Refused(ArchiveRefusal::BadPath));
            }
            match self.add(dir, &name, depth) {
                Err(PackError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
            self.path.truncate(length);
        }
        Ok(())
    }

    fn add(&mut self, dir: BorrowedFd<'_>, name: &[u8], depth: usize) -> Result<(), PackError> {
        let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => self.add_directory(dir, name, depth),
            FileType::RegularFile => self.add_file(dir, name),
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(dir, name, Vec::new())?;
                self.append(&mut header(&stat, EntryType::Symlink), PaxRecords::new(), target.as_bytes(), io::empty())
            }
            FileType::CharacterDevice if stat.st_rdev == 0 => self.add_whiteout(name),
            FileType::CharacterDevice => self.add_node(&stat, EntryType::Char),
            FileType::BlockDevice => self.add_node(&stat, EntryType::Block),
            FileType::Fifo => self.add_node(&stat, EntryType::Fifo),
            // Skip sockets. They are useless without their program, and tar has no type for them.
            _ => Ok(()),
        }
    }

    fn add_directory(&mut self, dir: BorrowedFd<'_>, name: &[u8], depth: usize) -> Result<(), PackError> {
        let fd = rustix::fs::openat(dir, name, OPEN_DIRECTORY, Mode::empty())?;
        let (records, is_opaque) = attributes(fd.as_fd())?;
        let mut header = header(&rustix::fs::fstat(&fd)?, EntryType::Directory);
        let length = self.path.len();
        self.path.push(b'/');
        self.append(&mut header, records, b"", io::empty())?;
        if is_opaque {
            self.path.extend(b".wh..wh..opq");
            self.append(&mut whiteout_header(), PaxRecords::new(), b"", io::empty())?;
        }
        self.path.truncate(length);
        self.add_children(fd.as_fd(), depth + 1)
    }

    fn add_file(&mut self, dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), PackError> {
        let Some(file) = open_regular_file(dir, name)? else { return Ok(()) };
        let stat = rustix::fs::fstat(&file)?;
        if stat.st_nlink > 1 {
            let inode = (stat.st_dev, stat.st_ino);
            if let Some(first) = self.links.get(&inode).cloned() {
                return self.append(&mut header(&stat, EntryType::Link), PaxRecords::new(), &first, io::empty());
            }
            self.links.insert(inode, self.path.clone());
        }
        let (records, _) = attributes(file.as_fd())?;
        let size = u64::try_from(stat.st_size).unwrap_or_default();
        let mut header = header(&stat, EntryType::Regular);
        header.set_size(size);
        // The file may become shorter or longer while it is read. The archive still needs exactly
        // `size` bytes.
        let content = File::from(file).chain(io::repeat(0)).take(size);
        self.append(&mut header, records, b"", content)
    }

    /// Adds a whiteout, which marks a removed file. In overlayfs, a whiteout is a device. In an
    /// archive, it is an empty file whose name begins with `.wh.`.
    fn add_whiteout(&mut self, name: &[u8]) -> Result<(), PackError> {
        self.path.truncate(self.path.len() - name.len());
        self.path.extend(b".wh.");
        self.path.extend(name);
        self.append(&mut whiteout_header(), PaxRecords::new(), b"", io::empty())
    }

    fn add_node(&mut self, stat: &Stat, kind: EntryType) -> Result<(), PackError> {
        let mut header = header(stat, kind);
        header.set_device_major(major(stat.st_rdev))?;
        header.set_device_minor(minor(stat.st_rdev))?;
        self.append(&mut header, PaxRecords::new(), b"", io::empty())
    }

    /// Writes an archive member for the current path. If the path or the link target is too long
    /// for the header, writes an extended header.
    fn append(
        &mut self,
        header: &mut Header,
        mut records: PaxRecords,
        link: &[u8],
        content: impl Read,
    ) -> Result<(), PackError> {
        let fields = header.as_old_mut();
        for (field, key, value) in
            [(&mut fields.name, "path", &self.path[..]), (&mut fields.linkname, "linkpath", link)]
        {
            let short = &value[..value.len().min(NAME_BYTES)];
            field[..short.len()].copy_from_slice(short);
            if value.len() > NAME_BYTES {
                records.push((key.to_owned(), value.to_vec()));
            }
        }
        header.set_cksum();
        self.tar.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), &value[..])))?;
        Ok(self.tar.append(header, content)?)
    }
}

fn header(stat: &Stat, kind: EntryType) -> Header {
    let mut header = new_header(kind, stat.st_mode & 0o7777, 0, u64::try_from(stat.st_mtime).unwrap_or_default());
    header.set_uid(stat.st_uid.into());
    header.set_gid(stat.st_gid.into());
    header
}

fn whiteout_header() -> Header {
    new_header(EntryType::Regular, 0o600, 0, 0)
}

/// Opens a regular file. Returns `None` if the file was replaced by a file of another type. Opening
/// a device could have side effects, so the type is checked before the file is opened for reading.
fn open_regular_file(dir: BorrowedFd<'_>, name: &[u8]) -> Result<Option<OwnedFd>, PackError> {
    let found = rustix::fs::openat(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode) != FileType::RegularFile {
        return Ok(None);
    }
    let path = format!("/proc/self/fd/{}", found.as_raw_fd());
    Ok(Some(rustix::fs::openat(CWD, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?))
}

/// Returns two results: the extended attributes to store in the archive, and whether the file is an
/// opaque directory. An opaque directory hides the content of the same directory in lower layers.
fn attributes(fd: BorrowedFd<'_>) -> Result<(PaxRecords, bool), PackError> {
    let names = match read_growing(|buffer| rustix::fs::flistxattr(fd, buffer)) {
        Err(Errno::OPNOTSUPP) => Vec::new(),
        names => names?,
    };
    let (mut records, mut is_opaque) = (PaxRecords::new(), false);
    for name in names.split_inclusive(|byte| *byte == 0).filter_map(|name| CStr::from_bytes_with_nul(name).ok()) {
        let bytes = name.to_bytes();
        if REFERENCES.contains(&bytes) {
            return Err(PackError::Refused(ArchiveRefusal::OverlayReference));
        }
        if bytes == OPAQUE.0.as_bytes() {
            is_opaque = read_growing(|buffer| rustix::fs::fgetxattr(fd, name, buffer))? == OPAQUE.1;
        }
        if let Ok(text) = name.to_str()
            && keeps_xattr(bytes)
        {
            let value = read_growing(|buffer| rustix::fs::fgetxattr(fd, name, buffer))?;
            records.push((format!("SCHILY.xattr.{text}"), value));
        }
    }
    records.sort_unstable();
    Ok((records, is_opaque))
}

/// Calls `read` with a growing buffer until the value fits. The kernel limits both an attribute
/// value and the list of attribute names to 64 KiB.
fn read_growing(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let mut buffer = vec![0; 256];
    loop {
        match read(&mut buffer) {
            Err(Errno::RANGE) if buffer.len() < 64 << 10 => buffer.resize(buffer.len() * 4, 0),
            Err(errno) => return Err(errno),
            Ok(length) => {
                buffer.truncate(length);
                return Ok(buffer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A container can replace a file while it is being packed (CVE-2026-41568).
    #[test]
    fn packing_a_layer_does_not_open_symlinks_or_pipes() {
        let temp = tempfile::tempdir().unwrap();
        let dir = File::from(rustix::fs::open(temp.path(), OPEN_DIRECTORY, Mode::empty()).unwrap());
        rustix::fs::symlinkat("/etc/passwd", &dir, "link").unwrap();
        rustix::fs::mknodat(&dir, "pipe", FileType::Fifo, Mode::RUSR, 0).unwrap();
        rustix::fs::openat(&dir, "file", OFlags::CREATE | OFlags::WRONLY, Mode::RUSR).unwrap();
        for (name, is_opened) in [("link", false), ("pipe", false), ("file", true)] {
            let opened = open_regular_file(dir.as_fd(), name.as_bytes()).ok().unwrap();
            assert_eq!(opened.is_some(), is_opened, "{name}");
        }
    }
}
