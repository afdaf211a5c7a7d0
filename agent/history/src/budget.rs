//! Keeps the history within its days and bytes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use skep_proto::model::history::{DAY_MS, MS_NS};
use skep_proto::pb;

use crate::frame;
use crate::node::{HistorySettings, NodeHistory, now_ns};
use crate::ring::{RING_DAYS, RING_FILE};
use crate::segments::{SegmentKind, SeriesName, entries, unix_ms};

const DEFAULT_BYTES_MAX: u64 = 2 << 30;
const SEGMENT_BYTES_MAX: u64 = 8 << 20;

/// The diary has this size beside the budget.
const DIARY_BYTES_MAX: u64 = 32 << 20;

/// The budget has room for at least so many segments.
const SEGMENTS_MIN: u64 = 64;

/// Further server errors of a service in a minute are only counted, and so are further other requests.
const REQUESTS_PER_MINUTE: usize = 600;

const HOUR: Duration = Duration::from_secs(3600);
const MINUTE: Duration = Duration::from_secs(60);

/// The time of this file is the newest time that its service has lost for the lack of room.
pub(crate) const EVICTED_FILE: &str = "evicted";

/// The room that is left. It counts time since the start of the daemon, because the clock can be wrong.
#[derive(Debug)]
pub(crate) struct DiskBudget {
    usage: pb::HistoryUsage,
    /// Whether less than a tenth of the disk is free.
    pub is_disk_low: bool,
    measured: Option<Instant>,
    pub hour_begun: Instant,
    minute_begun: Instant,
    requests: BTreeMap<(SeriesName, bool), usize>,
}

/// Returns the size of a filesystem and its available bytes, without the reserve for root.
fn disk_space(path: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(path).ok()?;
    let total = disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail;
    Some((total.saturating_mul(disk.f_frsize), disk.f_bavail.saturating_mul(disk.f_frsize)))
}

impl DiskBudget {
    pub(crate) fn new(data_dir: &Path, settings: HistorySettings) -> Self {
        let share = disk_space(data_dir).map(|(total, _)| total / 20).filter(|share| *share > 0);
        let bytes_max = settings.bytes.unwrap_or(DEFAULT_BYTES_MAX.min(share.unwrap_or(u64::MAX)));
        Self {
            usage: pb::HistoryUsage { bytes_max, days: settings.days, ..Default::default() },
            is_disk_low: false,
            measured: None,
            hour_begun: Instant::now(),
            minute_begun: Instant::now(),
            requests: BTreeMap::new(),
        }
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        SEGMENT_BYTES_MAX.min(self.usage.bytes_max / SEGMENTS_MIN)
    }

    /// Returns whether a series may add a frame. The diary and the last lines always may: they tell of the full disk.
    pub(crate) fn admits(&self, series: &SeriesName, kind: SegmentKind) -> bool {
        series.service.is_empty() || kind == SegmentKind::LastLines || !self.is_disk_low
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.usage.bytes += bytes;
    }

    /// Returns whether a service may still store such a request in this minute.
    pub(crate) fn take_request(&mut self, series: &SeriesName, is_server_error: bool) -> bool {
        if self.minute_begun.elapsed() >= MINUTE {
            self.minute_begun = Instant::now();
            self.requests.clear();
        }
        let taken = self.requests.entry((series.clone(), is_server_error)).or_default();
        *taken += 1;
        *taken <= REQUESTS_PER_MINUTE
    }

    /// Lets the next round measure the files.
    pub(crate) fn forget_sizes(&mut self) {
        self.measured = None;
    }
}

/// A segment or a ring.
#[derive(Clone, Debug, Default)]
struct StoredFile {
    path: PathBuf,
    /// The files of a group share a size: the last lines of a service, its other files, or one kind in the diary.
    group: usize,
    /// Within a group, the lowest rank is removed first: the oldest segment, and the ring last.
    kind: Option<SegmentKind>,
    rank: u64,
    bytes: u64,
    highest_ms: u64,
    expires_ms: u64,
}

