//! Moves the content of a directory to another directory.

use std::os::fd::AsFd;

use rustix::fs::{Dir, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::file::FileHandle;

/// Moves all entries of `source` to `target`, and then copies the directory's attributes. Both
/// directories must be on the same filesystem. Entries whose name already exists in `target` are
/// not moved. If the move is interrupted, a second call completes it.
pub(crate) fn move_content(source: &FileHandle, target: &FileHandle) -> rustix::io::Result<()> {
    let (from, to) = (source.open_dir()?, target.open_dir()?);
    let mut names = Vec::new();
    for entry in Dir::read_from(from.as_fd())? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            names.push(entry.file_name().to_owned());
        }
    }
    for name in names {
        match renameat_with(&from, &*name, &to, &*name, RenameFlags::NOREPLACE) {
            Ok(()) | Err(Errno::EXIST | Errno::NOTEMPTY) => {}
            Err(error) => return Err(error),
        }
    }
    target.set_attributes(&source.attributes()?)
}
