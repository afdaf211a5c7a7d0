//! The order of a capture's steps.

use std::time::Duration;

use super::attempt::{PausedFolder, store_moment};
use super::pause::Pauser;
use super::precopy::{Cutoff, Precopy};
use super::scratch::WorkFolder;
use super::upload::Uploader;
use super::{CaptureReport, CaptureRequest, CaptureSource, streams};
use crate::error::Result;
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
        volumes.push(VolumeRun { uploader, work, tags: volume.tags, pending });
    }
    let mut folders = Vec::new();
    for VolumeRun { uploader, work, pending, .. } in &mut volumes {
        let Some(root) = pending.clone() else { continue };
        let lease = request.trackers.as_ref().map(|trackers| trackers.lease(&root, work));
        folders.push(PausedFolder { root, work, uploader, lease });
    }
    let (mut moment, mut longest) = (start, Duration::ZERO);
    if let Some(pause) = request.pause {
        let mut pauser = Pauser { pause: &*pause, job, longest, has_overrun: false };
        moment = store_moment(&mut folders, &mut pauser)?;
        longest = pauser.longest;
    }
    drop(folders);
    job.check()?;
    job.fix_moment();
    let commit = |volume: VolumeRun| {
        let time = if volume.pending.is_some() { moment } else { start };
        volume.uploader.commit(time, &request.hostname, &volume.tags)
    };
    Ok(CaptureReport { snapshots: volumes.into_iter().map(commit).collect(), pause: longest })
}
