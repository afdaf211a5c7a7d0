//! The shared state of a node's history, and the ways by which data enters its segments.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use skep_proto::pb;

use crate::budget::DiskBudget;
use crate::live::{LiveLog, STATE_FORMAT};
use crate::ring::SampleSlot;
use crate::samples::NodeUse;
use crate::segments::{SegmentKind, SegmentWriter, SeriesName, create_dir, entries, unix_ms};

/// The file with the id of the swarm. Its time of modification is the last time at which a daemon ran.
const SWARM_FILE: &str = "swarm";

/// The options of the daemon.
#[derive(Clone, Copy, Debug)]
pub struct HistorySettings {
    /// Lines and requests are kept for so many days. With 0, nothing is stored.
    pub days: u32,
    /// The size of all files. `None`: the smaller of 2 GiB and 5% of the disk.
    pub bytes: Option<u64>,
}

/// The history of this node.
#[derive(Debug)]
pub struct NodeHistory {
    data_dir: PathBuf,
    pub(crate) root: PathBuf,
    pub(crate) days: u32,
    stopped_ms: Option<(u64, u64)>,
    /// The logs by the ids of their containers.
    pub(crate) logs: Mutex<BTreeMap<String, Arc<LiveLog>>>,
    /// Keeps sealing, expiry and purges apart. Take it before all other locks.
    pub(crate) maintenance: Mutex<()>,
    /// Lock it before `writer`.
    pub(crate) budget: Mutex<DiskBudget>,
    writer: Mutex<SegmentWriter>,
    /// The gaps that are not stored yet.
    pub(crate) gaps: Mutex<BTreeMap<(SeriesName, SegmentKind), pb::FrameHeader>>,
    /// The samples of the current minute.
    pub(crate) minutes: Mutex<BTreeMap<SeriesName, SampleSlot>>,
    pub(crate) measured: Mutex<NodeUse>,
    /// Why the last round of maintenance has failed.
    pub(crate) trouble: Mutex<Option<String>>,
    /// A scan holds one of them while it computes, so at most two use a processor.
    pub(crate) lanes: [Mutex<()>; 2],
    pub(crate) scans: AtomicUsize,
}

pub(crate) fn now_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX))
}

/// Why data was not stored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GapCause {
    Rotation,
    Damage,
    Disk,
    Requests,
}

impl GapCause {
    pub(crate) fn text(self) -> String {
        match self {
            Self::Rotation => "the task has filled all its log files within seconds",
            Self::Damage => "the log file of the task is damaged",
            Self::Disk => "the disk had no room",
            Self::Requests => "a node keeps 600 server errors and 600 other requests of a service a minute",
        }
        .to_owned()
    }
}

/// Widens a gap by another one.
pub(crate) fn widen(gap: &mut pb::FrameHeader, other: &pb::FrameHeader) {
    for cause in other.cause.split(", or ") {
        if !gap.cause.contains(cause) {
            gap.cause = if gap.cause.is_empty() { cause.to_owned() } else { format!("{}, or {cause}", gap.cause) };
        }
    }
    gap.lowest_ns = if gap.is_gap { gap.lowest_ns.min(other.lowest_ns) } else { other.lowest_ns };
    gap.highest_ns = gap.highest_ns.max(other.highest_ns);
    gap.lost = gap.lost.saturating_add(other.lost);
    gap.is_gap = true;
}

impl NodeHistory {
    /// Opens the history in a data directory. No fault of its files keeps a node from starting.
    #[must_use]
    pub fn open(data_dir: &Path, settings: HistorySettings) -> Arc<Self> {
        let root = data_dir.join("history");
        let mut logs = BTreeMap::new();
        for dir in entries(&root.join("live")) {
            match LiveLog::load(&dir, data_dir) {
                Some(log) => drop(logs.insert(dir.file_name().unwrap_or_default().display().to_string(), log.into())),
                None => drop(fs::remove_dir_all(dir)),
            }
        }
        let last_run = root.join(SWARM_FILE).metadata().and_then(|it| it.modified()).ok();
        Arc::new(Self {
            stopped_ms: last_run.map(|time| (unix_ms(time.min(SystemTime::now())), unix_ms(SystemTime::now()))),
            data_dir: data_dir.to_owned(),
            budget: DiskBudget::new(data_dir, settings).into(),
            root,
            days: settings.days,
            logs: logs.into(),
            maintenance: Mutex::default(),
            writer: Mutex::default(),
            gaps: Mutex::default(),
            minutes: Mutex::default(),
            measured: Mutex::default(),
            trouble: Mutex::default(),
            lanes: Default::default(),
            scans: AtomicUsize::new(0),
        })
    }

