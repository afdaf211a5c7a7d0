//! Takes snapshots, and lets old ones expire.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use skep_backup::{
    CaptureReport, CaptureRequest, CaptureSource, CaptureVolume, CapturedFolder, ContentId, Meter, Pause, RepoError,
    RepoErrorKind, Repository, capture,
};
use skep_engine::volume::{Volume, Volumes};
use skep_proto::model::backup_policy::{CaptureMode, Retention};
use skep_proto::model::data::{image_volume_path, is_path};
use skep_proto::model::moment::millis;
use skep_proto::pb;

use super::install::anonymous_volumes;
use super::listing::{describe, tags};
use super::mending::Mending;
use super::pause::WriterPause;
use super::{BackupWorker, RepoResult, blocking, command, error_text, host_path, local, refused, retention};

/// The cache of a host path has this beginning, which no name of a volume has.
pub(super) const PATH_CACHE: &str = ":";

/// The files of a volume or of a host path on this node.
pub(super) struct FoundData {
    /// The name of the volume, or of the cache of a host path.
    pub(super) name: String,
    pub(super) path: PathBuf,
}

/// Returns the data that the leader means. Other data must not enter its repository.
pub(super) fn find(volumes: &Volumes, wanted: &pb::BackupJobVolume) -> RepoResult<FoundData> {
    if !is_path(&wanted.source) {
        return find_volume(volumes, wanted).map(|it| FoundData { name: it.name, path: it.path });
    }
    let path = host_path::resolved(&wanted.source);
    if volumes.snapshot_dir().starts_with(&path) {
        return Err(refused("it contains the data directory of the node; give it `x-skep: {backup: false}`"));
    }
    if host_path::identity(volumes, &path).ok() != Some(wanted.data_id) {
        return Err(refused(absence(wanted)));
    }
    Ok(FoundData { name: format!("{PATH_CACHE}{}", wanted.backup), path })
}

fn find_volume(volumes: &Volumes, wanted: &pb::BackupJobVolume) -> RepoResult<Volume> {
    let gone = || refused(absence(wanted));
    if image_volume_path(&wanted.source).is_some() {
        let all = anonymous_volumes(volumes, &wanted.labels);
        return all
            .into_iter()
            .rev()
            .map(|(_, volume)| volume)
            .find(|it| volumes.has_kept_data(&it.name))
            .ok_or_else(gone);
    }
    let volume = volumes.get(&wanted.source).map_err(|_| gone())?;
    let has_options = !volume.options.is_empty();
    let identity = if has_options { None } else { volumes.identity(&volume.name).map_err(local)? };
    let current = identity.filter(|_| !volume.is_old()).map(|it| it.id.get());
    obstacle(wanted, has_options, current).map_or(Ok(volume), |reason| Err(refused(reason)))
}

/// Returns why the volume with the wanted name gets no snapshot. `current` is the id of its data, unless it
/// is an old copy.
fn obstacle(wanted: &pb::BackupJobVolume, has_options: bool, current: Option<u64>) -> Option<String> {
    if has_options {
        return Some(format!("volume {} has mount options; give it `x-skep: {{backup: false}}`", wanted.source));
    }
    (current != Some(wanted.data_id)).then(|| absence(wanted))
}

fn absence(wanted: &pb::BackupJobVolume) -> String {
    format!("the data of volume {} is no longer on this node", wanted.volume)
}

/// Copies a mounted file into a folder while its writers pause, and returns that folder.
async fn copied_file(file: PathBuf, folder: PathBuf, pause: &WriterPause) -> RepoResult<CaptureSource> {
    pause.take_turn().await;
    pause.freeze(pause.limit()).await?;
    let copied = blocking(move || host_path::copy_file(&file, &folder).map(|()| folder)).await;
    pause.thaw().await.and(copied).map(|folder| CaptureSource::Directory(folder.into()))
}

fn note_error(place: &mut pb::JobRepository, error: &RepoError) {
    place.error = error.to_string();
    place.set_failure(super::failure_of(error).unwrap_or_default());
}

/// Adds the cure to the error of a capture. The job gets the pause that it would need.
fn with_remedy(error: RepoError, job: &mut pb::BackupJob) -> RepoError {
    if let RepoErrorKind::PauseTooLong(needed) = error.kind() {
        job.needed_pause_ms = millis(needed).max(1);
    }
    let remedy = match error.kind() {
        RepoErrorKind::PauseExpired | RepoErrorKind::PauseTooLong(_) => "raise max_pause",
        RepoErrorKind::SpoolFull => "free some space",
        RepoErrorKind::Damaged => {
            return refused(format!("{error}; `skep volume snapshot rm` removes damaged snapshots"));
        }
        _ => return error,
    };
    let obstacle = job.volumes.iter().find_map(|it| it.tracking.as_ref()?.lack());
    let cause = obstacle.map(|obstacle| format!("; {obstacle}")).unwrap_or_default();
    refused(format!("{error}{cause}; {remedy}, or set tar_command or `mode: live` in x-skep.backup"))
}

