//! Tests which moment a restore takes, and what it says about it.

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Mode, Node, NodeState, Slot, TaskState};
use skep_proto::pb::backup_record::Record;

use super::*;
use crate::backups::restore::RestoreDraft;
use crate::backups::schedule;
use crate::fixture::{World, node_id};
use crate::fixture_database::add_database;
use skep_manager_state::store::{Change, DataClaim};

/// The records of two volumes of one task, `a` and `b`.
const NAMES: [&str; 2] = ["db-0000000000000001", "db2-0000000000000002"];

fn database() -> World {
    let mut world = World::new(2);
    add_database(&mut world, "");
    update_records(&mut world);
    world
}

fn update_records(world: &mut World) {
    world.apply(crate::backups::coverage::update_records(&world.state, &covered(&world.state), world.now));
}

/// Reads snapshots such as `a2`, which is of the volume `a` and the second 2. A `0` follows if it is empty, and
/// a `!` if it has no partner.
fn listing(text: &str) -> pb::VolumeSnapshots {
    let snapshot = |word: &str| {
        let volume = usize::from(word.starts_with('b'));
        let counter: u64 = word[1..2].parse().unwrap();
        pb::VolumeSnapshot {
            id: word[..2].to_owned(),
            volume: word[..1].to_owned(),
            backup: NAMES[volume].to_owned(),
            partners: Vec::from_iter((!word.contains('!')).then(|| NAMES[1 - volume].to_owned())),
            target: "safe".to_owned(),
            created_at: counter * 1_000,
            counter,
            files: u64::from(!word.contains('0')),
            ..Default::default()
        }
    };
    pb::VolumeSnapshots { snapshots: text.split(' ').map(snapshot).collect(), ..Default::default() }
}

/// Plans the restore of `a`.
fn plan(world: &mut World, listed: &str, request: &pb::RestoreSnapshotRequest) -> Result<pb::BackupJob, String> {
    let mut found = listing(listed);
    narrow(&world.state, &request.snapshot.clone().unwrap_or_default(), &mut found);
    let seed = world.seed();
    let disks = &skep_manager_swarm::requests::FreeDisks::default();
    let draft = RestoreDraft { state: &world.state, request, found: &found, now: world.now, disks, planned: &[] };
    draft.plan(&[NAMES[0].to_owned()], seed).map_err(|error| error.to_string())
}

fn request(id: &str, before: u64) -> pb::RestoreSnapshotRequest {
    let snapshot = Some(pb::SnapshotSelector { snapshot: id.to_owned(), before, ..Default::default() });
    pb::RestoreSnapshotRequest { snapshot, ..Default::default() }
}

fn assert_choice(job: Result<pb::BackupJob, String>, expected: Result<&str, &str>, case: &str) {
    let ids = |job: pb::BackupJob| Vec::from_iter(job.volumes.iter().map(|it| it.repositories[0].snapshot.clone()));
    match (job.map(ids), expected) {
        (Ok(ids), Ok(expected)) => assert_eq!(ids.join(" "), expected, "{case}"),
        (Err(error), Err(part)) => assert!(error.contains(part), "{case}: {error}"),
        (result, _) => panic!("{case}: {result:?}"),
    }
}

#[test]
fn restore_takes_the_newest_whole_moment_within_its_time() {
    for (listed, id, before, expected) in [
        ("a1 b1 a2 b2", "", 0, Ok("a2 b2")),
        ("a1 b1 a20 b2", "", 0, Ok("a2 b2")),
        ("a1 b1 a20 b20", "", 0, Ok("a2 b2")),
        ("a1! a20!", "latest", 0, Ok("a2")),
        ("a1 b1 a20 b2 a3 b3", "before", 2_000, Ok("a2 b2")),
        ("a1 b1 a20 b2 a3 b3", "", 1_999, Ok("a1 b1")),
        ("a1 b1 a2 a3 b3", "before", 2_500, Ok("a1 b1")),
        ("a1 b1 a2 b2", "a1", 0, Ok("a1 b1")),
        ("a1 b1 b2!", "", 0, Ok("a1")),
        ("a1 b1 b2!", "before", 1_500, Ok("a1 b1")),
        ("a1 b1 b2!", "a1", 0, Ok("a1 b1")),
        ("a2 b2", "before", 1_999, Err("its oldest one is from 1970-01-01 00:00:02 UTC")),
        ("a1 b1", "a1", 5_000, Err("an id and a time")),
    ] {
        assert_choice(
            plan(&mut database(), listed, &request(id, before)),
            expected,
            &format!("{listed} {id} {before}"),
        );
    }
}

#[test]
fn snapshot_that_the_target_has_lost_counts_only_within_the_time() {
    for (listed, before, expected) in [
        ("a1 b1", 0, Err("the newest one cannot be read")),
        ("a1 b1", 9_000, Err("the newest one cannot be read")),
        ("a1 b1", 2_999, Ok("a1 b1")),
        // The managers were restored, and the last snapshot that they know has expired.
        ("a1 b1 a5 b5", 4_000, Ok("a1 b1")),
    ] {
        let mut world = database();
        let mut record = world.state.volume_backup(NAMES[0]).unwrap().clone();
        record.repositories[0].saved_at = 3_000;
        world.apply(vec![Change::put_backup(Record::Volume(record))]);
        assert_choice(plan(&mut world, listed, &request("", before)), expected, &format!("{listed} {before}"));
    }
}

