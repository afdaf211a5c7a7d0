//! Reads the writable layer of a container. The layer contains the files that differ from the
//! image. *Source:* the kernel's Documentation/filesystems/overlayfs.rst.
//!
//! - A character device with the number 0/0 (a whiteout) hides a file of the image.
//! - An opaque directory hides all files of the image in this directory.
//! - If a program changes only the attributes of a file, the kernel still copies the whole file to
//!   the writable layer.
//! - The writable layer also contains all directories above a changed file.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, openat2};

use super::file::FileHandle;
use super::tar_writer::TarWriter;
use super::walk::{Walk, is_empty, shown};
use crate::files::compare::{Fingerprint, MountPoints, change};
use crate::files::member::{NewMember, NewMemberKind};
use crate::files::{ChangeKind, FilesError, PathChange};

/// Extended attribute that marks an opaque directory.
const OPAQUE: &[u8] = b"trusted.overlay.opaque";

/// Maximum size in bytes of all paths in a list of changes.
const CHANGES_BYTES_MAX: usize = 256 << 20;

/// A file of the writable layer.
struct UpperFile {
    path: Vec<u8>,
    file: FileHandle,
    /// How the file differs from the image, or `None` if it is unchanged. Unchanged files can be in
    /// the writable layer, because overlayfs copies a file there as soon as it is opened for
    /// writing or hard-linked.
    change: Option<ChangeKind>,
    /// Whether this directory hides all files of the image in the same directory.
    is_opaque: bool,
}

/// Reads a writable layer in the order of the paths.
struct UpperReader<'a> {
    walk: Walk,
    /// The root filesystem of the image.
    image: BorrowedFd<'a>,
    mount_points: &'a MountPoints,
    /// Directories that were not returned yet, because they are unchanged or only contain mount
    /// points. [`Self::next`] returns such a directory only when it returns a file inside that
    /// directory.
    waiting: Vec<(usize, UpperFile)>,
}

impl<'a> UpperReader<'a> {
    fn new(upper: OwnedFd, image: BorrowedFd<'a>, mount_points: &'a MountPoints) -> Result<Self, FilesError> {
        Ok(Self { walk: Walk::new(upper)?, image, mount_points, waiting: Vec::new() })
    }

    /// Returns a list that ends with the next file of the layer. The list starts with the file's
    /// parent directories, unless an earlier call has returned them. Returns an empty list at the
    /// end of the layer. The filter `is_wanted` does not apply to directories.
    fn next(&mut self, is_wanted: impl Fn(&UpperFile) -> bool) -> Result<Vec<UpperFile>, FilesError> {
        while let Some(file) = self.walk.next()? {
            let depth = self.walk.depth();
            self.waiting.retain(|(level, _)| *level < depth);
            let found = self.examine(file).map_err(|error| self.walk.error("read", error))?;
            if self.is_mount_point(&found).map_err(|error| self.walk.error("read", error))? {
                continue;
            }
            if found.file.is_dir() {
                self.walk.enter(&found.file)?;
                let is_made_by_engine =
                    found.change == Some(ChangeKind::Added) && self.mount_points.has_below(&found.path);
                if !found.is_opaque && (found.change.is_none() || is_made_by_engine) {
                    self.waiting.push((depth, found));
                    continue;
                }
            } else if !is_wanted(&found) {
                continue;
            }
            return Ok(self.waiting.drain(..).map(|(_, dir)| dir).chain([found]).collect());
        }
        Ok(Vec::new())
    }

    fn examine(&self, file: FileHandle) -> rustix::io::Result<UpperFile> {
        let path = self.walk.path().to_vec();
        let old = self.in_image(&path).map(|old| fingerprint(&old)).transpose()?;
        let change = if file.is_whiteout() {
            // A whiteout is a deletion only if the image has this file.
            old.map(|_| ChangeKind::Deleted)
        } else {
            change(&fingerprint(&file)?, old.as_ref())
        };
        let is_opaque = file.is_dir() && file.xattr(OPAQUE)?.is_some_and(|value| value == b"y");
        Ok(UpperFile { path, file, change, is_opaque })
    }

    /// Returns whether the engine has created this file or directory as a mount point.
    fn is_mount_point(&self, found: &UpperFile) -> rustix::io::Result<bool> {
        if !self.mount_points.contains(&found.path) {
            return Ok(false);
        }
        match found.file.kind() {
            FileType::Directory => is_empty(found.file.open_dir()?.as_fd()),
            FileType::RegularFile => Ok(found.file.stat.st_size == 0),
            _ => Ok(false),
        }
    }

    /// Opens the file at `path` in the image, without following links. The container may have
    /// replaced a link of the image with a directory. The files in that directory must be reported
    /// as new, even if the link's target has files with the same names.
    fn in_image(&self, path: &[u8]) -> Option<FileHandle> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH;
        openat2(self.image, path, flags, Mode::empty(), resolve).and_then(FileHandle::new).ok()
    }
}

