//! Tests the refusal of a restore that would bring nothing back.

use super::*;
use crate::backups::{RestoreFacts, plan_restore};

/// Plans a restore of `db`, whose snapshots have these numbers of files and added bytes. Returns the refusal of the
/// leader, or else that which the node may give.
fn refusal(world: &mut World, listed: &[(u64, u64)], edit: fn(&mut pb::RestoreSnapshotRequest)) -> Option<String> {
    let snapshot = |(counter, &(files, added_bytes)): (u64, &(u64, u64))| pb::VolumeSnapshot {
        id: format!("s{counter}"),
        backup: NAMES[0].to_owned(),
        target: "safe".to_owned(),
        created_at: counter * 60_000,
        counter,
        files,
        added_bytes,
        ..Default::default()
    };
    lead(world);
    let found = pb::VolumeSnapshots { snapshots: (1..).zip(listed).map(snapshot).collect(), errors: Vec::new() };
    let mut request = pb::RestoreSnapshotRequest::default();
    edit(&mut request);
    let (facts, seed) =
        (RestoreFacts::new(vec![NAMES[0].to_owned()], found, Default::default(), world.now), world.seed());
    plan_restore(&world.state, &request, facts, seed).map_or_else(|it| Some(it.to_string()), |it| it.error_if_unchanged)
}

#[test]
fn refusal_lists_each_earlier_state_with_files_once() {
    for (listed, expected) in [
        (
            &[(1, 9), (2, 9), (2, 0), (0, 9), (0, 0)][..],
            "restore volume db: its newest snapshot s5 has no files, so nothing was changed; run `skep volume snapshot \
             restore db ID` with one of these: s3 of 1970-01-01 00:03:00 UTC (2 files), s1 of 1970-01-01 00:01:00 UTC \
             (1 file); `skep volume snapshot ls db` has all",
        ),
        (
            &[(30, 9), (1, 9), (2, 9)],
            "restore volume db: its newest snapshot s3 has lost nearly all files, so nothing was changed; run `skep \
             volume snapshot restore db ID` with one of these: s1 of 1970-01-01 00:01:00 UTC (30 files); `skep volume \
             snapshot ls db` has all",
        ),
        (
            &[(2, 9), (2, 9), (2, 0)],
            "its newest snapshot s3 equals the present files, so nothing was changed; run `skep volume snapshot \
             restore db ID` with one of these: s1 of 1970-01-01 00:01:00 UTC (2 files); `skep volume snapshot ls db` \
             has all",
        ),
        (
            &[(2, 9)],
            "its newest snapshot s1 equals the present files, so nothing was changed; no earlier one has other files; \
             to restore one anyway, run `skep volume snapshot restore db ID` with an id from `skep volume snapshot ls \
             db`",
        ),
    ] {
        assert_eq!(refusal(&mut database(""), listed, |_| ()).as_deref(), Some(expected));
    }
}

#[test]
fn choice_of_a_user_and_a_second_volume_are_obeyed() {
    let edits: [fn(&mut pb::RestoreSnapshotRequest); 5] = [
        |it| it.snapshot.get_or_insert_default().snapshot = "s2".into(),
        |it| it.snapshot.get_or_insert_default().snapshot = "latest".into(),
        |it| it.snapshot.get_or_insert_default().before = 500_000,
        |it| it.name = "copy".into(),
        |it| it.ignores_placement = true,
    ];
    for (number, edit) in edits.into_iter().enumerate() {
        assert_eq!(refusal(&mut database(""), &[(1, 9), (0, 9)], edit), None, "case {number}");
    }
}

#[test]
fn lost_volume_returns_also_from_an_empty_snapshot() {
    let mut world = database("");
    lead(&mut world);
    world.set_node_state(1, NodeState::Down);
    assert_eq!(refusal(&mut world, &[(1, 9), (0, 9)], |_| ()), None);
}
