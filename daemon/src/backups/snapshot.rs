//! Takes snapshots, lets old ones expire, and reads stored data back.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use skep_backup::{
    CaptureRequest, CaptureSource, CaptureVolume, CheckOptions, ContentId, Meter, Pause, RepoError, RepoErrorKind,
    Repository, capture,
};
use skep_engine::volume::{Volume, Volumes};
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode, Retention};
use skep_proto::model::data::image_volume_path;
use skep_proto::model::moment::millis;
use skep_proto::pb;

use super::install::anonymous_volumes;
use super::listing::{MANUAL, describe, tags};
use super::pause::WriterPause;
use super::{BackupWorker, RepoResult, blocking, command, local, refused};

/// The scheduled checks read all data of a repository in this many parts.
const CHECK_PARTS: u32 = 30;

/// Data is deleted when two checks that are this far apart have found it unused.
const PRUNE_GRACE: Duration = Duration::from_secs(23 * 3_600);

/// Returns the volume with the data that the leader means. Other data must not enter its repository.
pub(super) fn find(volumes: &Volumes, wanted: &pb::BackupJobVolume) -> RepoResult<Volume> {
    let gone = || refused(format!("the data of volume {} is no longer on this node", wanted.volume));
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
    if !volume.options.is_empty() {
        return Err(refused(format!("volume {} has mount options; give it `x-skep: {{backup: false}}`", volume.name)));
    }
    let identity = volumes.identity(&volume.name).map_err(local)?;
    if identity.is_some_and(|it| it.id.get() == wanted.data_id) && !volume.is_old() { Ok(volume) } else { Err(gone()) }
}

fn with_remedy(error: RepoError) -> RepoError {
    let remedy = match error.kind() {
        RepoErrorKind::PauseExpired => "raise max_pause",
        RepoErrorKind::SpoolFull => "free some space",
        RepoErrorKind::Damaged => {
            return refused(format!("{error}; `skep volume snapshot rm` removes damaged snapshots"));
        }
        _ => return error,
    };
    refused(format!("{error}; {remedy}, or set tar_command or `mode: live` in x-skep.backup"))
}

/// Forgets the snapshots that no rule keeps. Scheduled ones do not displace those of users.
async fn expire(repository: &Repository, keep: Retention, newest: ContentId) -> RepoResult<()> {
    let all = repository.snapshots().await?.snapshots;
    let mut expired: Vec<ContentId> = Vec::new();
    for is_manual in [false, true] {
        let alike: Vec<_> =
            all.iter().filter(|it| it.tags.iter().any(|tag| tag == MANUAL) == is_manual).map(describe).collect();
        expired.extend(keep.expired(&alike).iter().filter_map(|it| it.id.parse::<ContentId>().ok()));
    }
    expired.retain(|id| *id != newest);
    if expired.is_empty() { Ok(()) } else { repository.forget(&expired).await }
}

impl BackupWorker {
    /// Opens the repositories of each volume. The job gets the errors of those that cannot be used.
    async fn open_all(&self, job: &mut pb::BackupJob) -> Vec<Vec<Repository>> {
        let order = job.clone();
        let mut opening = Vec::new();
        for volume in &order.volumes {
            let places: Vec<_> =
                volume.repositories.iter().map(|it| self.targets.open(&order, &volume.backup, it)).collect();
            opening.push(join_all(places));
        }
        let opened = join_all(opening).await;
        for (place, result) in job.volumes.iter_mut().flat_map(|it| &mut it.repositories).zip(opened.iter().flatten()) {
            place.error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        }
        opened.into_iter().map(|results| results.into_iter().flatten().collect()).collect()
    }

