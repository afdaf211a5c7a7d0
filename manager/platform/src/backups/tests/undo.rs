//! Tests the stored retention, the safety snapshots, and the volumes that are only read.

use skep_proto::model::backup_policy::{BackupPolicy, Retention};
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Mode, ServiceId, ServiceName, ServiceSpec, TaskId, TaskState};
use skep_proto::pb::{BackupJobPhase as Phase, SnapshotCause as Cause};

use super::*;
use crate::backups::{KeepPlan, before_jobs_of, plan_notices, safety, shortening_notices};
use skep_manager_swarm::{orchestrator, scheduler};

const LONG: &str = "last:10,daily:90,yearly:5";

fn only_service(world: &World) -> ServiceId {
    world.state.services().next().unwrap().id
}

fn set_label(world: &mut World, text: &str) {
    world.update(only_service(world), |spec| drop(spec.labels.insert(POLICY_LABEL.to_owned(), text.to_owned())));
}

/// Returns the retention that the node gets with the next scheduled snapshot.
fn next_keep(world: &mut World) -> Retention {
    lead(world);
    world.wait(HOUR);
    work(world, "")[0].volumes[0].policy.parse::<BackupPolicy>().unwrap().keep
}

fn keeps_long(world: &mut World) -> bool {
    let keep = next_keep(world);
    keep != Retention::ALL && keep.union(LONG.parse().unwrap()) == keep
}

/// Ends the active jobs with new snapshots, and returns them.
pub(super) fn save(world: &mut World) -> Vec<pb::BackupJob> {
    let mut due = lead(world);
    due.retain(|job| job.kind() == Kind::Snapshot);
    for job in &mut due {
        job.volumes.iter_mut().flat_map(|it| &mut it.repositories).for_each(|it| it.snapshot = "0123456789".into());
        finish(world, job.clone());
    }
    due
}

#[test]
fn lost_label_does_not_shorten_the_retention() {
    let mut world = database(&format!("keep={LONG}"));
    work(&mut world, "");
    world.update(only_service(&world), |spec| spec.labels.clear());
    assert!(keeps_long(&mut world));
}

#[test]
fn rollback_does_not_shorten_the_retention() {
    let mut world = database("keep=last:2");
    work(&mut world, "");
    set_label(&mut world, &format!("keep={LONG}"));
    lead(&mut world);
    let service = only_service(&world);
    let if_version = world.service(service).meta.version;
    world.apply(vec![Change::RollbackService { service, if_version, to: 1, cause: None, keeps_replicas: false }]);
    assert_eq!(world.service(service).spec.labels[POLICY_LABEL], "keep=last:2");
    assert!(keeps_long(&mut world));
}

#[test]
fn unreadable_label_lets_nothing_expire() {
    let mut world = database("");
    work(&mut world, "");
    set_label(&mut world, "later=key");
    assert_eq!(next_keep(&mut world), Retention::ALL);
}

#[test]
fn new_keep_shortens_the_retention_with_a_notice() {
    let mut world = database(&format!("keep={LONG}"));
    work(&mut world, "");
    set_label(&mut world, "keep=last:2");
    let notices = shortening_notices(&world.state, world.service(only_service(&world)));
    assert!(notices[0].contains(&format!("volume db keeps fewer snapshots (last:2 instead of {LONG})")), "{notices:?}");
    assert_eq!(next_keep(&mut world).to_string(), "last:2");
}

#[test]
fn removal_of_snapshots_expects_the_one_that_has_ended_before_it() {
    let mut world = database("");
    lead(&mut world);
    let mut seed = world.seed();
    let record = world.state.volume_backup(NAMES[0]).unwrap();
    let mut removal = schedule::check_job(&world.state, record, "", world.now, &mut seed).unwrap();
    removal.set_kind(Kind::Remove);
    world.apply(jobs::put(removal));
    save(&mut world);
    assert_eq!(lead(&mut world)[0].volumes[0].repositories[0].snapshot, "0123456789");
}

/// Removes the service, and orders the snapshot before the removal of `db`.
fn remove_db(world: &mut World) -> Option<String> {
    world.remove(only_service(world));
    lead(world);
    let seed = world.seed();
    let found = pb::FoundVolume { name: "db".to_owned(), ..Default::default() };
    let (id, changes) = safety::before_removal(&world.state, node_id(1), &found, world.now, seed)?;
    world.apply(changes);
    Some(id)
}

