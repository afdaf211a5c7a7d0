//! Opens paths in the container. The kernel resolves them within the container's root.
//!
//! A link in `/proc` can lead to any open file of a process, even outside the container. The
//! functions in this file never follow such a link. *Source:* CVE-2024-21626, openat2(2).

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, fstat, mkdirat, openat, openat2, readlinkat, unlinkat,
};
use rustix::io::Errno;

const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const DIRECTORY: OFlags = HANDLE.union(OFlags::DIRECTORY);

/// Maximum number of attempts to open one path. Retries are needed because the lookup of a path
/// with `..` fails if any rename or mount happens on the machine at the same time. *Source:*
/// openat2(2), `EAGAIN`.
const TRIES_MAX: usize = 1_000;

/// Opens the target of a path. Symbolic links are resolved as in the container.
fn open(root: BorrowedFd<'_>, path: &Path, flags: OFlags, more: ResolveFlags) -> rustix::io::Result<OwnedFd> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS | more;
    retry_interrupted(|| openat2(root, path, flags, Mode::empty(), resolve))
}

/// Repeats a lookup that was interrupted. See [`TRIES_MAX`].
pub(super) fn retry_interrupted(attempt: impl Fn() -> rustix::io::Result<OwnedFd>) -> rustix::io::Result<OwnedFd> {
    let interrupted = |opened: &rustix::io::Result<OwnedFd>| matches!(opened, Err(Errno::AGAIN));
    (1..TRIES_MAX).map(|_| attempt()).find(|opened| !interrupted(opened)).unwrap_or_else(attempt)
}

/// Opens a directory, and creates any missing directories in the path. New directories are owned by
/// the user root, and only root can write to them.
///
/// # Errors
/// If the path goes through a non-directory or a `/proc` magic link, or if a system call fails.
pub(super) fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    let root = openat(CWD, "/", DIRECTORY, Mode::empty())?;
    match open(root.as_fd(), path, DIRECTORY, ResolveFlags::empty()) {
        Err(Errno::NOENT) => create_directory(root, path),
        found => found.map_err(path_error),
    }
}

/// Creates a directory if it is missing. Unlike [`open_directory`], this function needs only one
/// path lookup in the common case: the parent directory exists, and its path has no symlinks.
///
/// # Errors
/// Returns the errors of [`open_directory`].
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    if let (Some(parent), Some(name)) = (path.parent(), path.file_name())
        && let Ok(parent) = openat2(CWD, parent, DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS)
        && mkdirat(&parent, name, Mode::from_raw_mode(0o755)).is_ok()
    {
        return Ok(());
    }
    open_directory(path).map(drop)
}

/// Opens a directory.
///
/// # Errors
/// If there is no such directory, or if the path goes through a `/proc` magic link.
pub(super) fn open_existing_directory(path: &Path) -> io::Result<OwnedFd> {
    let root = openat(CWD, "/", DIRECTORY, Mode::empty())?;
    open(root.as_fd(), path, DIRECTORY, ResolveFlags::empty()).map_err(path_error)
}

/// Creates the missing components of a path. Each component is resolved from the root, so that `..`
/// and symbolic links work as in the container.
fn create_directory(root: OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    let (mut reached, mut dir) = (PathBuf::new(), root.try_clone()?);
    for part in path.components() {
        reached.push(part);
        dir = match open(root.as_fd(), &reached, DIRECTORY, ResolveFlags::empty()) {
            Err(Errno::NOENT) => {
                mkdirat(&dir, part.as_os_str(), Mode::from_raw_mode(0o755)).map_err(path_error)?;
                openat(&dir, part.as_os_str(), DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?
            }
            found => found.map_err(path_error)?,
        };
    }
    Ok(dir)
}

fn path_error(error: Errno) -> io::Error {
    match error {
        Errno::LOOP => io::Error::other("its path leads through a link of /proc or a loop of links"),
        Errno::EXIST => io::Error::other("its path has a link whose target is missing"),
        other => other.into(),
    }
}

/// Opens a file in the root filesystem, and creates the file if it is missing. If the path is a
/// broken symlink or a symlink to another filesystem, replaces the symlink with an empty file.
///
/// # Errors
/// If a system call fails.
pub(super) fn open_file(path: &Path) -> io::Result<OwnedFd> {
    let root = openat(CWD, "/", DIRECTORY, Mode::empty())?;
    match open(root.as_fd(), path, HANDLE, ResolveFlags::NO_XDEV) {
        Err(Errno::NOENT | Errno::LOOP | Errno::XDEV) => {}
        found => return Ok(found?),
    }
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let parent = open_directory(parent)?;
    match unlinkat(&parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(e) => return Err(e.into()),
    }
    let create = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(&parent, name, create, Mode::from_raw_mode(0o644))?)
}

/// Maximum number of lookup steps in [`open_mount_point`]. A path has at most 2,048 components, so
/// only a symbolic link loop reaches this limit.
const STEPS_MAX: usize = 10_000;

/// Opens a mount point. If it is missing, creates it (as a directory or an empty file) together
/// with its parent directories. Returns the descriptor, and whether anything was created.
///
/// The caller must not use `path` again, because another container can change the symlinks in a
/// shared volume at any time. All later checks and operations must use the returned descriptor.
/// This function resolves symlinks itself, one component at a time, so that it can create a link's
/// missing target. *Source:* CVE-2021-30465.
///
/// # Errors
/// If the path goes through a non-directory or a symlink loop, or if a system call fails.
pub(super) fn open_mount_point(path: &Path, is_directory: bool) -> io::Result<(OwnedFd, bool)> {
    let mut way = vec![openat(CWD, "/", DIRECTORY, Mode::empty())?];
    let mut rest = parts(path);
    let mut is_new = false;
    for _ in 0..STEPS_MAX {
        let Some(part) = rest.pop() else {
            return way.pop().map(|found| (found, is_new)).ok_or_else(|| io::ErrorKind::NotFound.into());
        };
        let Some(dir) = way.last() else { break };
        if part == ".." {
            // The parent directory of the root is the root itself.
            way.truncate(way.len().saturating_sub(1).max(1));
            continue;
        }
        let found = match openat(dir, &part, HANDLE | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::NOENT) => {
                create_part(dir, &part, is_directory || !rest.is_empty())?;
                is_new = true;
                rest.push(part);
                continue;
            }
            found => found?,
        };
        if FileType::from_raw_mode(fstat(&found)?.st_mode) == FileType::Symlink {
            let target = readlinkat(&found, "", Vec::new())?;
            let target = Path::new(OsStr::from_bytes(target.as_bytes()));
            if target.is_absolute() {
                way.truncate(1);
            }
            rest.extend(parts(target));
        } else {
            way.push(found);
        }
    }
    Err(io::Error::other("its path is too long or has a loop of links"))
}

/// Returns the components of a path in reverse order.
fn parts(path: &Path) -> Vec<OsString> {
    let part = |component: Component<'_>| match component {
        Component::Normal(_) | Component::ParentDir => Some(component.as_os_str().to_owned()),
        _ => None,
    };
    path.components().rev().filter_map(part).collect()
}

/// Creates a directory or an empty file. Does nothing if another container has just created the
/// same path.
fn create_part(dir: &OwnedFd, name: &OsStr, is_directory: bool) -> io::Result<()> {
    let created = if is_directory {
        mkdirat(dir, name, Mode::from_raw_mode(0o755))
    } else {
        let create = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        openat(dir, name, create, Mode::from_raw_mode(0o644)).map(drop)
    };
    match created {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}
