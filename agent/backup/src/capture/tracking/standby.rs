//! The steps of a tracker that feeds a standby. Its pieces are single blocks, and the mirror has their hashes.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use super::index::InodeRecord;
use super::lapse::Tracked;
use super::pass::TrackerPass;
use super::pieces::{MappedFile, PieceSink};
use super::tracker::Tracker;
use crate::capture::feed::{Mirror, SourceKey};
use crate::capture::moment::not_frozen;
use crate::capture::pause::PauseLimit;
use crate::capture::walk::FoundEntry;
use crate::error::Result;
use crate::format::TreeNodeKind;
use crate::standby::wire::{BLOCK_BYTES, EntryId, EntryShape};

/// The part of a mirror for one tracker. It ignores the inodes that have left the tree.
pub(super) struct MirrorSink<'a> {
    pub(super) mirror: &'a mut Mirror,
    volume: usize,
}

impl MirrorSink<'_> {
    fn key(&self, inode: u64, generation: u32) -> SourceKey {
        SourceKey { volume: self.volume, scope: generation.into(), inode }
    }

    pub(super) fn find(&self, inode: u64, generation: u32) -> Result<Option<EntryId>> {
        self.mirror.find(self.key(inode, generation))
    }

    /// Notes what a name in a directory leads to: an inode with a handle of it, or nothing.
    pub(super) fn name(&mut self, tracker: &Tracker, place: (u64, &[u8]), found: Option<(u64, File)>) -> Tracked<()> {
        let ((folder, name), generation) =
            (place, |inode| Tracked::Ok(tracker.index.record(inode)?.map(|it| it.generation)));
        let Some(folder) = generation(folder)?.map(|it| self.find(folder, it)).transpose()?.flatten() else {
            return Ok(());
        };
        let Some((inode, handle)) = found else { return Ok(self.mirror.unlink(folder, name)?) };
        let shape = FoundEntry::new(name, Path::new(""), handle).and_then(|entry| EntryShape::of(&entry));
        let (key, shape) =
            (self.key(inode, generation(inode)?.unwrap_or(0)), shape.map_err(|it| tracker.failure(inode, it))?);
        Ok(self.mirror.link((folder, name), key, shape).map(drop)?)
    }

    pub(super) fn describe(&mut self, inode: u64, record: &InodeRecord) -> Result<()> {
        let Some(entry) = self.find(inode, record.generation)? else { return Ok(()) };
        self.mirror.describe(entry, record.node.clone(), record.node.size)
    }

    /// Notes the attributes and the holes of a file. An adopted copy can have data where the file never had any.
    pub(super) fn describe_file(&mut self, file: &MappedFile) -> Result<()> {
        self.describe(file.inode, &file.record)?;
        let Some(entry) = self.find(file.inode, file.record.generation)? else { return Ok(()) };
        let (mut start, end) = (0, file.record.node.size.next_multiple_of(BLOCK_BYTES as u64));
        for data in file.map.ranges().chain(std::iter::once(end..end)) {
            self.mirror.clear(entry, start..data.start)?;
            start = data.end;
        }
        Ok(())
    }

    pub(super) fn write(&mut self, file: &MappedFile, offset: u64, bytes: &[u8]) -> Result<()> {
        let Some(entry) = self.find(file.inode, file.record.generation)? else { return Ok(()) };
        self.mirror.write(entry, offset, bytes)
    }
}

impl Tracker {
    /// Runs a pass beside the programs, for the volume with this position and place. Returns the time for the work that
    /// a pause has too.
    pub(in crate::capture) fn feed(
        &mut self,
        mirror: &mut Mirror,
        (volume, place): (usize, (EntryId, &[u8])),
        check: &dyn Fn() -> Result<()>,
    ) -> Tracked<Duration> {
        self.find_open_files()?;
        let (start, sink) = (Instant::now(), MirrorSink { mirror, volume });
        let key = sink.key(self.root_inode, self.index.record(self.root_inode)?.map_or(0, |it| it.generation));
        sink.mirror.link(place, key, EntryShape { kind: TreeNodeKind::Dir, device: 0, link_target: Vec::new() })?;
        TrackerPass::new(self, check)?.run(&mut PieceSink::Standby(sink))?;
        let time = start.elapsed();
        self.confirm().map(|()| time)
    }

    /// Runs a pass while the programs are frozen. It must follow [`Self::feed`], which knows the open files.
    pub(in crate::capture) fn feed_moment(
        &mut self,
        mirror: &mut Mirror,
        volume: usize,
        limit: &PauseLimit<'_>,
    ) -> Tracked<()> {
        TrackerPass::new(self, &|| limit.check())?.run(&mut PieceSink::Standby(MirrorSink { mirror, volume }))?;
        if self.is_settled() { Ok(()) } else { Err(not_frozen(&self.root).into()) }
    }

    /// Fails if the passes so far may have missed a write. Otherwise, the mirror may commit.
    pub(in crate::capture) fn end_batch(&mut self) -> Tracked<()> {
        self.confirm()?;
        self.marks.note_snapshot();
        self.forget_unlinked()
    }

    /// Lets the next pass look at all names of a directory, which also finds the files whose events were missed.
    pub(in crate::capture) fn list_again(&mut self, folder: u64) -> Tracked<()> {
        if self.index.record(folder)?.is_some() {
            self.backlog.folders.insert(folder);
        }
        Ok(())
    }
}
