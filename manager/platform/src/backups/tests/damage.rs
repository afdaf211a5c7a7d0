//! Tests the damage that restores meet.

use super::*;
use crate::answers::job_for_node;
use crate::backups::damage::after_report;

/// Returns a running restore of both volumes.
fn restoring() -> (World, pb::BackupJob) {
    let mut world = database("");
    work(&mut world, "");
    let are_newest = |all: &mut [pb::VolumeSnapshot]| all.iter_mut().for_each(|it| it.created_at = 4_000_000_000_000);
    let job = restore_with(&mut world, &[(0, 1), (1, 1)], are_newest).unwrap();
    world.apply(jobs::put(job));
    let job = lead(&mut world).remove(0);
    (world, job)
}

#[test]
fn incomplete_copy_replaces_only_the_data_of_a_lost_node() {
    let (mut world, job) = restoring();
    let job = pb::BackupJob { node: node_id(2).to_bytes(), ..job };
    for (state, expected) in [(NodeState::Ready, false), (NodeState::Unknown, false), (NodeState::Down, true)] {
        world.set_node_state(1, state);
        assert_eq!(job_for_node(&world.state, &job).volumes[0].accepts_loss, expected, "{state:?}");
    }
    // No slot has a claim on these files.
    report_volume(&mut world, 2, "db", 9);
    assert!(!job_for_node(&world.state, &job).volumes[0].accepts_loss);
}

#[test]
fn damage_is_stored_whether_the_restore_goes_on_or_fails() {
    for error in ["", "lost"] {
        let (mut world, mut job) = restoring();
        job.error = error.into();
        job.volumes[0].repositories[0].findings.get_or_insert_default().damage = Some("rot".into());
        let id = job.id.clone();
        let report = pb::BackupJobReport { id: id.clone(), phase: job.phase, result: Some(job), ..Default::default() };
        let changes = after_report(&world.state, node_id(1), &report, world.now);
        world.apply(changes);
        let errors = NAMES.map(|name| world.state.volume_backup(name).unwrap().repositories[0].check_error.clone());
        assert_eq!(errors, ["rot", ""]);
        assert!(world.state.backup_job(&id).unwrap().notices.contains(&"volume db in target safe: rot".to_owned()));
    }
}