fn fingerprint(file: &FileHandle) -> rustix::io::Result<Fingerprint> {
    let stat = &file.stat;
    let capability = if file.kind() == FileType::RegularFile { file.xattr(b"security.capability")? } else { None };
    Ok(Fingerprint {
        mode: stat.st_mode,
        owner: (stat.st_uid, stat.st_gid),
        device: stat.st_rdev,
        size: stat.st_size,
        mtime: (stat.st_mtime, stat.st_mtime_nsec),
        capability,
    })
}

/// Returns the differences between a writable layer and the image, sorted by path.
pub(crate) fn changes(
    upper: OwnedFd,
    image: BorrowedFd<'_>,
    mount_points: &MountPoints,
) -> Result<Vec<PathChange>, FilesError> {
    let mut reader = UpperReader::new(upper, image, mount_points)?;
    let (mut changes, mut bytes) = (Vec::new(), 0);
    loop {
        let found = reader.next(|file| file.change.is_some())?;
        if found.is_empty() {
            changes.sort_unstable();
            return Ok(changes);
        }
        for file in found {
            let hidden = if file.is_opaque { removed_entries(&reader, &file)? } else { Vec::new() };
            let own = PathChange { path: absolute(&file.path), kind: file.change.unwrap_or(ChangeKind::Modified) };
            for change in hidden.into_iter().chain([own]) {
                bytes += change.path.len() + size_of::<PathChange>();
                changes.push(change);
            }
        }
        if bytes > CHANGES_BYTES_MAX {
            return Err(FilesError::TooLarge { path: "/".to_owned(), reason: "it has too many changes" });
        }
    }
}

/// Returns the image's files that the container has removed from the opaque directory `dir`. An
/// opaque directory hides all files in the image's directory with the same path. So the layer has
/// no whiteouts (deletion markers) for the removed files.
fn removed_entries(reader: &UpperReader<'_>, dir: &UpperFile) -> Result<Vec<PathChange>, FilesError> {
    let failed =
        |error: rustix::io::Errno| FilesError::File { action: "compare", path: shown(&dir.path), source: error.into() };
    let Some(old) = reader.in_image(&dir.path).filter(FileHandle::is_dir) else { return Ok(Vec::new()) };
    let mut removed = Vec::new();
    for entry in Dir::read_from(old.open_dir().map_err(failed)?).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        if !matches!(name.to_bytes(), b"." | b"..") && FileHandle::open(dir.file.fd.as_fd(), name).is_err() {
            let path = [&dir.path[..], b"/", name.to_bytes()].concat();
            removed.push(PathChange { path: absolute(&path), kind: ChangeKind::Deleted });
        }
    }
    Ok(removed)
}

fn absolute(path: &[u8]) -> String {
    format!("/{}", String::from_utf8_lossy(path))
}

/// Writes a writable layer as the archive of an image layer. *Source:* OCI image specification,
/// "Layer Filesystem Changeset".
pub(crate) fn write_layer(
    upper: OwnedFd,
    image: BorrowedFd<'_>,
    mount_points: &MountPoints,
    tar: &mut TarWriter<'_>,
) -> Result<(), FilesError> {
    let mut reader = UpperReader::new(upper, image, mount_points)?;
    loop {
        // Unchanged files are included, because other files of the layer can be hard links to these
        // files.
        let found = reader.next(|file| file.change.is_some() || !file.file.is_whiteout())?;
        if found.is_empty() {
            return Ok(());
        }
        for file in found {
            add_to_layer(tar, &file)?;
        }
    }
}

fn add_to_layer(tar: &mut TarWriter<'_>, found: &UpperFile) -> Result<(), FilesError> {
    let slash = found.path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    let (parent, name) = found.path.split_at(slash);
    if name.starts_with(b".wh.") {
        let reason = "in images, names that begin with .wh. mark removed files; rename or remove it";
        return Err(FilesError::NotForImages { path: shown(&found.path), reason });
    }
    if found.file.is_whiteout() {
        return tar.add_header(&marker([parent, b".wh.", name].concat()));
    }
    if is_reference(&found.file) {
        let reason = "overlayfs stores only a reference to it, because the container has run with metacopy or \
                      redirect_dir; use export and import, or a new container";
        return Err(FilesError::NotForImages { path: shown(&found.path), reason });
    }
    tar.add(&found.path, &found.file)?;
    if found.is_opaque { tar.add_header(&marker([&found.path[..], b"/.wh..wh..opq"].concat())) } else { Ok(()) }
}

/// Returns whether an entry in the writable layer only refers to the image, instead of being a full
/// copy. Overlayfs creates such references with the options `redirect_dir` and `metacopy`. Some
/// distributions enable these options by default.
fn is_reference(file: &FileHandle) -> bool {
    let attribute: &[u8] = match file.kind() {
        FileType::Directory => b"trusted.overlay.redirect",
        FileType::RegularFile => b"trusted.overlay.metacopy",
        _ => return false,
    };
    file.xattr(attribute).is_ok_and(|value| value.is_some())
}

/// Returns a whiteout: an empty archive member whose special name marks lower-layer files as
/// removed.
fn marker(name: Vec<u8>) -> NewMember {
    NewMember { name, kind: NewMemberKind::File(0), mode: 0o600, ..NewMember::default() }
}
