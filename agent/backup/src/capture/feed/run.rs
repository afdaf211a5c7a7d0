//! The order of a round, and the end of a session.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs, thread};

use parking_lot::Mutex;

use super::audit::Audit;
use super::compare::{ComparedVolume, compare};
use super::mirror::Mirror;
use super::outbox::{Outbox, StandbyLink};
use crate::capture::attempt::OVERRUN_REST;
use crate::capture::pause::{PauseLimit, Pauser};
use crate::capture::precopy::Cutoff;
use crate::capture::scratch::WorkFolder;
use crate::capture::tracking::{Setback, TrackerLease, TrackerUse};
use crate::capture::{CapturedFolder, Pause, Trackers};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::random;
use crate::job::{Job, Meter};
use crate::standby::StandbyMoment;
use crate::standby::wire::TOP;

/// The limits of the pauses that a round tries, in milliseconds. Each follows a pass, and is tried only if that pass
/// would have fitted twice. The last ones serve a slow disk.
const LIMITS_MS: [u64; 8] = [100, 100, 100, 100, 200, 200, 500, 1_000];

/// A comparison that takes longer than this, and does not get much quicker, fits into no pause.
const HOPELESS_TIME: Duration = Duration::from_secs(2);

/// Rounds without a moment add the same blocks to their batch again and again. The session ends when the batch is larger
/// than this, and than twice the volumes.
const BATCH_BYTES_MAX: u64 = 256 << 20;

/// A volume of a standby.
#[derive(Clone, Debug)]
pub struct FeedVolume {
    /// The name of its copy.
    pub name: String,
    /// The id that the standby stores for its data.
    pub data_id: u64,
}

/// The input of one round.
pub struct FeedRound {
    /// The directory or the file of each volume.
    pub roots: Vec<CapturedFolder>,
    /// Stops their writers.
    pub pause: Arc<dyn Pause>,
    /// For [`StandbyMoment::counter`].
    pub counter: u64,
    /// Fails if the roots no longer have the data of the volumes. It runs after the pause, and may block.
    pub confirm: Box<dyn Fn() -> Result<()> + Send>,
}

/// Keeps a standby up to date.
pub struct StandbyFeed(Arc<Mutex<FeedState>>);

struct FeedState {
    volumes: Vec<FeedVolume>,
    link: Arc<dyn StandbyLink>,
    trackers: Option<Trackers>,
    /// A folder for this feed alone.
    folder: PathBuf,
    works: Vec<WorkFolder>,
    session: Option<FeedSession>,
    /// Whether the standby may have wrong bytes, and does not know it yet.
    is_doubtful: bool,
}

struct FeedSession {
    mirror: Mirror,
    audit: Audit,
    /// For each volume, whether a tracker serves it.
    is_tracked: Vec<bool>,
    /// The start of the last pause, which has ended all running `write` calls.
    paused_at: Option<Cutoff>,
    has_outgrown_comparison: bool,
}

impl StandbyFeed {
    /// Returns a feed whose first round begins a session. Its temporary files go to a new folder in `work`.
    pub fn new(
        volumes: Vec<FeedVolume>,
        link: Arc<dyn StandbyLink>,
        trackers: Option<Trackers>,
        work: PathBuf,
    ) -> Self {
        let mut folder = work;
        folder.push(hex::encode(random::<8>()));
        let state = FeedState { volumes, link, trackers, folder, works: Vec::new(), session: None, is_doubtful: false };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Gives the standby the present files. Returns the longest pause.
    ///
    /// # Errors
    /// If a file or the standby fails, or if the changes fit into no pause. The standby keeps its last moment.
    pub async fn round(&self, round: FeedRound, meter: &Meter) -> Result<Duration> {
        let state = Arc::clone(&self.0);
        Job::run(meter, move |job| state.lock().round(&round, &job)).await
    }
}

impl FeedState {
    fn round(&mut self, round: &FeedRound, job: &Job) -> Result<Duration> {
        for position in self.works.len()..self.volumes.len() {
            self.works.push(WorkFolder::open(self.folder.join(position.to_string()))?);
        }
        let mut pauser = Pauser { pause: &*round.pause, job, longest: Duration::ZERO, has_overrun: false };
        // Each new session follows the start or the end of a tracker, and a lease starts only a few.
        loop {
            let lease = |(root, work): (&CapturedFolder, _)| {
                Some(self.trackers.as_ref().filter(|_| root.path.is_dir())?.lease(root, work))
            };
            let mut leases = Vec::from_iter(round.roots.iter().zip(&self.works).map(lease));
            let mut session = match self.session.take() {
                Some(session) => session,
                None => self.begin(&round.roots, &mut leases, job)?,
            };
            session.mirror.outbox.job = job.clone();
            let result = Round { feed: self, session: &mut session, input: round, leases }.run(&mut pauser);
            let is_broken = session.mirror.is_broken.get() || session.mirror.outbox.has_failed;
            let is_bloated =
                session.mirror.outbox.batch_bytes > session.mirror.bytes.saturating_mul(2).max(BATCH_BYTES_MAX);
            if is_broken || is_bloated || matches!(result, Err(Setback::Replan)) {
                let has_fault = self.trackers.as_ref().is_some_and(Trackers::has_fault);
                self.is_doubtful |= has_fault && session.is_tracked.contains(&true);
            } else {
                self.session = Some(session);
            }
            match result {
                Ok(()) => return Ok(pauser.longest),
                Err(Setback::Failed(error)) => return Err(error),
                Err(Setback::Replan) => {}
            }
        }
    }

