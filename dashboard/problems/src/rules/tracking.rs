//! The problem of a node that has missed a write to a volume, and the reason why a node tracks no writes.

use skep_proto::pb;

use super::Finding;
use crate::words::{Tone, duration, quote};

/// Returns a problem if the snapshots of a volume are doubtful, until a user has deleted the note on its node.
pub(super) fn of_volume(volume: &pb::VolumeBackup, now: u64) -> Option<Finding> {
    let tracking = volume.tracking.as_ref().filter(|it| !it.fault.is_empty() && it.doubtful_since > 0)?;
    let (name, node) = (&volume.volume, &volume.node_name);
    let age = |time: u64| duration(now.saturating_sub(time));
    let title = format!("Some snapshots of volume {name} on {node} may have wrong bytes");
    let reason = format!(
        "{}; the snapshots that are between {} and {} old are doubtful, and the node has stopped tracking writes",
        tracking.fault,
        age(tracking.doubtful_until),
        age(tracking.doubtful_since)
    );
    let advice =
        format!("check the disk and update the kernel of {node}; then run `rm {}` there", quote(&tracking.fault_note));
    let finding = Finding::new(format!("tracking/{}", volume.name), Tone::Bad, title, "/ui/backups");
    volume.is_protected().then(|| finding.because(&reason, &advice))
}

/// Returns the end of a sentence about the cost of a volume's snapshots, if a lack of tracking adds to that.
pub(super) fn lack_of_tracking(volume: &pb::VolumeBackup) -> String {
    volume.tracking.as_ref().and_then(pb::WriteTracking::lack).map(|lack| format!("; {lack}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{of_backups, pace};

    #[test]
    fn costly_snapshots_name_the_obstacle_to_tracking() {
        for (has_long_pause, is_for_recovery) in [(true, false), (false, true), (false, false)] {
            let usual_cost = Some(pb::SnapshotCost { work_ms: 9_000, pause_ms: 2_000 });
            let limit = pb::PaceLimit::Pause.into();
            let volumes = [pb::VolumeBackup {
                name: "db".into(),
                repositories: vec![pb::RepositoryStatus { wanted_since: 1, has_long_pause, ..Default::default() }],
                pace: Some(pb::SnapshotPace {
                    period_ms: 480_000,
                    limit,
                    usual_cost,
                    is_for_recovery,
                    ..Default::default()
                }),
                tracking: Some(pb::WriteTracking { obstacle: "it is in a container".into(), ..Default::default() }),
                ..Default::default()
            }];
            let mut texts = pace::notes(&volumes);
            texts.extend(of_backups(&[], &volumes).into_iter().map(|problem| problem.reason));
            let expected = "cannot track the writes to the volume, because it is in a container";
            assert!(matches!(&texts[..], [text] if text.contains(expected)), "{texts:?}");
        }
    }
}
