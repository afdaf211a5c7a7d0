//! Finds and replaces files that earlier members of the archive have created.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{AtFlags, FileType};
use rustix::io::Errno;

use super::{FileKind, LayerWriter, WriteError};
use crate::archive::{ArchiveRefusal, MemberPath};

impl LayerWriter {
    /// Removes the file that an earlier archive member has created at `path`. Returns whether this
    /// file was a whiteout.
    pub(super) fn remove_existing(&mut self, path: &MemberPath) -> Result<bool, WriteError> {
        let (_, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        let found = self.file_kind(name)?;
        match found {
            FileKind::Missing => {}
            FileKind::Directory => {
                self.directories.remove(path);
                let below: Vec<_> =
                    self.directories.range(path.descendants()).map(|(below, _)| below.clone()).collect();
                below.iter().for_each(|directory| drop(self.directories.remove(directory)));
                if !self.keep_replaced(path, name)? {
                    std::fs::remove_dir_all(self.root_path.join(OsStr::from_bytes(path.as_bytes())))
                        .map_err(WriteError::Output)?;
                }
            }
            FileKind::Other if self.keep_replaced(path, name)? => {}
            _ => rustix::fs::unlinkat(self.current_dir(), name, AtFlags::empty())?,
        }
        Ok(found == FileKind::Whiteout)
    }

    /// Moves a file out of the layer before it is replaced, if the old file is needed to rebuild
    /// the tar archive later. Returns whether the file was moved.
    fn keep_replaced(&mut self, path: &MemberPath, name: &[u8]) -> Result<bool, WriteError> {
        let Some(dir) = &self.replaced_dir else { return Ok(false) };
        let place = dir.join(self.next_replaced.to_string());
        rustix::fs::renameat(self.current_dir(), name, rustix::fs::CWD, place)?;
        self.replaced.push((path.clone(), self.next_replaced));
        self.next_replaced += 1;
        Ok(true)
    }

    pub(super) fn file_kind(&self, name: &[u8]) -> Result<FileKind, Errno> {
        let stat = match rustix::fs::statat(self.current_dir(), name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => return Ok(FileKind::Missing),
            Err(errno) => return Err(errno),
        };
        Ok(match FileType::from_raw_mode(stat.st_mode) {
            FileType::CharacterDevice if stat.st_rdev == 0 => FileKind::Whiteout,
            FileType::Directory => FileKind::Directory,
            FileType::Symlink => FileKind::Symlink,
            _ => FileKind::Other,
        })
    }
}
