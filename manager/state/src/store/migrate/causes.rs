//! Gives the errors of 0.5.0 their causes. That version has stored and reported only sentences.
//!
//! A record gets its cause once, when it enters the state from a snapshot or from a change. So no other code reads
//! a sentence. The rule also holds at level 9, because a node of 0.5.0 may return after the rise.
//!
//! A manager of 0.5.0 skips the causes, and decides by the same sentences. So these fields need no feature level,
//! but their sentences must keep these words while such a manager can lead.

use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupFailure, DownCause, TaskErrorCause};

use crate::store::Change;

fn backup_failure(known: BackupFailure, error: &str) -> BackupFailure {
    match known {
        BackupFailure::Unspecified if error == "a user has cancelled the restore" => BackupFailure::Cancelled,
        BackupFailure::Unspecified if error.contains("nothing was replaced, and the intact files are in") => {
            BackupFailure::DamagedSnapshot
        }
        BackupFailure::Unspecified if error.starts_with("it has accepted the newest state, but the daily check") => {
            BackupFailure::Check
        }
        BackupFailure::Unspecified if error.contains("its disk is too full") => BackupFailure::HolderFull,
        _ => known,
    }
}

fn down_cause(known: DownCause, message: &str) -> DownCause {
    match known {
        DownCause::Unspecified if message == "the node has left the swarm" => DownCause::Left,
        DownCause::Unspecified if message.starts_with("its daemon has been away for more than") => {
            DownCause::DaemonLost
        }
        _ => known,
    }
}

fn task_cause(known: TaskErrorCause, error: &str) -> TaskErrorCause {
    match known {
        TaskErrorCause::Unspecified if error.starts_with("killed, because it still ran ") => {
            TaskErrorCause::KilledAtStop
        }
        TaskErrorCause::Unspecified if error.contains("skep service start-empty") => TaskErrorCause::DataMissing,
        _ => known,
    }
}

fn complete_backup(record: &mut pb::BackupRecord) {
    match &mut record.record {
        Some(Record::Target(pb::BackupTarget { state: Some(copy), .. })) => {
            copy.set_failure(backup_failure(copy.failure(), &copy.error));
        }
        Some(Record::Volume(volume)) => {
            for status in &mut volume.repositories {
                status.set_failure(backup_failure(status.failure(), &status.error));
            }
        }
        Some(Record::Job(job)) => job.set_failure(backup_failure(job.failure(), &job.error)),
        Some(Record::Target(_)) | None => {}
    }
}

/// Adds the causes that a change lacks.
pub(in crate::store) fn complete_change(change: &mut Change) {
    match change {
        Change::SetBackupRecord(record) => complete_backup(record),
        Change::SetNodeStatus { status, .. } => status.down_cause = down_cause(status.down_cause, &status.message),
        Change::PutNode(node) => node.status.down_cause = down_cause(node.status.down_cause, &node.status.message),
        Change::Report(reports) => {
            for report in reports {
                report.status.cause = task_cause(report.status.cause, &report.status.error);
            }
        }
        _ => {}
    }
}

/// Adds the causes that a part of a snapshot lacks.
pub(in crate::store) fn complete_chunk(chunk: &mut pb::SnapshotChunk) {
    chunk.backups.iter_mut().for_each(complete_backup);
    for status in chunk.nodes.iter_mut().filter_map(|node| node.status.as_mut()) {
        status.set_down_cause(down_cause(status.down_cause(), &status.message));
    }
    for status in chunk.tasks.iter_mut().filter_map(|task| task.status.as_mut()) {
        status.set_cause(task_cause(status.cause(), &status.error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StateBuilder;

    #[test]
    fn snapshot_of_the_last_release_gets_its_causes() {
        let errors = [
            ("a user has cancelled the restore", BackupFailure::Cancelled),
            (
                "nothing was replaced, and the intact files are in db-intact on node n2; 1 file",
                BackupFailure::DamagedSnapshot,
            ),
            ("target nodes: node n2: its disk is too full, because backups leave 5 MB", BackupFailure::HolderFull),
            ("node n2 is down or was removed", BackupFailure::Unspecified),
        ];
        for (error, expected) in errors {
            let phase = pb::BackupJobPhase::Failed.into();
            let job = pb::BackupJob { id: "a".into(), phase, error: error.into(), ..Default::default() };
            let backups = vec![pb::BackupRecord { record: Some(Record::Job(job)), is_removed: false }];
            let mut builder = StateBuilder::default();
            builder.add(pb::SnapshotChunk { backups, ..Default::default() }).unwrap();
            assert!(builder.finish(1).backup_job("a").unwrap().has_failed_for(expected), "{error}");
        }
    }
}
