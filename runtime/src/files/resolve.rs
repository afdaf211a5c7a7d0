//! Finds the file at a path in a container. The kernel resolves the path within the root of the
//! container.

use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::file::FileHandle;
use crate::files::FilesError;

/// Maximum number of symbolic links in one path. *Source:* the kernel's `MAXSYMLINKS`.
const LINKS_MAX: usize = 40;

/// Maximum size in bytes of the files `/etc/passwd` and `/etc/group` of a container. *Source:*
/// Docker.
const USERS_BYTES_MAX: u64 = 10 << 20;

/// Maximum number of attempts to open one path. Retries are needed because a path lookup with `..`
/// fails if anything on the machine is renamed or mounted during the lookup. *Source:* openat2(2),
/// `EAGAIN`.
const TRIES_MAX: usize = 1_000;

/// Opens a path within `root`. Links and `..` cannot escape from `root`. Fails if the path contains
/// a magic link in `/proc`, for example `/proc/1/root`.
pub(crate) fn open_in(root: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
    // An empty path means the root itself.
    let path = [b"/", path].concat();
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let attempt = || openat2(root, &path[..], flags | OFlags::CLOEXEC, Mode::empty(), resolve);
    let attempts = (1..TRIES_MAX).map(|_| attempt());
    attempts.into_iter().find(|opened| !matches!(opened, Err(Errno::AGAIN))).unwrap_or_else(attempt)
}

/// Finds the file at a path. If the path names a symbolic link, returns the link itself. As in a
/// shell, a trailing slash makes it follow the link.
pub(crate) fn find(root: BorrowedFd<'_>, path: &str) -> Result<FileHandle, FilesError> {
    open(root, path, OFlags::NOFOLLOW)
}

/// Finds the file at a path. If the last component is a link, the link is always followed.
pub(crate) fn find_target(root: BorrowedFd<'_>, path: &str) -> Result<FileHandle, FilesError> {
    open(root, path, OFlags::empty())
}

fn open(root: BorrowedFd<'_>, path: &str, more: OFlags) -> Result<FileHandle, FilesError> {
    open_in(root, path.as_bytes(), OFlags::PATH | more).and_then(FileHandle::new).map_err(|error| match error {
        Errno::NOENT => FilesError::NotFound { path: path.to_owned() },
        error => FilesError::File { action: "find", path: path.to_owned(), source: error.into() },
    })
}

/// Returns the final target of a chain of symbolic links, for display only. Do not open the
/// returned path, because a program in the container may have changed the links in the meantime.
pub(crate) fn link_target(root: BorrowedFd<'_>, path: &str) -> String {
    let mut ahead: Vec<String> = path.split('/').rev().map(str::to_owned).collect();
    let (mut resolved, mut links) = (Vec::<String>::new(), 0);
    while let Some(part) = ahead.pop() {
        match part.as_str() {
            "" | "." => continue,
            ".." => {
                resolved.pop();
                continue;
            }
            _ => resolved.push(part),
        }
        let found = find(root, &resolved.join("/")).ok().filter(|file| file.kind() == FileType::Symlink);
        let Some(target) = found.and_then(|link| link.read_link().ok()) else { continue };
        links += 1;
        if links > LINKS_MAX {
            break;
        }
        let target = String::from_utf8_lossy(&target);
        resolved.pop();
        if target.starts_with('/') {
            resolved.clear();
        }
        ahead.extend(target.split('/').rev().map(str::to_owned));
    }
    format!("/{}", resolved.join("/"))
}

/// Reads a small file of the container. Returns an empty string if the file is missing or is not a
/// regular file.
pub(crate) fn read_text(root: BorrowedFd<'_>, path: &str) -> Result<String, FilesError> {
    let failed = |source| FilesError::File { action: "read", path: path.to_owned(), source };
    let Ok(file) = find_target(root, path) else { return Ok(String::new()) };
    if file.kind() != FileType::RegularFile {
        return Ok(String::new());
    }
    let mut bytes = Vec::new();
    let content = file.open_content().map_err(failed)?;
    std::io::Read::read_to_end(&mut std::io::Read::take(content, USERS_BYTES_MAX + 1), &mut bytes).map_err(failed)?;
    if bytes.len() as u64 > USERS_BYTES_MAX {
        return Err(FilesError::TooLarge { path: path.to_owned(), reason: "it has more than 10 MiB" });
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
