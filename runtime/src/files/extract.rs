//! Unpacks an archive into a directory of a container.
//!
//! The directory is the root for all paths of the archive. Neither links in the archive nor links
//! in the container can lead out of this directory. *Source:* Docker since 28.5
//! (GHSA-hfg8-hc9c-6c3h).
//!
//! Programs in the container can change the directory during the extraction, so a path may suddenly
//! refer to another file. For this reason, existing files are never opened for writing, and never
//! modified through their path. Instead, a new file replaces the old one, and the attributes are
//! set through the new file's descriptor. An archive that would replace a mount point is refused.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, linkat, mkdirat, mknodat, openat, symlinkat};
use rustix::io::Errno;
use skep_common::disk::remove_tree_at;
use skep_image::ImageError;
use skep_image::archive::{ArchiveLimits, ArchiveRefusal, Budget, MemberPath, components};
use skep_image::header::{MemberAttributes, MemberKind, TarMember};
use skep_image::layer::compression::{Compression, peek};
use skep_image::layer::tar_reader::{ContentError, MemberContent, TarReader};

use super::copy::CREATE_FILE;
use super::file::FileHandle;
use super::resolve::open_in;
use super::walk::shown;
use crate::files::{FilesError, WriteOptions};
use crate::security::id_range::{IdRange, shift_attributes};

/// Size of one read in bytes.
const BUFFER_BYTES: usize = 256 << 10;

/// Limits for archives that users upload. The size is unlimited, because users copy whole
/// databases.
const LIMITS: ArchiveLimits = ArchiveLimits {
    layer_bytes: u64::MAX,
    image_bytes: u64::MAX,
    members: u64::MAX,
    metadata_bytes: 256 << 20,
    ..ArchiveLimits::DEFAULT
};

/// Maximum number of bytes to read after an archive's end marker. `tar` adds up to 10 KiB of zeros
/// after the marker. The daemon must read these zeros, or the uploading client gets an error.
const REST_BYTES_MAX: u64 = 1 << 20;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// Mode of an implied directory. Such a directory appears in the path of an archive member, but is
/// not itself a member. *Source:* Docker.
const IMPLIED_DIRECTORY_MODE: u32 = 0o755;

/// Unpacks an archive, which may be compressed, into the directory `target`. If `owner` is set, all
/// new files get this owner instead of the owners in the archive. `range` has the ids of a running,
/// confined container.
pub(crate) fn extract(
    target: &FileHandle,
    archive: &mut dyn Read,
    options: &WriteOptions,
    owner: Option<(u32, u32)>,
    range: Option<IdRange>,
) -> Result<(), FilesError> {
    let mut budget = Budget::new(&LIMITS);
    let (start, input) = peek(archive, Compression::MAGIC_BYTES).map_err(ImageError::input)?;
    let compression = Compression::detect(&start);
    let input = compression.decompress(BufReader::with_capacity(BUFFER_BYTES, input));
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    let mut reader = TarReader::new(&mut input);
    let mut extractor = Extractor {
        target: target.fd.as_fd(),
        no_overwrite: options.no_overwrite_dir_non_dir,
        owner,
        range,
        parent: None,
        directories: BTreeMap::new(),
    };
    while let Some(member) = reader.next(&mut budget)? {
        extractor.add(member, reader.content(), &mut budget)?;
    }
    extractor.finish()?;
    // Ignore an error, because all members of the archive are already unpacked.
    let _ = io::copy(&mut input.take(REST_BYTES_MAX), &mut io::sink());
    Ok(())
}

/// The location of a file: its parent directory and its name.
#[derive(Clone, Copy)]
struct FileLocation<'a> {
    dir: BorrowedFd<'a>,
    name: &'a [u8],
}

struct Extractor<'a> {
    target: BorrowedFd<'a>,
    no_overwrite: bool,
    owner: Option<(u32, u32)>,
    range: Option<IdRange>,
    /// Path and descriptor of the directory that contains the last unpacked member.
    parent: Option<(Vec<u8>, OwnedFd)>,
    /// Modification times of the unpacked directories. The times are set at the end, because each
    /// new file changes the modification time of its directory.
    directories: BTreeMap<MemberPath, (i64, u32)>,
}

