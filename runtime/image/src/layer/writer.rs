//! Writes the files of a layer into one directory. A malicious layer cannot write outside this
//! directory.
//!
//! The writer never lets the kernel follow a symbolic link. It opens a path one component at a
//! time, each relative to its parent directory. If a component is a symbolic link, `resolve_links`
//! resolves the link and treats the layer's directory as `/`, like a program in the container. If
//! two archive members have the same path, the second member replaces the first.
//!
//! The writer sets the owner, mode and times of directories only after it has written all files.
//! Otherwise, creating a file would change the times of its directory again. The new file would
//! also inherit the directory's group or default access control list.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use super::tar_reader::{ContentError, MemberContent};
use crate::archive::{ArchiveRefusal, Budget, MemberPath};
use crate::error::ImageError;
use crate::header::{DeviceHeader, MemberAttributes, MemberKind, TarMember};

pub(super) const OPEN_DIRECTORY: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const CREATE_FILE: OFlags =
    OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The extended attribute that marks an opaque directory. Such a directory hides the content of the
/// same directory in lower layers. *Source:* the kernel's Documentation/filesystems/overlayfs.rst.
pub(super) const OPAQUE: (&str, &[u8]) = ("trusted.overlay.opaque", b"y");

mod attributes;
mod directories;
mod existing;

use attributes::{default_attributes, set_attributes, set_link_attributes, set_node_attributes};
use directories::LINKS_MAX;

/// Writes one layer.
pub(crate) struct LayerWriter {
    root_path: PathBuf,
    root: OwnedFd,
    /// The open directories on the path from the root to the current directory, with their names.
    /// The root itself is not included.
    open_dirs: Vec<(Vec<u8>, OwnedFd)>,
    directories: BTreeMap<MemberPath, MemberAttributes>,
    /// Size of all files in bytes.
    pub(crate) file_bytes: u64,
    /// Path of the last written file. The path contains no symbolic links.
    pub(crate) last_file: MemberPath,
    /// Directory to which a file is moved when a later member replaces it. If this is `None`,
    /// replaced files are removed.
    replaced_dir: Option<PathBuf>,
    /// The files that were moved to `replaced_dir`, each with its old path and its new name. The
    /// caller removes entries from this list after reading them.
    pub(crate) replaced: Vec<(MemberPath, u64)>,
    next_replaced: u64,
}

/// The type of an existing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    Missing,
    /// A whiteout, which hides the file with this name in lower layers.
    Whiteout,
    Directory,
    Symlink,
    /// A regular file, a pipe or a device.
    Other,
}

/// The reason why a member could not be written.
enum WriteError {
    Refused(ArchiveRefusal),
    /// A part of the path is a symbolic link. [`LayerWriter::open_parent`] follows the link.
    ThroughLink,
    Input(io::Error),
    Output(io::Error),
}

