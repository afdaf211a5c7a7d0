//! Tells the user what a restore brings back, and finds the migrations that the restored data lacks.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use skep_common::duration::human_duration;
use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::GivenUpCopies;
use skep_proto::model::Moment;
use skep_proto::pb;

use super::RestoredSwarm;
use super::choice::short_id;
use super::rebind::rebound;
use super::restore::RestoreDraft;
use crate::releases::steps::missed_steps;
use skep_manager_state::store::DataClaim;

/// Returns a time in Unix milliseconds as users read it.
#[must_use]
pub fn utc_time(time: u64) -> String {
    let time = i64::try_from(time).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    time.unwrap_or_default().strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Returns the snapshot that a restore has chosen for each of its volumes.
#[must_use]
pub fn snapshots_of_job<'s>(job: &pb::BackupJob, listed: &'s [pb::VolumeSnapshot]) -> Vec<&'s pb::VolumeSnapshot> {
    let chosen = job.volumes.iter().filter_map(|volume| Some((&volume.backup, &volume.repositories.first()?.snapshot)));
    chosen.filter_map(|(backup, id)| listed.iter().find(|it| it.backup == *backup && it.id == *id)).collect()
}

/// Names the snapshot that a volume gets, and its time.
pub(super) fn time_notice(volume: &str, snapshot: &pb::VolumeSnapshot, now: Moment) -> String {
    let age = human_duration(now.since(Moment(snapshot.created_at)).max(Duration::from_secs(1))).to_lowercase();
    let time = utc_time(snapshot.created_at);
    format!("volume {volume} gets snapshot {} of {time}, which is {age} old", short_id(&snapshot.id))
}

/// Returns whether a notice only names this snapshot and its time.
#[must_use]
pub fn is_time_notice(notice: &str, snapshot: &pb::VolumeSnapshot) -> bool {
    notice.contains(&format!(" gets snapshot {} of ", short_id(&snapshot.id)))
}

/// Names the last snapshot with files before an empty one.
fn empty_notice(chosen: &pb::VolumeSnapshot, listed: &[pb::VolumeSnapshot]) -> Option<String> {
    if chosen.files > 0 {
        return None;
    }
    let earlier = listed.iter().filter(|it| it.backup == chosen.backup && it.order() < chosen.order() && it.files > 0);
    let last = earlier.max_by_key(|it| it.order())?;
    Some(format!(
        "volume {} had no files at that time; its last earlier snapshot with files is {} of {}",
        chosen.volume,
        short_id(&last.id),
        utc_time(last.created_at)
    ))
}

impl RestoreDraft<'_> {
    /// Returns the notices about what the snapshots of a job lack.
    pub(super) fn consequences(&self, job: &pb::BackupJob) -> Vec<String> {
        let chosen = snapshots_of_job(job, &self.found.snapshots);
        let mut notices: Vec<_> = chosen.iter().filter_map(|it| empty_notice(it, &self.found.snapshots)).collect();
        let is_doubtful = |it: &&&pb::VolumeSnapshot| {
            self.state.volume_backup(&it.backup).is_some_and(|record| record.is_doubtful(it.created_at))
        };
        notices.extend(chosen.iter().filter(is_doubtful).map(|it| {
            format!(
                "snapshot {} may have wrong bytes, because its node has missed a write; check the data",
                short_id(&it.id)
            )
        }));
        // The restore of a whole swarm runs the steps itself.
        if self.is_in_place() && !self.is_of_whole_swarm() {
            notices.extend(self.step_notices(&chosen));
            notices.extend(self.member_notices(job));
        }
        notices
    }

    /// Names the jobs that have changed the data after these snapshots.
    pub(super) fn step_notices(&self, chosen: &[&pb::VolumeSnapshot]) -> Vec<String> {
        let notice = |name| {
            format!(
                "the restored data is older than the last run of job {name}; unless you are undoing that run, repeat it \
                 with `skep service run {name}`"
            )
        };
        missed_steps(self.state, chosen).into_keys().map(notice).collect()
    }

    /// Names the services whose other replicas run on their own, newer data.
    fn member_notices(&self, job: &pb::BackupJob) -> BTreeSet<String> {
        let claims = job.volumes.iter().flat_map(|volume| rebound(self.state, job.node_id(), volume));
        let notice = |claim: &DataClaim| {
            let service = self.state.claimant(claim).filter(|it| it.spec.task.has_slot_data())?;
            self.state.tasks_of(service.id).find(|task| task.slot != claim.slot && task.is_live())?;
            Some(format!(
                "the other replicas of service {} keep their newer data; if they form a cluster, a lost member should \
                 join empty instead, and only a restore of all volumes at 0 replicas goes back in time",
                service.spec.name
            ))
        };
        claims.filter_map(notice).collect()
    }

    /// Returns the targets that have listed nothing, and whose last snapshot is later than the time of the
    /// request. The managers do not know their earlier ones.
    pub(super) fn unread_targets(&self, job: &pb::BackupJob) -> BTreeSet<String> {
        let selector = self.request.snapshot.clone().unwrap_or_default();
        let mut names = BTreeSet::new();
        for record in job.volumes.iter().filter_map(|it| self.state.volume_backup(&it.backup)) {
            for status in record.repositories.iter().filter(|it| !selector.allows_time(it.saved_at)) {
                let is_listed =
                    self.found.snapshots.iter().any(|it| it.backup == record.name && it.target == status.target);
                if !is_listed
                    && selector.allows_target(&status.target)
                    && self.state.backup_target(&status.target).is_some()
                {
                    names.insert(status.target.clone());
                }
            }
        }
        names
    }
}

impl RestoredSwarm<'_> {
    /// Returns the volumes that a restore has brought back since the managers were restored.
    #[must_use]
    pub fn restored_volumes(self) -> Vec<pb::VolumeBackup> {
        let epoch = self.0.epoch_of_claims();
        let claims = self.0.claims().iter().filter(|it| it.epoch == epoch && it.replaces.is_some());
        let ids: BTreeSet<_> = claims.filter_map(|claim| claim.mark.id).collect();
        ids.into_iter().filter_map(|id| self.0.backup_of_data(id)).cloned().collect()
    }
}
