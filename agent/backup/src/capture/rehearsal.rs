//! Decides whether a pause can succeed, before any program is frozen for it.
//!
//! The pause reads each file again that may have changed. A quick pre-copy of as many bytes shows that this
//! fits. A slow one shows nothing, because it also hashes, compresses and uploads. Then a rehearsal does the
//! reads of the pause while the programs run, and measures them.
//!
//! The running programs compete with the rehearsal, but not with the pause. Their share is unknown, so data whose last
//! pause has fitted gets more time. The wait for a processor counts, because other programs also delay the pause.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use rustix::fs::{FsWord, fstatfs, ioctl_ficlone};
use skep_common::duration::go_duration;

use super::catalog::{FileContent, FileVersion};
use super::moment::{CLONE_BYTES_MIN, CLONES_MAX, FrozenTree};
use super::scratch::{ScratchFile, WorkFolder, scratch_error};
use super::upload::{LARGE_PIECE_BYTES, piece_bytes};
use super::walk::{FilePart, FoundEntry, WalkStep, each_part, walk_unsettled};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::is_zero;
use crate::job::Job;

/// A rehearsal may take this many times as long as the last pause that has fitted.
const CONTENTION_FACTOR: u32 = 4;

/// Its subvolumes have their own device numbers, and can share clones. *Source:* `statfs(2)`.
const BTRFS: FsWord = 0x9123_683e;

/// The knowledge from earlier pauses of the same data.
#[derive(Clone, Copy, Debug)]
pub(super) enum EarlierPause {
    /// The last one has fitted, and took this long. Zero: none is known.
    Fitted(Duration),
    /// This run has found no room for the changes.
    LackedRoom,
    /// This run has used up a pause, so its estimate was too low.
    Overran,
}

impl EarlierPause {
    /// Returns the longest rehearsal after which a pause is worth a try.
    fn patience(self, limit: Duration) -> Duration {
        match self {
            Self::Fitted(length) if length < limit => limit.max(length.saturating_mul(CONTENTION_FACTOR)),
            Self::Fitted(_) | Self::LackedRoom => limit,
            Self::Overran => limit / 2,
        }
    }
}

/// The facts from which a pause is foreseen.
pub(super) struct PauseOutlook<'a> {
    pub(super) job: &'a Job,
    pub(super) limit: Duration,
    pub(super) earlier: EarlierPause,
    /// The duration of the pre-copy.
    pub(super) precopy_time: Duration,
    /// The bytes that the pre-copy has read.
    pub(super) precopy_bytes: u64,
}

impl PauseOutlook<'_> {
    /// Fails if one pause cannot record these trees.
    pub(super) fn check(&self, trees: &[(&FrozenTree, &WorkFolder)]) -> Result<()> {
        let was_quick = matches!(self.earlier, EarlierPause::Fitted(_)) && self.precopy_time <= self.limit / 2;
        if was_quick && self.rehearse(trees, Duration::ZERO)?.due_bytes <= self.precopy_bytes.saturating_mul(2) {
            return Ok(());
        }
        let patience = self.earlier.patience(self.limit);
        let needed = self.rehearse(trees, patience)?.whole_time();
        if needed <= patience {
            return Ok(());
        }
        Err(too_long(needed, self.limit))
    }

    /// Reads the changed files for at most `patience`, and only counts the bytes of the rest.
    fn rehearse(&self, trees: &[(&FrozenTree, &WorkFolder)], patience: Duration) -> Result<Rehearsal<'_>> {
        // A refused clone may be the cause of an overrun.
        let is_hopeful = !matches!(self.earlier, EarlierPause::Overran);
        let mut rehearsal = Rehearsal::begin(self.job, patience);
        for (tree, work) in trees {
            let mut scratch = work.unnamed()?;
            let mut clones = CloneForecast::new(work, &mut scratch, is_hopeful)?;
            let mut spooled_bytes = 0;
            walk_unsettled(&tree.root, &tree.index, &mut |step| {
                if let WalkStep::Entry(entry) = step {
                    entry.node()?;
                    if entry.metadata.is_file() {
                        spooled_bytes += rehearsal.visit_file(tree, entry, &mut clones)?;
                    }
                }
                Ok(self.job.check()?)
            })?;
            scratch.check_fits(spooled_bytes).map_err(scratch_error)?;
        }
        Ok(rehearsal)
    }
}

/// Describes a pause that does not begin.
pub(super) fn too_long(needed: Duration, limit: Duration) -> RepoError {
    let text = go_duration(limit);
    let message = if needed > limit {
        format!("the changed files need a pause of about {}, and its limit is {text}", go_duration(rounded(needed)))
    } else {
        format!("the changed files could not be read in a pause of {text}")
    };
    RepoError::new(RepoErrorKind::PauseTooLong(needed.max(limit)), message)
}

/// The reads of a pause, without the pause.
struct Rehearsal<'a> {
    job: &'a Job,
    start: Instant,
    patience: Duration,
    /// The time that was spent when the patience ended.
    stopped_after: Option<Duration>,
    /// The bytes that the pause must read.
    due_bytes: u64,
    read_bytes: u64,
    buffer: Vec<u8>,
}

