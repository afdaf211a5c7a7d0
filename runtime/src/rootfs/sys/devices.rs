//! Creates the devices that a user has requested for a container.

use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Gid, Mode, Uid, chownat, major, makedev, minor, mknodat, statat, unlinkat};
use rustix::io::Errno;

use super::paths;
use crate::rootfs::DeviceNode;

/// Creates a device node and its missing parent directories. If an earlier container has left a
/// different device at this path in the writable layer, it is replaced. The umask must be 0.
pub(super) fn make_node(node: &DeviceNode) -> io::Result<()> {
    let path = Path::new(&node.path);
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("this path is a directory"));
    };
    let parent = paths::open_directory(parent)?;
    let kind = if node.is_block { FileType::BlockDevice } else { FileType::CharacterDevice };
    let device = makedev(node.numbers.0, node.numbers.1);
    let make = || mknodat(&parent, name, kind, Mode::from_raw_mode(node.mode), device);
    match make() {
        Err(Errno::EXIST) => {
            let found = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
            let found_kind = FileType::from_raw_mode(found.st_mode);
            if found_kind == kind && (major(found.st_rdev), minor(found.st_rdev)) == node.numbers {
                return Ok(());
            }
            if !matches!(found_kind, FileType::BlockDevice | FileType::CharacterDevice) {
                return Err(io::Error::other("there is already another file"));
            }
            unlinkat(&parent, name, AtFlags::empty())?;
            make()?;
        }
        other => other?,
    }
    let (uid, gid) = node.owner;
    Ok(chownat(&parent, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::SYMLINK_NOFOLLOW)?)
}
