//! Tests the target that the leader adds, and the host paths that get snapshots.

use skep_proto::model::backup::NODES;
use skep_proto::model::backup_policy::{PROJECT_DATA_LABEL, policy_label};
use skep_proto::model::{Mode, Moment, ServiceSpec};

use super::*;
use crate::backups::{automatic, safety, targets};

const MINUTE: Duration = Duration::from_secs(60);

/// Lets the leader look at its target, and returns whether that is active.
fn attend(world: &mut World) -> Option<bool> {
    let [seed, secret] = [world.seed(), world.seed()];
    let changes = automatic::plan(&world.state, world.now, seed, secret);
    if !changes.is_empty() {
        world.apply(changes);
    }
    world.state.backup_target(NODES).map(pb::BackupTarget::is_active)
}

fn remove_target(world: &mut World, name: &str) {
    let request = pb::BackupTargetRequest { name: name.into(), force: true };
    world.apply(targets::removal(&world.state, &request).unwrap());
}

/// Returns a database with only the automatic target.
pub(super) fn unattended(policy: &str) -> World {
    unattended_on(2, policy)
}

/// Like [`unattended`], in a swarm with this many nodes.
pub(super) fn unattended_on(nodes: u32, policy: &str) -> World {
    let mut world = World::new(nodes);
    add_database(&mut world, policy);
    remove_target(&mut world, "safe");
    attend(&mut world);
    world
}

/// Lets each snapshot take `duration`, and find room or not. Returns the minutes in which one begins.
fn minutes_with_snapshots(world: &mut World, minutes: u32, duration: Duration, fits: bool) -> Vec<u32> {
    // The hourly snapshot is due at each full hour.
    let start = Moment(world.now.0.next_multiple_of(3_600_000));
    let mut found = Vec::new();
    for minute in 0..minutes {
        world.now = world.now.max(start + MINUTE * minute);
        for job in lead(world) {
            world.wait(duration);
            let (error, failure) = ("no room".to_owned(), pb::BackupFailure::HolderFull.into());
            finish(world, if fits { job } else { pb::BackupJob { error, failure, ..job } });
            found.push(minute);
        }
    }
    found
}

#[test]
fn target_comes_with_the_second_node_and_its_removal_lasts() {
    let mut alone = World::new(1);
    alone.create_cluster(2);
    assert_eq!(attend(&mut alone), None);
    let mut world = database("");
    assert_eq!(attend(&mut world), Some(true), "beside another target");
    remove_target(&mut world, NODES);
    assert_eq!(attend(&mut world), None);
}

#[test]
fn target_rests_only_without_a_second_member() {
    let mut world = unattended("");
    work(&mut world, "");
    world.set_node_state(2, NodeState::Down);
    assert_eq!(attend(&mut world), Some(true));
    world.wait(HOUR);
    assert_eq!(lead(&mut world), []);
    assert!(world.state.volume_backups().flat_map(|it| &it.repositories).all(|it| it.failures == 0));
    world.remove_node(2);
    assert_eq!(attend(&mut world), Some(false));
    assert_eq!(lead(&mut world), []);
}

#[test]
fn other_nodes_get_snapshots_as_often_as_they_are_cheap() {
    for (policy, seconds, minutes, expected) in [
        ("", 1, 16, &[0, 5, 10, 15][..]),
        ("", 45, 31, &[0, 5, 10, 15, 20, 25, 30]),
        ("", 120, 41, &[0, 5, 10, 15, 25, 35]),
        ("schedule=@every 20m", 0, 41, &[0, 20, 40]),
    ] {
        let found = minutes_with_snapshots(&mut unattended(policy), minutes, Duration::from_secs(seconds), true);
        assert_eq!(found, expected, "{policy} {seconds}");
    }
}

#[test]
fn volume_that_does_not_fit_is_soon_left_alone() {
    assert_eq!(minutes_with_snapshots(&mut unattended(""), 300, Duration::ZERO, false), [0, 1, 2, 6]);
}