#[test]
fn removal_saves_all_volumes_of_the_task_and_names_the_command() {
    let mut world = database("");
    save(&mut world);
    let id = remove_db(&mut world).unwrap();
    save(&mut world);
    let outcome = safety::outcome(&world.state, world.state.backup_job(&id).unwrap());
    assert_eq!(outcome.volumes, ["db", "db2"]);
    assert_eq!(outcome.command, "skep volume snapshot restore db 01234567");
}

#[test]
fn failed_snapshot_does_not_pass_the_earlier_one_off_as_its_own() {
    let mut world = database("");
    save(&mut world);
    let id = remove_db(&mut world).unwrap();
    work(&mut world, "the disk is full");
    let outcome = safety::outcome(&world.state, world.state.backup_job(&id).unwrap());
    assert!(outcome.has_failed() && outcome.message.ends_with("the disk is full"), "{outcome:?}");
}

#[test]
fn removal_saves_data_without_a_record_unless_its_backup_was_turned_off() {
    let mut world = database("");
    assert!(remove_db(&mut world).is_some());
    let mut world = database("false");
    lead(&mut world);
    assert_eq!(remove_db(&mut world), None);
}

/// Returns a database whose restore in place has written its copies.
fn restoring() -> World {
    let mut world = database("");
    lead(&mut world);
    let job = restore(&mut world, &[(0, 1), (1, 1)]).unwrap();
    world.apply(jobs::put(job));
    let job = lead(&mut world).remove(0);
    finish(&mut world, job);
    world
}

fn restore_job(world: &mut World) -> pb::BackupJob {
    lead(world).into_iter().find(|job| job.kind() == Kind::Restore).unwrap()
}

#[test]
fn restore_replaces_the_volumes_after_their_snapshot() {
    let mut world = restoring();
    assert_eq!(restore_job(&mut world).phase(), Phase::Stopping);
    assert_eq!(save(&mut world)[0].cause(), Cause::Restore);
    let job = restore_job(&mut world);
    assert_eq!(job.phase(), Phase::Installing);
    assert!(job.notices.last().unwrap().ends_with("`skep volume snapshot restore db 01234567`"), "{job:?}");
}

#[test]
fn restore_goes_on_if_its_snapshot_hangs() {
    let mut world = restoring();
    lead(&mut world);
    world.wait(Duration::from_secs(30));
    let job = restore_job(&mut world);
    assert_eq!(job.phase(), Phase::Installing);
    assert!(job.notices.last().unwrap().ends_with("it has not finished within 30 seconds"), "{job:?}");
}

#[test]
fn restore_without_an_id_skips_the_data_that_an_earlier_one_has_replaced() {
    let mut world = database("");
    lead(&mut world);
    let given_up = |all: &mut [pb::VolumeSnapshot]| all[2..].iter_mut().for_each(|it| it.set_cause(Cause::Restore));
    let job = restore_with(&mut world, &[(0, 1), (1, 1), (0, 2), (1, 2)], given_up).unwrap();
    assert_eq!(job.volumes[0].repositories[0].snapshot, "01");
}

#[test]
fn restored_snapshot_counts_as_the_newest_until_its_files_have_their_own() {
    let mut world = database("");
    lead(&mut world);
    let in_time = |all: &mut [pb::VolumeSnapshot]| all.iter_mut().for_each(|it| it.created_at = it.counter);
    let mut job = restore_with(&mut world, &[(0, 1), (1, 1)], in_time).unwrap().in_phase(Phase::Done);
    (1..).zip(&mut job.volumes).for_each(|(id, volume)| volume.data_id = id);
    world.apply(jobs::put(job));
    let later = world.state.index();
    for (counter, expected) in [(2, 1), (later, later)] {
        let job = restore_with(&mut world, &[(0, 1), (1, 1), (0, counter), (1, counter)], in_time).unwrap();
        assert_eq!(job.volumes[0].repositories[0].snapshot, format!("0{expected}"));
    }
}

