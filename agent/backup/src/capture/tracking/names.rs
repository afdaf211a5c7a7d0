//! The first half of a pass: brings the names in the index up to date, and finds new inodes.

use std::collections::BTreeSet;
use std::fs::File;
use std::mem::take;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::io::Errno;

use super::index::InodeRecord;
use super::lapse::{Doubt, Tracked, TrackingObstacle};
use super::pass::TrackerPass;
use super::pieces::PieceSink;
use super::sys::InodeHandle;
use super::tracker::Tracker;
use crate::capture::catalog::FileVersion;
use crate::capture::walk::kind_of;
use crate::format::{JsonTime, TreeNode, TreeNodeKind};

/// Deeper directories are listed afterwards.
const OPEN_FOLDERS_MAX: usize = 32;

impl Tracker {
    /// Gives an inode a record without data, which the pass fills.
    pub(super) fn discover(&mut self, handle: InodeHandle, kind: TreeNodeKind, size: u64) -> Tracked<()> {
        let InodeHandle { number, generation } = handle;
        let mut node = TreeNode::new(kind, 0, JsonTime::default());
        node.size = size;
        self.index.bytes = self.index.bytes.saturating_add(size);
        let piece_bytes = self.index.consumer.piece_bytes(self.index.bytes);
        let record = InodeRecord { generation, piece_bytes, stamp: 0, examined: self.marks.newest, node };
        self.index.put_record(number, &record)?;
        self.backlog.inodes.insert(number);
        if kind == TreeNodeKind::Dir {
            self.backlog.folders.insert(number);
        } else {
            // A program may have opened it before its directory was watched.
            self.backlog.open.insert(number);
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, inode: u64) -> Tracked<()> {
        if inode == self.root_inode {
            return Err(Doubt::Replaced.into());
        }
        self.stale.remove(&inode);
        self.unlinked.extend(self.index.remove(inode)?);
        Ok(())
    }

    /// Forgets the inodes that have no name in the tree.
    pub(super) fn forget_unlinked(&mut self) -> Tracked<()> {
        while !self.unlinked.is_empty() {
            for inode in take(&mut self.unlinked) {
                if self.index.links(inode)?.is_empty() {
                    self.forget(inode)?;
                }
            }
        }
        Ok(())
    }
}

impl TrackerPass<'_> {
    pub(super) fn update_names(&mut self, sink: &mut PieceSink<'_>) -> Tracked<()> {
        for (folder, name) in self.tracker.backlog.names.clone() {
            if let Some(file) = self.open_folder(folder)? {
                self.update_name(folder, &file, &name, sink)?;
            }
            self.tracker.backlog.names.remove(&(folder, name));
        }
        while let Some(folder) = self.tracker.backlog.folders.min() {
            self.list(folder, 0, sink)?;
        }
        Ok(())
    }

    /// Opens a directory whose names may have changed, which also changes its time.
    fn open_folder(&mut self, folder: u64) -> Tracked<Option<File>> {
        self.tracker.backlog.inodes.insert(folder);
        Ok(self.open(folder, Some(TreeNodeKind::Dir), OFlags::NOATIME)?.map(|(file, _)| file))
    }

    /// Looks at all names of a directory. It descends in their order, like the walk of an untracked directory, because
    /// this order decides which files get large pieces. Other pieces would have to be uploaded again.
    fn list(&mut self, folder: u64, depth: usize, sink: &mut PieceSink<'_>) -> Tracked<()> {
        if let Some(file) = self.open_folder(folder)? {
            self.tracker.watch.add_folder(&file).map_err(TrackingObstacle::of_call("watch its files"))?;
            let mut names = BTreeSet::from_iter(self.tracker.index.children(folder)?.into_iter().map(|(name, _)| name));
            let entries = Dir::read_from(&file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            let entries = entries.map_err(|error| self.tracker.failure(folder, error))?;
            names.extend(entries.into_iter().map(|entry| entry.file_name().to_bytes().to_vec()));
            for name in names.iter().filter(|name| !matches!(&name[..], b"." | b"..")) {
                if let Some(child) = self.update_name(folder, &file, name, sink)?
                    && depth < OPEN_FOLDERS_MAX
                    && self.tracker.backlog.folders.contains(child)
                {
                    self.list(child, depth + 1, sink)?;
                }
            }
        }
        self.tracker.backlog.folders.remove(folder);
        Ok(())
    }

    fn update_name(&mut self, folder: u64, file: &File, name: &[u8], sink: &mut PieceSink<'_>) -> Tracked<Option<u64>> {
        (self.check)()?;
        let found = match openat(file, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            _ if self.tracker.skipped.contains(&(folder, name.to_vec())) => None,
            Err(Errno::NOENT) => None,
            entry => {
                let entry = entry.map_err(|error| self.tracker.failure(folder, error))?.into();
                self.identify(folder, &entry, sink)?.map(|inode| (inode, entry))
            }
        };
        let inode = found.as_ref().map(|(inode, _)| *inode);
        // A listing that is repeated no longer has the names that the index has lost.
        sink.standby().map_or(Ok(()), |sink| sink.name(self.tracker, (folder, name), found))?;
        if let Some(former) = self.tracker.index.set_name(folder, name, inode)? {
            self.tracker.unlinked.insert(former);
            self.tracker.backlog.inodes.insert(former);
        }
        Ok(inode)
    }

    /// Returns the inode of an entry, unless snapshots skip its kind. Adds it to the backlog if it may have changed.
    fn identify(&mut self, folder: u64, entry: &File, sink: &mut PieceSink<'_>) -> Tracked<Option<u64>> {
        let tracker = &mut *self.tracker;
        let metadata = entry.metadata().map_err(|error| tracker.failure(folder, error))?;
        if kind_of(&metadata) == TreeNodeKind::Socket {
            return Ok(None);
        }
        let found = InodeHandle::of(entry).ok().filter(|(_, mount)| *mount == self.mount);
        let (handle, _) = found.ok_or(TrackingObstacle::InnerMount)?;
        let record = tracker.index.record(metadata.ino())?;
        // A mirror can forget an inode earlier than the index, and then needs all of it again.
        let mirrored = sink.standby().map(|sink| sink.find(handle.number, handle.generation)).transpose()?;
        match record {
            Some(record) if record.generation == handle.generation && mirrored != Some(None) => {
                if record.stamp != FileVersion::of(&metadata).number() {
                    tracker.backlog.inodes.insert(handle.number);
                }
            }
            _ => {
                if record.is_some() {
                    tracker.forget(handle.number)?;
                }
                tracker.discover(handle, kind_of(&metadata), if metadata.is_file() { metadata.len() } else { 0 })?;
            }
        }
        Ok(Some(handle.number))
    }
}
