//! Checks a tracker: reads pieces that it takes for unchanged, and compares them with the index.
//!
//! The check runs beside the programs, so a piece can also differ because of a write that is on its way. It is a
//! mismatch only if later passes find no reason for it. A capture ends the check, and the next one continues.

use std::mem::{replace, take};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use roaring::RoaringTreemap;
use rustix::fs::OFlags;

use super::lapse::{FileFault, Tracked};
use super::pass::TrackerPass;
use super::pieces::{PieceSink, batch_length, read_pieces};
use super::tracker::Tracker;
use crate::capture::direct::bypass_cache;
use crate::format::{ContentId, TreeNodeKind, is_zero};
use crate::job::Job;

/// The slices read all pieces in this time, which leaves a margin to a day.
const SWEEP_TIME: Duration = Duration::from_secs(22 * 3_600);

/// This often, all names are listed and the changed files are read. It is a little less than an hour, so that an
/// hourly schedule does not miss it.
const REREAD_PERIOD: Duration = Duration::from_secs(55 * 60);
/// If the changed files need the disk for longer than this, only the slices check them.
const REREAD_TIME_MAX: Duration = Duration::from_secs(6 * 60);

/// After each batch, the check rests this many times as long, so that the programs keep most of their disk.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_millis(500);

/// The waits before the passes that must explain a differing piece.
const CONFIRMATIONS: [Duration; 4] =
    [Duration::ZERO, Duration::from_millis(50), Duration::from_millis(500), Duration::from_secs(3)];

/// An inode, and the number of a piece in it.
type PiecePlace = (u64, u64);

/// The progress of the checks of one tracker.
pub(super) struct CheckPlan {
    /// The files that have changed since the last reread.
    pub(super) changed: RoaringTreemap,
    /// The files that the running reread has not finished, and the next piece of the first.
    reread: RoaringTreemap,
    reread_piece: u64,
    reread_at: Instant,
    /// The next piece for the slices, and the bytes that they are behind.
    slice_place: PiecePlace,
    slice_debt: u64,
    sliced_at: Instant,
    /// The bytes that all checks have read, and the time for that.
    speed: (u64, Duration),
    sweep_start: SystemTime,
    /// A whole sweep has found no mismatch in the snapshots before this time.
    pub(super) clean_until: SystemTime,
}

impl CheckPlan {
    pub(super) fn new() -> Self {
        Self {
            changed: RoaringTreemap::new(),
            reread: RoaringTreemap::new(),
            reread_piece: 0,
            reread_at: Instant::now(),
            slice_place: (0, 0),
            slice_debt: 0,
            sliced_at: Instant::now(),
            speed: (0, Duration::ZERO),
            sweep_start: SystemTime::now(),
            clean_until: SystemTime::now(),
        }
    }
}

/// Returns the bytes that the slices of a volume must read for some time. Each check reads something.
pub(in crate::capture) fn slice_bytes(volume_bytes: u64, time: Duration) -> u64 {
    let share = u128::from(volume_bytes) * time.min(SWEEP_TIME).as_millis() / SWEEP_TIME.as_millis();
    u64::try_from(share).unwrap_or(u64::MAX).max(1)
}

fn can_reread(bytes: u64, (read_bytes, read_time): (u64, Duration)) -> bool {
    u128::from(bytes) * read_time.as_micros() <= u128::from(read_bytes) * REREAD_TIME_MAX.as_micros()
}

impl Tracker {
    /// Does the checks that are due, or also the hourly ones.
    pub(super) fn check(&mut self, job: &Job, is_thorough: bool) -> Tracked<()> {
        let check = || job.check();
        let mut pass = TrackerPass::new(self, &check)?;
        pass.check_slice()?;
        let plan = &pass.tracker.checks;
        if plan.reread.is_empty() && (is_thorough || plan.reread_at.elapsed() >= REREAD_PERIOD) {
            pass.plan_reread()?;
        }
        while let Some(inode) = pass.tracker.checks.reread.min() {
            let (_, next) = pass.compare((inode, pass.tracker.checks.reread_piece), u64::MAX)?;
            pass.tracker.checks.reread_piece = next.unwrap_or(0);
            if next.is_none() {
                pass.tracker.checks.reread.remove(inode);
            }
        }
        Ok(())
    }
}

