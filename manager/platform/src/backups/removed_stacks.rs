//! Deletes the snapshots that a removed stack has in the automatic target, after 30 days.
//!
//! The leader counts the days one by one. So a wrong clock costs one day at most, and the count of an older
//! release's snapshots begins with the upgrade.

use std::time::Duration;

use skep_proto::model::backup::{NODES, REMOVED_KEPT_DAYS};
use skep_proto::model::{Moment, Seed};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind};

use super::coverage::is_left_over;
use super::jobs::{has_open_job, put};
use super::schedule::check_job;
use skep_manager_state::feature;
use skep_manager_state::store::{Change, State};

/// Returns whether the stack of a record is gone, and no service uses its data.
fn is_removed(state: &State, record: &pb::VolumeBackup) -> bool {
    !record.is_protected()
        && !record.stack.is_empty()
        && state.stack(&record.stack).is_none()
        && is_left_over(state, record)
}

/// Returns whether a job would delete the snapshots of a stack that has come back.
pub(super) fn is_revoked(state: &State, job: &pb::BackupJob) -> bool {
    let doomed = job.volumes.iter().filter(|volume| volume.repositories.iter().any(|it| it.removes_all));
    doomed.filter_map(|it| state.volume_backup(&it.backup)).any(|record| !is_removed(state, record))
}

/// Returns the number of days and the time of their count, at the time `now`.
fn count(status: &pb::RepositoryStatus, now: Moment, day: Duration) -> (u32, u64) {
    let (days, counted_at) = (status.removed_days, Moment(status.removed_counted_at));
    if status.removed_counted_at == 0 {
        (0, now.0)
    } else if now >= counted_at + day {
        (days + 1, now.0)
    } else if now + day <= counted_at {
        // The last count came from a clock that was ahead.
        (days.saturating_sub(1), now.0)
    } else {
        (days, counted_at.0)
    }
}

/// Returns the transactions that count the days, and that start the removals. Only tests shorten `day`.
pub(super) fn plan(state: &State, now: Moment, day: Duration, seed: &mut Seed) -> Vec<Vec<Change>> {
    let Some(target) = state.backup_target(NODES).filter(|it| it.is_automatic()) else { return Vec::new() };
    if state.feature_level() < feature::NEWEST {
        return Vec::new();
    }
    let mut transactions = Vec::new();
    for stored in state.volume_backups() {
        let Some(status) = stored.status(NODES) else { continue };
        let is_counted = target.is_active() && status.has_snapshot() && is_removed(state, stored);
        let (mut days, counted_at) = if is_counted { count(status, now, day) } else { (0, 0) };
        let is_unchanged = (days, counted_at) == (status.removed_days, status.removed_counted_at);
        if is_unchanged || (days >= REMOVED_KEPT_DAYS && has_open_job(state, &stored.name)) {
            continue;
        }
        let mut changes = Vec::new();
        if days >= REMOVED_KEPT_DAYS {
            // If the removal fails, the next day repeats it.
            days = REMOVED_KEPT_DAYS - 1;
            changes.extend(removal(state, stored, now, seed).into_iter().flat_map(put));
        }
        let mut record = stored.clone();
        for status in record.repositories.iter_mut().filter(|it| it.target == NODES) {
            (status.removed_days, status.removed_counted_at) = (days, counted_at);
        }
        changes.push(Change::put_backup(Record::Volume(record)));
        transactions.push(changes);
    }
    transactions
}

fn removal(state: &State, record: &pb::VolumeBackup, now: Moment, seed: &mut Seed) -> Option<pb::BackupJob> {
    let mut job = check_job(state, record, NODES, now, seed).ok()?;
    job.set_kind(BackupJobKind::Remove);
    job.is_scheduled = true;
    job.volumes[0].repositories[0].removes_all = true;
    Some(job)
}
