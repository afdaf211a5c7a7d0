//! Contains the public functions for the files of a container. All these functions block the
//! calling thread.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, StatVfsMountFlags, fchmod, fstat, fstatvfs, mkdirat, openat, openat2};
use rustix::io::Errno;

use super::compare::MountPoints;
use super::copy::copy_directory;
use super::extract::extract;
use super::file::FileHandle;
use super::model::names;
use super::resolve::{find, find_target, link_target, read_text};
use super::tar_writer::TarWriter;
use super::tree::{Inclusion, SystemMounts, add_content};
use super::view::RootView;
use super::walk::{Walk, is_empty};
use super::{ContainerFiles, FilesError, PathChange, PathStat, WriteOptions, move_content as moving, upper};
use crate::security::id_range::IdRange;
use crate::security::user;
use crate::shim::user_namespace::ContainerRoot;

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

impl ContainerFiles {
    /// Returns information about the file at a path. A link at the end of the path is followed only
    /// if the path ends with a slash, as in a shell.
    ///
    /// # Errors
    /// [`FilesError::NotFound`], or an error if the root filesystem cannot be opened.
    pub fn stat(&self, path: &str) -> Result<PathStat, FilesError> {
        let view = RootView::for_reading(self)?;
        let found = find(view.root(), path)?;
        Ok(path_stat(view.root(), path, &found))
    }

    /// Writes the file or directory at `path`, with everything below it, to `output` as a tar
    /// archive. The name of the first member is the last part of the path.
    ///
    /// # Errors
    /// The errors of [`Self::stat`], or an error if a file cannot be read or if `output` fails.
    pub fn read(&self, path: &str, output: &mut dyn Write) -> Result<(), FilesError> {
        let view = RootView::for_reading(self)?;
        let root = view.root();
        let found = find(root, path)?;
        let (_, mut name) = names(path);
        let mut tar = TarWriter::new(output).for_process(self.pid);
        tar.add(name.as_bytes(), &found)?;
        if found.is_dir() {
            if !name.ends_with('/') {
                name.push('/');
            }
            let system = SystemMounts::new(&found, root);
            add_content(&mut tar, &found, name.as_bytes(), |_, file| system.select(file))?;
        }
        tar.finish()
    }

    /// Unpacks a tar archive, which may be compressed, into the directory `path`. A link at the end
    /// of the path is followed. An existing file is replaced if the archive has a file with the
    /// same path. All other existing files stay.
    ///
    /// # Errors
    /// If the directory does not exist or is read-only, or if the archive is refused. If a file in
    /// the archive is refused, the earlier files of the archive are already written.
    pub fn write(&self, path: &str, archive: &mut dyn Read, options: &WriteOptions) -> Result<(), FilesError> {
        let view = RootView::for_writing(self)?;
        let root = view.root();
        let target = find_target(root, path)?;
        if !target.is_dir() {
            return Err(FilesError::NotDirectory { path: path.to_owned() });
        }
        check_writable(root, path, &target)?;
        let owner = match &options.owner {
            Some(wanted) => {
                let ids = user::resolve(wanted, &read_text(root, "/etc/passwd")?, &read_text(root, "/etc/group")?)?;
                Some((ids.uid, ids.gid))
            }
            None => None,
        };
        let range = self.pid.and_then(IdRange::of_process);
        let root = range.map(ContainerRoot::assume).transpose();
        let _root = root.map_err(|source| FilesError::Root { step: "take the ids of the container", source })?;
        extract(&target, archive, options, owner, range)
    }

    /// Returns the differences between the container and its image, sorted by path. Volumes and
    /// other mounts are not included.
    ///
    /// # Errors
    /// If the layers cannot be read.
    pub fn changes(&self) -> Result<Vec<PathChange>, FilesError> {
        let Some(upper) = self.open_upper()? else { return Ok(Vec::new()) };
        let image = self.image_view()?;
        upper::changes(upper, image.root(), &self.mount_points())
    }

    /// Writes the whole root filesystem as a tar archive. Volumes and other mounts are not
    /// included.
    ///
    /// # Errors
    /// If a file cannot be read, or if `output` fails.
    pub fn export(&self, output: &mut dyn Write) -> Result<(), FilesError> {
        let view = RootView::without_mounts(self)?;
        let left_out = self.only_in_base()?;
        let root = find(view.root(), "/")?;
        let mut tar = TarWriter::new(output).for_process(self.pid);
        add_content(
            &mut tar,
            &root,
            b"",
            |path, _| {
                if left_out.contains(path) { Inclusion::Nothing } else { Inclusion::All }
            },
        )?;
        tar.finish()
    }

