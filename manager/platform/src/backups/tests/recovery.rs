//! Tests the plan for a lost node, and the copy that returns with it.

use super::undo::save;
use super::*;
use crate::backups::recovery::{LostNode, RecoveryDraft};
use crate::backups::{choice, lost_copies};
use skep_manager_swarm::requests::FreeDisks;

const GIB: u64 = 1 << 30;

/// Returns three nodes. The first one has the volumes of a database, and is down.
fn lost_database(has_snapshots: bool) -> World {
    let mut world = World::new(3);
    add_database(&mut world, "schedule=@yearly");
    if has_snapshots {
        save(&mut world);
    }
    let service = world.state.services().next().unwrap().id;
    world.update(service, |spec| spec.mode = replicated(1).mode);
    world.wait(HOUR);
    world.set_node_state(1, NodeState::Down);
    world
}

/// Plans the recovery of node 1. Each snapshot has 1 GiB, and the nodes 2 and 3 have this much space.
fn plan(world: &mut World, free: [u64; 2]) -> pb::NodeRecovery {
    let saved = Vec::from_iter(world.state.volume_backups().filter(|it| it.has_snapshot())).into_iter();
    let names = Vec::from_iter(saved.clone().map(|it| it.name.clone()));
    let snapshot = |record: &pb::VolumeBackup| pb::VolumeSnapshot {
        id: "0123456789".to_owned(),
        backup: record.name.clone(),
        partners: names.iter().filter(|it| **it != record.name).cloned().collect(),
        target: "safe".to_owned(),
        created_at: record.saved_at().unwrap(),
        files: 1,
        size_bytes: GIB,
        ..Default::default()
    };
    let found = &pb::VolumeSnapshots { snapshots: saved.map(snapshot).collect(), ..Default::default() };
    let disks = &FreeDisks([(node_id(2), free[0]), (node_id(3), free[1])].into());
    let node = &LostNode::find(&world.state, "n1").unwrap();
    let seed = world.seed();
    RecoveryDraft { state: &world.state, node, found, disks, standbys: &Default::default(), now: world.now }
        .plan(seed)
        .reply
}

#[test]
fn volumes_of_a_task_return_together_on_the_node_with_room() {
    for (free, expected) in [([2 * GIB, 9 * GIB], "n3"), ([9 * GIB, 2 * GIB], "n2")] {
        let plan = plan(&mut lost_database(true), free);
        let jobs: Vec<_> = plan.jobs.iter().map(|job| (job.node_name.as_str(), job.volumes.len())).collect();
        assert_eq!((jobs, plan.gaps), (vec![(expected, 2)], Vec::new()));
    }
}

#[test]
fn data_without_a_snapshot_is_named_and_does_not_start_empty() {
    let plan = plan(&mut lost_database(false), [GIB; 2]);
    assert_eq!((plan.jobs.len(), plan.services.len(), plan.gaps.len()), (0, 0, 1), "{plan:?}");
    assert!(plan.gaps[0].contains("waiting for volume db: it has no snapshot"), "{plan:?}");
}

#[test]
fn node_that_is_up_is_not_recovered() {
    let error = LostNode::find(&database("").state, "n1").unwrap_err();
    assert!(error.to_string().contains("it is not down"), "{error}");
}

#[test]
fn recovery_ends_if_the_node_returns_before_the_copies_are_written() {
    let mut world = lost_database(true);
    let job = plan(&mut world, [9 * GIB; 2]).jobs.remove(0);
    world.apply(jobs::put(job.clone()));
    lead(&mut world);
    world.set_node_state(1, NodeState::Ready);
    lead(&mut world);
    assert!(world.state.backup_job(&job.id).unwrap().error.starts_with("node n1 has returned"));
}

/// Returns a database that has gone on with restored volumes on node 2.
fn recovered() -> World {
    recover(lost_database(true))
}

fn recover(mut world: World) -> World {
    let job = plan(&mut world, [9 * GIB, GIB]).jobs.remove(0);
    world.apply(jobs::put(job));
    for _ in 0..3 {
        for mut job in lead(&mut world).into_iter().filter(|it| it.kind() == Kind::Restore) {
            if job.phase() == pb::BackupJobPhase::Installing {
                for (volume, id) in job.volumes.iter_mut().zip([11, 12]) {
                    volume.data_id = id;
                    report_volume(&mut world, 2, &volume.source, id);
                }
            }
            finish(&mut world, job);
        }
    }
    assert!(world.state.claims().iter().all(|it| it.node == node_id(2)));
    save(&mut world);
    world.wait(HOUR);
    world
}

fn returned_copies(world: &World) -> usize {
    let listed = world.state.volume_backups().filter(|it| choice::is_visible(&[], it));
    listed.filter_map(|it| lost_copies::holder(&world.state, it)).count()
}

#[test]
fn copy_that_returns_with_its_node_gets_one_snapshot() {
    let mut world = recovered();
    assert_eq!(returned_copies(&world), 0);
    world.set_node_state(1, NodeState::Ready);
    let jobs = [save(&mut world), save(&mut world), save(&mut world)].concat();
    let saved: Vec<_> = jobs.iter().flat_map(|job| job.volumes.iter().map(|it| (job.node_id(), it.data_id))).collect();
    assert_eq!(saved, [(node_id(1), 1), (node_id(1), 2)]);
}

#[test]
fn returned_copy_is_remembered_until_it_is_removed() {
    let mut world = recovered();
    world.wait(1_000 * HOUR);
    save(&mut world);
    world.set_node_state(1, NodeState::Ready);
    assert_eq!(returned_copies(&world), 2);
    world.report_data(1, &[]);
    assert_eq!(returned_copies(&world), 0);
}

#[test]
fn returned_copy_without_a_backup_is_remembered_too() {
    let mut world = World::new(3);
    add_database(&mut world, "schedule=@yearly");
    let service = world.state.services().next().unwrap().id;
    world.update(service, |spec| drop(spec.labels.insert(format!("{POLICY_LABEL}./db2"), "false".to_owned())));
    save(&mut world);
    world.update(service, |spec| spec.mode = replicated(1).mode);
    world.set_node_state(1, NodeState::Down);
    let mut world = recover(world);
    world.set_node_state(1, NodeState::Ready);
    save(&mut world);
    assert_eq!(returned_copies(&world), 2);
}
