//! The order of a capture's steps.

use std::time::{Duration, Instant};

use super::moment::{FrozenTree, PauseLimit};
use super::precopy::{Cutoff, Precopy};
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
        let mut attempt = || store_moment(&mut volumes, &mut Pauser { pause: &*pause, job, longest: &mut longest });
        // The second pre-copy has less to upload, so fewer changes pile up behind it.
        attempt().or_else(|error| match error.kind() {
            RepoErrorKind::PauseExpired | RepoErrorKind::SpoolFull if !job.is_moment_fixed() => attempt(),
            _ => Err(error),
        })?;
    }
    job.check()?;
    job.fix_moment();
    let commit = |volume: VolumeRun| volume.uploader.commit(volume.time, &request.hostname, &volume.tags);
    Ok(CaptureReport { snapshots: volumes.into_iter().map(commit).collect(), pause: longest })
}

fn store_moment(volumes: &mut [VolumeRun], pauser: &mut Pauser<'_>) -> Result<()> {
    let cutoff = Cutoff::before_pause();
    pauser.during(|_| Ok(()))?;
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
    longest: &'a mut Duration,
}

impl Pauser<'_> {
    /// Runs `work` while the writers are frozen. A cancellation cannot skip the thaw.
    fn during(&mut self, work: impl FnOnce(&PauseLimit<'_>) -> Result<()>) -> Result<()> {
        let job = self.job;
        job.check()?;
        let start = Instant::now();
        let result =
            job.runtime.block_on(self.pause.freeze()).and_then(|length| work(&PauseLimit { job, start, length }));
        let thawed = job.runtime.block_on(self.pause.thaw());
        *self.longest = start.elapsed().max(*self.longest);
        result.and(thawed)
    }
}