/// Adds a service that has filled these host paths on node 1.
fn fill_paths(world: &mut World, mut spec: ServiceSpec, mounts: &[(&str, &str)]) -> (ServiceId, ServiceSpec) {
    for &(source, target) in mounts {
        let kind = MountKind::Bind(Default::default());
        let mount = Mount { kind, source: source.into(), target: target.into(), ..Mount::default() };
        spec.task.container.mounts.push(mount);
    }
    let service = world.create(spec.clone());
    for (id, (source, target)) in (7..).zip(mounts) {
        let view = DataView::of_spec(&world.state, service, &spec);
        let mark = DataMark { id: DataId::new(id), generation: 0, content: DataContent::Filled };
        let claim = DataClaim { mark, ..view.new_claim(source, target, Slot::Replica(1), node_id(1)) };
        world.apply(vec![Change::SetDataClaims(vec![claim])]);
    }
    (service, spec)
}

fn named(name: &str, spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { name: ServiceName::new(name).unwrap(), ..spec }
}

#[test]
fn only_host_paths_with_the_data_of_a_stack_get_snapshots() {
    for (mounts, relative, expected) in [
        (&[("/srv/shop/up", "/up")][..], "/up", &["/srv/shop/up"][..]),
        (&[("/srv/up", "/up")], "", &["/srv/up"]),
        (&[("/srv/pg", "/var/lib/postgresql/data")], "", &["/srv/pg"]),
        (&[("/srv/es", "/usr/share/elasticsearch/data")], "", &["/srv/es"]),
        (&[("/var/lib/docker", "/var/lib/docker")], "", &[]),
        (&[("/srv/shop", "/app"), ("/srv/shop/up", "/up")], "/app:/up", &["/srv/shop", "/srv/shop/up"]),
    ] {
        let mut world = unattended("false");
        let mut spec = named("other", replicated(1));
        spec.labels.insert(PROJECT_DATA_LABEL.to_owned(), relative.to_owned());
        let (service, spec) = fill_paths(&mut world, spec, mounts);
        let covered = coverage::covered(&world.state);
        assert_eq!(Vec::from_iter(covered.values().map(|it| it.claim.source.as_str())), expected);
        let inner = crate::backups::host_paths::inner_paths(&world.state, mounts[0].0, Some(node_id(1)));
        assert_eq!(inner, ["up"][..mounts.len() - 1]);
        let plan = KeepPlan { specs: &[], is_rollback: false };
        assert_eq!(coverage::plan_notices(&world.state, (service, &spec), plan), [""; 0], "{mounts:?}");
        assert_eq!(coverage::uncovered_records(&world.state), []);
    }
}

#[test]
fn host_path_that_ties_a_task_gets_snapshots_or_is_a_problem_unless_it_is_the_machines() {
    let (one, two) = (Mode::Replicated { replicas: 1 }, Mode::Replicated { replicas: 2 });
    for (source, mode, policy, expected) in [
        ("/srv/gitea", one, "", "snapshots"),
        ("/srv/gitea", one, "false", ""),
        ("/srv/gitea", two, "", "problem"),
        ("/srv/gitea", two, "true", "snapshots"),
        ("/srv/gitea", two, "false", ""),
        ("/srv/agent", Mode::Global, "", ""),
        ("/srv/gitea/app.ini", one, "", ""),
        ("/home/ann", one, "", "problem"),
        ("/etc/letsencrypt", one, "", "problem"),
        ("/etc/letsencrypt", one, "true", "snapshots"),
        ("/var/log", one, "", ""),
        ("/var/lib/docker/containers", one, "", ""),
        ("/", one, "", ""),
        ("/etc", one, "true", ""),
    ] {
        let mut world = unattended("false");
        let mut spec = named("other", ServiceSpec { mode, ..replicated(1) });
        if !policy.is_empty() {
            spec.labels.insert(policy_label("/data"), policy.to_owned());
        }
        fill_paths(&mut world, spec, &[(source, "/data")]);
        let found = [
            "snapshots".repeat(coverage::covered(&world.state).len()),
            "problem".repeat(coverage::uncovered_records(&world.state).len()),
        ];
        assert_eq!(found.concat(), expected, "{source} {mode:?} {policy}");
    }
}

