//! Tests the data in a `VOLUME` of an image.

use super::*;
use skep_manager_swarm::data::DataIdentities;

#[test]
fn single_replica_waits_for_the_volume_of_its_image_until_it_may_start_empty() {
    let (mut swarm, service, copy) = Swarm::with(unmounted(replicas(1)));
    for count in [3, 1, 0, 1] {
        swarm.scale(service, count);
    }
    assert_eq!(swarm.copies(service), [copy]);
    swarm.disks.iter_mut().filter(|(node, _)| **node != copy.0).for_each(|(_, disk)| disk.clear());
    swarm.lose(copy.0);
    assert!(swarm.reason(service).contains("has anonymous volume /d and is down"), "{}", swarm.reason(service));
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn several_replicas_do_not_wait_for_the_volumes_of_their_image() {
    for (history, is_drained) in [&[2][..], &[1, 2], &[2, 0, 2]].into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(history[0])));
        history[1..].iter().for_each(|count| swarm.scale(service, *count));
        let home = number(swarm.world.running(service).into_iter().find(|it| it.slot == Slot::Replica(1)).unwrap());
        match is_drained {
            true => swarm.world.set_availability(home, Availability::Drain),
            false => swarm.world.set_node_state(home, NodeState::Down),
        }
        swarm.settle();
        assert_eq!(
            swarm.copies(service).iter().filter(|(node, _)| *node != home).count(),
            2,
            "{history:?}, {is_drained}"
        );
    }
}

#[test]
fn several_replicas_stay_with_the_volumes_of_their_image_in_an_update() {
    let mut swarm = Swarm::new();
    (2..=3).for_each(|node| swarm.world.set_availability(node, Availability::Pause));
    let service = swarm.start(unmounted(replicas(2)));
    (2..=3).for_each(|node| swarm.world.set_availability(node, Availability::Active));
    swarm.world.update(service, |spec| spec.task.force_update += 1);
    swarm.settle();
    assert_eq!(swarm.world.running(service).into_iter().map(number).collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn volumes_of_several_replicas_go_when_their_slot_runs_elsewhere() {
    for (count, is_drained, is_left) in [(3, false, false), (3, true, true), (1, true, false)] {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(count)));
        let task = swarm.world.running(service)[0];
        let (Slot::Replica(slot), home) = (task.slot, number(task)) else { unreachable!() };
        report_slots(&mut swarm, service, &[slot]);
        swarm.world.set_availability(home, if is_drained { Availability::Drain } else { Availability::Active });
        swarm.settle();
        let left = swarm.world.state.bound_copies(node_id(home)).left;
        assert_eq!(left.iter().any(|it| it.slot == slot), is_left, "{count}, {is_drained}");
    }
}

#[test]
fn scale_up_is_refused_if_it_would_abandon_a_written_anonymous_volume() {
    let several = || unmounted(replicas(2));
    let mut cache = several();
    cache.labels.insert(CACHE_LABEL.to_owned(), "true".to_owned());
    for (spec, flags, is_refused) in [
        (several(), pruning(), true),
        (several(), allowing("db"), false),
        (cache, pruning(), false),
        (unmounted(replicas(0)), pruning(), false),
    ] {
        let (mut swarm, _) = Swarm::with_stack(&[unmounted(replicas(1))]);
        let result = swarm.deploy(&[spec], flags);
        assert_eq!(result.as_ref().is_err_and(|it| it.contains("several replicas")), is_refused, "{result:?}");
        assert_eq!(result.is_ok(), !is_refused, "{result:?}");
    }
}

#[test]
fn service_returns_to_the_volume_of_its_image_or_gets_a_copy_in_a_named_volume() {
    for (next, is_removed) in
        [(unmounted(replicas(1)), true), (in_stack("a", "db", "data"), false), (in_stack("a", "db", "data"), true)]
    {
        let (mut swarm, (home, _)) = Swarm::with_stack(&[unmounted(replicas(1))]);
        if is_removed {
            swarm.remove_stack("a");
        }
        swarm.world.set_availability(home, Availability::Drain);
        swarm.deploy(&[next], pruning()).unwrap();
        let service = swarm.named("a_db");
        assert!(swarm.reason(service).contains("has anonymous volume /d and is drained"), "{}", swarm.reason(service));
        swarm.world.set_availability(home, Availability::Active);
        swarm.settle();
        assert_eq!(swarm.copies(service)[0].0, home);
    }
}

#[test]
fn node_copies_the_volume_of_the_image_only_once() {
    let (mut swarm, (home, _)) = Swarm::with_stack(&[unmounted(replicas(1))]);
    let is_listed = |swarm: &Swarm| {
        swarm.world.state.bound_copies(node_id(home)).copies.iter().any(|it| it.source.ends_with(":/d"))
    };
    swarm.world.update(swarm.named("a_db"), |spec| *spec = in_stack("a", "db", "data"));
    assert!(is_listed(&swarm));
    swarm.settle();
    assert!(!is_listed(&swarm));
}

