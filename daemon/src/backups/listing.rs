//! Describes a snapshot in its tags, and reads these descriptions from a repository.

use std::time::UNIX_EPOCH;

use skep_backup::SnapshotInfo;
use skep_proto::model::moment::millis;
use skep_proto::pb;

/// The tag of a snapshot that a user has asked for.
pub(super) const MANUAL: &str = "manual";

/// Returns the tags of the snapshot that a job takes of one of its volumes.
pub(super) fn tags(job: &pb::BackupJob, volume: &pb::BackupJobVolume) -> Vec<String> {
    let mut tags = vec![format!("epoch={}", job.epoch), format!("counter={}", job.counter)];
    tags.extend(job.volumes.iter().filter(|it| it.backup != volume.backup).map(|it| format!("with={}", it.backup)));
    if !job.is_scheduled {
        tags.push(MANUAL.to_owned());
    }
    tags
}

/// Returns a snapshot without the fields that name its repository.
pub(crate) fn describe(info: &SnapshotInfo) -> pb::VolumeSnapshot {
    let values = |key: &'static str| info.tags.iter().filter_map(move |tag| tag.strip_prefix(key));
    let number = |key| values(key).find_map(|text| text.parse::<u64>().ok()).unwrap_or(0);
    pb::VolumeSnapshot {
        id: info.id.to_string(),
        node_name: info.hostname.clone(),
        created_at: info.time.duration_since(UNIX_EPOCH).map_or(0, millis),
        epoch: number("epoch="),
        counter: number("counter="),
        files: info.files,
        size_bytes: info.bytes,
        added_bytes: info.added_bytes,
        partners: values("with=").map(str::to_owned).collect(),
        ..Default::default()
    }
}
