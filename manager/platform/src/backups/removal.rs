//! Plans the removal of snapshots that a user names, and the end of a restore that a user regrets.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Moment, Seed};
use skep_proto::pb::{self, BackupJobKind, BackupJobPhase};

use super::choice::short_id;
use super::job_end::JobEnd;
use super::jobs::ended;
use super::schedule::check_job;
use super::{SnapshotError, targets};
use skep_manager_state::store::{Change, State};

/// A removal needs this many characters of an id, so that a slip finds no other snapshot.
const ID_CHARS_MIN: usize = 8;

/// Returns one job for each repository with one of these snapshots.
pub(super) fn removal_jobs(
    state: &State,
    ids: &[String],
    found: &pb::VolumeSnapshots,
    now: Moment,
    mut seed: Seed,
) -> Result<Vec<pb::BackupJob>, SnapshotError> {
    let mut places = BTreeMap::<(&String, &String), BTreeSet<String>>::new();
    for id in ids {
        let text = |reason: &str| format!("remove snapshot {id}: {reason}");
        let meant: Vec<_> = found.snapshots.iter().filter(|it| it.id.starts_with(id.as_str())).collect();
        let snapshot = match meant[..] {
            [only] if id.len() >= ID_CHARS_MIN => only,
            [] => {
                let reason = found.errors.first().map_or("the volume has none with this id", String::as_str);
                return Err(SnapshotError::Missing(text(reason)));
            }
            _ => return Err(SnapshotError::Invalid(text("give more characters of its id"))),
        };
        if !targets::find(state, &snapshot.target)?.is_active() {
            return Err(SnapshotError::Refused(text("its target is read-only")));
        }
        places.entry((&snapshot.backup, &snapshot.target)).or_default().insert(snapshot.id.clone());
    }
    let mut jobs = Vec::new();
    for ((backup, target), ids) in places {
        let Some(record) = state.volume_backup(backup) else { continue };
        let mut job = check_job(state, record, target, now, &mut seed)?;
        job.set_kind(BackupJobKind::Remove);
        let names: Vec<&str> = ids.iter().map(|id| short_id(id)).collect();
        job.notices.push(format!("removing {} from {target}", names.join(", ")));
        job.volumes[0].repositories[0].removed = ids.into_iter().collect();
        jobs.push(job);
    }
    Ok(jobs)
}

/// Returns the changes that end the restores of these records, unless they already replace the volumes.
pub(super) fn cancellation(state: &State, names: &[String], now: Moment) -> Result<Vec<Change>, SnapshotError> {
    let mut changes = Vec::new();
    for job in state.backup_jobs().filter(|it| it.kind() == BackupJobKind::Restore) {
        if job.phase() < BackupJobPhase::Installing && job.volumes.iter().any(|it| names.contains(&it.backup)) {
            let cancelled = pb::BackupJob { notices: Vec::new(), ..JobEnd::Cancelled.applied_to(job) };
            changes.extend(ended(state, cancelled, now));
        }
    }
    if changes.is_empty() {
        let reason = "none is under way, or it has already replaced the volume; see `skep volume ls --cluster`";
        return Err(SnapshotError::Refused(format!("cancel the restore: {reason}")));
    }
    Ok(changes)
}
