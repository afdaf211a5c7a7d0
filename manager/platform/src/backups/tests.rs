//! Tests the decisions about snapshots and restores, with nodes that only report.

mod automatic;
mod causes;
mod damage;
mod futile;
mod handover;
mod holders;
mod pace;
mod recovery;
mod removed_stacks;
mod retry;
mod scripts;
mod unattended;
mod undo;

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::backup_policy::POLICY_LABEL;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::{
    Mount, MountKind, Node, NodeState, ServiceId, ServiceName, Slot, TaskState, UpdateState, UpdateStatus,
};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupJobKind as Kind};

use super::restore::RestoreDraft;
use super::{KeepPlan, SnapshotError, coverage, jobs, may_use, schedule};
use crate::fixture::{World, node_id, replicated};
use crate::fixture_database::{add_database, report_volume};
use skep_manager_state::store::{Change, DataClaim};
use skep_manager_swarm::data::DataView;

const HOUR: Duration = Duration::from_secs(3_600);

/// The records of the volumes `db` and `db2`.
const NAMES: [&str; 2] = ["db-0000000000000001", "db2-0000000000000002"];

fn database(policy: &str) -> World {
    let mut world = World::new(2);
    add_database(&mut world, policy);
    world
}

/// Lets the leader decide, and returns the active jobs.
pub(super) fn lead(world: &mut World) -> Vec<pb::BackupJob> {
    for _ in 0..6 {
        let seed = world.seed();
        let mut steps = jobs::advance(&world.state, world.now, &BTreeSet::new(), &Default::default());
        if steps.is_empty() {
            steps = schedule::plan(&world.state, world.now, schedule::CHECK_PERIOD, seed);
        }
        steps.into_iter().for_each(|changes| world.apply(changes));
    }
    world.state.backup_jobs().filter(|job| job.is_active()).cloned().collect()
}

fn finish(world: &mut World, job: pb::BackupJob) {
    let node = job.node_id();
    let report = pb::BackupJobReport { id: job.id.clone(), phase: job.phase, result: Some(job), ..Default::default() };
    let changes = jobs::after_report(&world.state, node, &report, world.now);
    world.apply(changes);
}

/// Ends the jobs that are due with this error, and returns them.
fn work(world: &mut World, error: &str) -> Vec<pb::BackupJob> {
    let due = lead(world);
    due.iter().for_each(|job| finish(world, pb::BackupJob { error: error.to_owned(), ..job.clone() }));
    due
}

/// Plans the restore of `db`. The target lists these pairs of a position in [`NAMES`] and a counter.
fn restore(world: &mut World, listed: &[(usize, u64)]) -> Result<pb::BackupJob, SnapshotError> {
    restore_with(world, listed, |_| ())
}

fn restore_with(
    world: &mut World,
    listed: &[(usize, u64)],
    edit: fn(&mut [pb::VolumeSnapshot]),
) -> Result<pb::BackupJob, SnapshotError> {
    let snapshot = |&(volume, counter): &(usize, u64)| pb::VolumeSnapshot {
        id: format!("{volume}{counter}"),
        backup: NAMES[volume].to_owned(),
        partners: vec![NAMES[1 - volume].to_owned()],
        target: "safe".to_owned(),
        // The clock has gone back between the snapshots.
        created_at: 100 - counter,
        counter,
        files: 1,
        ..Default::default()
    };
    let mut found = pb::VolumeSnapshots { snapshots: listed.iter().map(snapshot).collect(), ..Default::default() };
    let seed = world.seed();
    edit(&mut found.snapshots);
    let request = pb::RestoreSnapshotRequest::default();
    let disks = &skep_manager_swarm::requests::FreeDisks::default();
    RestoreDraft { state: &world.state, request: &request, found: &found, now: world.now, disks, planned: &[] }
        .plan(&[NAMES[0].into()], seed)
}

#[test]
fn volumes_of_a_task_get_one_job_at_once_and_then_on_schedule() {
    let mut world = database("");
    assert_eq!(work(&mut world, "").iter().map(|job| job.volumes.len()).collect::<Vec<_>>(), [2]);
    assert!(lead(&mut world).is_empty());
    world.wait(HOUR);
    assert_eq!(lead(&mut world).len(), 1);
}

