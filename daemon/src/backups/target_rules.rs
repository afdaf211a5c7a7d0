//! Decides what the answers of a target mean. `targets.rs` asks for them.

use bytes::Bytes;
use skep_backup::{RepoErrorKind, SnapshotList};
use skep_proto::model::recovery_key::to_store;
use skep_proto::pb;

use super::listing::describe;
use super::{RepoResult, refused};

/// Fails unless `text`, the object that names the writer of a target, names this swarm.
pub(super) fn check_writer_text(target: &pb::BackupTarget, text: RepoResult<Bytes>) -> RepoResult<()> {
    let problem = match text {
        Ok(text) if text == target.writer.as_bytes() => return Ok(()),
        Ok(_) => "a restored swarm has taken it over; if that swarm is gone",
        Err(error) if error.kind() == RepoErrorKind::NotFound => {
            "the files of this swarm are gone from it; to begin anew"
        }
        Err(error) => return Err(error),
    };
    Err(refused(format!("{problem}, run `skep backup-target resume {}`", target.name)))
}

/// Returns the recovery key for a target that this swarm begins to write. `opened` is the spelling of
/// the given key that has opened the earlier backups there.
pub(super) fn key_to_keep(target: &pb::BackupTarget, opened: RepoResult<String>) -> RepoResult<String> {
    let Err(error) = opened else { return opened };
    let given = target.recovery_key();
    match error.kind() {
        RepoErrorKind::WrongKey => {
            Err(refused("it has backups of this swarm with another recovery key; give that key with --key-file"))
        }
        RepoErrorKind::NotFound | RepoErrorKind::Damaged if target.version > 0 => Ok(given.to_owned()),
        RepoErrorKind::NotFound | RepoErrorKind::Damaged => to_store(given).map_err(refused),
        _ => Err(error),
    }
}

/// Returns the snapshots of a volume in a target, and a sentence for each thing that is wrong there.
pub(super) fn listed(
    target: &pb::BackupTarget,
    volume: &pb::VolumeBackup,
    list: &RepoResult<SnapshotList>,
) -> pb::VolumeSnapshots {
    let mut found = pb::VolumeSnapshots::default();
    let has_saved = volume.status(&target.name).is_some_and(|status| status.has_snapshot());
    let place = format!("volume {} in target {}", volume.volume, target.name);
    match list {
        Ok(list) => {
            found.errors.extend(list.damaged.iter().map(|id| format!("{place}: snapshot {} is damaged", id.short())));
            if has_saved && list.snapshots.is_empty() {
                found.errors.push(format!("{place}: its snapshots are gone"));
            }
            found.snapshots.extend(list.snapshots.iter().map(|info| pb::VolumeSnapshot {
                volume: volume.volume.clone(),
                backup: volume.name.clone(),
                target: target.name.clone(),
                repository: target.repository_path(&volume.name),
                ..describe(info)
            }));
        }
        Err(error) if error.kind() == RepoErrorKind::NotFound && !has_saved => {}
        Err(error) => found.errors.push(format!("{place}: {error}")),
    }
    found
}

#[cfg(test)]
mod tests {
    use skep_backup::RepoErrorKind::{Damaged, NotFound, Unreachable, WrongKey};
    use skep_backup::{ContentId, RepoError};

    use super::*;

    fn target() -> pb::BackupTarget {
        pb::BackupTarget { name: "safe".into(), writer: "we".into(), ..Default::default() }
    }

    fn failure<T>(kind: RepoErrorKind) -> RepoResult<T> {
        Err(RepoError::new(kind, "no answer"))
    }

    #[test]
    fn only_the_named_swarm_may_write() {
        assert!(check_writer_text(&target(), Ok("we".into())).is_ok());
        for (text, expected) in [
            (Ok("they".into()), "taken it over; if that swarm is gone, run `skep backup-target resume safe`"),
            (failure(NotFound), "to begin anew, run `skep backup-target resume safe`"),
            (failure(Unreachable), "no answer"),
        ] {
            let error = check_writer_text(&target(), text).unwrap_err().to_string();
            assert!(error.ends_with(expected), "{error}");
        }
    }

    #[test]
    fn earlier_backups_keep_their_exact_key_and_new_ones_get_a_clean_key() {
        let marked = "\u{feff}correct horse";
        let long = "correct horse\nbattery staple";
        for (version, given, opened, expected) in [
            (0, marked, failure(NotFound), "correct horse"),
            (0, marked, failure(Damaged), "correct horse"),
            (0, "correct horse", Ok(marked.to_owned()), marked),
            (0, long, Ok(long.to_owned()), long),
            (0, long, failure(NotFound), "the recovery key has several lines"),
            (7, long, failure(NotFound), long),
            (0, marked, failure(WrongKey), "it has backups of this swarm with another recovery key"),
            (0, marked, failure(Unreachable), "no answer"),
        ] {
            let target = pb::BackupTarget { version, ..target() }.with_recovery_key(given.to_owned());
            let result = key_to_keep(&target, opened).unwrap_or_else(|error| error.to_string());
            assert_eq!(result.split(';').next(), Some(expected));
        }
    }

    #[test]
    fn missing_snapshots_are_an_error_only_after_one_was_saved() {
        let id = ContentId::of(b"");
        let list = |damaged| Ok(SnapshotList { snapshots: Vec::new(), damaged });
        for (saved_at, list, expected) in [
            (0, failure(NotFound), ""),
            (0, list(Vec::new()), ""),
            (1, failure(NotFound), "volume db in target safe: no answer"),
            (1, list(Vec::new()), "volume db in target safe: its snapshots are gone"),
            (0, failure(Unreachable), "volume db in target safe: no answer"),
            (0, list(vec![id]), "volume db in target safe: snapshot e3b0c442 is damaged"),
        ] {
            let status = pb::RepositoryStatus { target: "safe".into(), saved_at, ..Default::default() };
            let volume = pb::VolumeBackup { volume: "db".into(), repositories: vec![status], ..Default::default() };
            assert_eq!(listed(&target(), &volume, &list).errors.concat(), expected);
        }
    }
}
