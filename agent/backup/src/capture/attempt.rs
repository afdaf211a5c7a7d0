//! Fixes one moment of all directories of a capture, with or without their trackers.

use std::thread;
use std::time::{Duration, Instant};

use super::CapturedFolder;
use super::moment::FrozenTree;
use super::pause::{PauseLimit, Pauser};
use super::precopy::{Cutoff, Precopy};
use super::rehearsal::{EarlierPause, PauseOutlook, too_long};
use super::scratch::WorkFolder;
use super::settled::SettledFiles;
use super::tracking::{Setback, Spool, TrackerLease, TrackerUse};
use super::upload::Uploader;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::JsonTime;

/// The limits of the pauses that tracked directories try, in milliseconds, before the longest allowed one. Each
/// follows a pass, and is tried only if that pass would have fitted twice. So a bulk load still gets its snapshot.
const SHORT_LIMITS_MS: [u64; 13] = [100, 100, 100, 100, 100, 100, 100, 100, 200, 200, 200, 200, 1_000];

/// After a pause in vain, the programs get this time to answer their clients.
pub(super) const OVERRUN_REST: Duration = Duration::from_millis(250);

/// A directory that waits for the pause.
pub(super) struct PausedFolder<'a> {
    pub(super) root: CapturedFolder,
    pub(super) work: &'a WorkFolder,
    pub(super) uploader: &'a mut Uploader,
    pub(super) lease: Option<TrackerLease>,
}

impl PausedFolder<'_> {
    fn needs_tracker(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.should_start(&self.root, self.work, TrackerUse::Snapshots))
    }

    fn is_tracked(&self) -> bool {
        self.lease.as_ref().is_some_and(TrackerLease::is_tracked)
    }
}

/// Stores the moment, and returns its time. Makes a second attempt if the first one fails for its pause, because the
/// second pre-copy has less to upload, so fewer changes pile up behind it.
pub(super) fn store_moment(folders: &mut [PausedFolder<'_>], pauser: &mut Pauser<'_>) -> Result<JsonTime> {
    let fitted = EarlierPause::Fitted(pauser.pause.last_fitting());
    let (mut earlier, mut may_retry) = (fitted, true);
    // Each new plan follows the start or the end of a tracker, and a lease starts only a few.
    loop {
        let targets = folders.iter().filter(|folder| folder.uploader.has_targets()).count();
        let error = match attempt(folders, pauser, earlier) {
            Ok(time) => return Ok(time),
            Err(Setback::Replan) if !pauser.job.is_moment_fixed() => continue,
            Err(Setback::Replan) => {
                return Err(RepoError::new(RepoErrorKind::Local, "the tracking of writes has ended during the upload"));
            }
            Err(Setback::Failed(error)) => error,
        };
        earlier = match error.kind() {
            _ if pauser.job.is_moment_fixed() => return Err(error),
            // A directory has lost its last target, and the others go on.
            _ if folders.iter().filter(|folder| folder.uploader.has_targets()).count() < targets => continue,
            _ if !std::mem::take(&mut may_retry) => return Err(error),
            RepoErrorKind::PauseTooLong(_) if pauser.has_overrun => EarlierPause::Overran,
            RepoErrorKind::PauseTooLong(_) | RepoErrorKind::PauseExpired => fitted,
            RepoErrorKind::SpoolFull => EarlierPause::LackedRoom,
            _ => return Err(error),
        };
    }
}

fn attempt(
    folders: &mut [PausedFolder<'_>],
    pauser: &mut Pauser<'_>,
    earlier: EarlierPause,
) -> Result<JsonTime, Setback> {
    let mut folders = Vec::from_iter(folders.iter_mut().filter(|folder| folder.uploader.has_targets()));
    // The directories share the pause, so one that is compared would lengthen it for all.
    if folders.iter().any(|folder| folder.is_tracked() || folder.needs_tracker()) {
        for PausedFolder { root, work, lease, .. } in &mut folders {
            lease.iter_mut().try_for_each(|lease| lease.start(root, work, TrackerUse::Snapshots))?;
        }
    }
    let (tracked, compared): (Vec<_>, Vec<_>) = folders.into_iter().partition(|folder| folder.is_tracked());
    let mut tracked = TrackedFolders::new(tracked)?;
    if compared.is_empty() {
        let time = tracked.fix_moment(pauser)?;
        return tracked.store(pauser).map(|()| time);
    }
    tracked.catch_up()?;
    let mut copied = precopy(compared, pauser, earlier)?;
    tracked.catch_up()?;
    let time = JsonTime::now();
    if !copied.is_empty() || !tracked.0.is_empty() {
        pauser.during(pauser.pause.limit(), |limit| {
            copied.iter_mut().try_for_each(|(tree, folder)| tree.record(folder.work, limit))?;
            tracked.record(limit)
        })?;
    }
    tracked.store(pauser)?;
    for (tree, folder) in copied {
        folder.uploader.stage(|uploader| tree.store(uploader))?;
    }
    Ok(time)
}

/// Uploads the directories without a tracker while their programs run. Fails if their pause cannot succeed.
fn precopy<'a, 'b>(
    folders: Vec<&'a mut PausedFolder<'b>>,
    pauser: &mut Pauser<'_>,
    earlier: EarlierPause,
) -> Result<Vec<(FrozenTree, &'a mut PausedFolder<'b>)>, Setback> {
    let (cutoff, limit) = (Cutoff::before_pause(), pauser.pause.limit());
    pauser.during(limit, |_| Ok(()))?;
    let start = Instant::now();
    let mut copied = Vec::new();
    for folder in folders {
        let PausedFolder { root, work, uploader, .. } = folder;
        let mut settled = SettledFiles::new(work)?;
        let precopy = |uploader: &mut Uploader| Precopy::new(uploader, work, cutoff)?.store_content(root, &mut settled);
        if let Some(catalog) = uploader.stage(precopy)? {
            copied.push((FrozenTree::new(root.clone(), catalog, settled, work)?, folder));
        }
    }
    let precopy_time = start.elapsed();
    if copied.iter().any(|(_, folder)| folder.needs_tracker()) {
        return Err(Setback::Replan);
    }
    let precopy_bytes = copied.iter().map(|(_, folder)| folder.uploader.read_bytes).sum();
    let outlook = PauseOutlook { job: pauser.job, limit, earlier, precopy_time, precopy_bytes };
    outlook.check(&Vec::from_iter(copied.iter().map(|(tree, folder)| (tree, folder.work))))?;
    Ok(copied)
}

struct TrackedFolder<'a> {
    lease: &'a mut TrackerLease,
    uploader: &'a mut Uploader,
    work: &'a WorkFolder,
    spool: Spool,
}

struct TrackedFolders<'a>(Vec<TrackedFolder<'a>>);