#[test]
fn deploy_is_refused_if_no_node_would_pass_the_volume_of_the_image_on() {
    let table = [
        (vec![renamed(1)], false),
        (vec![renamed(1)], true),
        (vec![unmounted(Mode::Global)], false),
        (vec![ServiceSpec { mode: replicas(2), ..in_stack("a", "db", "data") }], false),
        (vec![in_stack("a", "db", "data"), in_stack("a", "worker", "data")], false),
    ];
    for (specs, is_removed) in table {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
        swarm.report();
        if is_removed {
            swarm.remove(service);
        }
        let flags = |allow_new_data| pb::DeployStackRequest { allow_new_data, ..pruning() };
        for text in [swarm.deploy(&specs, flags(false)).unwrap_err(), swarm.deploy(&specs, flags(true)).unwrap()] {
            assert!(text.contains(&format!("label=skep.kept.service-id={service}")), "{text}");
        }
        swarm.deploy(&specs, flags(false)).unwrap();
    }
}

fn renamed(count: u32) -> ServiceSpec {
    ServiceSpec { name: ServiceName::new("a_pg").unwrap(), ..unmounted(replicas(count)) }
}

#[test]
fn files_of_another_replica_are_no_copy() {
    let mut swarm = Swarm::new();
    swarm.world.set_availability(1, Availability::Pause);
    let service = swarm.start(unmounted(replicas(1)));
    swarm.world.set_availability(1, Availability::Active);
    swarm.put(1, &image_volume_source(service, "/d"), DataContent::Filled);
    report_slots(&mut swarm, service, &[2]);
    swarm.lose(swarm.copies(service)[0].0);
    let refusal = swarm.choose("a_db", DataChoice::UseCopy, "n1").unwrap_err();
    assert!(refusal.contains("has no files"), "{refusal}");
}

#[test]
fn deleted_volume_of_an_image_stops_no_deploy() {
    for spec in [unmounted(replicas(1)), in_stack("a", "db", "data")] {
        let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(1)));
        swarm.remove(service);
        swarm.disk(home).clear();
        swarm.report();
        swarm.deploy(&[spec], pb::DeployStackRequest::default()).unwrap();
    }
}

#[test]
fn task_that_fails_before_its_copy_leaves_the_volume_of_the_image_to_the_next_one() {
    let (mut swarm, (home, _)) = Swarm::with_stack(&[unmounted(replicas(1))]);
    let service = swarm.named("a_db");
    swarm.world.update(service, |spec| *spec = in_stack("a", "db", "data"));
    swarm.plan();
    swarm.put(home, "data", DataContent::Empty);
    swarm.report();
    let next = swarm.world.state.tasks_of(service).find(|task| task.is_live() && task.holds_resources()).unwrap().id;
    swarm.world.report(next, TaskState::Failed);
    assert!(swarm.world.state.bound_copies(node_id(home)).copies.iter().any(|it| it.source.ends_with(":/d")));
}

#[test]
fn refusal_after_a_rollback_does_not_advise_to_remove_the_written_volume() {
    let (mut swarm, _) = Swarm::with_stack(&[unmounted(replicas(1))]);
    swarm.deploy(&[in_stack("a", "db", "data")], pruning()).unwrap();
    swarm.roll_back("a").unwrap();
    let problem = swarm.deploy(&[in_stack("a", "db", "data")], pruning()).unwrap_err();
    assert!(problem.contains("mount a volume with a new name"), "{problem}");
}

/// Lets node 1 report these slots as the writers of its volume of the image.
fn report_slots(swarm: &mut Swarm, service: ServiceId, slots: &[u32]) {
    let volumes = pb::ReplicaVolumes { used_at: slots.iter().map(|slot| (*slot, 1)).collect(), ..Default::default() };
    let written = [(image_volume_source(service, "/d"), volumes)].into();
    swarm.first_writes = Some(pb::FirstWrites { written, ..Default::default() });
    swarm.report();
}

#[test]
fn written_start_first_applies_unless_two_servers_would_share_their_files() {
    for (count, path, staying) in [(1, "/d", 1), (2, "/d", 2), (1, "/var/lib/mysql", 0)] {
        let mut swarm = Swarm::new();
        let mut spec = unmounted(replicas(count));
        (spec.update.start_first, spec.update.parallelism) = (true, 0);
        let service = swarm.start(spec);
        for node in 1..=3 {
            swarm.put(node, &image_volume_source(service, path), DataContent::Filled);
        }
        swarm.settle();
        swarm.world.update(service, |spec| spec.task.force_update += 1);
        (0..3).for_each(|_| drop(swarm.plan()));
        let old = swarm.world.state.tasks_of(service).filter(|task| task.spec_version == 1 && task.is_live());
        assert_eq!(old.count(), staying, "{count} replicas, {path}");
    }
}

#[test]
fn image_without_the_written_volume_gets_a_notice() {
    for (count, paths, is_told) in [(1, "/e", true), (1, "/d", false), (2, "/e", false)] {
        let (mut swarm, _) = Swarm::with_stack(&[unmounted(replicas(count))]);
        let next = edited(unmounted(replicas(count)), |spec| spec.task.container.image = "postgres:18".into());
        let volume_paths = [("a_db".to_owned(), pb::VolumePaths { paths: vec![paths.into()], error: String::new() })];
        let notices = swarm.deploy(&[next], pb::DeployStackRequest { volume_paths: volume_paths.into(), ..pruning() });
        assert_eq!(notices.unwrap().contains("has no VOLUME there"), is_told, "{count} replicas, {paths}");
    }
}
