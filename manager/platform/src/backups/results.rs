//! Stores the result of a job in the status of its repositories.

use skep_proto::model::repository::RepositoryState;
use skep_proto::model::{FeatureLevel, Moment};
use skep_proto::pb::{self, BackupJobKind as Kind};

use super::{former_holders, holders, pace, retry};
use skep_manager_state::feature;
use skep_manager_state::store::State;

/// The end of a job in one repository.
struct RepositoryResult<'a> {
    job: &'a pb::BackupJob,
    place: &'a pb::JobRepository,
    level: FeatureLevel,
    now: Moment,
}

/// Returns the record of a volume after a job has ended, if that changes it.
pub(super) fn record_after(
    state: &State,
    job: &pb::BackupJob,
    volume: &pb::BackupJobVolume,
    now: Moment,
) -> Option<pb::VolumeBackup> {
    let stored = state.volume_backup(&volume.backup)?;
    let mut record = stored.clone();
    for status in &mut record.repositories {
        let Some(place) = place_of(state, volume, &status.target) else { continue };
        let result = RepositoryResult { job, place, level: state.feature_level(), now };
        let is_excused =
            job.kind() == Kind::Snapshot && result.has_failed() && retry::has_met_outage(state, job, place);
        if !is_excused {
            result.store_in(status);
        }
    }
    // The first snapshot reads everything, so it says nothing about the next.
    let has_saved = job.kind() == Kind::Snapshot && record.saved_at() != stored.saved_at();
    if has_saved && stored.has_snapshot() && state.feature_level() >= feature::NEWEST {
        pace::note_cost(&mut record, pb::SnapshotCost { work_ms: duration_ms(job, now), pause_ms: job.pause_ms });
    }
    (record != *stored).then_some(record)
}

/// Returns the cost of a snapshot. A trim is rare, and must not slow the next snapshots down.
fn duration_ms(job: &pb::BackupJob, now: Moment) -> u64 {
    now.0.saturating_sub(job.started_at).saturating_sub(job.trim_ms)
}

/// Returns the part of a job in a target, unless a user has replaced that target meanwhile.
fn place_of<'a>(state: &State, volume: &'a pb::BackupJobVolume, name: &str) -> Option<&'a pb::JobRepository> {
    let writer = state.backup_target(name).map_or("", |target| &target.writer);
    let is_same = |target: &pb::BackupTarget| target.name == name && target.writer == writer;
    volume.repositories.iter().find(|place| place.target.as_ref().is_some_and(is_same))
}

impl RepositoryResult<'_> {
    /// Returns the error of the repository, or else that of the whole job, with its cause.
    fn error(&self) -> (&str, pb::BackupFailure) {
        if self.place.error.is_empty() {
            (&self.job.error, self.job.failure())
        } else {
            (&self.place.error, self.place.failure())
        }
    }

    fn has_failed(&self) -> bool {
        !self.error().0.is_empty()
    }

    fn store_in(&self, status: &mut pb::RepositoryStatus) {
        if self.job.kind() == Kind::Snapshot && self.level >= feature::NEWEST {
            holders::note_attempt(status, &self.place.holder, self.error().1);
        }
        match self.job.kind() {
            Kind::Snapshot if self.has_failed() => self.store_failure(status),
            Kind::Snapshot => self.store_snapshot(status),
            Kind::Check if status.has_snapshot() => {
                status.checked_at = self.now.0;
                status.checks = status.checks.wrapping_add(1);
                self.error().0.clone_into(&mut status.check_error);
            }
            Kind::Remove if !self.has_failed() && self.place.snapshot != status.snapshot => {
                status.snapshot.clone_from(&self.place.snapshot);
                status.saved_at = self.place.saved_at.min(self.now.0);
            }
            Kind::Check | Kind::Restore | Kind::Probe | Kind::Remove => {}
        }
    }

    fn store_snapshot(&self, status: &mut pb::RepositoryStatus) {
        let Self { job, place, .. } = self;
        let has_same_holder = status.holder == place.holder;
        if !has_same_holder {
            status.check_error.clear();
        }
        // Only the target `nodes` has a holder. Its first snapshot says nothing about the cost of the next.
        let is_incremental = status.has_snapshot() && status.state() != RepositoryState::Untried && has_same_holder;
        let is_measured = is_incremental && !place.holder.is_empty();
        (status.work_ms, status.added_bytes) =
            if is_measured { (duration_ms(job, self.now), place.added_bytes) } else { (0, 0) };
        status.forget_failures();
        status.tried_at = self.now.0;
        status.saved_at = job.started_at;
        status.snapshot.clone_from(&place.snapshot);
        status.size_bytes = place.size_bytes;
        status.pause_ms = job.pause_ms;
        status.fitting_pause_ms = 0;
        (status.removed_days, status.removed_counted_at) = (0, 0);
        status.former_holders = former_holders(&status.holder, &status.former_holders, &place.holder);
        status.holder.clone_from(&place.holder);
    }

    fn store_failure(&self, status: &mut pb::RepositoryStatus) {
        let job = self.job;
        if self.level >= feature::NEWEST {
            let fitting = if status.has_failures() { status.fitting_pause_ms } else { status.pause_ms };
            let has_overrun = job.needed_pause_ms > 0 && job.pause_ms > fitting;
            status.fitting_pause_ms = if has_overrun { 0 } else { fitting };
            status.needed_pause_ms = job.needed_pause_ms;
        }
        // A job that has only waited for its target has cost nothing.
        status.work_ms = if job.done_bytes > 0 { duration_ms(job, self.now) } else { 0 };
        status.added_bytes = 0;
        status.tried_at = self.now.0;
        status.failures = status.failures.saturating_add(1);
        status.pause_ms = job.pause_ms;
        let (error, failure) = self.error();
        error.clone_into(&mut status.error);
        status.set_failure(failure);
    }
}