    /// Takes one snapshot of all volumes of a job.
    pub(super) async fn snapshot(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        let repositories = self.open_all(job).await;
        let repositories = self.without_own_storage(job, repositories).await;
        let mut request = CaptureRequest { volumes: Vec::new(), pause: None, hostname: job.node_name.clone() };
        let mut paused = Vec::new();
        let mut limit = Duration::ZERO;
        // Snapshots of one moment must expire together.
        let mut keep = Retention::default();
        let mut commands = Vec::new();
        for (wanted, repositories) in job.volumes.iter().zip(&repositories) {
            let policy: BackupPolicy = wanted.policy.parse().unwrap_or_default();
            keep = keep.union(policy.keep);
            if repositories.is_empty() {
                continue;
            }
            let volumes = self.containers.volumes().clone();
            let asked = wanted.clone();
            let volume = blocking(move || find(&volumes, &asked)).await?;
            let mut source = CaptureSource::Directory(volume.path.clone());
            if let CaptureMode::Command(text) = &policy.mode
                && let Some((output, command)) =
                    command::start(&self.containers, &volume, &wanted.service, text).await?
            {
                source = output;
                commands.push(command);
            } else if policy.mode != CaptureMode::Live {
                paused.push(volume.path);
                limit = limit.max(policy.max_pause);
            }
            let work = self.containers.volumes().snapshot_dir().join(&volume.name);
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
        let pause = (!paused.is_empty()).then(|| Arc::new(WriterPause::new(self.containers.clone(), paused, limit)));
        request.pause = pause.clone().map(|pause| -> Arc<dyn Pause> { pause });
        let report = capture(request, meter).await;
        job.pause_ms = pause.map_or(0, |pause| millis(pause.longest()));
        let report = report.map_err(with_remedy)?;
        job.pause_ms = millis(report.pause);
        let results: Vec<_> = report.snapshots.into_iter().flatten().zip(repositories.concat()).collect();
        for (place, (result, repository)) in open_places(&mut job.volumes).into_iter().zip(results) {
            match result {
                Ok(info) => {
                    place.snapshot = info.id.to_string();
                    place.size_bytes = info.bytes;
                    place.added_bytes = info.added_bytes;
                    if let Err(error) = expire(&repository, keep, info.id).await {
                        tracing::warn!(%error, "old snapshots cannot be removed; the next run tries again");
                    }
                }
                Err(error) => place.error = error.to_string(),
            }
        }
        Ok(())
    }

    /// Deletes the snapshots that a user has named, and the data that no other one needs.
    pub(super) async fn remove(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        let repositories = self.open_all(job).await.concat();
        let backup = job.volumes.first().map(|it| it.backup.clone()).unwrap_or_default();
        for (place, repository) in open_places(&mut job.volumes).into_iter().zip(repositories) {
            let ids = place.removed.iter().map(|id| id.parse()).collect::<RepoResult<Vec<ContentId>>>()?;
            repository.forget(&ids).await?;
            let left = repository.snapshots().await?.snapshots;
            let newest = left.iter().map(describe).max_by_key(pb::VolumeSnapshot::order).unwrap_or_default();
            place.snapshot = newest.id;
            place.saved_at = newest.created_at;
            let left: Vec<ContentId> = left.iter().map(|it| it.id).collect();
            if left.is_empty() {
                let path = place.target.as_ref().map(|it| it.repository_path(&backup)).unwrap_or_default();
                job.notices.push(format!("no snapshot is left; to free the space, delete {path} in the target"));
            } else if let Err(error) = repository.prune(&left, Duration::ZERO, meter).await {
                job.notices.push(format!("the space is not free yet: {error}"));
            }
        }
        Ok(())
    }

    /// Reads stored data back. A scheduled check then deletes the data that no snapshot needs.
    pub(super) async fn check(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        let repositories = self.open_all(job).await.concat();
        for (place, repository) in open_places(&mut job.volumes).into_iter().zip(repositories) {
            if let Err(error) = check_one(&repository, place, job.is_scheduled, meter).await {
                place.error = error.to_string();
            }
        }
        Ok(())
    }
}

/// Returns the places of the repositories that [`BackupWorker::open_all`] has returned, in their order.
fn open_places(volumes: &mut [pb::BackupJobVolume]) -> Vec<&mut pb::JobRepository> {
    volumes.iter_mut().flat_map(|it| &mut it.repositories).filter(|it| it.error.is_empty()).collect()
}

async fn check_one(
    repository: &Repository,
    place: &mut pb::JobRepository,
    prunes: bool,
    meter: &Meter,
) -> RepoResult<()> {
    let is_active = place.target.as_ref().is_some_and(pb::BackupTarget::is_active);
    let parts = if place.check_part == 0 { 1 } else { CHECK_PARTS };
    let options = CheckOptions { part: place.check_part, parts, record_damage: is_active };
    place.size_bytes = repository.check(options, meter).await.map_err(with_remedy)?.bytes_read;
    let listed: Vec<ContentId> = repository.snapshots().await?.snapshots.iter().map(|it| it.id).collect();
    // The last snapshot that restored managers know may have expired since.
    let last = place.snapshot.parse::<ContentId>().ok().filter(|_| is_active);
    if listed.is_empty() || last.is_some_and(|id| !listed.contains(&id)) {
        return Err(refused("the last snapshot is missing; take a new one with `skep volume snapshot create`"));
    }
    if prunes && is_active {
        repository.prune(&listed, PRUNE_GRACE, meter).await?;
    }
    Ok(())
}
