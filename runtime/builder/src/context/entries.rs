//! Describes the files of a build for a transfer to the client.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FileType;

use crate::files::{FileKind, FileNode};
use crate::{ChangeStamp, FolderEntry, FolderEntryKind};

const SECOND_NS: i64 = 1_000_000_000;

/// Describes files for the other side of a transfer.
pub(crate) fn entries_of<'a>(files: impl Iterator<Item = (&'a PathBuf, &'a Arc<FileNode>)>) -> Vec<FolderEntry> {
    let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
    let mut first_paths = BTreeMap::new();
    let describe = |(path, node): (&'a PathBuf, &Arc<FileNode>)| FolderEntry {
        path: bytes(path),
        kind: match &node.kind {
            FileKind::Regular(content) => match content.inode.map(|inode| *first_paths.entry(inode).or_insert(path)) {
                Some(first) if first != path => FolderEntryKind::HardLink(bytes(first)),
                _ => FolderEntryKind::File,
            },
            FileKind::Directory => FolderEntryKind::Directory,
            FileKind::Symlink(target) => FolderEntryKind::Symlink(bytes(target)),
            FileKind::Special(FileType::Fifo, _) => FolderEntryKind::Fifo,
            FileKind::Special(..) => FolderEntryKind::Other,
        },
        mode: node.mode,
        size_bytes: node.content().map_or(0, |content| content.size_bytes),
        modified_ns: node.modified_s.saturating_mul(SECOND_NS).saturating_add(node.modified_subsec_ns),
        xattrs: node.xattrs.iter().map(|(name, value)| (String::from_utf8_lossy(name).into(), value.clone())).collect(),
        stamp: ChangeStamp::Unknown,
    };
    files.map(describe).collect()
}