    /// Returns whether the node stores history. Otherwise it only searches the logs of existing tasks.
    pub fn is_on(&self) -> bool {
        self.days > 0
    }

    /// Returns the last sign of the earlier daemon and the start of this one, in Unix milliseconds.
    pub fn stopped_ms(&self) -> Option<(u64, u64)> {
        self.stopped_ms
    }

    /// Records that the daemon still runs.
    pub(crate) fn mark_running(&self) {
        drop(File::open(self.root.join(SWARM_FILE)).and_then(|file| file.set_modified(SystemTime::now())));
    }

    /// Erases the history if it is that of another swarm, whose stacks may have the same names.
    ///
    /// # Errors
    /// If the files cannot be removed or written.
    pub fn enter_swarm(&self, id: &str) -> io::Result<()> {
        let _alone = self.maintenance.lock();
        let file = self.root.join(SWARM_FILE);
        match fs::read_to_string(&file) {
            Ok(known) if known == id => return Ok(()),
            Ok(_) => {
                self.logs.lock().clear();
                self.gaps.lock().clear();
                self.minutes.lock().clear();
                entries(&self.root).filter(|path| path.is_dir()).try_for_each(fs::remove_dir_all)?;
            }
            Err(_) => create_dir(&self.root)?,
        }
        skep_common::disk::replace(&file, id.as_bytes(), 0o600, true)
    }

    /// Begins to read the log files in these folders. A known container keeps its position. Does not block.
    pub fn follow(&self, container: &str, source: pb::LineSource, folders: &[PathBuf]) {
        let relative = |dir: &PathBuf| dir.strip_prefix(&self.data_dir).unwrap_or(dir).display().to_string();
        let state = pb::FollowedLog {
            format: STATE_FORMAT,
            source: Some(pb::LineSource { stack: SeriesName::of(&source).stack, ..source }),
            run: now_ns() ^ u64::from(crc32fast::hash(container.as_bytes())),
            folders: folders.iter().map(relative).collect(),
            file: 1,
            ..Default::default()
        };
        let new = || Arc::new(LiveLog::new(self.root.join("live").join(container), &self.data_dir, state));
        self.logs.lock().entry(container.to_owned()).or_insert_with(new).add_folders(folders);
    }

    /// Returns whether the history reads the log of a container. Does not block.
    pub fn follows(&self, container: &str) -> bool {
        self.logs.lock().contains_key(container)
    }

    /// Secures the log files of a container before its removal, with a few system calls.
    pub fn hold(&self, container: &str) {
        let Some(log) = self.logs.lock().get(container).cloned() else { return };
        let state = log.state.lock();
        if let Err(error) = log.link(&state) {
            tracing::warn!(container.id = container, %error, "the last lines of a task cannot enter the history");
            self.note_gap(
                (&SeriesName::of(&log.source), SegmentKind::Lines),
                (state.last_ns, now_ns()),
                0,
                GapCause::Disk,
            );
        }
    }

    pub(crate) fn live_logs(&self) -> Vec<Arc<LiveLog>> {
        self.logs.lock().values().cloned().collect()
    }

    /// Appends a frame. Returns false if the budget has no room for it.
    pub(crate) fn store(
        &self,
        series: &SeriesName,
        kind: SegmentKind,
        header: &pb::FrameHeader,
        plain: &[u8],
    ) -> io::Result<bool> {
        let bytes_max = {
            let budget = self.budget.lock();
            if !self.is_on() || !(header.is_gap || budget.admits(series, kind)) {
                return Ok(false);
            }
            budget.segment_bytes()
        };
        let bytes = self.writer.lock().append((&series.dir(&self.root), kind), header, plain, bytes_max)?;
        self.budget.lock().add(bytes);
        Ok(true)
    }

    /// Records that data of a time was not stored. An unknown beginning is 0.
    pub(crate) fn note_gap(
        &self,
        (series, kind): (&SeriesName, SegmentKind),
        (from_ns, to_ns): (u64, u64),
        lost: u64,
        cause: GapCause,
    ) {
        let cause = cause.text();
        let gap =
            pb::FrameHeader { lowest_ns: from_ns.min(to_ns), highest_ns: to_ns, lost, cause, ..Default::default() };
        if self.is_on() {
            widen(self.gaps.lock().entry((series.clone(), kind)).or_default(), &gap);
        }
    }

    /// Stores the gaps, and syncs all new frames. A gap stays in memory while the disk is full.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.gaps.lock().retain(|(series, kind), gap| self.store(series, *kind, gap, &[]).is_err());
        let paths = std::mem::take(&mut self.writer.lock().unsynced);
        paths.iter().filter_map(|path| File::open(path).ok()).try_for_each(|file| file.sync_all())
    }
}