impl From<ArchiveRefusal> for WriteError {
    fn from(refusal: ArchiveRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Errno> for WriteError {
    fn from(errno: Errno) -> Self {
        Self::Output(errno.into())
    }
}

impl LayerWriter {
    /// Creates a writer for an empty directory. If a later archive member replaces a file, the old
    /// file is moved to `replaced_dir`. If `replaced_dir` is `None`, the old file is removed.
    ///
    /// # Errors
    /// If the directory cannot be opened.
    pub(crate) fn new(root_path: &Path, replaced_dir: Option<PathBuf>) -> Result<Self, ImageError> {
        let opened = rustix::fs::open(root_path, OPEN_DIRECTORY, Mode::empty());
        let root = opened.map_err(|errno| ImageError::disk("open the layer directory", root_path, errno))?;
        let directories = BTreeMap::from([(MemberPath::default(), default_attributes())]);
        Ok(Self {
            root_path: root_path.to_owned(),
            root,
            open_dirs: Vec::new(),
            directories,
            file_bytes: 0,
            last_file: MemberPath::default(),
            replaced_dir,
            replaced: Vec::new(),
            next_replaced: 0,
        })
    }

    /// Writes a member. For whiteouts with a `.wh.` name, callers must use [`Self::add_whiteout`]
    /// or [`Self::add_opaque`] instead.
    ///
    /// # Errors
    /// If the member is refused, if its content cannot be read, or if the disk is full.
    pub(crate) fn add(
        &mut self,
        member: TarMember,
        content: MemberContent<'_, impl BufRead>,
        budget: &mut Budget<'_>,
    ) -> Result<(), ImageError> {
        let path = member.path.clone();
        self.write_member(member, content, budget).map_err(|error| self.image_error(&path, error))
    }

    /// Adds a whiteout (deletion marker), which hides a file of the lower layers. `path` is the
    /// whiteout's path in the archive, and `hidden` is the name of the file to hide. If this layer
    /// has its own file with that name, that file is kept.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::add`].
    pub(crate) fn add_whiteout(
        &mut self,
        path: &MemberPath,
        hidden: &[u8],
        budget: &mut Budget<'_>,
    ) -> Result<(), ImageError> {
        self.write_whiteout(path, hidden, budget).map_err(|error| self.image_error(path, error))
    }

    /// Makes the parent directory of `path` opaque. This hides all files of the lower layers in
    /// that directory.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::add`].
    pub(crate) fn add_opaque(&mut self, path: &MemberPath, budget: &mut Budget<'_>) -> Result<(), ImageError> {
        self.write_opaque(path, budget).map_err(|error| self.image_error(path, error))
    }

    /// Sets owner, mode and times of all directories, and returns the size of all files. Begins
    /// with the innermost directories, because a parent's new mode could prevent access to its
    /// children.
    ///
    /// # Errors
    /// If a file operation fails.
    pub(crate) fn finish(mut self) -> Result<u64, ImageError> {
        let directories = std::mem::take(&mut self.directories);
        for (path, attributes) in directories.iter().rev() {
            self.finish_directory(path, attributes).map_err(|error| self.image_error(path, error))?;
        }
        Ok(self.file_bytes)
    }

    fn finish_directory(&mut self, path: &MemberPath, attributes: &MemberAttributes) -> Result<(), WriteError> {
        self.open_directory(path.as_bytes(), None)?;
        set_attributes(self.current_dir(), attributes)
    }

    fn image_error(&self, path: &MemberPath, error: WriteError) -> ImageError {
        match error {
            WriteError::Refused(refusal) => ImageError::member(path.as_bytes(), refusal),
            WriteError::ThroughLink => ImageError::member(path.as_bytes(), ArchiveRefusal::TooManyLinks(LINKS_MAX)),
            WriteError::Output(source) => ImageError::disk("unpack a layer into", &self.root_path, source),
            WriteError::Input(source) => ImageError::input(source),
        }
    }

    fn write_member(
        &mut self,
        member: TarMember,
        content: MemberContent<'_, impl BufRead>,
        budget: &mut Budget<'_>,
    ) -> Result<(), WriteError> {
        if member.path.parent_and_name().is_none() {
            return self.set_root_attributes(member);
        }
        if let MemberKind::HardLink(target) = &member.kind {
            return match self.make_hard_link(target, &member.path, budget) {
                // The target is a skipped device.
                Err(WriteError::Refused(ArchiveRefusal::BadLinkTarget))
                    if is_in_dev(target) && is_in_dev(&member.path) =>
                {
                    Ok(())
                }
                linked => linked,
            };
        }
        let path = self.open_parent(&member.path, Some(budget))?;
        let (_, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        match member.kind {
            MemberKind::File => self.make_file(&path, member.size, &member.attributes, content),
            MemberKind::Directory => self.make_directory(&path, member.attributes, budget),
            MemberKind::Symlink(target) => {
                self.remove_existing(&path)?;
                rustix::fs::symlinkat(&target[..], self.current_dir(), name)?;
                set_link_attributes(self.current_dir(), name, &member.attributes)
            }
            MemberKind::Fifo => {
                self.remove_existing(&path)?;
                self.make_node(name, FileType::Fifo, 0)?;
                set_node_attributes(self.current_dir(), name, &member.attributes)
            }
            MemberKind::Device(device) => self.make_device(&path, device, &member.attributes),
            MemberKind::OverlayWhiteout | MemberKind::HardLink(_) => {
                self.remove_existing(&path)?;
                Ok(self.make_node(name, FileType::CharacterDevice, 0)?)
            }
        }
    }

    /// Creates a device node. Skips archive members below `/dev`, because each container gets a new
    /// `/dev`.
    fn make_device(
        &mut self,
        path: &MemberPath,
        device: DeviceHeader,
        attributes: &MemberAttributes,
    ) -> Result<(), WriteError> {
        let (_, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        if is_in_dev(path) {
            return Ok(());
        }
        let (kind, number) = device.node()?;
        self.remove_existing(path)?;
        self.make_node(name, kind, number)?;
        set_node_attributes(self.current_dir(), name, attributes)
    }

    fn set_root_attributes(&mut self, member: TarMember) -> Result<(), WriteError> {
        if member.kind != MemberKind::Directory {
            return Err(ArchiveRefusal::BadPath.into());
        }
        self.directories.insert(member.path, member.attributes);
        Ok(())
    }

    fn make_file(
        &mut self,
        path: &MemberPath,
        size: u64,
        attributes: &MemberAttributes,
        content: MemberContent<'_, impl BufRead>,
    ) -> Result<(), WriteError> {
        let (_, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        let fd = match rustix::fs::openat(self.current_dir(), name, CREATE_FILE, Mode::from_raw_mode(0o600)) {
            Err(Errno::EXIST) => {
                self.remove_existing(path)?;
                rustix::fs::openat(self.current_dir(), name, CREATE_FILE, Mode::from_raw_mode(0o600))?
            }
            created => created?,
        };
        let file = std::fs::File::from(fd);
        content.write_to(&file).map_err(|error| match error {
            ContentError::Input(error) => WriteError::Input(error),
            ContentError::Output(error) => WriteError::Output(error),
        })?;
        self.file_bytes += size;
        self.last_file = path.clone();
        set_attributes(file.as_fd(), attributes)
    }

    /// Creates a directory. If the directory already exists, keeps its content and replaces its
    /// attributes.
    fn make_directory(
        &mut self,
        path: &MemberPath,
        attributes: MemberAttributes,
        budget: &mut Budget<'_>,
    ) -> Result<(), WriteError> {
        let (_, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        budget.spend_metadata(path.as_bytes().len() + attributes.xattr_bytes())?;
        let mut hides = false;
        if !self.directories.contains_key(path) {
            hides = self.remove_existing(path)?;
            rustix::fs::mkdirat(self.current_dir(), name, Mode::RWXU)?;
        }
        self.directories.insert(path.clone(), attributes);
        if hides {
            // An earlier whiteout in this layer has deleted the same path. Mark the new directory
            // as opaque, so that the old content in the lower layers stays hidden.
            self.open_directory(path.as_bytes(), None)?;
            self.set_opaque()?;
        }
        Ok(())
    }

    fn make_hard_link(
        &mut self,
        target: &MemberPath,
        path: &MemberPath,
        budget: &mut Budget<'_>,
    ) -> Result<(), WriteError> {
        let target = self.open_parent(target, None)?;
        let (_, target_name) = target.parent_and_name().ok_or(ArchiveRefusal::BadLinkTarget)?;
        if !matches!(self.file_kind(target_name)?, FileKind::Symlink | FileKind::Other) {
            return Err(ArchiveRefusal::BadLinkTarget.into());
        }
        let target_directory = rustix::io::fcntl_dupfd_cloexec(self.current_dir(), 0)?;
        let path = self.open_parent(path, Some(budget))?;
        if path == target {
            return Ok(());
        }
        self.remove_existing(&path)?;
        let (_, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        Ok(rustix::fs::linkat(target_directory, target_name, self.current_dir(), name, AtFlags::empty())?)
    }

    fn write_whiteout(&mut self, path: &MemberPath, hidden: &[u8], budget: &mut Budget<'_>) -> Result<(), WriteError> {
        let path = self.open_parent(path, Some(budget))?;
        let (parents, _) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        match self.file_kind(hidden)? {
            FileKind::Missing => Ok(self.make_node(hidden, FileType::CharacterDevice, 0)?),
            FileKind::Directory => {
                self.open_directory(&[parents, hidden].join(&b'/'), None)?;
                self.set_opaque()
            }
            _ => Ok(()),
        }
    }

    fn write_opaque(&mut self, path: &MemberPath, budget: &mut Budget<'_>) -> Result<(), WriteError> {
        self.open_parent(path, Some(budget))?;
        self.set_opaque()
    }

    fn set_opaque(&self) -> Result<(), WriteError> {
        Ok(rustix::fs::fsetxattr(self.current_dir(), OPAQUE.0, OPAQUE.1, XattrFlags::empty())?)
    }

    /// Creates a pipe or a device. Overlayfs treats a character device with number 0 as a whiteout.
    fn make_node(&self, name: &[u8], kind: FileType, device: u64) -> Result<(), Errno> {
        rustix::fs::mknodat(self.current_dir(), name, kind, Mode::RUSR.union(Mode::WUSR), device)
    }

    fn current_dir(&self) -> BorrowedFd<'_> {
        self.open_dirs.last().map_or(self.root.as_fd(), |(_, fd)| fd.as_fd())
    }
}

fn is_in_dev(path: &MemberPath) -> bool {
    path.components().next() == Some(b"dev")
}