impl Extractor<'_> {
    fn add(
        &mut self,
        mut member: TarMember,
        content: MemberContent<'_, impl BufRead>,
        budget: &mut Budget<'_>,
    ) -> Result<(), FilesError> {
        let path = member.path.clone();
        let Some((parents, name)) = path.parent_and_name() else {
            // This archive entry stands for the target directory itself. Leave the directory's
            // attributes unchanged.
            return if member.kind == MemberKind::Directory {
                Ok(())
            } else {
                Err(refused(&path, ArchiveRefusal::BadPath))
            };
        };
        if let Some((uid, gid)) = self.owner {
            (member.attributes.uid, member.attributes.gid) = (uid, gid);
        }
        if let Some(range) = self.range {
            let MemberAttributes { uid, gid, xattrs, .. } = &mut member.attributes;
            (*uid, *gid) = (range.outer(*uid), range.outer(*gid));
            shift_attributes(xattrs, |id| range.outer(id));
        }
        self.enter(parents)?;
        let parent = self.parent.take().expect("the call above has opened the directory");
        let added = self.put(FileLocation { dir: parent.1.as_fd(), name }, member, content, budget);
        self.parent = Some(parent);
        added
    }

    /// Unpacks one member of the archive to `place`. Replaces an existing file.
    fn put(
        &mut self,
        place: FileLocation<'_>,
        member: TarMember,
        content: MemberContent<'_, impl BufRead>,
        budget: &mut Budget<'_>,
    ) -> Result<(), FilesError> {
        let TarMember { path, kind, attributes, .. } = member;
        let failed = |error: Errno| file_error(&path, error);
        let link_target = match &kind {
            MemberKind::HardLink(target) => Some(self.find_link_target(&path, target)?),
            _ => None,
        };
        let is_dir = kind == MemberKind::Directory;
        if self.make_room(place, &path, is_dir)? {
            return self.set_directory_attributes(place, path, &attributes, budget);
        }
        let (file_type, device) = match &kind {
            MemberKind::File => return write_file(place, &path, &attributes, content),
            MemberKind::HardLink(_) => {
                let (dir, target) = link_target.ok_or_else(|| refused(&path, ArchiveRefusal::BadLinkTarget))?;
                return linkat(dir, &target[..], place.dir, place.name, AtFlags::empty()).map_err(failed);
            }
            MemberKind::Directory => {
                mkdirat(place.dir, place.name, Mode::RWXU).map_err(failed)?;
                return self.set_directory_attributes(place, path, &attributes, budget);
            }
            MemberKind::Symlink(target) => {
                symlinkat(&target[..], place.dir, place.name).map_err(failed)?;
                (FileType::Symlink, 0)
            }
            MemberKind::Fifo => (FileType::Fifo, 0),
            MemberKind::Device(device) => device.node().map_err(|refusal| refused(&path, refusal))?,
            MemberKind::OverlayWhiteout => return Err(refused(&path, ArchiveRefusal::ForbiddenDevice)),
        };
        if file_type != FileType::Symlink {
            mknodat(place.dir, place.name, file_type, Mode::RUSR | Mode::WUSR, device).map_err(failed)?;
        }
        finish_file(place, file_type, &attributes).map_err(failed)
    }

    /// Removes whatever exists at `place`, to make room for a new entry. Exception: if the old and
    /// the new entry are both directories, keeps the old one and returns true, so that the caller
    /// can merge their contents.
    fn make_room(&self, place: FileLocation<'_>, path: &MemberPath, is_dir: bool) -> Result<bool, FilesError> {
        let existing = match FileHandle::open(place.dir, place.name) {
            Err(Errno::NOENT) => return Ok(false),
            existing => existing.map_err(|error| file_error(path, error))?,
        };
        if existing.is_dir() && is_dir {
            return Ok(true);
        }
        if self.no_overwrite && existing.is_dir() != is_dir {
            let what = |is_dir| if is_dir { "a directory" } else { "a file" };
            let (existing, new) = (what(existing.is_dir()), what(is_dir));
            return Err(FilesError::Overwrite { path: shown(path.as_bytes()), existing, new });
        }
        let source = match remove_tree_at(place.dir, place.name) {
            Ok(()) => return Ok(false),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                io::Error::other("something is mounted there; change the source of the mount instead")
            }
            Err(error) => error,
        };
        Err(FilesError::File { action: "replace", path: shown(path.as_bytes()), source })
    }

    fn set_directory_attributes(
        &mut self,
        place: FileLocation<'_>,
        path: MemberPath,
        attributes: &MemberAttributes,
        budget: &mut Budget<'_>,
    ) -> Result<(), FilesError> {
        finish_file(place, FileType::Directory, attributes).map_err(|error| file_error(&path, error))?;
        budget.spend_metadata(path.as_bytes().len()).map_err(|refusal| refused(&path, refusal))?;
        if let Some(mtime) = attributes.mtime {
            self.directories.insert(path, mtime);
        }
        Ok(())
    }

    /// Opens the directory that contains the next member. Creates this directory if it is missing.
    fn enter(&mut self, path: &[u8]) -> Result<(), FilesError> {
        if self.parent.as_ref().is_some_and(|(open, _)| open == path) {
            return Ok(());
        }
        let opened = match open_directory(self.target, path) {
            Err(Errno::NOENT) => make_directories(self.target, path, self.range.map_or(0, |range| range.root)),
            opened => opened,
        };
        let dir = opened.map_err(|error| FilesError::File {
            action: "open",
            path: shown(path),
            source: match error {
                Errno::LOOP => io::Error::other("its path leads through a link of /proc or a loop of links"),
                Errno::EXIST => io::Error::other("its path has a link whose target is missing"),
                error => error.into(),
            },
        })?;
        self.parent = Some((path.to_vec(), dir));
        Ok(())
    }

    /// Opens the directory that contains the target of a hard link. Returns this directory and the
    /// name of the target.
    fn find_link_target(&self, path: &MemberPath, target: &MemberPath) -> Result<(OwnedFd, Vec<u8>), FilesError> {
        let bad = || refused(path, ArchiveRefusal::BadLinkTarget);
        let (parents, name) = target.parent_and_name().ok_or_else(bad)?;
        let dir = open_directory(self.target, parents).map_err(|_| bad())?;
        let found = FileHandle::open(dir.as_fd(), name).map_err(|_| bad())?;
        if found.is_dir() || target == path { Err(bad()) } else { Ok((dir, name.to_vec())) }
    }

    /// Sets the modification times of the unpacked directories, innermost first. Skips directories
    /// that a program of the container has removed in the meantime.
    fn finish(self) -> Result<(), FilesError> {
        for (path, mtime) in self.directories.iter().rev() {
            let set = open_directory(self.target, path.as_bytes())
                .and_then(FileHandle::new)
                .and_then(|dir| dir.set_mtime(*mtime));
            match set {
                Ok(()) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(file_error(path, error)),
            }
        }
        Ok(())
    }
}

