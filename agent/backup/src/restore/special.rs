//! Creates the entries that cannot be opened, and sets the metadata of an entry by its name.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::lchown;
use std::path::Path;

use rustix::fs::{
    AtFlags, FileType, Mode, Timespec, Timestamps, XattrFlags, chmodat, llistxattr, lremovexattr, lsetxattr, mknodat,
    symlinkat, utimensat,
};

use crate::format::{TreeNode, TreeNodeKind, XATTR_BYTES_MAX, Xattr};

/// Creates a symbolic link with its target, a device with its number, or a named pipe.
pub(crate) fn create_special(
    parent: &File,
    name: &[u8],
    kind: TreeNodeKind,
    (device, target): (u64, &[u8]),
) -> io::Result<()> {
    let make = |kind| mknodat(parent, name, kind, Mode::empty(), device);
    Ok(match kind {
        TreeNodeKind::Symlink => symlinkat(target, parent, name),
        TreeNodeKind::BlockDevice => make(FileType::BlockDevice),
        TreeNodeKind::CharDevice => make(FileType::CharacterDevice),
        _ => make(FileType::Fifo),
    }?)
}

/// Gives an entry the metadata of a node of the same kind, and removes its other extended attributes.
pub(crate) fn set_attributes(parent: &File, name: &[u8], node: &TreeNode) -> io::Result<()> {
    let path = Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())).join(OsStr::from_bytes(name));
    // The owner comes first, because its change removes capabilities and the setuid bit.
    lchown(&path, Some(node.uid), Some(node.gid))?;
    if llistxattr(&path, &mut [0_u8; 0]).is_ok_and(|length| length > 0) {
        let mut names = vec![0_u8; XATTR_BYTES_MAX];
        let length = llistxattr(&path, &mut names[..])?;
        for old in names[..length].split(|byte| *byte == 0).filter(|name| Xattr::is_portable(name)) {
            lremovexattr(&path, old)?;
        }
    }
    set_xattrs(node, |xattr| lsetxattr(&path, xattr.name(), xattr.value(), XattrFlags::empty()))?;
    if node.kind != TreeNodeKind::Symlink {
        chmodat(parent, name, Mode::from_raw_mode(node.permissions()), AtFlags::empty())?;
    }
    Ok(utimensat(parent, name, &times(node), AtFlags::SYMLINK_NOFOLLOW)?)
}

pub(super) fn set_xattrs(node: &TreeNode, set: impl Fn(&Xattr) -> rustix::io::Result<()>) -> io::Result<()> {
    node.xattrs.iter().filter(|xattr| Xattr::is_portable(xattr.name())).try_for_each(|xattr| {
        set(xattr).map_err(|error| io::Error::other(format!("its attribute {}: {error}", xattr.name().escape_ascii())))
    })
}

pub(super) fn times(node: &TreeNode) -> Timestamps {
    let (tv_sec, tv_nsec) = node.mtime.to_unix();
    let time = Timespec { tv_sec, tv_nsec };
    Timestamps { last_access: time, last_modification: time }
}
