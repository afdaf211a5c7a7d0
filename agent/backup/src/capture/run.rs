//! The order of a capture's steps.

use std::time::{Duration, Instant};

use super::moment::{FrozenTree, PauseLimit};
use super::precopy::{Cutoff, Precopy};
use super::rehearsal::{EarlierPause, PauseOutlook};
use super::scratch::WorkFolder;
use super::settled::SettledFiles;
use super::upload::Uploader;
use super::{CaptureReport, CaptureRequest, CaptureSource, Pause, streams};
use crate::error::{RepoErrorKind, Result};
use crate::format::JsonTime;
use crate::job::{Job, Meter, parallel};
use crate::repository::SnapshotWriter;

/// The number of repositories that are opened at the same time.
const OPENERS: usize = 16;

/// Stores a snapshot of each volume in each of its repositories.
///
/// # Errors
/// If a source or the pause fails, or `meter` is cancelled. No snapshot is written then. The failures
/// of targets are in the report.
pub async fn capture(request: CaptureRequest, meter: &Meter) -> Result<CaptureReport> {
    Job::run(meter, |job| run(request, &job)).await
}

struct VolumeRun {
    uploader: Uploader,
    work: WorkFolder,
    tags: Vec<String>,
    time: JsonTime,
    /// The directory, if it waits for the pause.
    pending: Option<super::CapturedFolder>,
}

fn run(request: CaptureRequest, job: &Job) -> Result<CaptureReport> {
    let start = JsonTime::now();
    let repositories: Vec<_> = request.volumes.iter().flat_map(|volume| volume.repositories.clone()).collect();
    let mut writers =
        parallel(&repositories, OPENERS, |repository| SnapshotWriter::open(repository.clone(), job.clone()));
    let mut volumes = Vec::new();
    for volume in request.volumes {
        let work = WorkFolder::open(volume.work)?;
        let mut uploader = Uploader::new(writers.drain(..volume.repositories.len()).collect(), job.clone());
        let mut pending = None;
        uploader.stage(|uploader| match volume.source {
            CaptureSource::Directory(root) if request.pause.is_some() => {
                pending = Some(root);
                Ok(())
            }
            CaptureSource::Directory(root) => Precopy::new(uploader, &work, Cutoff::live())?.store_live(&root),
            CaptureSource::Tar { stream, volume, below } => {
                streams::store_tar(uploader, &work, stream, &volume, &below)
            }
            CaptureSource::Files(files) => streams::store_files(uploader, &work, files),
        })?;
        volumes.push(VolumeRun { uploader, work, tags: volume.tags, time: start, pending });
    }
    let mut longest = Duration::ZERO;
    if let Some(pause) = request.pause.filter(|_| volumes.iter().any(|volume| volume.pending.is_some())) {
        let mut pauser = Pauser { pause: &*pause, job, longest: Duration::ZERO, has_overrun: false };
        store_moment_or_retry(&mut volumes, &mut pauser)?;
        longest = pauser.longest;
    }
    job.check()?;
    job.fix_moment();
    let commit = |volume: VolumeRun| volume.uploader.commit(volume.time, &request.hostname, &volume.tags);
    Ok(CaptureReport { snapshots: volumes.into_iter().map(commit).collect(), pause: longest })
}

/// Makes at most two attempts. The second pre-copy has less to upload, so fewer changes pile up behind it.
fn store_moment_or_retry(volumes: &mut [VolumeRun], pauser: &mut Pauser<'_>) -> Result<()> {
    let fitted = EarlierPause::Fitted(pauser.pause.last_fitting());
    let Err(error) = store_moment(volumes, pauser, fitted) else { return Ok(()) };
    let earlier = match error.kind() {
        _ if pauser.job.is_moment_fixed() => return Err(error),
        RepoErrorKind::PauseTooLong(_) if pauser.has_overrun => EarlierPause::Overran,
        RepoErrorKind::PauseTooLong(_) | RepoErrorKind::PauseExpired => fitted,
        RepoErrorKind::SpoolFull => EarlierPause::LackedRoom,
        _ => return Err(error),
    };
    store_moment(volumes, pauser, earlier)
}

fn store_moment(volumes: &mut [VolumeRun], pauser: &mut Pauser<'_>, earlier: EarlierPause) -> Result<()> {
    let cutoff = Cutoff::before_pause();
    let limit = pauser.during(|limit| Ok(limit.length))?;
    let start = Instant::now();
    let mut copied = Vec::new();
    for volume in volumes {
        let Some(root) = volume.pending.clone() else { continue };
        let mut settled = SettledFiles::new(&volume.work)?;
        let precopy =
            |uploader: &mut Uploader| Precopy::new(uploader, &volume.work, cutoff)?.store_content(&root, &mut settled);
        if let Some(catalog) = volume.uploader.stage(precopy)? {
            copied.push((FrozenTree::new(root, catalog, settled, &volume.work)?, volume));
        }
    }
    if copied.is_empty() {
        return Ok(());
    }
    let precopy_bytes = copied.iter().map(|(_, volume)| volume.uploader.read_bytes).sum();
    let outlook = PauseOutlook { job: pauser.job, limit, earlier, precopy_time: start.elapsed(), precopy_bytes };
    outlook.check(&Vec::from_iter(copied.iter().map(|(tree, volume)| (tree, &volume.work))))?;
    let time = JsonTime::now();
    pauser.during(|limit| copied.iter_mut().try_for_each(|(tree, volume)| tree.record(&volume.work, limit)))?;
    pauser.job.fix_moment();
    for (tree, volume) in copied {
        volume.time = time;
        volume.uploader.stage(|uploader| tree.store(uploader))?;
    }
    Ok(())
}

struct Pauser<'a> {
    pause: &'a dyn Pause,
    job: &'a Job,
    longest: Duration,
    /// Whether a pause has reached its limit.
    has_overrun: bool,
}

impl Pauser<'_> {
    /// Runs `work` while the writers are frozen. A cancellation cannot skip the thaw.
    fn during<T>(&mut self, work: impl FnOnce(&PauseLimit<'_>) -> Result<T>) -> Result<T> {
        let job = self.job;
        job.check()?;
        let start = Instant::now();
        let limit = job.runtime.block_on(self.pause.freeze()).map(|length| PauseLimit { job, start, length });
        let result = limit.as_ref().map_err(Clone::clone).and_then(work);
        let thawed = job.runtime.block_on(self.pause.thaw());
        let elapsed = start.elapsed();
        self.longest = self.longest.max(elapsed);
        let result = result.and_then(|value| thawed.map(|()| value));
        let is_late = |kind| matches!(kind, RepoErrorKind::PauseExpired | RepoErrorKind::PauseTooLong(_));
        match (result, limit) {
            // The writers resume at the limit, which the work can notice before it looks at the time.
            (Err(error), Ok(limit)) if is_late(error.kind()) && elapsed >= limit.length => {
                self.has_overrun = true;
                Err(limit.overrun())
            }
            (result, _) => result,
        }
    }
}