impl TrackerPass<'_> {
    fn check_slice(&mut self) -> Tracked<()> {
        let Tracker { checks: plan, index, .. } = &mut *self.tracker;
        let time = replace(&mut plan.sliced_at, Instant::now()).elapsed();
        plan.slice_debt = index.bytes.min(plan.slice_debt + slice_bytes(index.bytes, time));
        let mut has_wrapped = false;
        while let CheckPlan { slice_place: (from, number), slice_debt: debt @ 1.., .. } = self.tracker.checks {
            let Some(inode) = self.tracker.index.next_inode(from)? else {
                let plan = &mut self.tracker.checks;
                plan.clean_until = replace(&mut plan.sweep_start, SystemTime::now());
                plan.slice_place = (0, 0);
                if replace(&mut has_wrapped, true) {
                    break;
                }
                continue;
            };
            let (bytes, next) = self.compare((inode, if inode == from { number } else { 0 }), debt)?;
            self.tracker.checks.slice_place = next.map_or((inode + 1, 0), |number| (inode, number));
            self.tracker.checks.slice_debt = debt.saturating_sub(bytes);
        }
        Ok(())
    }

    /// Lists all directories, which also finds the files whose events were missed. Then chooses the files to read.
    fn plan_reread(&mut self) -> Tracked<()> {
        self.tracker.checks.reread_at = Instant::now();
        self.tracker.backlog.folders.extend(self.tracker.index.trees()?.into_iter().map(|(folder, _)| folder));
        self.examine_all()?;
        let Tracker { checks: plan, index, .. } = &mut *self.tracker;
        let changed = take(&mut plan.changed);
        let size = |inode| Ok(index.record(inode)?.map_or(0, |record| record.node.size));
        if can_reread(changed.iter().map(size).sum::<Tracked<u64>>()?, plan.speed) {
            plan.reread = changed;
        }
        Ok(())
    }

    /// Runs a pass that only notes the stale pieces.
    fn examine_all(&mut self) -> Tracked<()> {
        self.tracker.find_open_files()?;
        self.run(&mut PieceSink::Later)?;
        self.tracker.confirm()
    }

    /// Compares one batch of pieces, of about `bytes_max` at most. Returns their size, and the next piece of the file.
    fn compare(&mut self, (inode, first): PiecePlace, bytes_max: u64) -> Tracked<(u64, Option<u64>)> {
        let Some(record) = self.tracker.index.record(inode)? else { return Ok((0, None)) };
        let count = bytes_max.div_ceil(record.piece_bytes.into()).min(batch_length(&record) as u64);
        let end = record.piece_count().min(first + count);
        let mut suspects = self.differing(inode, (first..end).collect())?;
        for wait in CONFIRMATIONS {
            if suspects.is_empty() {
                break;
            }
            thread::sleep(wait);
            self.tracker.backlog.inodes.insert(inode);
            self.examine_all()?;
            // Only a piece that has differed before the pass, and still does, is without a reason.
            suspects = self.differing(inode, suspects)?;
        }
        if !suspects.is_empty() {
            return Err(FileFault::Mismatch(self.tracker.path_of(inode)).into());
        }
        Ok((record.bytes_of(first.min(end)..end).count() as u64, (end < record.piece_count()).then_some(end)))
    }

    /// Returns those of some pieces that are not stale, and differ from the index.
    fn differing(&mut self, inode: u64, mut numbers: Vec<u64>) -> Tracked<Vec<u64>> {
        let start = Instant::now();
        let Some((file, record)) = self.open(inode, Some(TreeNodeKind::File), OFlags::NOATIME)? else {
            return Ok(Vec::new());
        };
        let tracker = &mut *self.tracker;
        let stale = tracker.stale.get(&inode);
        numbers.retain(|number| *number < record.piece_count() && stale.is_none_or(|it| !it.contains(*number)));
        bypass_cache(&file);
        // A bad block must not stop the check of all others, nor the snapshots, which may have its content.
        let runs = read_pieces(&file, &record, &numbers)
            .inspect_err(|error| tracing::warn!(%error, path = ?tracker.path_of(inode), "a file cannot be read"))
            .unwrap_or_default();
        let pieces = runs.iter().flat_map(|(_, bytes)| bytes.chunks(record.piece_bytes as usize));
        let mut differing = Vec::new();
        for (number, piece) in numbers.into_iter().zip(pieces) {
            if !tracker.index.piece(inode, number)?.map_or_else(|| is_zero(piece), |id| id == ContentId::of(piece)) {
                differing.push(number);
            }
            tracker.checks.speed.0 += piece.len() as u64;
        }
        tracker.checks.speed.1 += start.elapsed();
        thread::sleep(REST_MAX.min(start.elapsed() * REST_FACTOR));
        Ok(differing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_cover_a_volume_within_a_day_on_any_schedule() {
        for (bytes, minutes) in [(4 << 30, 5), (100 << 30, 1), (1 << 20, 5), (4 << 30, 60), (4 << 30, 24 * 60)] {
            let daily = slice_bytes(bytes, Duration::from_secs(minutes * 60)) * (24 * 60 / minutes);
            assert!((bytes..bytes + bytes / 8).contains(&daily), "{bytes} {minutes}");
        }
    }

    #[test]
    fn changed_files_are_read_again_only_if_a_tenth_of_an_hour_suffices() {
        let speed = (100_000_000, Duration::from_secs(1));
        assert!(can_reread(36_000_000_000, speed) && !can_reread(37_000_000_000, speed));
    }
}
