//! Checks and describes the changes of backup targets and jobs.

use skep_proto::model::ApiRole;
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, AuditRecord, BackupJobKind};

use super::GuardError;
use super::scope::{Decision, Passage, Scope};
use skep_manager_state::store::State;

/// Allows a job if the caller has the stacks of all data that it reads or replaces.
pub(super) fn check(scope: &Scope<'_>, change: &pb::BackupRecord) -> Result<(), GuardError> {
    let job = match &change.record {
        Some(Record::Job(job)) => job,
        // The managers add this record to a change of claims, which has its own check.
        Some(Record::Volume(volume)) if volume.lost_copy.is_some() => return Ok(()),
        _ => return scope.require_role(ApiRole::Admin, "change a backup target"),
    };
    for volume in &job.volumes {
        let record = scope.state.volume_backup(&volume.backup);
        let stack = record.map(|it| it.stack.as_str()).filter(|it| !it.is_empty());
        scope.require_stack(stack, "volume", &volume.volume)?;
        if job.kind() != BackupJobKind::Restore {
            continue;
        }
        if volume.replaced_ids.is_empty() || record.is_some_and(|it| it.volume != volume.volume) {
            scope.require_stack(scope.stack_of_name(&volume.source), "volume", &volume.source)?;
        }
        for claim in scope.state.claims().on_source(&volume.source) {
            scope.require_stack(Some(&claim.stack), "volume", &volume.volume)?;
        }
        scope.state.data_users(&volume.source).try_for_each(|user| scope.require_service(&user.spec))?;
    }
    Ok(())
}

/// Returns the audit record of a change, without its caller.
pub(super) fn describe(state: &State, change: &pb::BackupRecord) -> Option<AuditRecord> {
    match change.record.as_ref()? {
        Record::Target(target) => Some(AuditRecord {
            object: format!("backup target {}", target.name),
            detail: if change.is_removed { "removed".to_owned() } else { target.location.clone() },
            ..Default::default()
        }),
        Record::Job(job) => Some(AuditRecord {
            object: format!("volume {}", job.volumes.iter().map(|it| it.volume.as_str()).collect::<Vec<_>>().join(",")),
            stack: state.volume_backup(&job.volumes.first()?.backup)?.stack.clone(),
            detail: [&[format!("on node {}", job.node_name)][..], &job.notices[..]].concat().join("; "),
            ..Default::default()
        }),
        Record::Volume(_) => None,
    }
}

pub(super) fn backup_job(scope: &Scope<'_>, job: &mut pb::BackupJob) -> Decision {
    scope.censor(job.volumes.iter_mut().flat_map(|it| &mut it.repositories).map(|it| &mut it.error));
    scope.censor(job.notices.iter_mut().chain([&mut job.error, &mut job.obstacle]));
    scope.censor_handover(job.verdict.as_mut(), Some(&mut job.stopped_slots));
    Ok(Passage::Edited)
}

impl Scope<'_> {
    /// Hides the slots of other stacks in the reply about a move or a restore.
    pub(super) fn censor_handover(&self, verdict: Option<&mut pb::HandoverVerdict>, stopped: Option<&mut Vec<String>>) {
        let sees = |text: &String| {
            let slot = text.split(' ').next().and_then(|word| word.rsplit_once('.'));
            self.rights.covers(None) || slot.is_some_and(|(service, _)| self.sees_service(service))
        };
        if let Some(slots) = stopped {
            slots.retain(sees);
        }
        if let Some(verdict) = verdict {
            verdict.warnings.retain(sees);
            self.censor(verdict.warnings.iter_mut().chain([&mut verdict.message]));
        }
    }
}

pub(super) fn volume_backups(scope: &Scope<'_>, reply: &mut pb::VolumeBackups) -> Decision {
    scope.censor(reply.volumes.iter_mut().flat_map(|it| &mut it.repositories).map(|it| &mut it.error));
    scope.censor(reply.recoveries.iter_mut().flat_map(|it| [&mut it.text, &mut it.advice, &mut it.loss]));
    scope.censor(reply.volumes.iter_mut().flat_map(|it| &mut it.standby).map(|it| &mut it.cause));
    Ok(Passage::Edited)
}
