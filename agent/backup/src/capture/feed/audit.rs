//! Reads a slice of the files before each round, on both nodes, and compares it with the mirror.
//!
//! A block of the primary also differs after an ordinary write. The passes then read it, and so acquit it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use redb::ReadableTable;
use rustix::fs::OFlags;

use super::mirror::{ENTRIES, Mirror, SourceKey};
use crate::capture::CapturedFolder;
use crate::capture::tracking::slice_bytes;
use crate::error::Result;
use crate::standby::files::{hash_row, open_parent, open_regular};
use crate::standby::wire::{BLOCK_BYTES, EntryId, ROW_BLOCKS, ROW_BYTES, StandbyStep, TOP, differences};

/// After a longer rest, the slice is that of this time, so that it does not delay its round.
const SLICE_TIME_MAX: Duration = Duration::from_secs(60);

/// A changed block is a missed write if this many moments lack it. At the first one, its write may be on its way.
const COMMITS_MAX: u32 = 2;

pub(super) struct Audit {
    /// The next entry, and its next row.
    place: (EntryId, u64),
    /// The bytes that the slices are behind, or ahead.
    debt: i64,
    sliced_at: Instant,
}

impl Audit {
    pub(super) fn new() -> Self {
        Self { place: (TOP, 0), debt: 0, sliced_at: Instant::now() }
    }

    /// Reads the next slice, or everything. The mirror must have no changes. Returns the directories in the slice.
    pub(super) fn run(
        &mut self,
        mirror: &mut Mirror,
        roots: &[CapturedFolder],
        is_whole: bool,
    ) -> Result<Vec<SourceKey>> {
        let time = std::mem::replace(&mut self.sliced_at, Instant::now()).elapsed().min(SLICE_TIME_MAX);
        // Each entry counts as a block more, so that empty ones get their turn.
        let total = mirror.bytes.saturating_add(mirror.entry_count()? * BLOCK_BYTES as u64);
        self.debt = if is_whole { i64::MAX } else { self.debt.saturating_add_unsigned(slice_bytes(total, time)) };
        let mut folders = Vec::new();
        while self.debt > 0 {
            let next = mirror
                .with(ENTRIES, |table| Ok(table.range(self.place.0..)?.next().transpose()?.map(|it| it.0.value())))?;
            let Some(entry) = next else {
                (self.place, self.debt) = ((TOP, 0), 0);
                break;
            };
            let (value, row) = (mirror.existing(entry)?, if entry == self.place.0 { self.place.1 } else { 0 });
            let bytes = value.size.saturating_sub(row * ROW_BYTES).min(ROW_BYTES);
            match value.key {
                Some(key) if value.shape.is_folder() => folders.push(key),
                Some(key) if bytes > 0 => mirror.audit_row((entry, row), &roots[key.volume].path, key.inode)?,
                _ => {}
            }
            let is_last = (row + 1) * ROW_BYTES >= value.size;
            self.place = if is_last { (entry + 1, 0) } else { (entry, row + 1) };
            self.debt = self.debt.saturating_sub_unsigned(bytes + if is_last { BLOCK_BYTES as u64 } else { 0 });
        }
        Ok(folders)
    }
}

/// Opens the file at a path of the mirror, whose first name stands for `root`.
fn open_source(root: &Path, path: &[u8]) -> io::Result<File> {
    let Some(slash) = path.iter().position(|byte| *byte == b'/') else { return File::open(root) };
    let (parent, name) = open_parent(&File::open(root)?, &path[slash + 1..])?;
    open_regular(&parent, name, OFlags::RDONLY)
}

impl Mirror {
    fn entry_count(&self) -> Result<u64> {
        self.with(ENTRIES, |table| redb::ReadableTableMetadata::len(table))
    }

    fn audit_row(&mut self, (entry, row): (EntryId, u64), root: &Path, inode: u64) -> Result<()> {
        self.outbox.job.check()?;
        let (path, hashes, size) = (self.path(entry)?, self.row(entry, row)?, self.existing(entry)?.size);
        // A file that has moved or cannot be read has its next turn in the next sweep.
        let file = open_source(root, &path).ok().filter(|file| file.metadata().is_ok_and(|it| it.ino() == inode));
        if let Some(found) = file.and_then(|file| hash_row(&file, self.outbox.call.session, row).ok()) {
            let blocks = differences(&found, &hashes).map(|position| row * ROW_BLOCKS as u64 + position as u64);
            // A write beyond the known end may be gone again before the next pass.
            for block in blocks.filter(|block| block * (BLOCK_BYTES as u64) < size) {
                self.suspects.entry((entry, block)).or_default();
            }
        }
        self.outbox.push(&StandbyStep::Expect { path: &path, row, hashes });
        self.outbox.make_room()
    }

    /// Counts a commit against the changed blocks. Returns the volume and the path of a file with a missed write.
    pub(super) fn missed_write(&mut self) -> Result<Option<(usize, Vec<u8>)>> {
        self.suspects.values_mut().for_each(|commits| *commits += 1);
        let Some((&(entry, _), _)) = self.suspects.iter().find(|(_, commits)| **commits >= COMMITS_MAX) else {
            return Ok(None);
        };
        Ok(Some((self.existing(entry)?.key.map_or(0, |key| key.volume), self.path(entry)?)))
    }
}
