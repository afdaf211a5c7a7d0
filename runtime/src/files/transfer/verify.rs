//! Compares a received tree with the stream from which it was built.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::thread;

use rustix::fs::{AtFlags, FileType, OFlags, statat, syncfs};
use skep_common::disk::remove_tree;

use super::send::{LINKED_FILES_MAX, TreeReader, header, open, wide};
use super::wire::{FileHeader, read_bytes, read_number};
use super::{TransferMeter, enter, path_error, tree_error};
use crate::files::FilesError;

/// Name of the list of all files that have arrived. It has the format of the stream, with a checksum
/// in place of the content of each file.
pub(super) const LIST: &str = "list";

/// Stands in the list for the checksum of content that has arrived with another name of the file.
pub(super) const SAME_AS_LINK: u64 = u64::MAX;

/// A tree that has arrived, but is not verified yet.
#[derive(Debug)]
#[must_use]
pub struct ReceivedTree {
    pub(super) root: PathBuf,
    /// A directory with [`LIST`], and with one more name for each file that has hard links.
    pub(super) links: PathBuf,
    /// The sender's checksum.
    pub(super) checksum: u64,
}

impl ReceivedTree {
    /// Reads the tree again, compares it with the sender's checksum, and syncs it to the disk.
    ///
    /// # Errors
    /// If the tree differs from the original, if the disk fails, or if `meter` is cancelled. The error
    /// names the first file that differs.
    pub fn verify(self, meter: &TransferMeter) -> Result<(), FilesError> {
        // The sync reports only the write errors that occur after the descriptor was opened, or that
        // no program has seen yet.
        let dir = File::open(&self.root).map_err(|error| path_error("open", &self.root, error))?;
        let sync = || syncfs(&dir).map_err(|error| path_error("sync", &self.root, error));
        // The disk writes during the comparison, so the last sync has little to do. Only one of the
        // two syncs reports a write error.
        thread::scope(|scope| {
            let syncing = thread::Builder::new().spawn_scoped(scope, sync);
            let syncing = syncing.map_err(|error| path_error("sync", &self.root, error))?;
            self.compare(meter)?;
            syncing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        remove_tree(&self.links).map_err(|error| path_error("remove", &self.links, error))?;
        sync()
    }

    fn compare(&self, meter: &TransferMeter) -> Result<(), FilesError> {
        let list = File::open(self.links.join(LIST)).map_err(|error| path_error("open", &self.links, error))?;
        let mut nowhere = io::sink();
        let copy = TreeReader::new(&mut nowhere, meter, LINKED_FILES_MAX);
        let mut comparison = TreeComparison { list: BufReader::new(list), copy };
        comparison.root(self).map_err(|error| tree_error("verify", &comparison.copy.path, error))
    }
}

struct TreeComparison<'a> {
    list: BufReader<File>,
    copy: TreeReader<'a>,
}

impl TreeComparison<'_> {
    fn root(&mut self, tree: &ReceivedTree) -> io::Result<()> {
        self.next_name()?;
        let parent = File::open(tree.root.parent().unwrap_or(&tree.root))?;
        self.entry(parent.as_fd(), &CString::new(tree.root.file_name().unwrap_or_default().as_bytes())?)?;
        if self.copy.checksum != tree.checksum {
            return Err(io::Error::other("the data has changed on its way from the original; try again"));
        }
        Ok(())
    }

    /// Returns the name of the next entry, or `None` at the end of a directory.
    fn next_name(&mut self) -> io::Result<Option<CString>> {
        let mut name = Vec::new();
        read_bytes(&mut self.list, &mut name)?;
        Ok(Some(CString::new(name)?).filter(|name| !name.is_empty()))
    }

    fn entry(&mut self, dir: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
        self.copy.meter.count(0)?;
        let original = FileHeader::read(&mut self.list)?;
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let copy = header(dir, name, &stat)?;
        if let Some(property) = difference(&original, &copy) {
            return Err(differs(property));
        }
        let content = match copy.kind() {
            FileType::Directory => self.children(open(dir, name, OFlags::DIRECTORY)?.as_fd()).map(|()| 0)?,
            FileType::RegularFile => {
                let content = self.copy.content_once(dir, name, &copy, wide(stat.st_nlink))?;
                if ![content.into(), SAME_AS_LINK].contains(&read_number(&mut self.list)?) {
                    return Err(differs("content"));
                }
                content
            }
            _ => 0,
        };
        self.copy.add_to_checksum(&original, content)
    }

    fn children(&mut self, dir: BorrowedFd<'_>) -> io::Result<()> {
        while let Some(name) = self.next_name()? {
            let length = enter(&mut self.copy.path, &name);
            self.entry(dir, &name)?;
            self.copy.path.truncate(length);
        }
        Ok(())
    }
}

/// Returns the first property in which two files differ. Fractions of seconds do not count, because
/// some filesystems have none.
fn difference(original: &FileHeader, copy: &FileHeader) -> Option<&'static str> {
    let properties = [
        ("type or mode", original.mode == copy.mode),
        ("owner", (original.uid, original.gid) == (copy.uid, copy.gid)),
        ("size", original.size == copy.size),
        ("time", original.modified.tv_sec == copy.modified.tv_sec),
        ("links", original.inode.is_some() == copy.inode.is_some() && original.target == copy.target),
        ("extended attributes", original.data_xattrs().eq(copy.data_xattrs())),
    ];
    properties.into_iter().find(|(_, is_equal)| !is_equal).map(|(property, _)| property)
}

fn differs(property: &str) -> io::Error {
    io::Error::other(format!("the copy differs from the original in its {property}"))
}
