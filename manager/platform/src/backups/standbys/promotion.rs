//! Plans the restore that gives the files of a standby the names of their volumes.

use skep_common::duration::human_duration;
use skep_manager_state::store::State;
use skep_manager_swarm::data::mark_on;
use skep_proto::model::data_mark::{DataContent, DataId};
use skep_proto::model::{Moment, Node, NodeState, Seed};
use skep_proto::pb::{self, BackupJobKind};

use super::orders::node_of;
use super::{StandbyOffer, StandbyReports};
use crate::backups::SnapshotError;
use crate::backups::jobs::new_job;
use crate::backups::restore::RestoreDraft;
use crate::backups::restored::utc_time;

/// A standby that a recovery can take.
#[derive(Clone, Copy)]
pub(in crate::backups) struct WholeStandby<'a> {
    pub(in crate::backups) standby: &'a pb::Standby,
    pub(in crate::backups) copy: &'a pb::StandbyCopy,
    pub(super) node: &'a Node,
}

impl<'a> WholeStandby<'a> {
    /// Returns the records whose present data it has.
    fn records(self, state: &'a State) -> impl Iterator<Item = &'a pb::VolumeBackup> {
        let has_copy = move |it: &&pb::VolumeBackup| self.copy.data_ids.get(&it.name) == Some(&it.data_id);
        let own = state.standbys_of(self.node.id).filter(move |(_, it)| it.id == self.standby.id);
        own.map(|(record, _)| record).filter(has_copy)
    }

    /// Returns whether no snapshot of its volumes is newer. Both times are by the clock of the primary.
    pub(in crate::backups) fn is_newest(self, state: &'a State, found: &pb::VolumeSnapshots) -> bool {
        let mut later = found.snapshots.iter().filter(|it| it.created_at > self.copy.saved_at);
        !later.any(|it| self.records(state).any(|record| record.name == it.backup))
    }
}

impl RestoreDraft<'_> {
    /// Returns the restore of all volumes of a standby, on its node.
    pub(in crate::backups) fn promotion(
        &self,
        whole: WholeStandby<'_>,
        mut seed: Seed,
    ) -> Result<pb::BackupJob, String> {
        let WholeStandby { standby, copy, node } = whole;
        let mut job = new_job(self.state, BackupJobKind::Restore, node.id, self.now, &mut seed);
        let (time, age) =
            (utc_time(copy.saved_at), human_duration(self.now.since(Moment(copy.saved_at))).to_lowercase());
        let mut moments = Vec::new();
        for record in whole.records(self.state) {
            let volume = self.in_place(&job, record)?;
            job.notices.push(format!("volume {} gets its standby of {time}, which is {age} old", volume.volume));
            if record.is_doubtful(copy.saved_at) {
                job.notices
                    .push("it may have wrong bytes, because the lost node has missed a write; check the data".into());
            }
            let (backup, saved_at) = (record.name.clone(), copy.saved_at);
            moments.push(pb::VolumeSnapshot {
                backup: backup.clone(),
                created_at: saved_at,
                counter: copy.counter,
                ..Default::default()
            });
            let repositories = vec![pb::JobRepository { saved_at, ..Default::default() }];
            job.volumes.push(pb::BackupJobVolume { backup, repositories, standby: standby.id.clone(), ..volume });
        }
        self.add_lost_data(&mut job)?;
        job.notices.extend(self.step_notices(&Vec::from_iter(&moments)));
        self.with_users(job, node)
    }

    /// Returns the restore from a standby, if a user has chosen no snapshot, and the standby is the newest copy of data
    /// that its node has lost. If that node is down, the user must choose, because it may still write.
    pub(in crate::backups) fn in_place_of_snapshot(
        &self,
        names: &[String],
        reports: &StandbyReports,
        seed: Seed,
    ) -> Result<Option<pb::BackupJob>, SnapshotError> {
        let is_chosen = self.request.snapshot.as_ref().is_some_and(|it| !it.snapshot.is_empty() || it.before > 0);
        if is_chosen || !self.is_in_place() || self.is_of_whole_swarm() {
            return Ok(None);
        }
        for record in names.iter().filter_map(|name| self.state.volume_backup(name)) {
            let StandbyOffer::Whole(whole) = reports.offer(self.state, record) else { continue };
            let primary = node_of(&record.node)
                .and_then(|id| self.state.node(id))
                .filter(|it| it.status.state != NodeState::Down);
            let mark = primary.and_then(|node| mark_on(node, &record.source));
            let has_files =
                mark.is_some_and(|it| it.id == DataId::new(record.data_id) && it.content != DataContent::Empty);
            if has_files || whole.copy.size_bytes == 0 || !whole.is_newest(self.state, self.found) {
                continue;
            }
            let pb::VolumeBackup { volume, node_name, .. } = record;
            let way = match (self.open_promotion(record), primary) {
                (Some(job), _) => return Ok(Some(job.clone())),
                _ if self.has_rival(record) => continue,
                (None, None) => format!("run `skep node recover {node_name}`"),
                _ if !self.request.to.is_empty() => "leave out --to".to_owned(),
                _ => match self.promotion(whole, seed) {
                    Ok(job) => return Ok(Some(job)),
                    Err(obstacle) => format!("{obstacle}; remove this obstacle"),
                },
            };
            return Err(SnapshotError::Refused(format!(
                "restore volume {volume}: its standby on node {} is newer than its snapshots; {way}, or give an id from \
                 `skep volume snapshot ls {volume}`",
                whole.standby.node_name
            )));
        }
        Ok(None)
    }

    /// Returns the restore that is taking the standby of a record.
    pub(in crate::backups) fn open_promotion(&self, record: &pb::VolumeBackup) -> Option<&pb::BackupJob> {
        let mut open = self.state.backup_jobs().filter(|job| !job.has_ended());
        open.find(|job| job.volumes.iter().any(|it| it.backup == record.name && !it.standby.is_empty()))
    }

    /// Returns whether a restore of a snapshot of this volume is under way.
    pub(in crate::backups) fn has_rival(&self, record: &pb::VolumeBackup) -> bool {
        let mut restores =
            self.state.backup_jobs().filter(|job| job.kind() == BackupJobKind::Restore && !job.has_ended());
        restores.any(|job| job.uses_backup(&record.name))
    }
}
