//! Restores the volumes of the lost nodes, with the same calls as `skep volume snapshot restore`.

use std::collections::BTreeMap;

use skep_manager::backups::RestoredSwarm;
use skep_manager::store::Store;
use skep_proto::model::{NodeId, NodeRole};
use skep_proto::pb;
use skep_proto::pb::backups_client::BackupsClient;
use skep_proto::pb::restore_swarm_event::Event;
use tokio::time::sleep;
use tonic::Status;

use super::{POLL_EVERY, RestoreEvents, ago};
use crate::registry::ClusterRegistry;

pub(super) struct VolumeRescue<'a> {
    pub(super) store: &'a Store,
    pub(super) manager: &'a ClusterRegistry,
    pub(super) request: &'a pb::RestoreSwarmRequest,
    pub(super) events: &'a RestoreEvents,
    pub(super) target: &'a str,
    /// The targets whose snapshots count if they are newer.
    pub(super) others: &'a [String],
    pub(super) node: NodeId,
}

impl VolumeRescue<'_> {
    /// Returns the reason for each record whose restore has failed. A volume without snapshots has none.
    pub(super) async fn run(&self) -> BTreeMap<String, String> {
        let mut failures = BTreeMap::new();
        let lost = RestoredSwarm(&self.store.read()).lost_volumes();
        for volume in lost {
            // One job restores all volumes of a task.
            let is_back = self.store.read().volume_backup(&volume.name).is_none_or(|it| it.node != volume.node);
            if !is_back && let Err(status) = self.restore(&volume).await {
                failures.insert(volume.name, status.message().to_owned());
            }
        }
        failures
    }

    fn client(&self) -> BackupsClient<ClusterRegistry> {
        BackupsClient::new(self.manager.clone())
    }

    async fn list(&self, volume: &pb::VolumeBackup, target: &str) -> Result<pb::VolumeSnapshots, Status> {
        let selector =
            pb::SnapshotSelector { volume: volume.name.clone(), target: target.to_owned(), ..Default::default() };
        let mut found = self.client().list_snapshots(selector).await?.into_inner();
        found.snapshots.retain(|it| self.request.before == 0 || it.created_at <= self.request.before);
        Ok(found)
    }

    /// Returns the snapshots among which the restore chooses.
    async fn snapshots(&self, volume: &pb::VolumeBackup) -> Result<pb::VolumeSnapshots, Status> {
        let mut found = self.list(volume, self.target).await?;
        for other in self.others {
            found.snapshots.extend(self.list(volume, other).await?.snapshots);
        }
        let uses_only_others = volume.status(self.target).is_none_or(|status| status.wanted_since == 0);
        if found.snapshots.is_empty() && uses_only_others { self.list(volume, "").await } else { Ok(found) }
    }

    async fn restore(&self, volume: &pb::VolumeBackup) -> Result<(), Status> {
        if self.request.surviving_nodes.contains(&volume.node_name) {
            return Err(Status::aborted(
                "that node has not joined yet; run the command of `skep swarm join-token worker` there",
            ));
        }
        let mut found = self.snapshots(volume).await?;
        let Some(newest) = found.snapshots.iter().max_by_key(|it| (it.files > 0, it.order(), it.target == self.target))
        else {
            return found.errors.pop().map_or(Ok(()), |error| Err(Status::aborted(error)));
        };
        let selector = pb::SnapshotSelector {
            volume: volume.name.clone(),
            target: newest.target.clone(),
            snapshot: if self.request.before > 0 { newest.id.clone() } else { String::new() },
            ..Default::default()
        };
        let place = RestoredSwarm(&self.store.read()).place_for(volume, self.node);
        let to =
            place.ok_or_else(|| Status::aborted("each node has another copy with this name; join a further node"))?;
        let request = pb::RestoreSnapshotRequest {
            snapshot: Some(selector),
            to: to.to_string(),
            ignores_placement: true,
            ..Default::default()
        };
        for job in self.client().restore_snapshot(request).await?.into_inner().jobs {
            self.follow(job, &found.snapshots).await?;
        }
        // A worker has no open port, so only the user can know whether it still runs.
        let former = NodeId::from_bytes(&volume.node).ok();
        let is_worker = self.store.read().nodes().any(|it| Some(it.id) == former && it.spec.role == NodeRole::Worker);
        if is_worker && !self.request.is_trial {
            let warning = format!(
                "WARNING: volume {0} has its data of {1}. If node {2} has survived (see --surviving-node), it has newer \
                 data: join it, and run `skep service use-copy SERVICE --node {2}`.",
                volume.volume,
                ago(newest.created_at),
                volume.node_name
            );
            self.events.send(Event::Notice(warning)).await;
        }
        for error in found.errors {
            self.events.send(Event::Gap(format!("a snapshot that may be newer than the restored one ({error})"))).await;
        }
        Ok(())
    }

    async fn follow(&self, mut job: pb::BackupJob, snapshots: &[pb::VolumeSnapshot]) -> Result<(), Status> {
        let subject =
            format!("volume {}", job.volumes.iter().map(|it| it.volume.as_str()).collect::<Vec<_>>().join(", "));
        let is_used = |id: &str| job.volumes.iter().flat_map(|it| &it.repositories).any(|it| it.snapshot == id);
        let age = snapshots
            .iter()
            .find(|it| is_used(&it.id))
            .map_or_else(|| "just now".to_owned(), |it| format!("{} in {}", ago(it.created_at), it.target));
        while !job.has_ended() {
            self.events.download(&subject, job.done_bytes, job.total_bytes).await;
            sleep(POLL_EVERY).await;
            job = self.client().get_backup_job(pb::GetBackupJobRequest { id: job.id }).await?.into_inner();
        }
        if !job.error.is_empty() {
            self.events.step(&subject, "failed".to_owned()).await;
            return Err(Status::aborted(format!(
                "{}; `skep volume snapshot restore` can take another snapshot",
                job.error
            )));
        }
        self.events.step(&subject, format!("restored on {}, saved {age}", job.node_name)).await;
        let snapshots = || job.volumes.iter().flat_map(|it| &it.repositories).filter_map(|it| it.snapshot.get(..8));
        // The step has told the age of the snapshots.
        job.notices.retain(|notice| !snapshots().any(|id| notice.contains(id)));
        for notice in job.notices {
            self.events.send(Event::Notice(notice)).await;
        }
        Ok(())
    }
}
