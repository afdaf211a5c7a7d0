//! Keeps the writes for one directory, in generations.
//!
//! A write can reach the disk before an event names its file. So a pass clears no marks. Each file remembers the
//! generation in which it was examined, and a generation stays until the snapshot after the next is complete.

use std::fs::File;
use std::io;
use std::mem::take;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, openat};

use super::disk::TracedFilesystem;
use super::extents::ExtentMap;
use super::lapse::{Doubt, Tracked, TrackingObstacle};
use super::trace::{BLOCK_BYTES, DiskTrace, Written};
use crate::capture::direct::{ALIGNMENT, AlignedBuffer};

/// Beyond this many generations, the oldest two become one. Some pieces are then read once more.
const GENERATIONS_MAX: usize = 64;

/// The tries to reach the counter of the disk: in a pass, which may be a pause, and in about two seconds after it.
const QUICK_TRIES: u32 = 8;
const PATIENT_TRIES: u32 = 5_000;

/// A striped or thin device splits a write of this size, and all its parts must appear.
const PROBE_BYTES: usize = 1 << 20;

pub(super) struct WriteMarks {
    trace: Arc<DiskTrace>,
    /// The byte of the disk at which the filesystem begins.
    start: u64,
    /// The writes since the last generation.
    fresh: Arc<Mutex<Written>>,
    generations: Vec<(u64, Written)>,
    /// The number of the newest generation.
    pub(super) newest: u64,
    /// The generation of the last snapshot.
    saved: u64,
    /// Whether the counter of the disk has confirmed all generations.
    is_confirmed: bool,
}

impl WriteMarks {
    /// Begins to collect marks, if a write to the filesystem of `root` appears where its map says.
    pub(super) fn start(trace: Arc<DiskTrace>, filesystem: &TracedFilesystem, root: &File) -> Tracked<Self> {
        let fresh = trace.add_consumer(filesystem.shift_events).map_err(TrackingObstacle::of_call("trace its disk"))?;
        let start = filesystem.start;
        let mut marks = Self { trace, start, fresh, generations: Vec::new(), newest: 0, saved: 0, is_confirmed: true };
        let map = write_probe(root).map_err(TrackingObstacle::of_call("make a test write"))?;
        marks.cut().map_err(|_| TrackingObstacle::Probe)?;
        let seen = marks.written_since(0, 0, &map);
        let is_seen = |offset| seen.iter().any(|range| range.contains(&offset));
        let is_whole = (0..PROBE_BYTES as u64).step_by(ALIGNMENT).all(is_seen);
        if is_whole { Ok(marks) } else { Err(TrackingObstacle::Probe.into()) }
    }

    /// Begins a generation with all writes that have finished since the last one.
    pub(super) fn cut(&mut self) -> Result<(), Doubt> {
        self.is_confirmed = self.trace.catch_up(QUICK_TRIES)?;
        self.newest += 1;
        self.generations.push((self.newest, take(&mut *self.fresh.lock())));
        if self.generations.len() > GENERATIONS_MAX {
            let (_, oldest) = self.generations.remove(0);
            self.generations[0].1.blocks |= oldest.blocks;
            self.generations[0].1.shifted.extend(oldest.shifted);
        }
        Ok(())
    }

    /// Fails unless the trace has had all writes that the disk has counted.
    pub(super) fn confirm(&mut self) -> Result<(), Doubt> {
        self.is_confirmed = self.is_confirmed || self.trace.catch_up(PATIENT_TRIES)?;
        if self.is_confirmed { Ok(()) } else { Err(self.trace.distrust(Doubt::UntracedWrites)) }
    }

    /// Drops the generations up to the previous snapshot.
    pub(super) fn note_snapshot(&mut self) {
        self.generations.retain(|(number, _)| *number > self.saved);
        self.saved = self.newest;
    }

    /// Returns the ranges of a file that were written after a generation.
    pub(super) fn written_since(&self, generation: u64, inode: u64, map: &ExtentMap) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for (_, written) in self.generations.iter().filter(|(number, _)| *number > generation) {
            if written.shifted.contains(&inode) {
                return map.ranges().collect();
            }
            for &(start, end, place) in &map.0 {
                let Some(first) = place.map(|place| self.start + place) else { continue };
                let last = first + (end - start);
                let blocks = first / BLOCK_BYTES..last.div_ceil(BLOCK_BYTES);
                if written.blocks.range_cardinality(blocks.clone()) == 0 {
                    continue;
                }
                let in_file = |block: u64| start + ((block * BLOCK_BYTES).clamp(first, last) - first);
                let mut marked = written.blocks.iter();
                marked.advance_to(blocks.start);
                ranges.extend(marked.take_while(|it| *it < blocks.end).map(|it| in_file(it)..in_file(it + 1)));
            }
        }
        ranges
    }
}

/// Writes to a file without a name, and returns its map.
fn write_probe(folder: &File) -> io::Result<ExtentMap> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = File::from(openat(folder, ".", flags, Mode::RUSR)?);
    let mut block = AlignedBuffer::new(PROBE_BYTES);
    block.fill(1);
    file.write_all_at(&block, 0)?;
    ExtentMap::of(&file, PROBE_BYTES as u64)
}