#[test]
fn host_path_is_no_problem_if_another_service_brings_it_snapshots() {
    let mut world = unattended("false");
    fill_paths(&mut world, named("site", replicated(2)), &[("/srv/up", "/up")]);
    assert_eq!(coverage::uncovered_records(&world.state).len(), 1);
    fill_paths(&mut world, named("worker", replicated(1)), &[("/srv/up", "/up")]);
    lead(&mut world);
    assert_eq!(coverage::uncovered_records(&world.state), []);
}

#[test]
fn key_is_at_risk_until_a_user_fetches_it_or_another_target_has_it() {
    let is_at_risk = |world: &World| automatic::is_key_at_risk(&world.state, world.state.backup_target(NODES).unwrap());
    let mut world = database("");
    attend(&mut world);
    assert!(!is_at_risk(&world));
    remove_target(&mut world, "safe");
    assert!(is_at_risk(&world));
    world.apply(Vec::from_iter(automatic::after_key_fetch(&world.state, NODES)));
    assert!(!is_at_risk(&world));
    assert!(automatic::after_key_fetch(&world.state, NODES).is_none());
}

#[test]
fn failed_snapshot_keeps_no_empty_volume_from_its_removal() {
    let mut world = database("");
    let job = pb::BackupJob { node: node_id(1).to_bytes(), error: "full".into(), ..Default::default() };
    assert!(safety::removal_outcome(&world.state, &job, "db").unwrap().has_failed());
    let Node { id: node, status, mut description, .. } = Node::clone(world.state.node(node_id(1)).unwrap());
    description.data.marks.sources.get_mut("db").unwrap().content = DataContent::Empty;
    world.apply(vec![Change::SetNodeStatus { node, status, description: Some(Box::new(description)) }]);
    assert_eq!(safety::removal_outcome(&world.state, &job, "db"), None);
}

#[test]
fn advice_after_a_removal_does_not_replace_the_copy_in_use() {
    let world = database("");
    for (data_id, expected) in [(1, "restore db 01234567"), (9, "restore db 01234567 --as removed-01234567")] {
        let repositories = vec![pb::JobRepository { snapshot: "0123456789".into(), ..Default::default() }];
        let volume = pb::BackupJobVolume {
            volume: "db".into(),
            source: "db".into(),
            data_id,
            repositories,
            ..Default::default()
        };
        let cause = pb::SnapshotCause::Removal.into();
        let outcome =
            safety::outcome(&world.state, &pb::BackupJob { cause, volumes: vec![volume], ..Default::default() });
        assert_eq!(outcome.command, format!("skep volume snapshot {expected}"));
        assert!(outcome.message.ends_with(&format!("{expected}`")), "{outcome:?}");
    }
}

#[test]
fn first_snapshot_before_a_removal_is_known_although_its_service_goes_meanwhile() {
    let mut world = unattended("");
    let records = coverage::update_records(&world.state, &coverage::covered(&world.state), world.now);
    world.apply(records);
    let service = world.state.services().next().unwrap().id;
    world.remove(service);
    let (found, seed) = (pb::FoundVolume { name: "db".to_owned(), ..Default::default() }, world.seed());
    let (_, changes) = safety::before_removal(&world.state, node_id(1), &found, world.now, seed).unwrap();
    world.apply(changes);
    work(&mut world, "");
    assert!(world.state.volume_backup(NAMES[0]).unwrap().saved_at().is_some());
}
