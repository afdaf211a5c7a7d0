//! Opens terminals of the container.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, fstatfs, openat, openat2, statat};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, unlockpt};

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Magic number of the filesystem type `devpts`. *Source:* `linux/magic.h`.
const DEVPTS_MAGIC: i128 = 0x1cd1;

/// Opens a directory. Refuses a path that contains a link, because a link in the image could lead
/// to another directory.
fn open_directory(path: &str) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    Ok(openat2(CWD, path, DIRECTORY, Mode::empty(), resolve)?)
}

/// Opens a new terminal of the container. Returns both ends of the terminal: the shim's end, which
/// is in non-blocking mode, and the program's end.
///
/// A container cannot use a symlink to make this function open another file. The shim's end (the
/// master) is opened from `ptmx` in a `devpts` filesystem, where only the kernel can create files.
/// The program's end (the slave) is opened through the master, without a path. *Source:*
/// CVE-2025-52565.
///
/// # Errors
/// If a system call fails, or if no `devpts` filesystem is mounted at `/dev/pts`.
pub fn open_terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let dir = open_directory("/dev/pts")?;
    if i128::from(fstatfs(&dir)?.f_type) != DEVPTS_MAGIC {
        return Err(io::Error::other("the container has no terminals, because something else is mounted at /dev/pts"));
    }
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let near = openat(&dir, "ptmx", flags, Mode::empty())?;
    unlockpt(&near)?;
    let far = ioctl_tiocgptpeer(&near, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    Ok((near, far))
}

/// Mounts a terminal at `/dev/console`. *Source:* Docker.
///
/// # Errors
/// If a system call fails, or if `/dev/console` is a link or a directory.
pub fn attach_console(terminal: BorrowedFd<'_>) -> io::Result<()> {
    const NAME: &str = "console";
    let dir = open_directory("/dev")?;
    match statat(&dir, NAME, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => {
            let create = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            openat(&dir, NAME, create, Mode::from_raw_mode(0o600))?;
        }
        found => match FileType::from_raw_mode(found?.st_mode) {
            FileType::Symlink | FileType::Directory => {
                return Err(io::Error::other("/dev/console is a link or a directory"));
            }
            _ => {}
        },
    }
    let console = openat(&dir, NAME, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = open_tree(terminal, "", flags)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree.as_fd(), "", console.as_fd(), "", flags)?)
}