/// Deploys the database in a stack with a job. Another service awaits the job with this condition.
fn deploy_migration(world: &mut World, condition: pb::DependencyCondition) -> ServiceId {
    let id = only_service(world);
    world.update(id, |spec| {
        spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
        "postgres".clone_into(&mut spec.task.container.image);
    });
    let named = |name, mode| {
        let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), mode, ..replicated(1) };
        "shop".clone_into(&mut spec.task.container.image);
        spec
    };
    let job = named("migrate", Mode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    let front = named("front", Mode::Replicated { replicas: 1 });
    let awaited = pb::Dependency { service: "migrate".to_owned(), condition: condition.into(), optional: false };
    let graph = [(&world.service(id).spec, Vec::new()), (&job, Vec::new()), (&front, vec![awaited])];
    let services =
        graph.map(|(spec, dependencies)| pb::StackService { spec: Some(spec.into()), dependencies }).to_vec();
    let spec = Some(pb::StackSpec { name: "shop".to_owned(), services, objects: Vec::new() });
    let seed = world.seed();
    let request = pb::DeployStackRequest { spec, ..Default::default() };
    let deploy = crate::stack::deploy::deploy(&world.state, &request, world.now, seed).unwrap();
    assert_eq!(deploy.plan.problems, []);
    world.apply(deploy.changes);
    for _ in 0..5 {
        for id in world.state.services().map(|it| it.id).collect::<Vec<_>>() {
            let seed = world.seed();
            world.commit(&orchestrator::plan(&world.state, id, (world.now, world.led_since), seed).transactions);
        }
        let seed = world.seed();
        world.apply(crate::stack::advance::advance(&world.state, "shop", world.now, seed).changes);
    }
    let id = world.state.service_by_name("migrate").unwrap().id;
    assert_eq!(world.state.tasks_of(id).count(), 1);
    id
}

fn can_start(world: &mut World, job: ServiceId) -> bool {
    let seed = world.seed();
    let placed = scheduler::plan_by(&world.state, &*crate::answers::stored_rules(), world.now, seed).placed;
    placed.iter().any(|it| world.state.task(it.task).unwrap().service == job)
}

/// Returns a database that has got its first snapshot a minute ago.
fn saved_database() -> World {
    let mut world = database("");
    save(&mut world);
    world.wait(Duration::from_secs(60));
    world
}

#[test]
fn awaited_job_starts_after_a_snapshot_of_its_database() {
    let mut world = saved_database();
    let job = deploy_migration(&mut world, pb::DependencyCondition::Completed);
    assert!(!can_start(&mut world, job));
    assert_eq!(save(&mut world)[0].cause(), Cause::Job);
    assert!(can_start(&mut world, job));
    assert_eq!(before_jobs_of(&world.state, "shop")[0].command, "skep volume snapshot restore db 01234567");
}

#[test]
fn awaited_job_waits_for_thirty_seconds_at_most() {
    let mut world = saved_database();
    let job = deploy_migration(&mut world, pb::DependencyCondition::Completed);
    lead(&mut world);
    world.wait(Duration::from_secs(29));
    assert!(!can_start(&mut world, job));
    world.wait(Duration::from_secs(1));
    assert!(can_start(&mut world, job));
    assert!(lead(&mut world).is_empty());
    assert!(before_jobs_of(&world.state, "shop")[0].has_failed());
}

fn report_progress(world: &mut World, is_moment_fixed: bool) {
    let report = pb::BackupJobReport { id: lead(world)[0].id.clone(), is_moment_fixed, ..Default::default() };
    world.apply(safety::after_progress(&world.state, &report, true, world.now));
}

#[test]
fn awaited_job_waits_while_its_snapshot_makes_progress() {
    let mut world = saved_database();
    let job = deploy_migration(&mut world, pb::DependencyCondition::Completed);
    for _ in 0..10 {
        report_progress(&mut world, false);
        world.wait(Duration::from_secs(15));
        assert!(!can_start(&mut world, job));
    }
}

#[test]
fn awaited_job_starts_beside_the_upload_of_its_snapshot() {
    let mut world = saved_database();
    let job = deploy_migration(&mut world, pb::DependencyCondition::Completed);
    report_progress(&mut world, true);
    assert!(can_start(&mut world, job));
    world.wait(Duration::from_secs(600));
    assert_eq!(save(&mut world)[0].cause(), Cause::Job);
    assert_eq!(before_jobs_of(&world.state, "shop")[0].command, "skep volume snapshot restore db 01234567");
}

