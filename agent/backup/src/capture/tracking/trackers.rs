//! Keeps the trackers of a machine between its captures, and says how each one is doing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs, io, thread};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::disk::TracedFilesystem;
use super::index::TrackerUse;
use super::lapse::{FileFault, Lapse, Setback, Tracked, TrackingObstacle};
use super::need::has_outgrown_comparison;
use super::trace::DiskTrace;
use super::tracker::Tracker;
use crate::capture::CapturedFolder;
use crate::capture::scratch::WorkFolder;
use crate::job::{Job, Meter};

/// While this file exists, nothing is tracked.
const FAULT_FILE: &str = "tracking-fault";

/// A directory gets no tracker for a day after this many doubts without a snapshot that has used earlier marks.
const DOUBTS_MAX: u32 = 4;
const DOUBTS_REST: Duration = Duration::from_secs(24 * 3_600);
/// The time after which any other obstacle is tried again.
const OBSTACLE_REST: Duration = Duration::from_secs(30 * 60);

/// A tracker ends if its directory gets no snapshot for this long.
const UNUSED_MAX: Duration = Duration::from_secs(8 * 24 * 3_600);

/// The state of the tracking of one directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tracking {
    /// The comparison of its changed files is quick enough.
    Unneeded,
    /// Its snapshots read only what was written.
    Active {
        /// How often everything had to be read again.
        doubts: u32,
    },
    /// It needs tracking, but cannot have it.
    Impossible(TrackingObstacle),
    /// This machine has made a wrong copy, or its disk has lost a write.
    Ended(TrackingFault),
}

impl Tracking {
    /// Says why a directory has no tracker, unless it needs none.
    pub(in crate::capture) fn lack(&self) -> Option<String> {
        match self {
            Self::Unneeded | Self::Active { .. } => None,
            Self::Impossible(obstacle) => Some(obstacle.to_string()),
            Self::Ended(fault) => Some(fault.text.clone()),
        }
    }
}

/// The reason for which a machine tracks nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackingFault {
    /// A sentence that names a file, which may belong to another directory.
    pub text: String,
    /// The snapshots of this directory are doubtful from this time on, if it had a tracker.
    pub doubtful_since: Option<SystemTime>,
    /// Tracking begins again when this file is deleted.
    pub note: PathBuf,
}

#[derive(Default, Serialize, Deserialize)]
struct FaultNote {
    text: String,
    /// By the work folder.
    doubtful_since: BTreeMap<PathBuf, SystemTime>,
}

/// The trackers of all directories of a machine, by their work folders. All clones share them.
#[derive(Clone)]
pub struct Trackers(Arc<SharedTrackers>);

struct SharedTrackers {
    note: PathBuf,
    /// The note, if the disk has refused it.
    unsaved_note: Mutex<Option<Vec<u8>>>,
    is_eager: bool,
    traces: Mutex<Vec<Weak<DiskTrace>>>,
    slots: Mutex<BTreeMap<PathBuf, Arc<TrackerSlot>>>,
}

#[derive(Default)]
struct TrackerSlot {
    /// A check locks the tracker, and a capture takes it out.
    tracker: Mutex<Option<Tracker>>,
    /// Ends the running check.
    check: Mutex<CancellationToken>,
    history: Mutex<TrackerHistory>,
}

#[derive(Default)]
struct TrackerHistory {
    /// Present once the directory has had a tracker.
    clean_until: Option<SystemTime>,
    doubts: u32,
    doubts_in_a_row: u32,
    /// The obstacle, and the time of the next try.
    obstacle: Option<(TrackingObstacle, Instant)>,
    used_at: Option<Instant>,
}

impl Trackers {
    /// Returns trackers that begin when a directory needs them. They note a fault in `folder`.
    pub fn new(folder: PathBuf) -> Self {
        Self::create(folder, false)
    }

    /// Returns trackers for tests, which begin for each directory, and do the hourly checks each time.
    pub fn eager(folder: PathBuf) -> Self {
        Self::create(folder, true)
    }

    fn create(mut note: PathBuf, is_eager: bool) -> Self {
        note.push(FAULT_FILE);
        let (unsaved_note, traces, slots) = Default::default();
        Self(Arc::new(SharedTrackers { note, unsaved_note, is_eager, traces, slots }))
    }