    /// Writes the differences between the container and its image as the archive of an image layer.
    ///
    /// # Errors
    /// If a file cannot be read or cannot be part of an image, or if `output` fails.
    pub fn write_layer(&self, output: &mut dyn Write) -> Result<(), FilesError> {
        let mut tar = TarWriter::new(output);
        if let Some(upper) = self.open_upper()? {
            let image = self.image_view()?;
            upper::write_layer(upper, image.root(), &self.mount_points(), &mut tar)?;
        }
        tar.finish()
    }

    /// Returns the size in bytes of the files in the writable layer.
    ///
    /// # Errors
    /// If a directory cannot be read.
    pub fn size_bytes(&self) -> Result<u64, FilesError> {
        match super::size_bytes(&self.home.join("upper")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            measured => measured.map_err(|source| FilesError::File { action: "measure", path: "/".to_owned(), source }),
        }
    }

    /// Opens the writable layer. Returns `None` if the container was never started and so has no
    /// writable layer.
    fn open_upper(&self) -> Result<Option<OwnedFd>, FilesError> {
        match rustix::fs::open(self.home.join("upper"), DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT) => Ok(None),
            opened => opened
                .map(Some)
                .map_err(|error| FilesError::Root { step: "open the writable layer", source: error.into() }),
        }
    }

    /// Opens the container's original root filesystem, without the changes that the container has
    /// made.
    fn image_view(&self) -> Result<RootView, FilesError> {
        let layers = [&self.base].into_iter().chain(&self.layers).cloned().collect();
        RootView::of_layers(layers, &[])
    }

    fn mount_points(&self) -> MountPoints {
        MountPoints::new(self.mounts.iter().map(|mount| mount.target.as_str()))
    }

    /// Returns the paths that exist only in the base layer.
    fn only_in_base(&self) -> Result<BTreeSet<Vec<u8>>, FilesError> {
        let failed = |error: Errno| FilesError::Root { step: "open the layers", source: error.into() };
        let open = |path: &Path| rustix::fs::open(path, DIRECTORY, Mode::empty()).map_err(failed);
        let mut others: Vec<OwnedFd> = self.layers.iter().map(|layer| open(layer)).collect::<Result<_, _>>()?;
        others.extend(self.open_upper()?);
        let mut walk = Walk::new(open(&self.base)?)?;
        let mut found = BTreeSet::new();
        while let Some(file) = walk.next()? {
            if !others.iter().any(|layer| has(layer.as_fd(), walk.path())) {
                found.insert(walk.path().to_vec());
            }
            if file.is_dir() {
                walk.enter(&file)?;
            }
        }
        Ok(found)
    }
}

/// Returns whether `layer` hides the base layer's file at `path`. The file is hidden if `layer`
/// contains `path`. It is also hidden if a parent of `path` is a link or a file in `layer`.
fn has(layer: BorrowedFd<'_>, path: &[u8]) -> bool {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = openat2(layer, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH);
    !matches!(found, Err(Errno::NOENT))
}

fn path_stat(root: BorrowedFd<'_>, path: &str, found: &FileHandle) -> PathStat {
    let stat = &found.stat;
    let is_link = found.kind() == rustix::fs::FileType::Symlink;
    let nanoseconds = i64::try_from(stat.st_mtime_nsec).unwrap_or(0);
    PathStat {
        name: names(path).0,
        size_bytes: u64::try_from(stat.st_size).unwrap_or(0),
        mode: stat.st_mode,
        modified_ns: stat.st_mtime.saturating_mul(1_000_000_000).saturating_add(nanoseconds),
        link_target: if is_link { link_target(root, path) } else { String::new() },
    }
}

/// Returns an error if the directory is on a read-only mount.
fn check_writable(root: BorrowedFd<'_>, path: &str, target: &FileHandle) -> Result<(), FilesError> {
    let failed = |error: Errno| FilesError::File { action: "examine", path: path.to_owned(), source: error.into() };
    if !fstatvfs(&target.fd).map_err(failed)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(());
    }
    let is_root = fstat(root).map_err(failed)?.st_dev == target.stat.st_dev;
    Err(FilesError::ReadOnly { path: path.to_owned(), what: if is_root { "root filesystem" } else { "mount" } })
}

/// Finds a directory of an image. It stays mounted as long as the view exists.
fn image_directory(layers: &[PathBuf], path: &str) -> Result<Option<(RootView, FileHandle)>, FilesError> {
    if layers.is_empty() {
        return Ok(None);
    }
    let view = RootView::of_layers(layers.to_vec(), &[])?;
    match find_target(view.root(), path) {
        Err(FilesError::NotFound { .. }) => Ok(None),
        found => found.map(|it| it.is_dir().then_some((view, it))),
    }
}

