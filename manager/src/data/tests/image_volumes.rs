//! Tests the data in a `VOLUME` of an image.

use skep_proto::model::mount::TmpfsOptions;

use super::*;

#[test]
fn single_replica_waits_for_the_volume_of_its_image_until_it_may_start_empty() {
    let (mut swarm, service, copy) = Swarm::with(unmounted(replicas(1)));
    for count in [3, 0, 1] {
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
    for pause in [2, 0] {
        let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(2)));
        swarm.scale(service, pause);
        swarm.scale(service, 2);
        swarm.lose(home);
        assert_eq!(swarm.copies(service).len(), 2, "after {pause} replicas");
    }
}

#[test]
fn replica_waits_for_its_drained_node_also_during_a_reboot() {
    let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(2)));
    let before = swarm.copies(service);
    swarm.world.set_availability(home, Availability::Drain);
    swarm.settle();
    swarm.lose(home);
    assert!(swarm.reason(service).contains("has anonymous volume /d and is drained"), "{}", swarm.reason(service));
    swarm.world.set_availability(home, Availability::Active);
    swarm.settle();
    swarm.world.set_node_state(home, NodeState::Ready);
    swarm.settle();
    assert_eq!(swarm.copies(service), before);
}

#[test]
fn start_empty_lets_a_replica_leave_one_drained_node() {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(2)));
    for _ in 0..2 {
        swarm.world.set_availability(swarm.copies(service)[0].0, Availability::Drain);
        swarm.settle();
        assert_eq!(swarm.copies(service).len(), 1);
        swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
        assert_eq!(swarm.copies(service).len(), 2);
    }
}

#[test]
fn start_empty_lets_replicas_leave_a_paused_node() {
    let (mut swarm, service) = with_reported_slots(&[1, 2, 3]);
    swarm.scale(service, 0);
    swarm.world.set_availability(1, Availability::Pause);
    swarm.scale(service, 2);
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.world.running(service).len(), 2);
}

#[test]
fn node_for_whose_files_a_replica_waits_is_not_removed() {
    let (mut swarm, _, (home, _)) = Swarm::with(unmounted(replicas(2)));
    swarm.world.set_availability(home, Availability::Drain);
    swarm.settle();
    swarm.lose(home);
    let state = &swarm.world.state;
    let refusal = check_removal(state, state.node(node_id(home)).unwrap(), false).unwrap_err().to_string();
    assert!(refusal.contains("anonymous volume /d of service a_db"), "{refusal}");
}

#[test]
fn files_that_several_replicas_leave_are_named_unless_they_are_a_cache() {
    type Step = fn(&mut World, ServiceId, u32);
    let fail: Step = |world, _, home| world.set_node_state(home, NodeState::Down);
    let shrink: Step = |world, service, _| world.update(service, |spec| spec.mode = replicas(2));
    let volume: Step = |world, service, _| world.update(service, |spec| spec.task = db("d{{.Task.Slot}}").task);
    let tmpfs: Step = |world, service, home| {
        let mount = Mount { kind: MountKind::Tmpfs(TmpfsOptions::default()), target: "/d".into(), ..Mount::default() };
        world.update(service, |spec| spec.task.container.mounts = vec![mount]);
        world.set_availability(home, Availability::Drain);
    };
    for (row, (step, count)) in [(fail, 1), (shrink, 0), (volume, 3), (tmpfs, 0)].into_iter().enumerate() {
        let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(3)));
        step(&mut swarm.world, service, home);
        swarm.settle();
        swarm.world.set_node_state(home, NodeState::Ready);
        swarm.settle();
        assert_eq!(swarm.world.state.left_files(swarm.world.service(service)).len(), count, "row {row}");
    }
}

#[test]
fn empty_volume_over_the_files_of_several_replicas_is_refused_until_one_is_left() {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(2)));
    let specs = [in_stack("a", "db", "data")];
    let problem = swarm.deploy(&specs, pruning()).unwrap_err();
    assert!(problem.contains("scale it to one replica first"), "{problem}");
    swarm.scale(service, 1);
    assert!(swarm.deploy(&specs, pruning()).unwrap().contains("a copy of its anonymous volume"));
}