    /// Returns the state of the directory with this work folder.
    pub fn status(&self, work: &Path) -> Tracking {
        if let Some(FaultNote { text, doubtful_since }) = self.fault() {
            let doubtful_since = doubtful_since.get(work).copied();
            return Tracking::Ended(TrackingFault { text, doubtful_since, note: self.0.note.clone() });
        }
        let Some(slot) = self.0.slots.lock().get(work).cloned() else { return Tracking::Unneeded };
        match &*slot.history.lock() {
            TrackerHistory { obstacle: Some((obstacle, _)), .. } => Tracking::Impossible(obstacle.clone()),
            TrackerHistory { clean_until: Some(_), doubts, .. } => Tracking::Active { doubts: *doubts },
            _ => Tracking::Unneeded,
        }
    }

    /// Checks the tracker of a directory, until the due work is done or its next capture begins.
    pub async fn check(&self, work: PathBuf) {
        let Some(slot) = self.0.slots.lock().get(&work).cloned() else { return };
        let trackers = self.clone();
        let check = move |job| {
            trackers.check_slot(&slot, &job);
            Ok(())
        };
        let _ = Job::run(&Meter::default(), check).await;
    }

    /// Ends the trackers whose work folder is gone, or that no capture has used for more than a week.
    pub fn sweep(&self) {
        let is_used = |slot: &TrackerSlot| slot.history.lock().used_at.is_none_or(|time| time.elapsed() < UNUSED_MAX);
        let unused = Vec::from_iter(self.0.slots.lock().extract_if(.., |work, slot| !(work.exists() && is_used(slot))));
        unused.iter().for_each(|(_, slot)| slot.check.lock().cancel());
    }

    fn check_slot(&self, slot: &TrackerSlot, job: &Job) {
        std::mem::replace(&mut *slot.check.lock(), job.cancellation()).cancel();
        let mut held = slot.tracker.lock();
        let Some(tracker) = &mut *held else { return };
        let result = tracker.check(job, self.0.is_eager);
        slot.history.lock().clean_until = Some(tracker.checks.clean_until);
        match result.map_err(|lapse| self.note_lapse(slot, lapse)) {
            Err(Setback::Replan) => *held = None,
            Err(Setback::Failed(error)) if job.check().is_ok() => tracing::warn!(%error, "a tracker cannot be checked"),
            _ => {}
        }
    }

    /// Notes why the work of a tracker has failed. `Replan` means that the tracker must end.
    fn note_lapse(&self, slot: &TrackerSlot, lapse: Lapse) -> Setback {
        match lapse {
            Lapse::Failed(error) => return Setback::Failed(error),
            Lapse::Fault(fault) => self.end_all(fault.to_string()),
            Lapse::Obstacle(obstacle) => {
                slot.history.lock().obstacle = Some((obstacle, Instant::now() + OBSTACLE_REST))
            }
            Lapse::Doubt(doubt) => {
                tracing::info!(%doubt, "the next snapshot of a volume reads all its files");
                let mut history = slot.history.lock();
                history.doubts += 1;
                history.doubts_in_a_row += 1;
                if history.doubts_in_a_row >= DOUBTS_MAX {
                    history.obstacle = Some((TrackingObstacle::Doubts(doubt), Instant::now() + DOUBTS_REST));
                }
            }
        }
        Setback::Replan
    }

    fn end_all(&self, text: String) {
        tracing::error!(fault = text, "this node tracks no further writes");
        let slots = std::mem::take(&mut *self.0.slots.lock());
        let mut note = FaultNote { text, ..self.fault().unwrap_or_default() };
        let clean_until = |(work, slot): (PathBuf, Arc<TrackerSlot>)| Some((work, slot.history.lock().clean_until?));
        note.doubtful_since.extend(slots.into_iter().filter_map(clean_until));
        let json = serde_json::to_vec(&note).unwrap_or_default();
        if fs::write(&self.0.note, &json).and_then(|()| fs::File::open(&self.0.note)?.sync_all()).is_err() {
            *self.0.unsaved_note.lock() = Some(json);
        }
    }

    pub(in crate::capture) fn has_fault(&self) -> bool {
        self.fault().is_some()
    }

    pub(in crate::capture) fn is_eager(&self) -> bool {
        self.0.is_eager
    }

    fn fault(&self) -> Option<FaultNote> {
        let json = self.0.unsaved_note.lock().clone().or_else(|| fs::read(&self.0.note).ok())?;
        let unreadable = |_| FaultNote { text: "the node has noted a fault".to_owned(), ..FaultNote::default() };
        Some(serde_json::from_slice(&json).unwrap_or_else(unreadable))
    }

