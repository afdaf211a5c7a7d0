//! Sets the attributes of new files through their descriptors.

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use skep_image::header::MemberAttributes;

use super::file::{FileHandle, magic_path};

impl FileHandle {
    /// Sets owner, mode, extended attributes and times. The owner must be set first, because
    /// `chown` clears the setuid bit and the capabilities.
    pub(crate) fn set_attributes(&self, attributes: &MemberAttributes) -> rustix::io::Result<()> {
        let (uid, gid) = (Uid::from_raw(attributes.uid), Gid::from_raw(attributes.gid));
        rustix::fs::chownat(&self.fd, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        if self.kind() != FileType::Symlink {
            let path = magic_path(&self.fd);
            rustix::fs::chmodat(CWD, path.as_str(), Mode::from_raw_mode(attributes.mode), AtFlags::empty())?;
            for (name, value) in &attributes.xattrs {
                set_xattr(&path, name, value)?;
            }
        }
        attributes.mtime.map_or(Ok(()), |mtime| self.set_mtime(mtime))
    }

    /// Sets the access time and the modification time to the same value.
    pub(crate) fn set_mtime(&self, (tv_sec, nanoseconds): (i64, u32)) -> rustix::io::Result<()> {
        let time = Timespec { tv_sec, tv_nsec: nanoseconds.into() };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, magic_path(&self.fd), &times, AtFlags::empty())
    }

    /// Returns the attributes of the file, so that they can be set on a copy.
    pub(crate) fn attributes(&self) -> rustix::io::Result<MemberAttributes> {
        Ok(MemberAttributes {
            uid: self.stat.st_uid,
            gid: self.stat.st_gid,
            mode: self.stat.st_mode & 0o7777,
            mtime: Some((self.stat.st_mtime, u32::try_from(self.stat.st_mtime_nsec).unwrap_or(0))),
            xattrs: self.xattrs()?,
        })
    }
}

/// Sets an extended attribute, or skips it if the filesystem does not support it. Exception:
/// returns an error if file capabilities are not supported, because a program would later fail
/// without its capabilities.
fn set_xattr(path: &str, name: &[u8], value: &[u8]) -> rustix::io::Result<()> {
    match rustix::fs::setxattr(path, name, value, XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) if name != b"security.capability" => Ok(()),
        result => result,
    }
}
