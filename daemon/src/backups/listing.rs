//! Describes a snapshot in its tags, and reads these descriptions from a repository.

use std::time::UNIX_EPOCH;

use skep_backup::SnapshotInfo;
use skep_proto::model::moment::millis;
use skep_proto::pb::{self, SnapshotCause as Cause};

/// The tag of each snapshot that no schedule has ordered.
const MANUAL: &str = "manual";

/// The tags of safety snapshots.
const CAUSES: [(Cause, &str); 3] =
    [(Cause::Removal, "before=removal"), (Cause::Restore, "before=restore"), (Cause::Job, "before=job")];

/// Returns the tags of the snapshot that a job takes of one of its volumes.
pub(super) fn tags(job: &pb::BackupJob, volume: &pb::BackupJobVolume) -> Vec<String> {
    let mut tags = vec![format!("epoch={}", job.epoch), format!("counter={}", job.counter)];
    tags.extend(job.volumes.iter().filter(|it| it.backup != volume.backup).map(|it| format!("with={}", it.backup)));
    if !job.is_scheduled {
        tags.push(MANUAL.to_owned());
    }
    tags.extend(CAUSES.iter().filter(|(cause, _)| *cause == job.cause()).map(|(_, tag)| (*tag).to_owned()));
    tags
}

fn cause(tags: &[String]) -> Cause {
    let has = |tag: &str| tags.iter().any(|it| it == tag);
    match CAUSES.iter().find(|(_, tag)| has(tag)) {
        Some((cause, _)) => *cause,
        None if !tags.iter().any(|it| it.starts_with("counter=")) => Cause::Unspecified,
        None if has(MANUAL) => Cause::User,
        None => Cause::Schedule,
    }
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
        cause: cause(&info.tags).into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_tell_why_a_snapshot_was_taken() {
        for (text, expected) in [
            ("epoch=0 counter=7", Cause::Schedule),
            ("epoch=0 counter=7 manual", Cause::User),
            ("epoch=0 counter=7 manual before=restore", Cause::Restore),
            ("epoch=0 counter=7 manual before=later", Cause::User),
            ("nightly", Cause::Unspecified),
        ] {
            assert_eq!(cause(&text.split(' ').map(str::to_owned).collect::<Vec<_>>()), expected, "{text}");
        }
    }
}