#[test]
fn rebalance_takes_no_replica_away_from_the_volume_of_its_image() {
    let (swarm, service, _) = Swarm::with(unmounted(replicas(2)));
    let obstacle = crate::balance::obstacle_in(&swarm.world.state, swarm.world.service(service));
    assert!(obstacle.is_some_and(|it| it.contains("anonymous volumes")), "{obstacle:?}");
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
        (vec![renamed(1)], false, true),
        (vec![renamed(1)], true, true),
        (vec![unmounted(Mode::Global)], false, true),
        (vec![ServiceSpec { mode: replicas(2), ..in_stack("a", "db", "data") }], false, true),
        (vec![in_stack("a", "db", "data"), in_stack("a", "worker", "data")], false, true),
        (vec![unmounted(replicas(1))], true, false),
        (vec![in_stack("a", "db", "data")], false, false),
    ];
    for (specs, is_removed, hands_over) in table {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
        swarm.hands_over = hands_over;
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

#[test]
fn successor_that_docker_sends_after_a_removal_waits_for_the_former_service_or_a_decision() {
    let table: [fn(&mut Swarm); 3] = [
        |swarm| _ = swarm.send(unmounted(replicas(1)), &["a_pg"]),
        |swarm| swarm.choose("a_pg", DataChoice::StartEmpty, "").unwrap(),
        |swarm| _ = swarm.deploy(&[renamed(1)], pb::DeployStackRequest { allow_new_data: true, ..pruning() }).unwrap(),
    ];
    for (row, release) in table.into_iter().enumerate() {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
        swarm.remove(service);
        let service = swarm.send(renamed(1), &[]);
        assert!(swarm.reason(service).contains("anonymous volume /d"), "{}", swarm.reason(service));
        release(&mut swarm);
        assert_eq!(swarm.copies(service).len(), 1, "row {row}");
    }
}

#[test]
fn wait_for_a_former_service_does_not_return_with_its_next_removal() {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
    swarm.remove(service);
    let idle = swarm.send(renamed(0), &[]);
    let service = swarm.send(unmounted(replicas(1)), &["a_pg"]);
    swarm.remove(service);
    swarm.scale(idle, 1);
    assert_eq!(swarm.world.running(idle).len(), 1);
}

fn renamed(count: u32) -> ServiceSpec {
    ServiceSpec { name: ServiceName::new("a_pg").unwrap(), ..unmounted(replicas(count)) }
}

#[test]
fn docker_may_not_prune_the_volume_of_an_image_and_add_an_empty_one() {
    let (single, service, _) = Swarm::with(unmounted(replicas(1)));
    for (mut swarm, service) in [(single, service), with_reported_slots(&[1, 2])] {
        swarm.remove(service);
        let table = [("a_db", true, true), ("a_db", false, false), ("a_other", true, false)];
        for (pruned, has_unmounted_volume, is_refused) in table {
            let deployed = pb::DeployedServices {
                names: Vec::new(),
                pruned: vec![pruned.into()],
                has_unmounted_volume: Some(has_unmounted_volume),
                volume_paths: None,
            };
            let result = admit(&swarm.world.state, (ServiceId::new(0), &stateless("a", "new")), Some(&deployed));
            assert_eq!(result.is_err(), is_refused, "{deployed:?}: {result:?}");
        }
    }
}

#[test]
fn tasks_that_still_stop_on_an_old_node_refuse_only_a_namesake_with_a_volume() {
    let mut swarm = Swarm::new();
    swarm.hands_over = false;
    let spec = stateless("a", "web");
    let service = swarm.start(spec.clone());
    let if_version = swarm.world.service(service).meta.version;
    swarm.world.apply(vec![Change::RemoveService { service, if_version }]);
    for has_unmounted_volume in [Some(false), Some(true), None] {
        let deployed = pb::DeployedServices { has_unmounted_volume, ..Default::default() };
        let result = admit(&swarm.world.state, (ServiceId::new(0), &spec), Some(&deployed));
        assert_eq!(result.is_err(), has_unmounted_volume != Some(false), "{result:?}");
    }
}

#[test]
fn files_of_another_replica_on_an_old_node_are_no_copy() {
    for count in [3, 1] {
        let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(1)));
        swarm.scale(service, 3);
        swarm.scale(service, count);
        swarm.lose(home);
        let refusal = swarm.choose("a_db", DataChoice::UseCopy, &format!("n{}", home % 3 + 1)).unwrap_err();
        assert!(refusal.contains("has no files"), "{refusal}");
    }
}

