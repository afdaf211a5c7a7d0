//! The pass for a directory without a tracker. It lists all entries, and reads each file that may have changed.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;

use super::mirror::{Mirror, MirrorEntry, SourceKey};
use crate::capture::CapturedFolder;
use crate::capture::catalog::FileVersion;
use crate::capture::direct::{AlignedBuffer, bypass_cache};
use crate::capture::moment::not_frozen;
use crate::capture::precopy::{ChangeTimes, Cutoff};
use crate::capture::tracking::ComparisonCost;
use crate::capture::walk::{FilePart, FoundEntry, WalkStep, each_part, walk_any};
use crate::error::Result;
use crate::standby::wire::{BLOCK_BYTES, EntryId, EntryShape, TOP, content_bytes};

const READ_BYTES: usize = 1 << 20;

/// A volume of a feed.
#[derive(Clone, Copy)]
pub(super) struct ComparedVolume<'a> {
    pub(super) position: usize,
    pub(super) name: &'a str,
    pub(super) root: &'a CapturedFolder,
}

struct ComparingPass<'a> {
    mirror: &'a mut Mirror,
    volume: ComparedVolume<'a>,
    times: ChangeTimes,
    check: &'a dyn Fn() -> Result<()>,
    /// The directories that lead to the current entry, each with its names so far.
    open: Vec<(EntryId, BTreeSet<Vec<u8>>)>,
    buffer: AlignedBuffer,
    cost: ComparisonCost,
}

/// Tells the mirror about a volume. All `write` calls that began before `cutoff` must have ended. Returns what the
/// next pass must do again.
pub(super) fn compare(
    mirror: &mut Mirror,
    volume: ComparedVolume<'_>,
    cutoff: Cutoff,
    check: &dyn Fn() -> Result<()>,
) -> Result<ComparisonCost> {
    let (times, buffer, cost) = (ChangeTimes::new(cutoff), AlignedBuffer::new(READ_BYTES), ComparisonCost::default());
    let mut pass = ComparingPass { mirror, volume, times, check, open: Vec::new(), buffer, cost };
    walk_any(volume.root, &mut |step| pass.visit(&step)).map(|()| pass.cost)
}

impl ComparingPass<'_> {
    fn visit(&mut self, step: &WalkStep<'_>) -> io::Result<()> {
        (self.check)()?;
        match step {
            WalkStep::Entry(found) => self.add(found),
            WalkStep::EndOfDirectory => {
                Ok(self.open.pop().map_or(Ok(()), |(folder, names)| self.mirror.retain(folder, &names))?)
            }
            WalkStep::Vanished if self.mirror.is_paused() => Err(not_frozen(self.volume.root).into()),
            WalkStep::Vanished | WalkStep::Settled { .. } => Ok(()),
        }
    }

    fn add(&mut self, found: &FoundEntry<'_>) -> io::Result<()> {
        let metadata = &found.metadata;
        let place = match self.open.last_mut() {
            Some((folder, names)) => {
                names.insert(found.name.into());
                (*folder, found.name)
            }
            None => (TOP, self.volume.name.as_bytes()),
        };
        let key = SourceKey { volume: self.volume.position, scope: metadata.dev(), inode: metadata.ino() };
        let entry = self.mirror.link(place, key, EntryShape::of(found)?)?;
        self.cost.entries += 1;
        if metadata.is_dir() {
            self.open.push((entry, BTreeSet::new()));
        }
        let version = FileVersion::of(metadata);
        if self.mirror.existing(entry)?.stamp == Some(version.number()) {
            return Ok(());
        }
        self.set_stamp(entry, None)?;
        self.mirror.describe(entry, found.node()?, content_bytes(metadata))?;
        let is_trusted = if metadata.is_file() { self.read(entry, found)? } else { self.times.is_old(metadata) };
        self.set_stamp(entry, is_trusted.then_some(version.number()))
    }

    fn set_stamp(&mut self, entry: EntryId, stamp: Option<u128>) -> io::Result<()> {
        let value = self.mirror.existing(entry)?;
        Ok(self.mirror.put(entry, &MirrorEntry { stamp, ..value })?)
    }

    /// Reads a file, and returns whether its next change will show in its change time.
    fn read(&mut self, entry: EntryId, found: &FoundEntry<'_>) -> io::Result<bool> {
        let (file, mirror) = (found.open()?, &mut *self.mirror);
        let is_trusted = !mirror.is_paused() && self.times.shows_next_change(&file, &found.metadata);
        if is_trusted {
            bypass_cache(&file);
        } else {
            self.cost.busy_bytes += found.metadata.len().min(found.metadata.blocks() * 512);
        }
        let mut offset = 0;
        let length = each_part(&file, &found.metadata, &mut self.buffer, &mut |part| {
            match part {
                FilePart::Data(bytes) => mirror.write(entry, offset, bytes)?,
                FilePart::Hole => mirror.clear(entry, offset..offset + READ_BYTES as u64)?,
            }
            offset += READ_BYTES as u64;
            Ok((self.check)()?)
        })?;
        // The file may have shrunk meanwhile.
        mirror.clear(entry, length..found.metadata.len().next_multiple_of(BLOCK_BYTES as u64))?;
        if mirror.is_paused() && FileVersion::of(&file.metadata()?) != FileVersion::of(&found.metadata) {
            return Err(not_frozen(self.volume.root).into());
        }
        Ok(is_trusted)
    }
}
