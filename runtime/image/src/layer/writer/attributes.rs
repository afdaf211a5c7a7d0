//! Sets owner, mode, extended attributes and times of the files of a layer.

use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, Gid, Mode, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use super::WriteError;
use crate::archive::ArchiveRefusal;
use crate::header::MemberAttributes;

/// Mode for parent directories that have no entry of their own in the archive. *Source:* Docker.
const IMPLIED_DIRECTORY_MODE: u32 = 0o755;

/// Returns the attributes for parent directories that have no entry of their own in the archive.
/// Their owner is the user of this process, which is root for the daemon.
pub(super) fn default_attributes() -> MemberAttributes {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    MemberAttributes { uid, gid, mode: IMPLIED_DIRECTORY_MODE, ..MemberAttributes::default() }
}

/// Sets owner, mode, extended attributes and times of a file. The owner comes first, because
/// `chown` clears the setuid bit and the capabilities.
pub(super) fn set_attributes(fd: BorrowedFd<'_>, attributes: &MemberAttributes) -> Result<(), WriteError> {
    if let Some((uid, gid)) = owner_to_set(attributes) {
        rustix::fs::fchown(fd, Some(uid), Some(gid))?;
    }
    rustix::fs::fchmod(fd, Mode::from_raw_mode(attributes.mode))?;
    for (name, value) in &attributes.xattrs {
        set_xattr(fd, name, value)?;
    }
    Ok(timestamps(attributes).map_or(Ok(()), |times| rustix::fs::futimens(fd, &times))?)
}

/// Sets an extended attribute. If the filesystem does not support the attribute, it is skipped, as
/// in other tools. But unsupported file capabilities are an error, because a program that needs
/// these capabilities would fail later.
fn set_xattr(fd: BorrowedFd<'_>, name: &[u8], value: &[u8]) -> Result<(), WriteError> {
    match rustix::fs::fsetxattr(fd, name, value, XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) if name != b"security.capability" => Ok(()),
        // Here, `NOSPC` usually means that the attribute does not fit into the inode. Some
        // filesystems have small inodes.
        Err(Errno::INVAL | Errno::RANGE | Errno::TOOBIG | Errno::NOSPC) => Err(ArchiveRefusal::BadXattr.into()),
        result => Ok(result?),
    }
}

/// Returns the owner, or `None` if the new file already has the right owner. `None` is the usual
/// case, because the daemon runs as root and most files in images belong to root.
fn owner_to_set(attributes: &MemberAttributes) -> Option<(Uid, Gid)> {
    let (uid, gid) = (Uid::from_raw(attributes.uid), Gid::from_raw(attributes.gid));
    let own = uid == rustix::process::geteuid() && gid == rustix::process::getegid();
    (!own).then_some((uid, gid))
}

fn timestamps(attributes: &MemberAttributes) -> Option<Timestamps> {
    let (tv_sec, nanoseconds) = attributes.mtime?;
    let time = rustix::fs::Timespec { tv_sec, tv_nsec: nanoseconds.into() };
    Some(Timestamps { last_access: time, last_modification: time })
}

/// Sets owner and times of a file that cannot be opened, such as a link.
pub(super) fn set_link_attributes(
    dir: BorrowedFd<'_>,
    name: &[u8],
    attributes: &MemberAttributes,
) -> Result<(), WriteError> {
    if let Some((uid, gid)) = owner_to_set(attributes) {
        rustix::fs::chownat(dir, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    let times = timestamps(attributes);
    Ok(times.map_or(Ok(()), |times| rustix::fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW))?)
}

/// Sets owner, mode and times of a pipe or device.
pub(super) fn set_node_attributes(
    dir: BorrowedFd<'_>,
    name: &[u8],
    attributes: &MemberAttributes,
) -> Result<(), WriteError> {
    rustix::fs::chmodat(dir, name, Mode::from_raw_mode(attributes.mode), AtFlags::empty())?;
    set_link_attributes(dir, name, attributes)
}