impl<'a> Rehearsal<'a> {
    fn begin(job: &'a Job, patience: Duration) -> Self {
        Self {
            job,
            start: Instant::now(),
            patience,
            stopped_after: None,
            due_bytes: 0,
            read_bytes: 0,
            buffer: vec![0; LARGE_PIECE_BYTES as usize],
        }
    }

    fn is_stopped(&mut self) -> bool {
        let spent = self.start.elapsed();
        if self.stopped_after.is_none() && spent >= self.patience {
            self.stopped_after = Some(spent);
        }
        self.stopped_after.is_some()
    }

    /// Returns the time that the rehearsal would have taken without its limit.
    fn whole_time(&self) -> Duration {
        let unread_bytes = self.due_bytes.saturating_sub(self.read_bytes);
        let reading = self.stopped_after.unwrap_or_default().as_micros();
        let rest = (reading * u128::from(unread_bytes)).checked_div(self.read_bytes.into()).unwrap_or(0);
        self.start.elapsed().saturating_add(Duration::from_micros(rest.try_into().unwrap_or(u64::MAX)))
    }

    /// Returns the bytes that the pause would copy to its spool.
    fn visit_file(&mut self, tree: &FrozenTree, entry: &FoundEntry<'_>, clones: &mut CloneForecast) -> io::Result<u64> {
        let version = FileVersion::of(&entry.metadata);
        let record = tree.catalog.find(version)?;
        if record.as_ref().is_some_and(|it| it.version == version) {
            return Ok(0);
        }
        let file = entry.open()?;
        if clones.take(&file, entry) {
            return Ok(0);
        }
        self.due_bytes += entry.metadata.len().min(entry.metadata.blocks().saturating_mul(512));
        if self.is_stopped() {
            return Ok(0);
        }
        let earlier = match record {
            Some(record) => tree.catalog.content(&record)?,
            None => FileContent { piece_bytes: piece_bytes(entry.metadata.len()), ..FileContent::default() },
        };
        let mut hashes = earlier.hashes.iter();
        let mut differing_bytes = 0;
        let mut buffer = std::mem::take(&mut self.buffer);
        let read = each_part(&file, &entry.metadata, &mut buffer[..earlier.piece_bytes as usize], &mut |part| {
            let hash = hashes.next();
            if let FilePart::Data(bytes) = part {
                let length = bytes.len() as u64;
                self.read_bytes += length;
                self.job.count_bytes(length);
                if !is_zero(bytes) && hash != Some(&tree.catalog.hasher.hash(bytes)) {
                    differing_bytes += length;
                }
            }
            if self.is_stopped() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(self.job.check()?) }
        });
        self.buffer = buffer;
        match read {
            Err(error) if self.stopped_after.is_none() => Err(error),
            _ => Ok(differing_bytes),
        }
    }
}

/// Foresees which files the pause clones. A trial clone of a large file would block its writers.
struct CloneForecast {
    /// The number of further clones.
    left: usize,
    /// The device of the work folder.
    device: u64,
    is_btrfs: bool,
}

impl CloneForecast {
    fn new(work: &WorkFolder, empty: &mut ScratchFile, expects_clones: bool) -> Result<Self> {
        let mut clone = work.unnamed()?;
        let mut probe = || -> io::Result<Self> {
            let file = empty.file()?;
            let can_clone = expects_clones && ioctl_ficlone(clone.file()?, file).is_ok();
            let left = if can_clone { CLONES_MAX } else { 0 };
            Ok(Self { left, device: file.metadata()?.dev(), is_btrfs: is_on_btrfs(file) })
        };
        probe().map_err(scratch_error)
    }

    /// Returns whether the pause clones this file.
    fn take(&mut self, file: &File, entry: &FoundEntry<'_>) -> bool {
        let is_cloned = self.left > 0
            && entry.metadata.len() >= CLONE_BYTES_MIN
            && (entry.metadata.dev() == self.device || (self.is_btrfs && is_on_btrfs(file)));
        self.left -= usize::from(is_cloned);
        is_cloned
    }
}

fn is_on_btrfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|disk| disk.f_type == BTRFS)
}

/// Rounds an estimate up, so that it does not look exact.
fn rounded(time: Duration) -> Duration {
    let step_ms = match time.as_millis() {
        0..100 => 1,
        100..10_000 => 100,
        _ => 1_000,
    };
    Duration::from_millis((time.as_millis() + 1).next_multiple_of(step_ms).try_into().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rehearsal_gets_more_time_only_after_a_long_pause_that_has_fitted() {
        let fitted = |ms| EarlierPause::Fitted(Duration::from_millis(ms));
        for (earlier, seconds) in [
            (fitted(0), 10),
            (fitted(90), 10),
            (fitted(6_000), 24),
            (fitted(10_000), 10),
            (EarlierPause::LackedRoom, 10),
            (EarlierPause::Overran, 5),
        ] {
            assert_eq!(earlier.patience(Duration::from_secs(10)), Duration::from_secs(seconds), "{earlier:?}");
        }
    }
}