#[test]
fn mounted_configuration_file_is_no_data_without_a_backup() {
    for (source, target, is_data) in [
        ("/srv/shop/prometheus.yml", "/etc/prometheus/prometheus.yml", false),
        ("/etc/hostname", "/etc/nodename", false),
        ("/srv/shop/site", "/etc/nginx/nginx.conf", false),
        ("/srv/shop/Caddyfile", "/etc/caddy/Caddyfile", false),
        ("/srv/shop/shop.sqlite", "/app/shop.sqlite", true),
        ("/srv/shop/acme.json", "/etc/traefik/acme.json", true),
        ("/etc/letsencrypt", "/etc/letsencrypt", true),
    ] {
        let mut world = database("");
        let mut spec = replicated(2);
        spec.name = ServiceName::new("monitor").unwrap();
        let kind = MountKind::Bind(Default::default());
        spec.task.container.mounts =
            vec![Mount { kind, source: source.into(), target: target.into(), ..Mount::default() }];
        let plan = KeepPlan { specs: &[], is_rollback: false };
        let notice = coverage::plan_notices(&world.state, (ServiceId::new(0), &spec), plan).concat();
        assert_eq!((notice.contains("add `:ro`"), notice.contains("named volume")), (true, is_data), "{notice}");

        let service = world.create(spec.clone());
        let claim =
            DataView::of_spec(&world.state, service, &spec).new_claim(source, target, Slot::Replica(1), node_id(1));
        let mark = DataMark { id: DataId::new(3), generation: 0, content: DataContent::Filled };
        world.apply(vec![Change::SetDataClaims(vec![DataClaim { mark, ..claim }])]);
        assert_eq!(coverage::uncovered_records(&world.state).len(), usize::from(is_data), "{source}");
        world.update(service, |spec| spec.task.container.mounts[0].read_only = true);
        assert_eq!(coverage::uncovered_records(&world.state), [], "{source} with :ro");
    }
}

/// Returns a database whose second replica is gone, and so is the node of its copy.
fn with_retired_copy() -> World {
    let mut world = database("");
    let first = world.state.claims().on_source("db").next().unwrap().clone();
    let mark = DataMark { id: DataId::new(9), ..first.mark };
    world.apply(vec![Change::SetDataClaims(vec![DataClaim {
        slot: Slot::Replica(2),
        node: node_id(9),
        mark,
        ..first
    }])]);
    lead(&mut world);
    world
}

#[test]
fn unused_copy_of_a_removed_node_gets_no_scheduled_snapshot() {
    let world = with_retired_copy();
    let record = world.state.volume_backups().find(|it| it.data_id == 9).unwrap();
    assert_eq!(record.repositories.iter().map(|it| it.failures).max(), Some(0));
}

#[test]
fn unused_copy_of_a_removed_node_fails_no_snapshot_of_its_namesake() {
    let mut world = with_retired_copy();
    let mut seed = world.seed();
    for (ids, expected) in [(&[1, 9][..], [true]), (&[9], [false])] {
        let records: Vec<_> = world.state.volume_backups().filter(|it| ids.contains(&it.data_id)).collect();
        let jobs = schedule::requested_snapshots(&world.state, &records, "", world.now, &mut seed).unwrap();
        assert_eq!(jobs.iter().map(|job| job.error.is_empty()).collect::<Vec<_>>(), expected, "{ids:?}");
    }
}

fn set_update_state(world: &mut World, service: ServiceId, state: UpdateState) {
    let completed_at = (state == UpdateState::Completed).then_some(world.now);
    let status = Some(UpdateStatus { state, completed_at, ..UpdateStatus::begun(true, 1, world.now) });
    let if_version = world.service(service).meta.version;
    world.apply(vec![Change::SetUpdateStatus { service, if_version, status }]);
}