#[test]
fn earlier_time_is_refused_while_an_unread_target_may_have_a_closer_snapshot() {
    for (saved_at, target, expected) in
        [(9_000, "", Err("add `--target safe`")), (9_000, "safe", Ok("a1 b1")), (1_000, "", Ok("a1 b1"))]
    {
        let mut world = database();
        let far = pb::BackupTarget { name: "far".into(), location: "/far".into(), ..Default::default() };
        let mut record = world.state.volume_backup(NAMES[0]).unwrap().clone();
        record.repositories.push(pb::RepositoryStatus { target: "far".to_owned(), saved_at, ..Default::default() });
        world.apply(vec![Change::put_backup(Record::Target(far)), Change::put_backup(Record::Volume(record))]);
        let mut request = request("", 5_000);
        target.clone_into(&mut request.snapshot.as_mut().unwrap().target);
        assert_choice(plan(&mut world, "a1 b1", &request), expected, &format!("{saved_at} {target}"));
    }
}

#[test]
fn earlier_time_does_not_skip_the_copy_that_was_then_in_use() {
    let mut world = database();
    let replaced = pb::VolumeBackup { is_replaced: true, ..world.state.volume_backup(NAMES[1]).unwrap().clone() };
    world.apply(vec![Change::put_backup(Record::Volume(replaced))]);
    let found = listing("a1! b2! a3!");
    for (before, expected) in [(0, Some("a3")), (3_000, Some("a3")), (2_000, None), (1_000, Some("a1"))] {
        let selector = pb::SnapshotSelector { before, ..Default::default() };
        let chosen = snapshot(&world.state, &selector, &NAMES.map(str::to_owned), &found, true);
        assert_eq!(chosen.ok().map(|it| it.id.as_str()), expected, "{before}");
    }
}

#[test]
fn restore_names_each_time_and_the_last_files_of_an_empty_volume() {
    let notices = |listed| plan(&mut database(), listed, &request("", 0)).unwrap().notices;
    let emptied = notices("a1 b1 a2 b2 a30 b3");
    assert!(emptied[0].starts_with("volume db gets snapshot a3 of 1970-01-01 00:00:03 UTC"), "{emptied:?}");
    assert!(emptied[1].starts_with("volume db2 gets snapshot b3 of 1970-01-01 00:00:03 UTC"), "{emptied:?}");
    assert!(emptied[2].ends_with("with files is a2 of 1970-01-01 00:00:02 UTC"), "{emptied:?}");
    assert_eq!([notices("a1 b1 a2 b2").len(), notices("a10 b1 a20 b2").len()], [2, 2]);
}

#[test]
fn copy_with_a_new_name_belongs_to_no_stack() {
    let mut world = database();
    let record = pb::VolumeBackup { stack: "shop".to_owned(), ..world.state.volume_backup(NAMES[0]).unwrap().clone() };
    world.apply(vec![Change::put_backup(Record::Volume(record))]);
    let request = pb::RestoreSnapshotRequest { name: "rescued".to_owned(), ..request("", 0) };
    assert_eq!(plan(&mut world, "a1 b1", &request).unwrap().volumes[0].labels.get(NAMESPACE_LABEL), None);
}

/// Lets node 1 report that `db` is empty and belongs to the user 1000. Returns its mark.
fn report_empty(world: &mut World) -> DataMark {
    let mark = DataMark { id: DataId::new(1), generation: 0, content: DataContent::Empty };
    let Node { id, status, mut description, .. } = Node::clone(world.state.node(node_id(1)).unwrap());
    description.data.marks.sources.insert("db".to_owned(), mark);
    description.data.marks.owners.insert("db".to_owned(), pb::DirectoryOwner { uid: 1000, gid: 0, mode: 0o700 });
    world.apply(vec![Change::SetNodeStatus { node: id, status, description: Some(Box::new(description)) }]);
    mark
}

/// Gives the service a task on a node.
fn start_task(world: &mut World, state: TaskState) {
    let service = world.state.services().next().unwrap().id;
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 1 });
    let task = world.task(service, Slot::Replica(1));
    world.place();
    if state > TaskState::Assigned {
        world.report(task, state);
    }
}

fn forget_files(world: &mut World) {
    let mark = report_empty(world);
    let claim = DataClaim { mark, ..world.state.claims().on_source("db").next().unwrap().clone() };
    world.apply(vec![Change::SetDataClaims(vec![claim])]);
}

#[test]
fn emptied_volume_gets_a_snapshot_only_while_its_task_runs() {
    for (runs, error) in [(true, ""), (false, "volume db has lost all its files, and no task runs on it")] {
        let mut world = database();
        if runs {
            start_task(&mut world, TaskState::Running);
        }
        report_empty(&mut world);
        let mut seed = world.seed();
        let record = world.state.volume_backup(NAMES[0]).unwrap();
        let jobs = schedule::requested_snapshots(&world.state, &[record], "", world.now, &mut seed).unwrap();
        assert_eq!(jobs[0].error, error);
    }
}

#[test]
fn volume_from_an_empty_snapshot_stays_in_the_moments_of_its_task() {
    let mut world = database();
    forget_files(&mut world);
    update_records(&mut world);
    assert!(world.state.volume_backup(NAMES[0]).unwrap().is_protected());
}

#[test]
fn owner_of_an_empty_volume_is_passed_on_only_from_a_lost_node() {
    for (state, expected) in [(NodeState::Down, Some(1000)), (NodeState::Ready, None)] {
        let mut world = database();
        forget_files(&mut world);
        let moved = world.state.claims().iter().map(|it| DataClaim {
            node: node_id(2),
            mark: DataMark::default(),
            ..DataClaim::clone(it)
        });
        world.apply(vec![Change::SetDataClaims(moved.collect())]);
        world.set_availability(1, skep_proto::model::Availability::Drain);
        world.set_node_state(1, state);
        start_task(&mut world, TaskState::Assigned);
        assert_eq!(world.state.bound_copies(node_id(2)).owners.get("db").map(|it| it.uid), expected, "{state:?}");
    }
}
