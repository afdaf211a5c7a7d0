//! Stores the damage that any read has met.

use skep_proto::model::{Moment, NodeId};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind, BackupJobPhase};

use super::jobs::{self, short};
use super::tracking;
use skep_manager_state::feature;
use skep_manager_state::store::{Change, State};

/// Like [`jobs::after_report`]. Also stores the findings of the node, and tells the user of the job.
pub(super) fn after_report(state: &State, node: NodeId, report: &pb::BackupJobReport, now: Moment) -> Vec<Change> {
    let mut changes = jobs::after_report(state, node, report, now);
    if changes.is_empty() {
        return changes;
    }
    let (Some(job), Some(result)) = (state.backup_job(&report.id), &report.result) else { return changes };
    let mut notices = Vec::new();
    for (volume, done) in job.volumes.iter().zip(&result.volumes) {
        if result.error.is_empty()
            && let Some(loss) = restore_loss(job, volume)
        {
            edit(state, &mut changes, &volume.backup, |record| record.restore_loss.clone_from(&loss));
        }
        if let Some(reported) = done.tracking.as_ref().filter(|_| state.feature_level() >= feature::NEWEST) {
            edit(state, &mut changes, &volume.backup, |record| {
                record.tracking = tracking::after_report(record.tracking.as_ref(), reported, Moment(job.started_at));
            });
        }
        for (place, done) in volume.repositories.iter().zip(&done.repositories) {
            let Some(findings) = &done.findings else { continue };
            let target = place.target_name();
            store(state, &mut changes, &volume.backup, target, findings);
            notices.extend(warnings(findings).map(|it| format!("volume {} in target {target}: {it}", volume.volume)));
        }
    }
    for record in records(&mut changes) {
        if let Record::Job(next) = record
            && next.id == job.id
        {
            next.notices.append(&mut notices);
        }
    }
    changes
}

/// Makes `changes` store the findings about one repository.
pub(super) fn store(
    state: &State,
    changes: &mut Vec<Change>,
    backup: &str,
    target: &str,
    findings: &pb::RepositoryFindings,
) {
    edit(state, changes, backup, |record| {
        record.repositories.iter_mut().filter(|it| it.target == target).for_each(|status| apply(status, findings));
    });
}

/// Returns the new value of `restore_loss` after a node has ended the phase of `job` without an error.
fn restore_loss(job: &pb::BackupJob, volume: &pb::BackupJobVolume) -> Option<String> {
    match job.kind() {
        BackupJobKind::Snapshot if volume.repositories.iter().any(|it| it.error.is_empty()) => Some(String::new()),
        BackupJobKind::Restore if job.phase() == BackupJobPhase::Installing && !volume.replaced_ids.is_empty() => {
            volume.repositories.first().map(|it| it.error.clone())
        }
        _ => None,
    }
}

fn edit(state: &State, changes: &mut Vec<Change>, backup: &str, update: impl Fn(&mut pb::VolumeBackup)) {
    let Some(stored) = state.volume_backup(backup) else { return };
    // A transaction can change a record only once.
    for record in records(changes) {
        if let Record::Volume(record) = record
            && record.name == backup
        {
            return update(record);
        }
    }
    let mut record = stored.clone();
    update(&mut record);
    if record != *stored {
        changes.push(Change::put_backup(Record::Volume(record)));
    }
}

fn records(changes: &mut [Change]) -> impl Iterator<Item = &mut Record> {
    changes.iter_mut().filter_map(|it| if let Change::SetBackupRecord(it) = it { it.record.as_mut() } else { None })
}

fn apply(status: &mut pb::RepositoryStatus, findings: &pb::RepositoryFindings) {
    for (stored, found) in [
        (&mut status.check_error, &findings.damage),
        (&mut status.expiry_error, &findings.expiry_error),
        (&mut status.prune_error, &findings.prune_error),
    ] {
        if let Some(text) = found {
            *stored = short(text);
        }
    }
    status.is_damage_recorded =
        findings.is_damage_recorded.unwrap_or(status.is_damage_recorded) && !status.check_error.is_empty();
}

fn warnings(findings: &pb::RepositoryFindings) -> impl Iterator<Item = String> {
    let all = [("", findings.damage()), ("expired snapshots stay: ", findings.expiry_error())];
    all.into_iter().filter(|(_, text)| !text.is_empty()).map(|(start, text)| format!("{start}{}", short(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_change_only_the_fields_that_they_have() {
        for (damage, is_damage_recorded, expiry_error, expected) in [
            (None, None, None, ("old", true, "full")),
            (Some("new"), Some(false), None, ("new", false, "full")),
            (Some(""), Some(true), None, ("", false, "full")),
            (None, None, Some(""), ("old", true, "")),
        ] {
            let mut status = pb::RepositoryStatus {
                check_error: "old".into(),
                is_damage_recorded: true,
                expiry_error: "full".into(),
                ..Default::default()
            };
            let [damage, expiry_error] = [damage, expiry_error].map(|text| text.map(str::to_owned));
            apply(&mut status, &pb::RepositoryFindings { damage, is_damage_recorded, expiry_error, prune_error: None });
            assert_eq!((&*status.check_error, status.is_damage_recorded, &*status.expiry_error), expected);
        }
    }
}