#[test]
fn other_jobs_and_new_data_get_no_snapshot() {
    let mut world = saved_database();
    let job = deploy_migration(&mut world, pb::DependencyCondition::Started);
    assert!(can_start(&mut world, job));
    let mut world = database("");
    let job = deploy_migration(&mut world, pb::DependencyCondition::Completed);
    save(&mut world);
    assert!(can_start(&mut world, job));
}

#[test]
fn awaited_job_waits_for_the_first_snapshot_of_adopted_data() {
    let mut world = database("");
    let job = deploy_migration(&mut world, pb::DependencyCondition::Completed);
    lead(&mut world);
    assert!(!can_start(&mut world, job));
}

#[test]
fn volume_that_is_only_read_gets_snapshots_on_the_node_of_its_reader() {
    let mut world = saved_database();
    let mount = Mount { source: "site".into(), target: "/site".into(), read_only: true, ..Mount::default() };
    let mut spec = ServiceSpec { name: ServiceName::new("reader").unwrap(), ..replicated(1) };
    spec.task.container.mounts = vec![mount];
    let reader = world.create(spec);
    report_volume(&mut world, 1, "site", 7);
    report_volume(&mut world, 2, "site", 8);
    let task = world.task(reader, Slot::Replica(1));
    world.place();
    world.run_agents();
    let node = world.state.task(task).unwrap().node.unwrap();
    let jobs = save(&mut world);
    assert_eq!(Vec::from_iter(jobs.iter().map(|it| (it.node_id(), &*it.volumes[0].volume))), [(node, "site")]);
    (1..=2).for_each(|number| world.set_node_state(number, NodeState::Down));
    assert!(crate::backups::RestoredSwarm(&world.state).lost_volumes().iter().any(|it| it.volume == "site"));
}

#[test]
fn restore_says_that_no_target_takes_its_snapshot() {
    let mut world = restoring();
    let mut target = world.state.backup_target("safe").unwrap().clone();
    target.set_mode(pb::BackupTargetMode::Trial);
    world.apply(vec![Change::put_backup(Record::Target(target))]);
    let job = restore_job(&mut world);
    assert_eq!(job.phase(), Phase::Installing);
    assert!(job.notices.iter().any(|it| it.starts_with("volume db gets no snapshot before the restore")), "{job:?}");
}

#[test]
fn deploy_names_only_the_volumes_that_get_no_snapshots() {
    let world = saved_database();
    let id = only_service(&world);
    let notices =
        |spec: &ServiceSpec| plan_notices(&world.state, (id, spec), KeepPlan { specs: &[], is_rollback: false });
    let mut spec = world.service(id).spec.clone();
    assert_eq!(notices(&spec), Vec::<String>::new());
    spec.labels.insert(format!("{POLICY_LABEL}./db2"), "to=nowhere".to_owned());
    assert!(notices(&spec)[0].starts_with("volume db2 gets NO snapshots, because it has no target"));
}

/// Returns a database whose spec no longer has the volume `db`, and the task that still writes it.
fn leaving_db() -> (World, TaskId) {
    let mut world = saved_database();
    let service = only_service(&world);
    let task = world.task(service, Slot::Replica(1));
    world.place();
    world.run_agents();
    world.update(service, |spec| drop(spec.task.container.mounts.remove(0)));
    (world, task)
}

fn saved_volumes(jobs: &[pb::BackupJob]) -> Vec<&str> {
    jobs.iter().flat_map(|job| &job.volumes).map(|it| it.volume.as_str()).collect()
}

#[test]
fn volume_that_a_service_leaves_gets_one_snapshot_after_its_last_task() {
    let (mut world, task) = leaving_db();
    assert!(lead(&mut world).is_empty());
    world.report(task, TaskState::Shutdown);
    assert_eq!(saved_volumes(&save(&mut world)), ["db"]);
    world.wait(HOUR);
    assert_eq!(saved_volumes(&save(&mut world)), ["db2"]);
}

#[test]
fn volume_that_a_service_has_left_gets_a_manual_snapshot_without_the_present_ones() {
    let (mut world, _) = leaving_db();
    lead(&mut world);
    let mut seed = world.seed();
    let record = world.state.volume_backup(NAMES[0]).unwrap();
    assert_eq!(saved_volumes(&safety::of_unused(&world.state, &[record], "", world.now, &mut seed)), ["db"]);
}
