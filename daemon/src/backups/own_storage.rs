//! Keeps a volume out of a target whose files it holds. Each snapshot would store all earlier ones again.

use futures_util::future::join_all;
use skep_backup::Repository;
use skep_proto::pb;

use super::{BackupWorker, blocking};

impl BackupWorker {
    /// Takes the result of `open_all`, and returns it without the repositories that are stored in their own
    /// volume. Their places in the job get an error and a mark for the leader.
    pub(super) async fn without_own_storage(
        &self,
        job: &mut pb::BackupJob,
        opened: Vec<Vec<Repository>>,
    ) -> Vec<Vec<Repository>> {
        let is_scheduled = job.is_scheduled;
        let volumes = job.volumes.iter_mut().zip(opened);
        join_all(volumes.map(|(volume, repositories)| self.outside(volume, repositories, is_scheduled))).await
    }

    async fn outside(
        &self,
        wanted: &mut pb::BackupJobVolume,
        repositories: Vec<Repository>,
        is_scheduled: bool,
    ) -> Vec<Repository> {
        let volumes = self.containers.volumes().clone();
        let asked = wanted.clone();
        // The snapshot itself reports a missing volume, and a target that fails.
        let Ok(volume) = blocking(move || super::snapshot::find(&volumes, &asked)).await else { return repositories };
        let mut outside = Vec::new();
        for (place, repository) in wanted.repositories.iter_mut().filter(|it| it.error.is_empty()).zip(repositories) {
            // The search looks at every file. A user who waits does not pay for it again.
            let is_due = is_scheduled || place.status.as_ref().is_none_or(|status| !status.has_snapshot());
            let is_nodes = place.target.as_ref().is_some_and(pb::BackupTarget::is_nodes);
            if is_due && !is_nodes && matches!(repository.is_stored_in(&volume.path).await, Ok(true)) {
                place.holds_target = true;
                place.error =
                    format!("volume {} holds the files of this target, so it is not stored there", wanted.volume);
            } else {
                outside.push(repository);
            }
        }
        outside
    }
}
