//! Restores the volumes of the lost nodes, with the same calls as `skep volume snapshot restore`.

use std::collections::{BTreeMap, BTreeSet};

use skep_api::link::ApiLink;
use skep_manager::backups::{RestoredSwarm, is_time_notice, snapshots_of_job, utc_time};
use skep_manager::store::Store;
use skep_proto::model::{Availability, NodeId, NodeRole};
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

/// The result of the restores of all lost volumes.
#[derive(Default)]
pub(super) struct RescuedVolumes {
    /// The reason for each record whose restore has failed. A volume without snapshots has none.
    pub(super) failures: BTreeMap<String, String>,
    /// The restored snapshots on which no service has started yet.
    pub(super) snapshots: Vec<pb::VolumeSnapshot>,
}

/// Returns the selector for the newest moment of a volume, among the targets that have listed a snapshot.
fn selector(volume: &str, listed: &[pb::VolumeSnapshot], before: u64) -> Option<pb::SnapshotSelector> {
    let targets = Vec::from_iter(listed.iter().map(|it| it.target.clone()).collect::<BTreeSet<_>>());
    let target = match targets.as_slice() {
        [] => return None,
        [only] => only.clone(),
        _ => String::new(),
    };
    Some(pb::SnapshotSelector { volume: volume.to_owned(), target, targets, before, ..Default::default() })
}

/// Stands for restored data of an unknown time. It counts as older than each migration.
fn undated(name: &str) -> pb::VolumeSnapshot {
    pb::VolumeSnapshot { backup: name.to_owned(), ..Default::default() }
}

/// Returns whether a volume has asked for no snapshots in a target.
fn uses_only_others(volume: &pb::VolumeBackup, target: &str) -> bool {
    volume.status(target).is_none_or(|status| !status.is_wanted())
}

