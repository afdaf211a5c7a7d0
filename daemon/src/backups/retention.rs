//! Decides which snapshots of a repository go. The functions do no I/O.

use skep_proto::model::backup_policy::{BackupPolicy, Retention};
use skep_proto::pb::{self, SnapshotCause as Cause};

const DAY_MS: u64 = 24 * 3_600_000;

/// A snapshot that no schedule has ordered stays at least this long: seven days after the day in which it
/// can stand in for a safety snapshot.
pub(super) const PROTECTED_MS: u64 = 8 * DAY_MS;

/// Returns the policy of a volume in a job. An unreadable one lets nothing expire.
pub(super) fn policy(text: &str) -> BackupPolicy {
    text.parse().unwrap_or_else(|_| BackupPolicy { keep: Retention::ALL, ..BackupPolicy::default() })
}

/// Returns the retention for all volumes of a job, because the snapshots of one moment must expire together.
pub(super) fn common_keep(volumes: &[pb::BackupJobVolume]) -> Retention {
    volumes.iter().map(|it| policy(&it.policy).keep).fold(Retention::default(), Retention::union)
}

/// Returns the ids of the snapshots that expire at the time `now`. Scheduled, manual and safety snapshots
/// each have their own count, so one kind never displaces another.
pub(super) fn expired(keep: Retention, all: &[pb::VolumeSnapshot], now: u64) -> Vec<String> {
    let mut ids = Vec::new();
    for kind in [&[Cause::Schedule][..], &[Cause::User], &[Cause::Removal, Cause::Restore, Cause::Job]] {
        let alike: Vec<_> = all.iter().filter(|it| kind.contains(&it.cause())).cloned().collect();
        let is_old = |it: &&pb::VolumeSnapshot| {
            it.cause() == Cause::Schedule || now.saturating_sub(it.created_at) >= PROTECTED_MS
        };
        ids.extend(keep.expired(&alike).into_iter().filter(is_old).map(|it| it.id.clone()));
    }
    ids
}

/// Returns the snapshot before `id`, if it has the same files and can serve as the safety snapshot. It must
/// be protected, and from the last day.
pub(super) fn stand_in<'a>(all: &'a [pb::VolumeSnapshot], id: &str) -> Option<&'a pb::VolumeSnapshot> {
    let new = all.iter().find(|it| it.id == id && it.added_bytes == 0)?;
    let last = all.iter().filter(|it| it.id != id).max_by_key(|it| it.order())?;
    let is_same = (last.files, last.size_bytes, &last.partners) == (new.files, new.size_bytes, &new.partners);
    let is_protected = matches!(last.cause(), Cause::User | Cause::Job);
    (is_same && is_protected && new.created_at.abs_diff(last.created_at) < DAY_MS).then_some(last)
}

/// Returns the snapshots that a removal leaves, the newest one last. Returns `None` if the listing lacks
/// the newest snapshot that the leader knows. The target may then hide others too.
pub(super) fn left_by_removal<'a>(
    listed: &'a [pb::VolumeSnapshot],
    place: &pb::JobRepository,
) -> Option<Vec<&'a pb::VolumeSnapshot>> {
    let is_whole = place.snapshot.is_empty() || listed.iter().any(|it| it.id == place.snapshot);
    let mut left: Vec<_> = listed.iter().filter(|it| !place.removed.contains(&it.id)).collect();
    left.sort_by_key(|it| it.order());
    is_whole.then_some(left)
}

#[cfg(test)]
mod tests {
    use Cause::{Job, Removal, Schedule, Unspecified, User};

    use super::*;

    /// Returns snapshots with these causes and days. Their ids are their positions.
    fn listed(snapshots: &[(Cause, u64)]) -> Vec<pb::VolumeSnapshot> {
        let snapshot = |(counter, (cause, day)): (u64, &(Cause, u64))| pb::VolumeSnapshot {
            id: counter.to_string(),
            counter,
            cause: (*cause).into(),
            created_at: day * DAY_MS,
            files: 1,
            ..Default::default()
        };
        (1..).zip(snapshots).map(snapshot).collect()
    }

    #[test]
    fn only_age_deletes_a_snapshot() {
        type Case = (&'static str, &'static [(Cause, u64)], &'static str);
        let cases: [Case; 8] = [
            ("keep=daily:7,weekly:4", &[(Schedule, 30), (Schedule, 30)], ""),
            ("keep=last:1", &[(Schedule, 30), (Schedule, 30)], "1"),
            ("keep=last:1", &[(User, 23), (User, 30)], ""),
            ("keep=last:1", &[(User, 22), (User, 30)], "1"),
            ("keep=last:1", &[(Job, 22), (Job, 23), (Removal, 30)], "1"),
            ("keep=last:1", &[(Schedule, 1), (User, 2), (Job, 3), (Unspecified, 4), (Unspecified, 5)], ""),
            ("keep=last:1", &[(User, 900), (User, 30)], ""),
            ("keep=last:1; later=key", &[(Schedule, 1), (Schedule, 2)], ""),
        ];
        for (text, snapshots, expected) in cases {
            let ids = expired(policy(text).keep, &listed(snapshots), 30 * DAY_MS);
            assert_eq!(ids.join(" "), expected, "{text} {snapshots:?}");
        }
    }

    #[test]
    fn volumes_of_one_moment_keep_what_any_of_them_keeps() {
        let volumes = ["keep=last:1,daily:9", "keep=last:5,daily:2"];
        let volumes = volumes.map(|text| pb::BackupJobVolume { policy: text.to_owned(), ..Default::default() });
        assert_eq!(common_keep(&volumes).to_string(), "last:5,daily:9");
    }

    #[test]
    fn unreadable_policy_keeps_more_than_the_default() {
        assert!(expired(policy("later=key").keep, &listed(&[(Schedule, 1); 50]), 30 * DAY_MS).is_empty());
    }

    #[test]
    fn only_a_protected_snapshot_with_the_same_files_stands_in() {
        type Case = ((Cause, u64), fn(&mut pb::VolumeSnapshot), bool);
        let cases: [Case; 6] = [
            ((User, 30), |_| (), true),
            ((Schedule, 30), |_| (), false),
            ((User, 28), |_| (), false),
            ((User, 30), |new| new.added_bytes = 1, false),
            ((User, 30), |new| new.files = 0, false),
            ((User, 30), |new| new.partners.push("wal".to_owned()), false),
        ];
        for (number, (last, edit, expected)) in cases.into_iter().enumerate() {
            let mut all = listed(&[last, (Job, 30)]);
            edit(&mut all[1]);
            assert_eq!(stand_in(&all, "2").is_some(), expected, "case {number}");
        }
    }

    #[test]
    fn removal_trusts_only_a_listing_with_the_newest_snapshot() {
        let all = listed(&[(User, 3), (User, 2), (User, 1)]);
        for (known, removed, expected) in [
            ("3", "1", Some("2 3")),
            ("3", "3", Some("1 2")),
            ("4", "1", None),
            ("4", "4", None),
            ("", "2", Some("1 3")),
        ] {
            let place =
                pb::JobRepository { snapshot: known.into(), removed: vec![removed.into()], ..Default::default() };
            let left =
                left_by_removal(&all, &place).map(|left| Vec::from_iter(left.iter().map(|it| &*it.id)).join(" "));
            assert_eq!(left.as_deref(), expected, "{known} {removed}");
        }
    }
}