#[test]
fn service_that_docker_adds_after_an_earlier_prune_never_waits_for_the_pruned_one() {
    let (mut swarm, _) = Swarm::with_stack(&[unmounted(replicas(1)), stateless("a", "web")]);
    swarm.deploy(&[stateless("a", "web")], pruning()).unwrap();
    swarm.send(renamed(0), &[]);
    swarm.remove_stack("a");
    let service = swarm.send(renamed(1), &[]);
    assert_eq!(swarm.world.running(service).len(), 1);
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

/// Returns three replicas, and lets node 1 report these slots as the writers of its volumes.
fn with_reported_slots(slots: &[u32]) -> (Swarm, ServiceId) {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(3)));
    let used_at = slots.iter().map(|slot| (*slot, u64::MAX)).collect();
    let volumes =
        pb::ReplicaVolumes { service: "a_db".into(), stack: "a".into(), used_at, mounted: slots.to_vec(), left_at: 0 };
    let written = [(image_volume_source(service, "/d"), volumes)].into();
    swarm.first_writes = Some(pb::FirstWrites { written, ..Default::default() });
    (swarm, service)
}

#[test]
fn replicas_of_a_removed_stack_return_to_their_files() {
    let (mut swarm, service) = with_reported_slots(&[1, 2, 3]);
    swarm.remove(service);
    let service = swarm.start(unmounted(replicas(3)));
    assert_eq!(swarm.world.running(service).into_iter().map(number).collect::<Vec<_>>(), [1; 3]);
}

#[test]
fn replicas_wait_for_room_beside_their_files() {
    let (mut swarm, service) = with_reported_slots(&[1, 2, 3]);
    swarm.remove(service);
    let mut spec = unmounted(replicas(3));
    spec.task.placement.max_replicas_per_node = Some(1);
    let service = swarm.start(spec);
    assert_eq!(swarm.world.running(service).into_iter().map(number).collect::<Vec<_>>(), [1]);
}

#[test]
fn deploy_after_a_removal_names_only_the_files_that_no_replica_gets() {
    let table = [
        (unmounted(replicas(3)), false),
        (unmounted(replicas(2)), true),
        (in_stack("a", "pg", "data"), true),
        (in_stack("b", "db", "data"), false),
        (stateless("a", "web"), false),
    ];
    for (row, (spec, is_named)) in table.into_iter().enumerate() {
        let (mut swarm, service) = with_reported_slots(&[3]);
        swarm.remove(service);
        let notices = swarm.deploy(&[spec], pruning()).unwrap_or_else(|refusal| refusal);
        assert_eq!(notices.contains("skep.kept.service-id"), is_named, "row {row}: {notices}");
    }
}

/// Gives node 1 an availability, or lets it fail.
fn close_first_node(swarm: &mut Swarm, availability: Option<Availability>) {
    match availability {
        Some(availability) => swarm.world.set_availability(1, availability),
        None => swarm.world.set_node_state(1, NodeState::Down),
    }
}

#[test]
fn returning_replicas_leave_their_files_only_in_a_failover() {
    let drain = Some(Availability::Drain);
    for (availability, count, running) in
        [(None, 1, 0), (None, 2, 2), (drain, 1, 0), (drain, 2, 0), (Some(Availability::Pause), 2, 0)]
    {
        let (mut swarm, service) = with_reported_slots(&[1, 2, 3]);
        swarm.scale(service, 0);
        close_first_node(&mut swarm, availability);
        swarm.scale(service, count);
        assert_eq!(swarm.world.running(service).len(), running, "{count} replicas, {availability:?}");
    }
}

#[test]
fn deploy_is_refused_if_an_added_replica_would_leave_its_files() {
    let table = [
        (None, 4, false),
        (None, 5, true),
        (Some(Availability::Drain), 5, false),
        (Some(Availability::Pause), 5, false),
        (Some(Availability::Active), 5, false),
    ];
    for (availability, count, is_refused) in table {
        let (mut swarm, _) = with_reported_slots(&[5]);
        swarm.report();
        close_first_node(&mut swarm, availability);
        swarm.settle();
        let result = swarm.deploy(&[unmounted(replicas(count))], pruning());
        assert_eq!(result.is_err(), is_refused, "{count} replicas, {availability:?}: {result:?}");
    }
}

#[test]
fn replicas_of_a_removed_stack_need_consent_on_nodes_that_pass_no_files_on() {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(2)));
    swarm.hands_over = false;
    swarm.report();
    swarm.remove(service);
    let specs = [unmounted(replicas(2))];
    let problem = swarm.deploy(&specs, pruning()).unwrap_err();
    assert!(problem.contains(&format!("label=skep.kept.service-id={service}")), "{problem}");
    swarm.deploy(&specs, pb::DeployStackRequest { allow_new_data: true, ..pruning() }).unwrap();
    assert_eq!(swarm.copies(swarm.named("a_db")).len(), 2);
}