    fn begin(
        &mut self,
        roots: &[CapturedFolder],
        leases: &mut [Option<TrackerLease>],
        job: &Job,
    ) -> Result<FeedSession> {
        let outbox = Outbox::begin(Arc::clone(&self.link), job.clone(), self.is_doubtful)?;
        self.is_doubtful = false;
        let mirror = Mirror::load(&self.works[0], outbox)?;
        leases.iter_mut().flatten().for_each(TrackerLease::discard);
        let mut all = leases.iter().zip(roots).zip(&self.works);
        if all.any(|((lease, root), work)| {
            lease.as_ref().is_some_and(|it| it.should_start(root, work, TrackerUse::Standby))
        }) {
            self.start_trackers(roots, leases)?;
        }
        let is_tracked = leases.iter().map(|it| it.as_ref().is_some_and(TrackerLease::is_tracked)).collect();
        Ok(FeedSession { mirror, audit: Audit::new(), is_tracked, paused_at: None, has_outgrown_comparison: false })
    }

    /// The volumes share the pause, so one that is compared would lengthen it for all.
    fn start_trackers(&self, roots: &[CapturedFolder], leases: &mut [Option<TrackerLease>]) -> Result<()> {
        for ((lease, root), work) in leases.iter_mut().zip(roots).zip(&self.works) {
            if let Some(Err(Setback::Failed(error))) =
                lease.as_mut().map(|it| it.start(root, work, TrackerUse::Standby))
            {
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Drop for FeedState {
    fn drop(&mut self) {
        // The next start of the daemon removes what stays.
        drop(fs::remove_dir_all(&self.folder));
        self.trackers.iter().for_each(Trackers::sweep);
    }
}

struct Round<'a> {
    feed: &'a mut FeedState,
    session: &'a mut FeedSession,
    input: &'a FeedRound,
    leases: Vec<Option<TrackerLease>>,
}

/// Returns the lease of a volume, if it has a tracker.
fn tracking(lease: &mut Option<TrackerLease>) -> Option<&mut TrackerLease> {
    lease.as_mut().filter(|it| it.is_tracked())
}

impl Round<'_> {
    fn run(mut self, pauser: &mut Pauser<'_>) -> Result<(), Setback> {
        self.check_trackers()?;
        self.audit()?;
        let time = self.fix_moment(pauser)?;
        self.leases.iter_mut().filter_map(tracking).try_for_each(|lease| lease.step(|tracker| tracker.end_batch()))?;
        (self.input.confirm)()?;
        let data_ids = BTreeMap::from_iter(self.feed.volumes.iter().map(|it| (it.name.clone(), it.data_id)));
        self.session.mirror.commit(|bytes| StandbyMoment { time, counter: self.input.counter, data_ids, bytes })?;
        self.leases.iter().flatten().for_each(TrackerLease::note_success);
        let Some((volume, path)) = self.session.mirror.missed_write()? else { return Ok(()) };
        let path =
            self.input.roots[volume].path.join(String::from_utf8_lossy(&path).split_once('/').unwrap_or_default().1);
        tracing::error!(?path, "a standby lacks a write, so all its files are compared");
        tracking(&mut self.leases[volume]).into_iter().for_each(|lease| lease.note_mismatch(path.clone()));
        self.feed.is_doubtful = true;
        Err(Setback::Replan)
    }

    /// Starts the trackers that the volumes have come to need. A session ends with the start or the end of a tracker.
    fn check_trackers(&mut self) -> Result<(), Setback> {
        if self.session.has_outgrown_comparison {
            self.feed.start_trackers(&self.input.roots, &mut self.leases)?;
        }
        let is_tracked = self.leases.iter().map(|it| it.as_ref().is_some_and(TrackerLease::is_tracked));
        if is_tracked.eq(self.session.is_tracked.iter().copied()) { Ok(()) } else { Err(Setback::Replan) }
    }

    fn audit(&mut self) -> Result<(), Setback> {
        let FeedSession { mirror, audit, .. } = self.session;
        if mirror.has_changes()? || !mirror.created.is_empty() {
            return Ok(());
        }
        let is_whole = self.feed.trackers.as_ref().is_some_and(Trackers::is_eager);
        for key in audit.run(mirror, &self.input.roots, is_whole)? {
            tracking(&mut self.leases[key.volume])
                .into_iter()
                .try_for_each(|it| it.step(|tracker| tracker.list_again(key.inode)))?;
        }
        Ok(())
    }

    /// Repeats the passes until one of them fits into a pause, or finds no change. Returns the time of the moment.
    fn fix_moment(&mut self, pauser: &mut Pauser<'_>) -> Result<SystemTime, Setback> {
        let mut needed = Duration::ZERO;
        let mut earlier = Duration::MAX;
        for limit in LIMITS_MS.map(|ms| self.input.pause.limit().min(Duration::from_millis(ms))) {
            let start = SystemTime::now();
            let is_settled;
            (needed, is_settled) = self.catch_up(pauser.job)?;
            if is_settled && !self.session.mirror.has_changes()? {
                return Ok(start);
            }
            self.check_trackers()?;
            // Further passes would only read the same files again.
            if needed > HOPELESS_TIME
                && needed > std::mem::replace(&mut earlier, needed) / 2
                && self.session.has_outgrown_comparison
            {
                break;
            }
            if needed > limit / 2 {
                continue;
            }
            let (mut time, cutoff) = (start, Cutoff::before_pause());
            self.session.mirror.outbox.pause = Some(limit);
            let paused = pauser.during(limit, |limit| {
                time = SystemTime::now();
                self.record(limit)
            });
            self.session.mirror.outbox.pause = None;
            match paused {
                Ok(()) => {
                    self.session.paused_at = Some(cutoff);
                    return Ok(time);
                }
                Err(Setback::Failed(error)) if matches!(error.kind(), RepoErrorKind::PauseTooLong(_)) => {
                    needed = limit;
                    thread::sleep(OVERRUN_REST);
                }
                Err(setback) => return Err(setback),
            }
        }
        let mut text = format!("the changes would need a pause of {} ms", needed.as_millis());
        if let Some(lack) = self.lack_of_tracking() {
            text += &format!(", and the node cannot track the writes, because {lack}");
        }
        Err(RepoError::new(RepoErrorKind::PauseTooLong(needed), text).into())
    }

    fn lack_of_tracking(&self) -> Option<String> {
        let trackers = self.feed.trackers.as_ref()?;
        self.feed.works.iter().find_map(|work| trackers.status(&work.path).lack())
    }

    /// Runs a pass beside the programs. Returns about how long it would have paused them, and whether the trackers
    /// have no names left to look at.
    fn catch_up(&mut self, job: &Job) -> Result<(Duration, bool), Setback> {
        let (mut needed, mut is_settled) = (Duration::ZERO, true);
        let (waited, check) = (self.session.mirror.outbox.waited, || job.check());
        for position in 0..self.leases.len() {
            let (mirror, name) = (&mut self.session.mirror, self.feed.volumes[position].name.as_bytes());
            if let Some(lease) = tracking(&mut self.leases[position]) {
                needed += lease.step(|tracker| tracker.feed(mirror, (position, (TOP, name)), &check))?;
                is_settled &= lease.step(|tracker| Ok(tracker.is_settled()))?;
            } else {
                let start = Instant::now();
                self.compare(position, &check)?;
                needed += start.elapsed();
            }
        }
        Ok((needed.saturating_sub(self.session.mirror.outbox.waited - waited), is_settled))
    }

    fn record(&mut self, limit: &PauseLimit<'_>) -> Result<(), Setback> {
        (0..self.leases.len()).try_for_each(|position| match tracking(&mut self.leases[position]) {
            Some(lease) => lease.step(|tracker| tracker.feed_moment(&mut self.session.mirror, position, limit)),
            None => self.compare(position, &|| limit.check()),
        })
    }

    fn compare(&mut self, position: usize, check: &dyn Fn() -> Result<()>) -> Result<(), Setback> {
        let (name, root) = (&self.feed.volumes[position].name, &self.input.roots[position]);
        let cutoff = self.session.paused_at.map_or_else(Cutoff::live, Cutoff::or_live);
        let cost = compare(&mut self.session.mirror, ComparedVolume { position, name, root }, cutoff, check)?;
        self.session.has_outgrown_comparison |= cost.is_too_high();
        Ok(())
    }
}

impl fmt::Debug for StandbyFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StandbyFeed").finish_non_exhaustive()
    }
}

impl fmt::Debug for FeedRound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FeedRound").field("roots", &self.roots).finish_non_exhaustive()
    }
}
