//! Removes directory trees that were written by containers.
//!
//! A container can nest directories without a limit. A recursive removal could then overflow the
//! stack or exhaust the daemon's file descriptors. So a removal opens at most [`DEPTH_MAX`] nested
//! directories at the same time. Deeper directories are moved to the top of the tree and removed
//! later.
//!
//! A removal never enters another mount and never removes a mount point. Otherwise it could delete
//! files on a disk or file server that is mounted inside the tree. This module must check for
//! mounts itself, because the kernel only protects mount points in the caller's mount namespace,
//! and not those in a container's namespace.

use std::ffi::CStr;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, Mode, OFlags, RenameFlags, ResolveFlags, StatxAttributes, StatxFlags, openat2, renameat_with, statx,
    unlinkat,
};
use rustix::io::Errno;
use rustix::path::Arg;

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Maximum number of open directories.
const DEPTH_MAX: usize = 64;

/// Maximum number of passes over one tree. Each pass removes at least [`DEPTH_MAX`] levels. Without
/// this limit, the removal would never end if another process created files faster than they are
/// removed.
const PASSES_MAX: usize = 100_000;

/// Removes a file, or a directory with everything in it. Does not follow links.
///
/// # Errors
/// If the path does not exist, or if a file cannot be removed. The kind of the error is
/// `ResourceBusy` if something is mounted at the path or below it.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let parent = rustix::fs::open(parent, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    remove_tree_at(std::os::fd::AsFd::as_fd(&parent), name)
}

/// Removes the file or directory `name` in the directory `parent`, like [`remove_tree`].
///
/// # Errors
/// Returns the same errors as [`remove_tree`].
pub fn remove_tree_at(parent: BorrowedFd<'_>, name: impl Arg) -> io::Result<()> {
    let name = name.into_c_str()?;
    match unlink(parent, &name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        removed => return removed.map_err(|error| describe(&name, error)),
    }
    for _ in 0..PASSES_MAX {
        match unlink(parent, &name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY | Errno::EXIST) => empty_directory(parent, &name)?,
            removed => return removed.map_err(|error| describe(&name, error)),
        }
    }
    Err(Errno::NOTEMPTY.into())
}

/// Removes a file or an empty directory. Returns the error `BUSY` if `name` is a mount point.
fn unlink(dir: BorrowedFd<'_>, name: &CStr, flags: AtFlags) -> rustix::io::Result<()> {
    let found = statx(dir, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT, StatxFlags::empty())?;
    if found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
        return Err(Errno::BUSY);
    }
    unlinkat(dir, name, flags)
}

fn describe(name: &CStr, error: Errno) -> io::Error {
    match error {
        Errno::BUSY | Errno::XDEV => {
            let text = format!("something is mounted at {}; unmount it first", name.to_string_lossy());
            io::Error::new(io::ErrorKind::ResourceBusy, text)
        }
        error => error.into(),
    }
}

/// A directory whose entries are being removed.
struct OpenDirectory {
    dir: Dir,
    name: std::ffi::CString,
}

impl OpenDirectory {
    fn new(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<Self> {
        Ok(Self { dir: Dir::new(enter(parent, name)?)?, name: name.to_owned() })
    }
}

/// Removes the content of a directory. Subdirectories that are nested too deeply are not removed.
/// They are moved to the top of the tree, where the next pass removes them.
fn empty_directory(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    let mut open = vec![OpenDirectory::new(parent, name)?];
    while let Some(current) = open.last_mut() {
        let Some(entry) = current.dir.read().transpose()? else {
            leave(&mut open)?;
            continue;
        };
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        match unlink(current.dir.fd()?, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) if open.len() < DEPTH_MAX => {
                let child = OpenDirectory::new(open[open.len() - 1].dir.fd()?, name)?;
                open.push(child);
            }
            Err(Errno::ISDIR) => {
                let (from, top) = (open[open.len() - 1].dir.fd()?, open[0].dir.fd()?);
                move_up(from, name, top, entry.ino())?;
            }
            Err(error) => return Err(describe(name, error)),
        }
    }
    Ok(())
}

/// Closes the innermost open directory and removes it. The directory stays if another process has
/// created new files in it. The outermost directory also stays, because the caller removes it.
fn leave(open: &mut Vec<OpenDirectory>) -> io::Result<()> {
    let Some(done) = open.pop() else { return Ok(()) };
    let Some(outer) = open.last() else { return Ok(()) };
    match unlink(outer.dir.fd()?, &done.name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOTEMPTY | Errno::EXIST | Errno::NOENT) => Ok(()),
        Err(error) => Err(describe(&done.name, error)),
    }
}

/// Moves a directory to the top of the tree, using its inode number as the new name. If that name
/// is taken, the directory stays where it is, and the next pass tries again.
fn move_up(from: BorrowedFd<'_>, name: &CStr, top: BorrowedFd<'_>, inode: u64) -> io::Result<()> {
    match renameat_with(from, name, top, format!("{inode}"), RenameFlags::NOREPLACE) {
        Ok(()) | Err(Errno::EXIST | Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens a directory. Fails if it is a mount point.
fn enter(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<OwnedFd> {
    let opened = openat2(parent, name, DIRECTORY, Mode::empty(), ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS);
    opened.map_err(|error| describe(name, error))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rustix::fs::{mkdirat, openat};

    use super::*;

    #[test]
    fn removal_does_not_follow_links() {
        let dir = tempfile::tempdir().unwrap();
        let (kept, removed) = (dir.path().join("kept"), dir.path().join("removed"));
        fs::create_dir_all(removed.join("a/b")).unwrap();
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "").unwrap();
        symlink(&kept, removed.join("a/link")).unwrap();
        remove_tree(&removed).unwrap();
        assert!(kept.join("file").exists() && !removed.exists());
        assert_eq!(remove_tree(&removed).unwrap_err().kind(), io::ErrorKind::NotFound);
        symlink(&kept, &removed).unwrap();
        remove_tree(&removed).unwrap();
        assert!(kept.join("file").exists());
    }

    #[test]
    fn deeply_nested_directories_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir(&top).unwrap();
        let mut deepest = rustix::fs::open(&top, DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..DEPTH_MAX * 5 {
            mkdirat(&deepest, "d", Mode::RWXU).unwrap();
            openat(&deepest, "f", OFlags::CREATE | OFlags::WRONLY, Mode::RWXU).unwrap();
            deepest = openat(&deepest, "d", DIRECTORY, Mode::empty()).unwrap();
        }
        remove_tree(&top).unwrap();
        assert!(!top.exists());
    }

    #[test]
    fn removal_does_not_enter_another_mount() {
        if !rustix::process::geteuid().is_root() {
            assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs root");
            return println!("SKIP: needs root");
        }
        let dir = tempfile::tempdir().unwrap();
        let (disk, removed) = (dir.path().join("disk"), dir.path().join("removed"));
        fs::create_dir_all(removed.join("mnt")).unwrap();
        fs::create_dir(&disk).unwrap();
        fs::write(disk.join("file"), "").unwrap();
        rustix::mount::mount_bind(&disk, removed.join("mnt")).unwrap();
        let refused = remove_tree(&removed);
        rustix::mount::unmount(removed.join("mnt"), rustix::mount::UnmountFlags::empty()).unwrap();
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        assert!(disk.join("file").exists());
        remove_tree(&removed).unwrap();
    }
}