pub(super) async fn list(repository: &Repository) -> RepoResult<Vec<pb::VolumeSnapshot>> {
    Ok(repository.snapshots().await?.snapshots.iter().map(describe).collect())
}

fn content_ids<'a>(ids: impl IntoIterator<Item = &'a String>) -> RepoResult<Vec<ContentId>> {
    ids.into_iter().map(|id| id.parse()).collect()
}

/// Forgets the snapshots that no rule keeps. `started_at` is by the clock of the leader.
async fn expire(repository: &Repository, keep: Retention, newest: ContentId, started_at: u64) -> RepoResult<()> {
    if keep.union(Retention::ALL) == keep {
        return Ok(());
    }
    let all = list(repository).await?;
    let newest = newest.to_string();
    // Both clocks must agree that a snapshot is old.
    let now = all.iter().find(|it| it.id == newest).map_or(0, |it| it.created_at.min(started_at));
    let expired = content_ids(retention::expired(keep, &all, now).iter().filter(|id| **id != newest))?;
    if expired.is_empty() { Ok(()) } else { repository.forget(&expired).await }
}

/// Gives each large file an error. The other volumes of the job still get their snapshots.
fn refuse_large_files(job: &mut pb::BackupJob) {
    for volume in &mut job.volumes {
        if let Some(obstacle) = host_path::obstacle(&volume.source) {
            volume.repositories.iter_mut().for_each(|place| place.error.clone_from(&obstacle));
        }
    }
}

/// Writes the results of a capture into its job, and lets older snapshots expire.
async fn record(job: &mut pb::BackupJob, report: CaptureReport, repositories: &[Vec<Repository>], keep: Retention) {
    let results: Vec<_> = report.snapshots.into_iter().flatten().zip(repositories.concat()).collect();
    for (place, (result, repository)) in open_places(&mut job.volumes).into_iter().zip(results) {
        match result {
            Ok(info) => {
                place.snapshot = info.id.to_string();
                place.size_bytes = info.bytes;
                place.added_bytes = info.added_bytes;
                let expired = expire(&repository, keep, info.id, job.started_at).await;
                // A run that keeps everything says nothing about deletions.
                let has_tried = keep.union(Retention::ALL) != keep;
                place.findings.get_or_insert_default().expiry_error = has_tried.then(|| error_text(&expired));
            }
            Err(error) => note_error(place, &error),
        }
    }
}

/// Takes the new snapshots of a job back if no file has changed, and names the earlier ones instead.
async fn drop_if_unchanged(job: &mut pb::BackupJob, repositories: &[Repository]) -> Option<()> {
    let mut places: Vec<_> = job.volumes.iter_mut().flat_map(|it| &mut it.repositories).collect();
    if places.iter().any(|it| !it.error.is_empty() || it.added_bytes > 0) {
        return None;
    }
    let mut earlier = Vec::new();
    for (place, repository) in places.iter().zip(repositories) {
        earlier.push(retention::stand_in(&list(repository).await.ok()?, &place.snapshot)?.clone());
    }
    if earlier.iter().any(|it| it.order() != earlier[0].order()) {
        return None;
    }
    for ((place, repository), earlier) in places.iter_mut().zip(repositories).zip(earlier) {
        let needless = std::mem::replace(&mut place.snapshot, earlier.id);
        if let Err(error) = repository.forget(&[needless.parse().ok()?]).await {
            tracing::debug!(%error, "a snapshot without changes stays");
        }
    }
    Some(())
}

impl BackupWorker {
    /// Opens the repositories of each volume. The job gets the errors of those that cannot be used.
    pub(super) async fn open_all(&self, job: &mut pb::BackupJob) -> Vec<Vec<Repository>> {
        let order = job.clone();
        let mut opening = Vec::new();
        for volume in &order.volumes {
            let places: Vec<_> =
                volume.repositories.iter().map(|it| self.targets.open(&order, &volume.backup, it)).collect();
            opening.push(join_all(places));
        }
        let opened = join_all(opening).await;
        for (place, result) in job.volumes.iter_mut().flat_map(|it| &mut it.repositories).zip(opened.iter().flatten()) {
            match result {
                Ok(_) => place.error.clear(),
                Err(error) => note_error(place, error),
            }
        }
        opened.into_iter().map(|results| results.into_iter().flatten().collect()).collect()
    }