    fn trace_of(&self, filesystem: &TracedFilesystem) -> io::Result<Arc<DiskTrace>> {
        let mut traces = self.0.traces.lock();
        traces.retain(|trace| trace.upgrade().is_some_and(|trace| trace.is_sound()));
        if let Some(trace) = traces.iter().filter_map(Weak::upgrade).find(|trace| trace.disk == filesystem.disk) {
            return Ok(trace);
        }
        DiskTrace::start(filesystem.disk.clone()).inspect(|trace| traces.push(Arc::downgrade(trace)))
    }

    /// Takes the tracker of a directory for a capture.
    pub(in crate::capture) fn lease(&self, root: &CapturedFolder, work: &WorkFolder) -> TrackerLease {
        let slot = self.0.slots.lock().entry(work.path.clone()).or_default().clone();
        let check = slot.check.lock();
        check.cancel();
        let mut tracker = slot.tracker.lock().take();
        drop(check);
        let taken_at = *slot.history.lock().used_at.insert(Instant::now());
        if let Some(tracker) = &mut tracker {
            tracker.root = root.clone();
        }
        TrackerLease { trackers: self.clone(), slot, is_inherited: tracker.is_some(), tracker, taken_at }
    }
}

impl fmt::Debug for Trackers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trackers").finish_non_exhaustive()
    }
}

/// The right of a capture to the tracker of one directory. The tracker returns when this is dropped.
pub(in crate::capture) struct TrackerLease {
    trackers: Trackers,
    slot: Arc<TrackerSlot>,
    tracker: Option<Tracker>,
    /// Whether the tracker is from an earlier capture.
    is_inherited: bool,
    /// An obstacle lasts for the whole capture, however long that takes.
    taken_at: Instant,
}

impl TrackerLease {
    pub(in crate::capture) fn is_tracked(&self) -> bool {
        self.tracker.is_some()
    }

    fn may_start(&self) -> bool {
        let is_resting = self.slot.history.lock().obstacle.as_ref().is_some_and(|(_, until)| self.taken_at < *until);
        !self.is_tracked() && !is_resting && self.trackers.fault().is_none()
    }

    /// Returns whether the directory needs a tracker that it lacks, and may try to start one.
    pub(in crate::capture) fn should_start(
        &self,
        root: &CapturedFolder,
        work: &WorkFolder,
        consumer: TrackerUse,
    ) -> bool {
        let had_one = self.slot.history.lock().clean_until.is_some();
        self.may_start() && (had_one || self.trackers.0.is_eager || has_outgrown_comparison(root, work, consumer))
    }

    /// Starts a tracker, unless there is one or an obstacle.
    pub(in crate::capture) fn start(
        &mut self,
        root: &CapturedFolder,
        work: &WorkFolder,
        consumer: TrackerUse,
    ) -> Result<(), Setback> {
        if self.may_start() {
            let started = Tracker::start(root, work, consumer, |filesystem| self.trackers.trace_of(filesystem));
            let tracker = self.tracker.insert(started.map_err(|lapse| self.trackers.note_lapse(&self.slot, lapse))?);
            let mut history = self.slot.history.lock();
            history.clean_until.get_or_insert(tracker.checks.clean_until);
            history.obstacle = None;
            tracing::info!(path = ?root.path, "the writes to a volume are tracked from now on");
        }
        Ok(())
    }

    /// Does a step with the tracker. A lapse ends the tracker, and so does a fault in any other one.
    pub(in crate::capture) fn step<T>(&mut self, step: impl FnOnce(&mut Tracker) -> Tracked<T>) -> Result<T, Setback> {
        let result = step(self.tracker.as_mut().ok_or(Setback::Replan)?);
        let mut result = result.map_err(|lapse| self.trackers.note_lapse(&self.slot, lapse));
        if result.is_ok() && self.trackers.fault().is_some() {
            result = Err(Setback::Replan);
        }
        if matches!(result, Err(Setback::Replan)) {
            self.discard();
        }
        result
    }

    /// Ends the tracker, so that the next one reads everything.
    pub(in crate::capture) fn discard(&mut self) {
        (self.tracker, self.is_inherited) = (None, false);
    }

    /// Ends all tracking on the machine, because the tracker has missed a write to this file.
    pub(in crate::capture) fn note_mismatch(&self, path: PathBuf) {
        self.trackers.note_lapse(&self.slot, FileFault::Mismatch(path).into());
    }

    /// Notes that the capture has stored its moment.
    pub(in crate::capture) fn note_success(&self) {
        if self.is_inherited {
            self.slot.history.lock().doubts_in_a_row = 0;
        }
    }
}

impl Drop for TrackerLease {
    fn drop(&mut self) {
        if !thread::panicking() {
            *self.slot.tracker.lock() = self.tracker.take();
        }
    }
}
