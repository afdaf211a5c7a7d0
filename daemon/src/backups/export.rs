//! The reads of the leader: lists and exports. They keep the damage that they meet for the manager.

use skep_backup::{Meter, Replicas, SnapshotList};
use skep_proto::pb;
use tokio::io::DuplexStream;
use tokio_util::io::SyncIoBridge;

use super::mending::damage_in_list;
use super::{RepoResult, Targets};

impl Targets {
    fn note_damage(&self, volume: &pb::VolumeBackup, target: &pb::BackupTarget, damage: String) {
        let findings =
            pb::RepositoryFindings { damage: Some(damage), is_damage_recorded: Some(false), ..Default::default() };
        self.findings.lock().insert((volume.name.clone(), target.name.clone()), findings);
    }

    /// Reads the list of a volume's snapshots.
    pub(super) async fn snapshots(
        &self,
        target: &pb::BackupTarget,
        volume: &pb::VolumeBackup,
    ) -> RepoResult<SnapshotList> {
        let repository = self.repository(target, volume).await?;
        let listed = repository.snapshots().await;
        // The text of a check says more, and a user may delete the folder of a removed volume.
        if let Some(status) = volume.status(&target.name).filter(|it| it.is_wanted() && it.check_error.is_empty())
            && let Some(damage) = damage_in_list(status, &listed).or_else(|| Some(repository.damage()?.to_string()))
        {
            self.note_damage(volume, target, damage);
        }
        listed
    }

    /// Writes a snapshot as a tar archive.
    pub(super) async fn write_archive(
        &self,
        places: &[(pb::BackupTarget, String)],
        volume: &pb::VolumeBackup,
        paths: &[String],
        output: DuplexStream,
    ) -> RepoResult<()> {
        let mut open = Vec::new();
        for (target, id) in places {
            match self.repository(target, volume).await {
                Ok(repository) => open.push((target, repository, id.parse().ok())),
                Err(error) if open.is_empty() => return Err(error),
                Err(error) => tracing::warn!(%error, "an export cannot use one of its further targets"),
            }
        }
        let replicas = Replicas::new(open.iter().map(|(_, repository, id)| (repository.clone(), *id)).collect());
        let written = replicas.export(paths, Box::new(SyncIoBridge::new(output)), &Meter::default()).await;
        for (target, repository, _) in open {
            if let Some(damage) = repository.damage() {
                self.note_damage(volume, target, damage.to_string());
            }
        }
        written
    }
}
