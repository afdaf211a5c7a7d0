//! Tells the leader about the trackers of this node, and has them checked after each snapshot.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use skep_backup::{Trackers, Tracking, TrackingFault};
use skep_proto::model::moment::millis;
use skep_proto::pb;

use super::BackupWorker;

/// Returns the trackers of a node. Only tests change them, because a trace covers a whole disk of their machine.
pub(crate) fn trackers(data_dir: &Path) -> Option<Trackers> {
    match std::env::var("SKEP_TEST_TRACKING").as_deref() {
        Ok("off") => None,
        Ok("eager") => Some(Trackers::eager(data_dir.into())),
        _ => Some(Trackers::new(data_dir.into())),
    }
}

fn describe(tracking: Tracking) -> pb::WriteTracking {
    let unknown = pb::WriteTracking::default();
    match tracking {
        Tracking::Unneeded => unknown,
        Tracking::Active { .. } => pb::WriteTracking { is_active: true, ..unknown },
        Tracking::Impossible(obstacle) => pb::WriteTracking { obstacle: obstacle.to_string(), ..unknown },
        Tracking::Ended(TrackingFault { text, doubtful_since, note }) => {
            let since = doubtful_since.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
            let fault_note = note.display().to_string();
            pb::WriteTracking { fault: text, fault_note, doubtful_since: since.map_or(0, millis), ..unknown }
        }
    }
}

impl BackupWorker {
    /// Writes the state of the trackers into a job, and begins their checks. `works` has the name of the record and
    /// the work folder of each volume that pauses.
    pub(super) fn follow_trackers(&self, job: &mut pb::BackupJob, works: Vec<(String, PathBuf)>) {
        let Some(trackers) = self.trackers.clone() else { return };
        for volume in &mut job.volumes {
            let work = works.iter().find(|(backup, _)| *backup == volume.backup);
            volume.tracking = Some(work.map(|(_, work)| describe(trackers.status(work))).unwrap_or_default());
        }
        // The job does not wait, and the next one reports a fault. Its capture also ends a check that still runs.
        tokio::spawn(async move {
            for (_, work) in works {
                trackers.check(work).await;
            }
        });
    }
}
