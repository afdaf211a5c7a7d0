//! Brings the index up to date with all that programs have touched.
//!
//! The order matters. The marks are taken after the writeback, the map after the marks, and the bytes after the map.
//! So a piece in the index is either right, or a later pass finds a mark on it or another map.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use roaring::RoaringTreemap;
use rustix::fs::OFlags;

use super::extents::ExtentMap;
use super::index::InodeRecord;
use super::lapse::{FileFault, Tracked, TrackingObstacle};
use super::pieces::{MappedFile, PieceSink};
use super::sys::{self, InodeHandle, Writeback};
use super::tracker::Tracker;
use crate::capture::catalog::FileVersion;
use crate::capture::direct::bypass_cache;
use crate::capture::moment::not_frozen;
use crate::capture::precopy::Cutoff;
use crate::capture::walk::FoundEntry;
use crate::error::Result;
use crate::format::TreeNodeKind;

pub(super) struct TrackerPass<'a> {
    pub(super) tracker: &'a mut Tracker,
    /// Fails if the pass must end.
    pub(super) check: &'a dyn Fn() -> Result<()>,
    root: File,
    /// The id of the mount of the root.
    pub(super) mount: i32,
}

impl<'a> TrackerPass<'a> {
    pub(super) fn new(tracker: &'a mut Tracker, check: &'a dyn Fn() -> Result<()>) -> Tracked<Self> {
        let root = tracker.open_root()?;
        let (_, mount) = InodeHandle::of(&root).map_err(|error| tracker.failure(tracker.root_inode, error))?;
        Ok(Self { tracker, check, root, mount })
    }

    pub(super) fn run(&mut self, sink: &mut PieceSink<'_>) -> Tracked<()> {
        self.tracker.watch.move_to(&mut self.tracker.backlog)?;
        self.update_names(sink)?;
        let Tracker { backlog, stale, .. } = &mut *self.tracker;
        backlog.inodes |= &backlog.open;
        backlog.inodes.extend(stale.keys());
        let inodes = backlog.inodes.clone();
        for step in [Writeback::Begin, Writeback::Finish] {
            inodes.iter().try_for_each(|inode| self.write_back(inode, step))?;
        }
        self.tracker.marks.cut()?;
        let cutoff = Cutoff::before_pause();
        for inode in inodes {
            self.examine(inode, cutoff, sink)?;
            self.tracker.backlog.inodes.remove(inode);
        }
        Ok(())
    }

    /// Opens an inode if the index has it with this kind, or with any. Forgets it if it is gone.
    pub(super) fn open(
        &mut self,
        inode: u64,
        kind: Option<TreeNodeKind>,
        flags: OFlags,
    ) -> Tracked<Option<(File, InodeRecord)>> {
        (self.check)()?;
        let tracker = &mut *self.tracker;
        let record = tracker.index.record(inode)?.filter(|record| kind.is_none_or(|kind| record.node.kind == kind));
        let Some(record) = record else { return Ok(None) };
        let handle = InodeHandle { number: inode, generation: record.generation };
        match handle.open(&self.root, flags).and_then(|file| Ok((file.metadata()?.nlink(), file))) {
            Ok((1.., file)) => return Ok(Some((file, record))),
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ESTALE | libc::ENOENT)) => {
                return Err(tracker.failure(inode, error));
            }
            _ => {}
        }
        // The next pass makes sure that its names are gone too.
        tracker.backlog.names.extend(tracker.index.links(inode)?);
        tracker.forget(inode).map(|()| None)
    }

    fn write_back(&mut self, inode: u64, step: Writeback) -> Tracked<()> {
        let Some((file, _)) = self.open(inode, Some(TreeNodeKind::File), OFlags::NOATIME)? else { return Ok(()) };
        Ok(sys::write_back(&file, step).map_err(|error| FileFault::LostWrite(self.tracker.path_of(inode), error))?)
    }

    fn examine(&mut self, inode: u64, cutoff: Cutoff, sink: &mut PieceSink<'_>) -> Tracked<()> {
        let Some((handle, earlier)) = self.open(inode, None, OFlags::PATH)? else { return Ok(()) };
        let tracker = &mut *self.tracker;
        let entry = FoundEntry::new(b"", Path::new(""), handle).map_err(|error| tracker.failure(inode, error))?;
        let version = FileVersion::of(&entry.metadata);
        let mut record = InodeRecord {
            stamp: if cutoff.is_after_change(&entry.metadata) { version.number() } else { 0 },
            examined: tracker.marks.newest,
            node: entry.node().map_err(|error| tracker.failure(inode, error))?,
            ..earlier
        };
        if !record.is_file() {
            sink.standby().map_or(Ok(()), |sink| sink.describe(inode, &record))?;
            return tracker.index.put_record(inode, &record);
        }
        record.node.size = entry.metadata.len();
        record.piece_bytes = earlier.piece_bytes.max(tracker.index.consumer.piece_bytes(record.node.size));
        let file = entry.open().map_err(|error| tracker.failure(inode, error))?;
        if entry.metadata.nlink() > 1 {
            tracker.watch.add_file(&file).map_err(TrackingObstacle::of_call("watch its files"))?;
        }
        let map = ExtentMap::of(&file, record.node.size).map_err(|error| tracker.failure(inode, error))?;
        bypass_cache(&file);
        let mapped = MappedFile { inode, file, record, map };
        tracker.note_changes(&mapped, &earlier)?;
        sink.standby().map_or(Ok(()), |sink| sink.describe_file(&mapped))?;
        self.read_stale(&mapped, sink)?;
        let is_still = || mapped.file.metadata().is_ok_and(|now| FileVersion::of(&now) == version);
        if sink.is_paused() && !is_still() {
            return Err(not_frozen(&self.tracker.root).into());
        }
        Ok(())
    }
}

impl Tracker {
    /// Stores the new record of a file, and notes the pieces that must be read for it.
    fn note_changes(&mut self, file: &MappedFile, earlier: &InodeRecord) -> Tracked<()> {
        let MappedFile { inode, record, map, .. } = file;
        let (size, earlier_size) = (record.node.size, earlier.node.size);
        let earlier_map = self.index.map(*inode)?;
        let mut changed = map.moved_since(&earlier_map);
        changed.extend(self.marks.written_since(earlier.examined, *inode, map));
        if size != earlier_size {
            // The last piece has another length.
            changed.extend([size, earlier_size].map(|end| end.saturating_sub(1)..end));
        }
        if record.piece_bytes != earlier.piece_bytes {
            self.index.truncate(*inode, 0)?;
            self.stale.remove(inode);
            changed.extend(map.ranges());
        }
        let mut stale: RoaringTreemap = self.stale.remove(inode).unwrap_or_default();
        let step = u64::from(record.piece_bytes);
        for range in changed {
            stale.insert_range(range.start / step..range.end.div_ceil(step));
        }
        stale.remove_range(record.piece_count()..);
        if !stale.is_empty() || record.stamp == 0 || record.stamp != earlier.stamp {
            self.checks.changed.insert(*inode);
        }
        if !stale.is_empty() {
            self.stale.insert(*inode, stale);
        }
        if size < earlier_size {
            self.index.truncate(*inode, record.piece_count())?;
        }
        if *map != earlier_map {
            self.index.put_map(*inode, map)?;
        }
        self.index.bytes = self.index.bytes.saturating_sub(earlier_size).saturating_add(size);
        self.index.put_record(*inode, record)
    }
}