/// Returns the time before which files expire now. It advances by at most a day of data with each call, so a
/// wrong clock takes hours to erase the history.
fn expiry_limit(files: &[StoredFile], now_ms: u64) -> u64 {
    files.iter().map(|file| file.expires_ms + DAY_MS).min().map_or(0, |limit| limit.min(now_ms))
}

/// Removes files from the list until it fits, and returns them. The largest group always loses the next one.
fn excess(files: &mut Vec<StoredFile>, bytes_max: u64) -> Vec<StoredFile> {
    let mut sizes = BTreeMap::<usize, u64>::new();
    files.iter().for_each(|file| *sizes.entry(file.group).or_default() += file.bytes);
    files.sort_by_key(|file| file.rank);
    let mut removed = Vec::new();
    while sizes.values().sum::<u64>() > bytes_max
        && let Some((group, size)) = sizes.iter_mut().max_by_key(|(_, size)| **size)
        && let Some(place) = files.iter().position(|file| file.group == *group)
    {
        *size -= files[place].bytes;
        removed.push(files.remove(place));
    }
    removed
}

/// Estimates what a group adds in a day from its segments, the oldest first. A burst counts as an hour.
fn daily_bytes(segments: &[StoredFile], now_ms: u64) -> u64 {
    let later: u64 = segments[1..].iter().map(|file| file.bytes).sum();
    let (bytes, since_ms) =
        if later == 0 { (segments[0].bytes, lowest_ms(&segments[0])) } else { (later, segments[0].highest_ms) };
    bytes.saturating_mul(DAY_MS / 1_000) / (now_ms.saturating_sub(since_ms).max(DAY_MS / 24) / 1_000)
}

/// Returns the lowest time in the first frames of a segment.
fn lowest_ms(file: &StoredFile) -> u64 {
    let mut lowest = file.highest_ms;
    let note =
        |header: pb::FrameHeader, _| lowest = lowest.min(if header.is_gap { lowest } else { header.lowest_ns / MS_NS });
    drop(File::open(&file.path).and_then(|opened| frame::scan(&opened, note)));
    lowest
}

impl NodeHistory {
    /// Returns the size of the history. Does not block.
    pub fn usage(&self) -> pb::HistoryUsage {
        self.budget.lock().usage.clone()
    }

    /// Looks at the disk, and removes files if it is time for that. Returns whether a new hour has begun.
    pub(crate) fn keep_bounds(&self) -> bool {
        let is_disk_low = disk_space(&self.root).is_some_and(|(total, available)| available < total / 10);
        let mut budget = self.budget.lock();
        budget.is_disk_low = is_disk_low;
        let is_new_hour = budget.hour_begun.elapsed() >= HOUR;
        if is_new_hour {
            budget.hour_begun = Instant::now();
        }
        let pb::HistoryUsage { bytes, bytes_max, .. } = budget.usage;
        if is_new_hour || bytes > bytes_max || budget.measured.is_none_or(|at| at.elapsed() >= MINUTE) {
            budget.measured = Some(Instant::now());
            drop(budget);
            self.mark_running();
            self.sweep(bytes_max, is_new_hour);
        }
        is_new_hour
    }

