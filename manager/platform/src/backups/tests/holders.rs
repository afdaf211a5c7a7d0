//! Tests the choice of holders, the rule for their room, and a volume on the node of its snapshots.

use skep_manager_swarm::data::explain::old_copy_cure;
use skep_manager_swarm::requests::FreeDisks;
use skep_proto::model::backup::NODES;
use skep_proto::model::{Availability, DataKind, NodeState};
use skep_proto::pb::{HolderRight, TrimRule};

use super::automatic::unattended_on;
use super::*;
use crate::backups::holders;

const GB: u64 = 1_000_000_000;

fn status(world: &World) -> pb::RepositoryStatus {
    world.state.volume_backup(NAMES[0]).unwrap().status(NODES).unwrap().clone()
}

fn edit_statuses(world: &mut World, edit: impl Fn(&mut pb::RepositoryStatus)) {
    for name in NAMES {
        let mut record = world.state.volume_backup(name).unwrap().clone();
        record.repositories.iter_mut().for_each(&edit);
        world.apply(vec![Change::put_backup(Record::Volume(record))]);
    }
}

#[test]
fn new_holder_has_room_and_could_run_the_service() {
    for (paused, constraint, free_gb, expected) in [
        (0, "", [70, 70, 70], 3),
        (0, "", [70, 1, 70], 2),
        (3, "", [70, 70, 70], 2),
        (3, "node.hostname!=n2", [70, 70, 70], 4),
        (3, "", [1, 70, 1], 3),
        (0, "", [1, 0, 2], 4),
    ] {
        let mut world = unattended_on(4, "");
        if paused > 0 {
            world.edit_node(paused, |it| it.spec.availability = Availability::Pause);
        }
        let service = world.state.services().next().unwrap().id;
        world.update(service, |spec| spec.task.placement.constraints = Vec::from_iter(constraint.parse()));
        let mut job = lead(&mut world).remove(0);
        holders::assign(
            &world.state,
            &mut job,
            &FreeDisks((2..).map(node_id).zip(free_gb.map(|it| it * GB)).collect()),
        );
        let holder = &job.volumes[0].repositories[0].holder;
        assert_eq!(*holder, node_id(expected).to_bytes(), "{paused} {constraint} {free_gb:?}");
    }
}

#[test]
fn budget_applies_only_without_a_written_keep() {
    for (policy, expected) in
        [("", TrimRule::Budget), ("keep=daily:7", TrimRule::Keep), ("keep=hourly:24,daily:14,weekly:8", TrimRule::Keep)]
    {
        let mut world = unattended_on(2, policy);
        work(&mut world, "");
        world.wait(HOUR);
        assert_eq!(lead(&mut world)[0].volumes[0].repositories[0].trim(), expected, "{policy}");
    }
}

#[test]
fn missing_snapshot_names_the_former_holder_that_may_have_it() {
    let mut world = unattended_on(3, "");
    work(&mut world, "");
    edit_statuses(&mut world, |status| status.former_holders = vec![node_id(2).to_bytes()]);
    let selector = pb::SnapshotSelector { volume: "db".into(), snapshot: "2f271c14".into(), ..Default::default() };
    for (node_state, cure) in
        [(NodeState::Ready, "is sending them; try again later"), (NodeState::Down, "is down; start it")]
    {
        world.set_node_state(2, node_state);
        let (names, found) = ([NAMES[0].to_owned()], pb::VolumeSnapshots::default());
        let refusal = crate::backups::choice::snapshot(&world.state, &selector, &names, &found, true).unwrap_err();
        assert!(refusal.to_string().ends_with(&format!("are on node n2, which {cure}")), "{refusal}");
    }
}

#[test]
fn handover_and_trim_exclude_each_other() {
    for (failure, expected) in [
        (pb::BackupFailure::Unspecified, (TrimRule::None, Some(HolderRight::Add))),
        (pb::BackupFailure::HolderFull, (TrimRule::Budget, None)),
    ] {
        let mut world = unattended_on(3, "");
        work(&mut world, "");
        edit_statuses(&mut world, |status| {
            status.former_holders = vec![node_id(2).to_bytes()];
            status.set_failure(failure);
        });
        world.wait(HOUR);
        let rule = lead(&mut world)[0].volumes[0].repositories[0].trim();
        let path = world.state.backup_target(NODES).unwrap().repository_path(NAMES[0]);
        assert_eq!((rule, holders::right(&world.state, node_id(2), node_id(3), &path)), expected);
    }
}

