//! The problem of a node that has missed a write to a volume.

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