fn open_directory(target: BorrowedFd<'_>, path: &[u8]) -> rustix::io::Result<OwnedFd> {
    open_in(target, path, DIRECTORY)
}

/// Creates the missing directories of a path. The new directories are owned by the user root.
fn make_directories(target: BorrowedFd<'_>, path: &[u8], root: u32) -> rustix::io::Result<OwnedFd> {
    let (mut reached, mut dir) = (Vec::new(), open_directory(target, b"")?);
    for name in components(path) {
        reached.extend_from_slice(&[b"/", name].concat());
        dir = match open_directory(target, &reached) {
            Err(Errno::NOENT) => {
                mkdirat(&dir, name, Mode::RWXU)?;
                let attributes = MemberAttributes {
                    uid: root,
                    gid: root,
                    mode: IMPLIED_DIRECTORY_MODE,
                    ..MemberAttributes::default()
                };
                finish_file(FileLocation { dir: dir.as_fd(), name }, FileType::Directory, &attributes)?;
                openat(&dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?
            }
            opened => opened?,
        };
    }
    Ok(dir)
}

fn write_file(
    place: FileLocation<'_>,
    path: &MemberPath,
    attributes: &MemberAttributes,
    content: MemberContent<'_, impl BufRead>,
) -> Result<(), FilesError> {
    let created = openat(place.dir, place.name, CREATE_FILE, Mode::RUSR | Mode::WUSR);
    let file = File::from(created.map_err(|error| file_error(path, error))?);
    content.write_to(&file).map_err(|error| match error {
        ContentError::Input(error) => FilesError::Archive(ImageError::input(error)),
        ContentError::Output(source) => FilesError::File { action: "write", path: shown(path.as_bytes()), source },
    })?;
    let file = FileHandle::new(file.into());
    file.and_then(|file| file.set_attributes(attributes)).map_err(|error| file_error(path, error))
}

/// Sets the attributes of a new file or directory. Does nothing if a program in the container has
/// already replaced it with a different file type.
fn finish_file(place: FileLocation<'_>, kind: FileType, attributes: &MemberAttributes) -> rustix::io::Result<()> {
    let file = FileHandle::open(place.dir, place.name)?;
    if file.kind() == kind { file.set_attributes(attributes) } else { Ok(()) }
}

fn file_error(path: &MemberPath, error: Errno) -> FilesError {
    FilesError::File { action: "write", path: shown(path.as_bytes()), source: error.into() }
}

fn refused(path: &MemberPath, refusal: ArchiveRefusal) -> FilesError {
    FilesError::Archive(ImageError::member(path.as_bytes(), refusal))
}