#[test]
fn trim_does_not_count_as_the_cost_of_a_snapshot() {
    let mut world = unattended_on(2, "");
    work(&mut world, "");
    world.wait(HOUR);
    let job = lead(&mut world).remove(0);
    world.wait(Duration::from_secs(100));
    finish(&mut world, pb::BackupJob { trim_ms: 95_000, ..job });
    assert_eq!(status(&world).work_ms, 5_000);
}

/// Moves the volumes of the database from node 1 to another node.
fn move_database(world: &mut World, target: u32) {
    let Node { id: node, status, mut description, .. } = Node::clone(world.state.node(node_id(1)).unwrap());
    description.data.volumes.values_mut().for_each(|kind| *kind = DataKind::Old);
    world.apply(vec![Change::SetNodeStatus { node, status, description: Some(Box::new(description)) }]);
    for (id, name) in (1..).zip(["db", "db2"]) {
        report_volume(world, target, name, id);
        let claim = world.state.claims().on_source(name).next().unwrap().clone();
        world.apply(vec![Change::SetDataClaims(vec![DataClaim { node: node_id(target), ..claim }])]);
    }
}

#[test]
fn volume_on_its_holder_is_not_saved_until_the_snapshot_that_follows_at_once() {
    let mut world = unattended_on(3, "schedule=@yearly");
    work(&mut world, "");
    move_database(&mut world, 3);
    let is_saved = |world: &World| {
        let mut shown = status(world);
        holders::hide_if_beside(node_id(3), &mut shown);
        shown.has_snapshot()
    };
    assert!(!is_saved(&world));
    assert_eq!(work(&mut world, "").len(), 1);
    assert!(is_saved(&world));
}

#[test]
fn snapshot_of_a_moved_volume_does_not_wait_for_that_of_its_old_copy() {
    let mut world = unattended_on(3, "");
    assert_eq!(lead(&mut world)[0].node_id(), node_id(1));
    move_database(&mut world, 2);
    assert_eq!(Vec::from_iter(lead(&mut world).iter().map(pb::BackupJob::node_id)), [node_id(2)]);
}

#[test]
fn old_copy_is_named_until_a_snapshot_has_left_the_new_node() {
    for (target, is_saved, expected) in [(3, false, true), (2, false, true), (3, true, false)] {
        let mut world = unattended_on(3, "");
        work(&mut world, "");
        move_database(&mut world, target);
        let cure = |world: &World| old_copy_cure(&world.state, world.state.claims().on_source("db").next().unwrap());
        let job = lead(&mut world).remove(0);
        if is_saved {
            finish(&mut world, job);
        }
        assert_eq!(cure(&world), None);
        world.set_node_state(target, NodeState::Down);
        lead(&mut world);
        let names_copy = cure(&world).is_some_and(|it| it.contains("`skep volume restore --node n1 db`"));
        assert_eq!(names_copy, expected, "{target} {is_saved}");
    }
}

#[test]
fn move_and_restore_prefer_a_node_that_does_not_keep_the_snapshots() {
    for (holder, expected) in [(2, 3), (3, 2)] {
        let mut world = unattended_on(3, "");
        work(&mut world, "");
        edit_statuses(&mut world, |it| (it.holder, it.snapshot) = (node_id(holder).to_bytes(), "01".to_owned()));
        let request = pb::MoveVolumesRequest { volume: "db".into(), ..Default::default() };
        let seed = world.seed();
        let (moves, _) = crate::volumes::start(&world.state, &request, &[1, 2, 3].map(node_id).into(), seed).unwrap();
        assert_eq!(moves[0].target, node_id(expected));

        world.set_node_state(1, NodeState::Down);
        let job =
            restore_with(&mut world, &[(0, 1), (1, 1)], |all| all.iter_mut().for_each(|it| it.target = NODES.into()));
        assert_eq!(job.unwrap().node_id(), node_id(expected));
    }
}