#[test]
fn volume_of_a_task_that_a_paused_update_has_not_replaced_gets_snapshots() {
    let mut world = database("");
    let service = world.state.services().next().unwrap().id;
    world.update(service, |spec| spec.mode = replicated(1).mode);
    let task = world.task(service, Slot::Replica(1));
    world.place();
    world.report(task, TaskState::Running);
    set_update_state(&mut world, service, UpdateState::Completed);
    world.update(service, |spec| spec.task.container.mounts[0].source = "other".into());
    set_update_state(&mut world, service, UpdateState::Paused);
    assert_eq!(coverage::covered(&world.state).len(), NAMES.len());
}

#[test]
fn pause_that_is_too_long_is_not_repeated_each_hour() {
    let mut world = database("");
    let mut attempts = 0;
    for _ in 0..600 {
        for job in lead(&mut world) {
            finish(&mut world, pb::BackupJob { error: "slow".to_owned(), pause_ms: 10_000, ..job });
            attempts += 1;
        }
        world.wait(Duration::from_secs(60));
    }
    assert_eq!(attempts, 3);
}

#[test]
fn snapshots_continue_after_the_clock_went_back() {
    let mut world = database("");
    work(&mut world, "");
    world.now = world.now - 10 * HOUR;
    assert_eq!(lead(&mut world).len(), 1);
}

#[test]
fn each_day_reads_the_next_part_of_the_stored_data() {
    let mut world = database("schedule=@yearly");
    work(&mut world, "");
    for part in [1, 2] {
        world.wait(24 * HOUR);
        for name in NAMES {
            let job = work(&mut world, "").remove(0);
            let volume = &job.volumes[0];
            assert_eq!(
                (job.kind(), volume.backup.as_str(), volume.repositories[0].check_part),
                (Kind::Check, name, part)
            );
        }
    }
}

#[test]
fn other_data_with_the_same_name_gets_no_job() {
    let mut world = database("");
    report_volume(&mut world, 1, "db", 9);
    assert!(lead(&mut world).is_empty());
    assert!(world.state.volume_backup(NAMES[0]).unwrap().repositories[0].error.contains("no longer on node n1"));
}

#[test]
fn node_writes_only_to_the_repositories_of_its_active_job() {
    let mut world = database("");
    lead(&mut world);
    let own = format!("c/volumes/{}", NAMES[0]);
    let writes = |world: &World, node, path: &str| may_use(&world.state, node_id(node), "safe", path, true);
    assert!(writes(&world, 1, &format!("{own}/config")));
    for path in ["c/writer", "c/cluster/config", &format!("{own}0/config"), &format!("{own}/../x")] {
        assert!(!writes(&world, 1, path), "{path}");
    }
    assert!(!writes(&world, 2, &own));
    world.set_node_state(1, NodeState::Down);
    lead(&mut world);
    assert!(!writes(&world, 1, &own));
}

#[test]
fn restore_takes_the_newest_moment_that_all_volumes_have() {
    let mut world = database("");
    lead(&mut world);
    let job = restore(&mut world, &[(0, 1), (1, 1), (0, 2), (1, 2), (0, 3)]).unwrap();
    assert_eq!(job.volumes.iter().map(|it| it.repositories[0].snapshot.as_str()).collect::<Vec<_>>(), ["02", "12"]);
}

#[test]
fn emptied_volume_does_not_take_its_partner_back_in_time() {
    let mut world = database("");
    lead(&mut world);
    let job = restore_with(&mut world, &[(0, 1), (1, 1), (0, 2), (1, 2)], |all| all[2].files = 0).unwrap();
    assert_eq!(job.volumes[1].repositories[0].snapshot, "12");
}

#[test]
fn missing_partner_does_not_lead_to_a_snapshot_from_before_its_time() {
    let mut world = database("");
    lead(&mut world);
    assert!(restore_with(&mut world, &[(0, 1), (0, 2)], |all| all[0].partners.clear()).is_err());
}

#[test]
fn partial_listing_does_not_choose_an_older_snapshot() {
    let mut world = database("");
    work(&mut world, "");
    assert!(restore(&mut world, &[(0, 1), (1, 1)]).unwrap_err().to_string().contains("the newest one cannot be read"));
}