    /// Takes one snapshot of all volumes of a job.
    pub(super) async fn snapshot(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        if job.cause() == pb::SnapshotCause::Job && job.deadline().is_none() {
            return Err(refused("the daemon was restarted during the upload, and the job may have changed the files"));
        }
        refuse_large_files(job);
        let repositories = self.open_all(job).await;
        let repositories = self.without_own_storage(job, repositories).await;
        let mending = Mending::begin(job, &repositories, meter).await;
        let mut request = CaptureRequest {
            volumes: Vec::new(),
            pause: None,
            trackers: self.trackers.clone(),
            hostname: job.node_name.clone(),
        };
        let mut paused = Vec::new();
        let mut limit = Duration::ZERO;
        let keep = retention::common_keep(&job.volumes);
        let (mut commands, mut works) = (Vec::new(), Vec::new());
        for (wanted, repositories) in job.volumes.iter().zip(&repositories) {
            let policy = retention::policy(&wanted.policy);
            if repositories.is_empty() {
                continue;
            }
            let volumes = self.containers.volumes().clone();
            let asked = wanted.clone();
            let found = blocking(move || find(&volumes, &asked)).await?;
            let work = self.containers.volumes().snapshot_dir().join(&found.name);
            let skipped = wanted.inner_paths.iter().map(|inner| found.path.join(inner)).collect();
            let mut source = CaptureSource::Directory(CapturedFolder { path: found.path.clone(), skipped });
            // The mounts of containers name a host path as it was written.
            let names = [found.path.clone(), wanted.source.clone().into()];
            if found.path.is_file() {
                let names = if policy.mode == CaptureMode::Live { Vec::new() } else { names.into() };
                let pause = self.writer_pause(names, policy.max_pause);
                source = copied_file(found.path, work.join("file"), &pause).await?;
            } else if let CaptureMode::Command(text) = &policy.mode
                && let Some((output, command)) = command::start(&self.containers, &found, wanted, text).await?
            {
                source = output;
                commands.push(command);
            } else if policy.mode != CaptureMode::Live {
                paused.extend(names);
                limit = limit.max(policy.max_pause);
                works.push((wanted.backup.clone(), work.clone()));
            }
            request.volumes.push(CaptureVolume {
                source,
                repositories: repositories.clone(),
                tags: tags(job, wanted),
                work,
            });
        }
        if request.volumes.is_empty() {
            return Ok(());
        }
        let pause = (!paused.is_empty()).then(|| self.writer_pause(paused, limit));
        let pause = pause.map(|pause| Arc::new(pause.with_history(job)));
        request.pause = pause.clone().map(|pause| -> Arc<dyn Pause> { pause });
        let report = capture(request, meter).await;
        self.follow_trackers(job, works);
        job.pause_ms = pause.map_or(0, |pause| millis(pause.longest()));
        let report = report.map_err(|error| with_remedy(error, job))?;
        job.pause_ms = millis(report.pause);
        self.overtake_snapshot(job);
        record(job, report, &repositories, keep).await;
        if job.cause() == pb::SnapshotCause::Job {
            drop_if_unchanged(job, &repositories.concat()).await;
        }
        mending.finish(job, meter).await;
        Ok(())
    }

    /// Deletes the snapshots that a user has named, and the data that no other one needs.
    pub(super) async fn remove(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        let repositories = self.open_all(job).await.concat();
        for (place, repository) in open_places(&mut job.volumes).into_iter().zip(repositories) {
            let listed = list(&repository).await?;
            if place.removes_all {
                place.removed = listed.iter().map(|it| it.id.clone()).collect();
            }
            let is_whole = repository.check_listing().await;
            repository.forget(&content_ids(&place.removed)?).await?;
            let Some(left) = retention::left_by_removal(&listed, place) else {
                job.notices.push("the space is not free yet: the target does not list the newest snapshot".to_owned());
                continue;
            };
            let newest = left.last().copied().cloned().unwrap_or_default();
            place.snapshot = newest.id;
            place.saved_at = newest.created_at;
            let expected = content_ids(left.iter().map(|it| &it.id))?;
            let freed = match is_whole {
                Ok(()) if expected.is_empty() => repository.clear(meter).await,
                Ok(()) => repository.prune(&expected, Duration::ZERO, meter).await.map(drop),
                Err(error) => Err(error),
            };
            if let Err(error) = freed {
                job.notices.push(format!("the space is not free yet: {error}"));
            }
        }
        Ok(())
    }
}

/// Returns the places of the repositories that [`BackupWorker::open_all`] has returned, in their order.
pub(super) fn open_places(volumes: &mut [pb::BackupJobVolume]) -> Vec<&mut pb::JobRepository> {
    volumes.iter_mut().flat_map(|it| &mut it.repositories).filter(|it| it.error.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_data_that_the_leader_means_enters_its_repository() {
        let wanted = pb::BackupJobVolume { volume: "db".into(), source: "db".into(), data_id: 7, ..Default::default() };
        for (has_options, current, expected) in [
            (false, Some(7), None),
            (false, Some(8), Some("the data of volume db is no longer on this node")),
            (false, None, Some("the data of volume db is no longer on this node")),
            (true, Some(7), Some("volume db has mount options; give it `x-skep: {backup: false}`")),
        ] {
            assert_eq!(obstacle(&wanted, has_options, current).as_deref(), expected, "{has_options} {current:?}");
        }
    }
}
