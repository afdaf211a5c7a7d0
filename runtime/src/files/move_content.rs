//! Moves the content of a directory to another directory.

use std::ffi::{CStr, CString};
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Dir, RenameFlags, renameat, renameat_with, statat};
use rustix::io::Errno;

use super::file::FileHandle;

/// Maximum number of passes over the source. A file server can skip entries of a listing while
/// another machine moves files, so one pass is not enough. At the limit, the move fails.
const PASSES_MAX: usize = 100;

/// Moves all entries of `source` to `target`, and then copies the directory's attributes. Both
/// directories must be on the same filesystem. Entries whose name already exists in `target` are
/// not moved. If the move is interrupted, a second call completes it. Calls can be concurrent.
pub(crate) fn move_content(source: &FileHandle, target: &FileHandle) -> rustix::io::Result<()> {
    let (from, to) = (source.open_dir()?, target.open_dir()?);
    let attributes = source.attributes()?;
    for _ in 0..PASSES_MAX {
        let mut is_done = true;
        for name in names(&from)? {
            match rename_without_replacing(&from, &to, &name) {
                // An entry is missing if another call has just moved it.
                Ok(()) | Err(Errno::NOENT | Errno::STALE) => is_done = false,
                Err(Errno::EXIST | Errno::NOTEMPTY) => {}
                Err(error) => return Err(error),
            }
        }
        if is_done {
            return target.set_attributes(&attributes);
        }
    }
    Err(Errno::AGAIN)
}

fn names(dir: &OwnedFd) -> rustix::io::Result<Vec<CString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            names.push(entry.file_name().to_owned());
        }
    }
    Ok(names)
}

fn rename_without_replacing(from: &OwnedFd, to: &OwnedFd, name: &CStr) -> rustix::io::Result<()> {
    match renameat_with(from, name, to, name, RenameFlags::NOREPLACE) {
        // NFS and many FUSE filesystems do not have this flag.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => match statat(to, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Err(Errno::EXIST),
            Err(Errno::NOENT) => renameat(from, name, to, name),
            Err(error) => Err(error),
        },
        result => result,
    }
}