    fn sweep(&self, bytes_max: u64, expires: bool) {
        let all = SeriesName::stored(&self.root);
        let dirs: Vec<PathBuf> = all.iter().map(|series| series.dir(&self.root)).collect();
        let mut files: Vec<_> = dirs.iter().enumerate().flat_map(|(group, dir)| self.files_in(dir, group)).collect();
        let mut own = self.files_in(&SeriesName::default().dir(&self.root), 0);
        if expires {
            let limit = expiry_limit(&[&files[..], &own].concat(), now_ns() / MS_NS);
            for list in [&mut files, &mut own] {
                list.retain(|file| file.expires_ms >= limit || fs::remove_file(&file.path).is_err());
            }
            // This fails for each folder that still has a file.
            dirs.iter().for_each(|dir| drop(fs::remove_dir(dir)));
        }
        for file in excess(&mut files, bytes_max).into_iter().chain(excess(&mut own, DIARY_BYTES_MAX)) {
            let mark = file.path.with_file_name(EVICTED_FILE);
            let known = mark.metadata().and_then(|it| it.modified()).map_or(0, unix_ms);
            let time = UNIX_EPOCH + Duration::from_millis(file.highest_ms.max(known));
            drop(fs::remove_file(&file.path).and_then(|()| File::create(mark)?.set_modified(time)));
        }
        let oldest =
            files.iter().filter(|file| file.rank != u64::MAX).min_by_key(|file| file.highest_ms).map(lowest_ms);
        let usage = &mut self.budget.lock().usage;
        usage.bytes = files.iter().map(|file| file.bytes).sum();
        usage.oldest = oldest.unwrap_or(0);
        usage.daily_bytes.clear();
        files.retain(|file| file.rank != u64::MAX);
        files.sort_by_key(|file| (file.group, file.kind, file.rank));
        for group in files.chunk_by(|a, b| (a.group, a.kind) == (b.group, b.kind)) {
            *usage.daily_bytes.entry(all[group[0].group / 2].service.clone()).or_default() +=
                daily_bytes(group, now_ns() / MS_NS);
        }
    }

    fn files_in(&self, dir: &Path, group: usize) -> Vec<StoredFile> {
        let stored = |path: PathBuf| {
            let metadata = path.metadata().ok()?;
            let highest_ms = unix_ms(metadata.modified().ok()?);
            let kind = SegmentKind::ALL.into_iter().find(|kind| kind.number_of(&path).is_some());
            let days = match kind {
                _ if !self.is_on() => 0,
                Some(SegmentKind::Lines | SegmentKind::LastLines | SegmentKind::Requests) => self.days,
                None if !path.ends_with(RING_FILE) => self.days,
                _ => self.days.max(RING_DAYS),
            };
            Some(StoredFile {
                path,
                group: 2 * group + usize::from(matches!(kind, Some(SegmentKind::Failures | SegmentKind::LastLines))),
                kind,
                rank: if kind.is_some() { highest_ms } else { u64::MAX },
                bytes: metadata.blocks() * 512,
                highest_ms,
                expires_ms: highest_ms + u64::from(days) * DAY_MS,
            })
        };
        entries(dir).filter_map(stored).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_service_loses_its_oldest_segment_first() {
        let file = |(group, rank, bytes)| StoredFile { group, rank, bytes, ..Default::default() };
        let all = [(0, 1, 10), (1, u64::MAX, 5), (1, 3, 40), (1, 2, 40)].map(file);
        for (bytes_max, ranks) in [(95, &[][..]), (94, &[2]), (20, &[2, 3]), (14, &[2, 3, 1])] {
            let removed = excess(&mut all.to_vec(), bytes_max);
            assert_eq!(Vec::from_iter(removed.iter().map(|file| file.rank)), ranks, "{bytes_max}");
        }
    }

    #[test]
    fn daily_bytes_follow_from_the_segments_after_the_oldest() {
        let all = [0, 1, 2].map(|half_days| StoredFile {
            highest_ms: half_days * DAY_MS / 2,
            bytes: 50,
            ..Default::default()
        });
        assert_eq!(
            [daily_bytes(&all, DAY_MS), daily_bytes(&all, 2 * DAY_MS), daily_bytes(&all[..1], DAY_MS / 4)],
            [100, 50, 200]
        );
    }

    #[test]
    fn wrong_clock_expires_one_day_at_a_time() {
        let files = [20, 21, 30].map(|day| StoredFile { expires_ms: day * DAY_MS, ..Default::default() });
        for (today, limit) in [(19, 19), (21, 21), (9_000, 21)] {
            assert_eq!(expiry_limit(&files, today * DAY_MS), limit * DAY_MS);
        }
    }
}
