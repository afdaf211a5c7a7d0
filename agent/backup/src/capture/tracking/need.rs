//! Decides when a directory has outgrown the comparison of its changed files in the pause.
//!
//! The rule counts and does not measure, so that a busy machine starts no trace for a small directory.

use std::io;
use std::os::unix::fs::MetadataExt;

use super::held::held_inodes;
use super::index::TrackerUse;
use crate::capture::CapturedFolder;
use crate::capture::catalog::{Catalog, FileVersion};
use crate::capture::scratch::WorkFolder;
use crate::capture::walk::{WalkStep, walk};

/// The pause needs about 4 µs for each entry, and 0.3 ms for each megabyte in the page cache. So each of these
/// limits stands for 40 ms.
const ENTRIES_MAX: usize = 10_000;
const BUSY_BYTES_MAX: u64 = 128 << 20;

/// The work of a comparison that each pause repeats.
#[derive(Clone, Copy, Default)]
pub(in crate::capture) struct ComparisonCost {
    pub(in crate::capture) entries: usize,
    pub(in crate::capture) busy_bytes: u64,
}

impl ComparisonCost {
    pub(in crate::capture) fn is_too_high(self) -> bool {
        self.entries > ENTRIES_MAX || self.busy_bytes > BUSY_BYTES_MAX
    }
}

/// Returns whether a directory has too many entries, or too many bytes in busy files. A file is busy if a program
/// has it open for writing, or has changed it since it was last read. For a standby, every file counts, because it
/// begins just when a recovered program has not opened its files yet.
pub(super) fn has_outgrown_comparison(root: &CapturedFolder, work: &WorkFolder, consumer: TrackerUse) -> bool {
    let mut entries = Vec::new();
    let _ = walk(root, &mut |step| {
        if let WalkStep::Entry(entry) = step {
            let file = &entry.metadata;
            entries.push((FileVersion::of(file), file.dev(), file.ino(), file.len().min(file.blocks() * 512)));
        }
        if entries.len() > ENTRIES_MAX { Err(io::ErrorKind::QuotaExceeded.into()) } else { Ok(()) }
    });
    if entries.len() > ENTRIES_MAX {
        return true;
    }
    if entries.iter().map(|(.., bytes)| bytes).sum::<u64>() <= BUSY_BYTES_MAX {
        return false;
    }
    if consumer == TrackerUse::Standby {
        return true;
    }
    let held = held_inodes(entries[0].1).unwrap_or_default();
    let catalog = Catalog::load(work).ok();
    let earlier = |version| catalog.as_ref()?.find(version).ok()?;
    entries.retain(|&(version, _, inode, _)| {
        held.contains(inode) || earlier(version).is_some_and(|it| it.version != version)
    });
    entries.iter().map(|(.., bytes)| bytes).sum::<u64>() > BUSY_BYTES_MAX
}