impl<'a> TrackedFolders<'a> {
    fn new(folders: Vec<&'a mut PausedFolder<'_>>) -> Result<Self, Setback> {
        let mut all = Vec::new();
        for PausedFolder { lease, uploader, work, .. } in folders {
            let Some(lease) = lease else { continue };
            lease.step(|tracker| tracker.note_missing(uploader))?;
            all.push(TrackedFolder { lease, uploader, work, spool: Spool::new(work)? });
        }
        Ok(Self(all))
    }

    /// Runs a pass for each directory. Returns about how long they would have taken in a pause.
    fn catch_up(&mut self) -> Result<Duration, Setback> {
        self.0.iter_mut().map(|it| it.lease.step(|tracker| tracker.catch_up(it.uploader))).sum()
    }

    fn record(&mut self, limit: &PauseLimit<'_>) -> Result<(), Setback> {
        self.0.iter_mut().try_for_each(|it| it.lease.step(|tracker| tracker.record_moment(&mut it.spool, limit)))
    }

    /// Repeats the passes until one of them fits into a pause. Returns the time of the moment.
    fn fix_moment(&mut self, pauser: &mut Pauser<'_>) -> Result<JsonTime, Setback> {
        let longest = pauser.pause.limit();
        let mut short_limits = SHORT_LIMITS_MS.into_iter().map(|ms| longest.min(Duration::from_millis(ms)));
        loop {
            let start = JsonTime::now();
            let needed = self.catch_up()?;
            let unchanged = self.0.iter_mut().map(|it| it.lease.step(|tracker| tracker.is_unchanged()));
            if unchanged.collect::<Result<Vec<_>, _>>()?.into_iter().all(|it| it) {
                return Ok(start);
            }
            let time = JsonTime::now();
            let Some(limit) = short_limits.next() else {
                if needed > longest {
                    return Err(too_long(needed, longest).into());
                }
                return pauser.during(longest, |limit| self.record(limit)).map(|()| time);
            };
            if needed > limit / 2 {
                continue;
            }
            match pauser.during(limit, |limit| self.record(limit)) {
                Err(Setback::Failed(error)) if matches!(error.kind(), RepoErrorKind::PauseTooLong(_)) => {}
                result => return result.map(|()| time),
            }
            for folder in &mut self.0 {
                folder.spool = Spool::new(folder.work)?;
            }
            thread::sleep(OVERRUN_REST);
        }
    }

    /// Fixes the moment if the trackers can be trusted, and uploads it.
    fn store(mut self, pauser: &Pauser<'_>) -> Result<(), Setback> {
        self.0.iter_mut().try_for_each(|it| it.lease.step(|tracker| tracker.confirm()))?;
        pauser.job.fix_moment();
        for TrackedFolder { lease, uploader, spool, .. } in self.0 {
            match lease.step(|tracker| tracker.store_moment(spool, uploader)) {
                Err(_) if !uploader.has_targets() => {}
                result => result?,
            }
            lease.note_success();
        }
        Ok(())
    }
}