/// Calls `look` with the directory `path` of an image. Returns `None` if the image has no such directory.
///
/// # Errors
/// If the image cannot be read.
pub fn look_into_image<T>(
    layers: &[PathBuf],
    path: &str,
    look: impl FnOnce(&OwnedFd) -> T,
) -> Result<Option<T>, FilesError> {
    Ok(image_directory(layers, path)?.map(|(_view, directory)| look(&directory.fd)))
}

/// Copies the directory `path` of an image, with its attributes, to the directory `target`. Links
/// are resolved as in a container. Returns false and changes nothing if the image has no such
/// directory.
///
/// # Errors
/// If `target` is not empty, or if a file cannot be read or written. Some files may then exist in
/// `target`.
pub fn copy_from_image(layers: &[PathBuf], path: &str, target: &Path) -> Result<bool, FilesError> {
    let Some((_view, source)) = image_directory(layers, path)? else { return Ok(false) };
    let failed = |error: Errno| directory_error("write to", target, error);
    let new = open_directory(target)?;
    if !is_empty(new.fd.as_fd()).map_err(failed)? {
        return Err(failed(Errno::NOTEMPTY));
    }
    copy_directory(&source, &new)?;
    Ok(true)
}

/// Creates the directory `subpath` below `top`, and lets a container write to it. `writer` has the
/// container's layers, the target of its mount, and its user.
///
/// Only an empty directory of root with the mode 755 changes. It gets the mode and the owner that the
/// image has at the target. A user other than root becomes the owner in any case.
///
/// # Errors
/// If a directory cannot be created or changed, or if the image cannot be read.
pub fn prepare_directory(
    top: &Path,
    subpath: &str,
    writer: Option<(&[PathBuf], &str, &str)>,
) -> Result<(), FilesError> {
    const NEW: u32 = 0o755;
    let failed = |error: Errno| directory_error("prepare", &top.join(subpath), error);
    let mut dir = open_directory(top)?;
    for name in subpath.split('/').filter(|name| !matches!(*name, "" | ".")) {
        if name == ".." {
            return Ok(());
        }
        let created = mkdirat(&dir.fd, name, Mode::from_raw_mode(NEW));
        let next = match openat(&dir.fd, name, DIRECTORY, Mode::empty()) {
            // A task has put a file or a link there. The mount decides whether it can be used.
            Err(Errno::NOTDIR | Errno::LOOP) => return Ok(()),
            next => next.map_err(|error| failed(created.err().unwrap_or(error)))?,
        };
        if created.is_ok() {
            fchmod(&next, Mode::from_raw_mode(NEW)).map_err(failed)?;
        }
        dir = FileHandle::new(next).map_err(failed)?;
    }
    let is_new =
        dir.stat.st_uid == 0 && dir.stat.st_mode & 0o7777 == NEW && is_empty(dir.fd.as_fd()).map_err(failed)?;
    let Some((layers, target, wanted)) = writer.filter(|(layers, ..)| is_new && !layers.is_empty()) else {
        return Ok(());
    };
    let view = RootView::of_layers(layers.to_vec(), &[])?;
    let model = find_target(view.root(), target).ok().filter(FileHandle::is_dir).map_or(dir.stat, |found| found.stat);
    let (passwd, group) = (read_text(view.root(), "/etc/passwd")?, read_text(view.root(), "/etc/group")?);
    // The start of the container reports an unknown user.
    let user = user::resolve(wanted, &passwd, &group).ok().filter(|ids| ids.uid != 0);
    let (uid, gid) = user.map_or((model.st_uid, model.st_gid), |ids| (ids.uid, ids.gid));
    let path = top.join(subpath).display().to_string();
    fchown(&dir.fd, Some(uid), Some(gid)).map_err(|source| FilesError::File { action: "prepare", path, source })?;
    fchmod(&dir.fd, Mode::from_raw_mode(model.st_mode & 0o7777 | 0o700)).map_err(failed)
}

/// Moves the content and the attributes of the directory `source` to the directory `target`. Both
/// must be on the same filesystem of this machine. Existing entries of `target` are not replaced.
/// If the move is interrupted, a second call completes it.
///
/// # Errors
/// If a directory does not exist, or if an entry cannot be moved.
pub fn move_content(source: &Path, target: &Path) -> Result<(), FilesError> {
    let (old, new) = (open_directory(source)?, open_directory(target)?);
    moving::move_content(&old, &new).map_err(|error| directory_error("move files to", target, error))
}

fn open_directory(path: &Path) -> Result<FileHandle, FilesError> {
    let opened = rustix::fs::open(path, DIRECTORY, Mode::empty()).and_then(FileHandle::new);
    opened.map_err(|error| directory_error("open", path, error))
}

/// Creates the error for a failed operation on a directory of this machine.
fn directory_error(action: &'static str, path: &Path, error: Errno) -> FilesError {
    FilesError::File { action, path: path.display().to_string(), source: error.into() }
}

#[cfg(test)]
mod tests;