impl VolumeRescue<'_> {
    /// Restores each volume that is still lost.
    pub(super) async fn run(&self) -> RescuedVolumes {
        let mut rescued = RescuedVolumes { snapshots: self.restored_earlier().await, ..Default::default() };
        let lost = RestoredSwarm(&self.store.read()).lost_volumes();
        for volume in lost {
            // One job restores all volumes of a task.
            if !self.is_back(&volume)
                && let Err(status) = self.restore(&volume, &mut rescued.snapshots).await
            {
                rescued.failures.insert(volume.name, status.message().to_owned());
            }
        }
        rescued
    }

    fn is_back(&self, lost: &pb::VolumeBackup) -> bool {
        self.store.read().volume_backup(&lost.name).is_none_or(|it| it.node != lost.node)
    }

    /// Returns the snapshots that an interrupted restore has taken. The targets are read-only, so these are
    /// still the newest.
    async fn restored_earlier(&self) -> Vec<pb::VolumeSnapshot> {
        let is_paused = self.store.read().node(self.node).is_some_and(|it| it.spec.availability == Availability::Pause);
        let volumes = if is_paused { RestoredSwarm(&self.store.read()).restored_volumes() } else { Vec::new() };
        let mut all = Vec::new();
        for volume in volumes {
            let found = self.snapshots(&volume).await.unwrap_or_default();
            all.push(
                found
                    .snapshots
                    .into_iter()
                    .max_by_key(pb::VolumeSnapshot::order)
                    .unwrap_or_else(|| undated(&volume.name)),
            );
        }
        all
    }

    fn client(&self) -> BackupsClient<ApiLink> {
        BackupsClient::new(self.manager.link.clone())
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
        let looks_further = found.snapshots.is_empty() && uses_only_others(volume, self.target);
        if looks_further { self.list(volume, "").await } else { Ok(found) }
    }

    /// Returns the snapshots that a job restores. `listed` has those of one of its volumes.
    async fn chosen(&self, job: &pb::BackupJob, mut listed: Vec<pb::VolumeSnapshot>) -> Vec<pb::VolumeSnapshot> {
        for volume in &job.volumes {
            if listed.iter().all(|it| it.backup != volume.backup) {
                let target = volume.repositories.first().map(|it| it.target_name().to_owned()).unwrap_or_default();
                let selector = pb::SnapshotSelector { volume: volume.backup.clone(), target, ..Default::default() };
                let reply = self.client().list_snapshots(selector).await;
                listed.extend(reply.into_iter().flat_map(|it| it.into_inner().snapshots));
            }
        }
        let known = snapshots_of_job(job, &listed);
        let of =
            |name: &str| known.iter().find(|it| it.backup == name).map_or_else(|| undated(name), |it| (*it).clone());
        job.volumes.iter().map(|volume| of(&volume.backup)).collect()
    }

    /// Restores the moment of a volume, and adds its snapshots to `restored` once they are installed.
    async fn restore(&self, volume: &pb::VolumeBackup, restored: &mut Vec<pb::VolumeSnapshot>) -> Result<(), Status> {
        if self.request.surviving_nodes.contains(&volume.node_name) {
            return Err(Status::aborted(
                "that node has not joined yet; run the command of `skep swarm join-token worker` there",
            ));
        }
        let mut found = self.snapshots(volume).await?;
        let Some(selector) = selector(&volume.name, &found.snapshots, self.request.before) else {
            return found.errors.pop().map_or(Ok(()), |error| Err(Status::aborted(error)));
        };
        let place = RestoredSwarm(&self.store.read()).place_for(volume, self.node);
        let to =
            place.ok_or_else(|| Status::aborted("each node has another copy with this name, or no room for its task; join a further node, and repeat this command"))?;
        let request = pb::RestoreSnapshotRequest {
            snapshot: Some(selector),
            to: to.to_string(),
            ignores_placement: true,
            ..Default::default()
        };
        let Some(job) = self.client().restore_snapshot(request).await?.into_inner().jobs.pop() else { return Ok(()) };
        let chosen = self.chosen(&job, found.snapshots).await;
        let result = self.follow(job, &chosen).await;
        let saved_at = chosen.iter().map(|it| it.created_at).max().unwrap_or(0);
        if self.is_back(volume) {
            restored.extend(chosen);
        }
        result?;
        // A worker has no open port, so only the user can know whether it still runs.
        let former = NodeId::from_bytes(&volume.node).ok();
        let is_worker = self.store.read().nodes().any(|it| Some(it.id) == former && it.spec.role == NodeRole::Worker);
        if is_worker && !self.request.is_trial {
            let warning = format!(
                "WARNING: volume {0} has its data of {1}. If node {2} has survived (see --surviving-node), it has newer \
                 data: join it, and run `skep service use-copy SERVICE --node {2}`.",
                volume.volume,
                ago(saved_at),
                volume.node_name
            );
            self.events.send(Event::Notice(warning)).await;
        }
        for error in found.errors {
            self.events.send(Event::Gap(format!("a snapshot that may be newer than the restored one ({error})"))).await;
        }
        Ok(())
    }

    async fn follow(&self, mut job: pb::BackupJob, chosen: &[pb::VolumeSnapshot]) -> Result<(), Status> {
        let subject =
            format!("volume {}", job.volumes.iter().map(|it| it.volume.as_str()).collect::<Vec<_>>().join(", "));
        let saved = |it: &pb::VolumeSnapshot| {
            format!(", saved {} in {} ({})", ago(it.created_at), it.target, utc_time(it.created_at))
        };
        let time = chosen.iter().find(|it| it.created_at > 0).map(saved).unwrap_or_default();
        while !job.has_ended() {
            match job.obstacle.as_str() {
                "" => self.events.download(&subject, job.done_bytes, job.total_bytes).await,
                obstacle => self.events.step(&subject, format!("waiting: {obstacle}")).await,
            }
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
        self.events.step(&subject, format!("restored on {}{time}", job.node_name)).await;
        // The step has told the time of the snapshots.
        job.notices.retain(|notice| !chosen.iter().any(|it| is_time_notice(notice, it)));
        for notice in job.notices {
            self.events.send(Event::Notice(notice)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_chooses_among_the_targets_that_have_listed_a_snapshot() {
        let table: [(&[&str], _); 3] =
            [(&[], None), (&["a", "a"], Some(("a", "a"))), (&["b", "a", "b"], Some(("", "a b")))];
        for (targets, expected) in table {
            let snapshot = |target: &&str| pb::VolumeSnapshot { target: (*target).to_owned(), ..Default::default() };
            let found = selector("db", &Vec::from_iter(targets.iter().map(snapshot)), 7);
            let found = found.map(|it| (it.target, it.targets.join(" "), it.snapshot, it.before));
            assert_eq!(found, expected.map(|(only, all)| (only.to_owned(), all.to_owned(), String::new(), 7)));
        }
    }

    #[test]
    fn volume_looks_beyond_a_target_only_if_it_does_not_use_it() {
        for (target, wanted_since, expected) in [("safe", 1, false), ("safe", 0, true), ("other", 1, true)] {
            let status = pb::RepositoryStatus { target: target.to_owned(), wanted_since, ..Default::default() };
            let volume = pb::VolumeBackup { repositories: vec![status], ..Default::default() };
            assert_eq!(uses_only_others(&volume, "safe"), expected, "{target} {wanted_since}");
        }
    }
}
