//! Tests where slots start, why they wait, and the ways out.

use std::assert_matches;

use super::*;
use skep_manager_state::store::Transaction;
use skep_manager_swarm::data::DataBindings;
use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::NeededData;

#[test]
fn slot_waits_for_a_missing_disk_in_every_mode() {
    let table = [
        (replicas(1), "data"),
        (replicas(1), "/srv/db"),
        (replicas(3), "data"),
        (replicas(3), "data-{{.Task.Slot}}"),
        (Mode::Global, "/srv/db"),
        (Mode::Global, "data-{{.Node.Hostname}}"),
    ];
    for (mode, source) in table {
        let (mut swarm, service, (home, _)) = Swarm::with(spec("db", mode, source));
        let before = swarm.copies(service);
        let disk = swarm.reboot(home, Disk::new());
        let others: Vec<_> = before.iter().copied().filter(|(node, _)| *node != home).collect();
        assert_eq!(swarm.copies(service), others, "{mode:?} {source}");
        assert!(swarm.reason(service).contains(&format!("on node n{home} is missing")), "{}", swarm.reason(service));
        swarm.reboot(home, disk);
        assert_eq!(swarm.copies(service), before, "{mode:?} {source}");
    }
}

#[test]
fn reason_says_what_the_node_has_in_place_of_the_data() {
    let table = [
        (true, DataContent::Empty, "is empty again"),
        (false, DataContent::Empty, "is only an empty directory with the same name"),
        (false, DataContent::Filled, "is other data with the same name"),
    ];
    for (is_same, content, words) in table {
        let (mut swarm, service, (home, id)) = Swarm::with(db("/srv/db"));
        let mark = DataMark { id: DataId::new(if is_same { id } else { 999 }), generation: 0, content };
        swarm.reboot(home, [("/srv/db".to_owned(), (DataKind::Created, mark))].into());
        assert!(swarm.reason(service).contains(words), "{}", swarm.reason(service));
    }
}

#[test]
fn slot_remembers_its_data_at_zero_replicas_and_after_the_removal_of_its_service() {
    for (source, next) in SOURCES.into_iter().flat_map(|source| [None, Some("db"), Some("pg")].map(|it| (source, it))) {
        let (mut swarm, mut service, copy) = Swarm::with(db(source));
        swarm.scale(service, 0);
        let disk = swarm.reboot(copy.0, Disk::new());
        match next {
            None => swarm.scale(service, 1),
            Some(name) => {
                swarm.remove(service);
                service = swarm.start(spec(name, replicas(1), source));
            }
        }
        assert_eq!(swarm.copies(service), [], "{source} {next:?}");
        swarm.reboot(copy.0, disk);
        assert_eq!(swarm.copies(service), [copy], "{source} {next:?}");
    }
}

#[test]
fn slot_follows_its_data_to_a_machine_that_has_joined_again_but_not_to_a_namesake() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    swarm.lose(home);
    swarm.world.remove_node(home);
    swarm.world.apply(nodes(5).split_off(3));
    swarm.put(5, "data", DataContent::Filled);
    swarm.settle();
    assert!(swarm.reason(service).contains(&format!("node n{home}, which has volume data and was removed")));
    *swarm.disk(4) = swarm.disk(home).clone();
    swarm.settle();
    assert_eq!(swarm.copies(service), [(4, id)]);
}

#[test]
fn slot_does_not_fail_over_to_the_clone_of_its_machine() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    *swarm.disk(home % 3 + 1) = swarm.disk(home).clone();
    swarm.settle();
    swarm.lose(home);
    assert_eq!(swarm.copies(service), []);
}

#[test]
fn old_copy_makes_a_slot_wait_for_the_newer_one() {
    for is_known in [true, false] {
        let (mut swarm, mut service, (home, id)) = Swarm::with(db("data"));
        let mut copy = swarm.disk(home)["data"];
        let old: Disk = [("data".to_owned(), (DataKind::Old, copy.1))].into();
        if !is_known {
            swarm = Swarm { last_id: 99, ..Swarm::new() };
            service = swarm.world.create(db("data"));
        }
        swarm.reboot(home, old);
        assert!(swarm.reason(service).contains("has only an old copy"), "{}", swarm.reason(service));
        copy.1.generation += 1;
        swarm.reboot(home % 3 + 1, [("data".to_owned(), copy)].into());
        assert_eq!(swarm.copies(service), [(home % 3 + 1, id)]);
    }
}

#[test]
fn slot_fails_over_only_to_nodes_that_see_the_same_shared_data() {
    for is_same in [true, false] {
        let mut swarm = Swarm::new();
        for node in 1..=3 {
            let mark =
                DataMark { id: DataId::new(if is_same { 50 } else { 50 + u64::from(node) }), ..DataMark::default() };
            let mark = DataMark { content: DataContent::Filled, ..mark };
            swarm.disk(node).insert("/srv/db".to_owned(), (DataKind::Shared, mark));
        }
        let service = swarm.start(db("/srv/db"));
        swarm.lose(swarm.copies(service)[0].0);
        assert_eq!(swarm.copies(service).len(), usize::from(is_same));
    }
}

#[test]
fn service_that_shrinks_to_one_replica_keeps_its_original_data() {
    let (mut swarm, service, copy) = Swarm::with(spread(db("data")));
    swarm.scale(service, 2);
    swarm.world.set_availability(copy.0, Availability::Drain);
    swarm.settle();
    swarm.scale(service, 1);
    swarm.world.set_availability(copy.0, Availability::Active);
    for count in [1, 3, 0, 1] {
        swarm.scale(service, count);
    }
    assert_eq!(swarm.copies(service), [copy]);
}

#[test]
fn slot_keeps_its_rank_for_a_scale_down_after_use_copy() {
    let (mut swarm, service, (home, _)) = Swarm::with(spread(db("data")));
    swarm.scale(service, 2);
    let used = swarm.copies(service);
    let free = (1..=3).find(|node| used.iter().all(|copy| copy.0 != *node)).unwrap();
    swarm.lose(home);
    let restored = (free, swarm.put(free, "data", DataContent::Filled));
    swarm.settle();
    swarm.choose("db", DataChoice::UseCopy, &format!("n{free}")).unwrap();
    swarm.scale(service, 1);
    assert_eq!(swarm.copies(service), [restored]);
}

#[test]
fn drain_needs_only_the_data_of_the_remaining_slots() {
    let (mut swarm, service, (home, _)) = Swarm::with(spread(db("data")));
    swarm.scale(service, 3);
    swarm.scale(service, 1);
    let needed = [1, 2, 3].map(|node| swarm.world.state.claims_needed_on(node_id(node)).len());
    assert_eq!(needed, [1, 2, 3].map(|node| usize::from(node == home)));
}

#[test]
fn renamed_service_that_has_never_reached_its_data_keeps_it_in_a_scale_down() {
    let (mut swarm, old, copy) = Swarm::with(db("data"));
    swarm.lose(copy.0);
    swarm.remove(old);
    let service = swarm.start(spec("pg", replicas(1), "data"));
    swarm.scale(service, 2);
    swarm.scale(service, 1);
    swarm.world.set_node_state(copy.0, NodeState::Ready);
    swarm.settle();
    assert_eq!(swarm.copies(service), [copy]);
}

#[test]
fn new_slot_leaves_the_node_with_the_data_to_the_slot_that_waits_for_it() {
    let (mut swarm, service, copy) = Swarm::with(db("data"));
    (1..=3).for_each(|node| swarm.world.set_availability(node, Availability::Drain));
    swarm.world.update(service, |spec| (spec.mode, spec.task.placement.max_replicas_per_node) = (replicas(2), Some(1)));
    swarm.settle();
    swarm.world.set_availability(copy.0, Availability::Active);
    let state = &swarm.world.state;
    let second = state.slot(service, Slot::Replica(2)).last().unwrap();
    let needs = state.data_needs(state.service(service).unwrap(), second, swarm.world.now);
    assert_eq!(needs.lacking(state.node(node_id(copy.0)).unwrap()), Some("data"));
}

#[test]
fn cache_does_not_wait_for_a_missing_disk() {
    let mut cache = db("data");
    cache.task.placement.volume_move_after = Some(Duration::ZERO);
    let (mut swarm, service, (home, _)) = Swarm::with(cache);
    swarm.reboot(home, Disk::new());
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn deleted_volume_of_a_removed_service_is_not_awaited() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    swarm.remove(service);
    swarm.deleted.extend(DataId::new(id));
    swarm.reboot(home, Disk::new());
    let service = swarm.start(db("data"));
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn files_that_are_reported_after_the_removal_of_their_service_are_protected() {
    let mut swarm = Swarm::new();
    swarm.put(2, "data", DataContent::Empty);
    swarm.report();
    let service = swarm.world.create(db("data"));
    let task = swarm.world.task(service, Slot::Replica(1));
    let seed = swarm.world.seed();
    let pass = scheduler::Scheduler::default().run_pass(&swarm.world.state, swarm.world.now, seed);
    swarm.world.commit(pass.transaction.as_slice());
    swarm.world.report(task, TaskState::Running);
    swarm.world.remove(service);
    swarm.world.report(task, TaskState::Shutdown);
    swarm.world.remove_task(task);
    assert_eq!(swarm.world.state.bound_copies(node_id(2)).copies, []);
    swarm.disk(2).get_mut("data").unwrap().1.content = DataContent::Filled;
    swarm.report();
    assert_eq!(swarm.world.state.bound_copies(node_id(2)).copies.len(), 1);
}

#[test]
fn use_copy_binds_a_waiting_slot_to_the_files_of_a_node() {
    for source in SOURCES {
        let (mut swarm, service, (home, _)) = Swarm::with(db(source));
        swarm.lose(home);
        assert!(swarm.choose("db", DataChoice::UseCopy, "").unwrap_err().contains("has no files"));
        let restored = (home % 3 + 1, swarm.put(home % 3 + 1, source, DataContent::Filled));
        swarm.settle();
        assert!(swarm.reason(service).contains(&format!("use-copy db --node n{}", restored.0)));
        swarm.choose("db", DataChoice::UseCopy, "").unwrap();
        swarm.world.set_node_state(home, NodeState::Ready);
        swarm.reboot(restored.0, swarm.disks[&restored.0].clone());
        assert_eq!(swarm.copies(service), [restored]);
    }
}

#[test]
fn start_empty_avoids_namesakes_and_holds_once() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    assert!(swarm.choose("db", DataChoice::StartEmpty, "").unwrap_err().contains("none of its tasks waits"));
    swarm.put(home % 3 + 1, "data", DataContent::Filled);
    swarm.lose(home);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    let third = (home + 1) % 3 + 1;
    assert_eq!(swarm.copies(service)[0].0, third);
    swarm.reboot(third, Disk::new());
    assert_eq!(swarm.copies(service), []);
}

#[test]
fn socket_does_not_keep_a_slot_from_starting_empty() {
    let mut swarm = Swarm::new();
    let mut with_socket = db("/srv/db");
    let socket = db("/srv/agent.sock").task.container.mounts[0].clone();
    with_socket.task.container.mounts.push(Mount { target: "/agent.sock".into(), ..socket });
    let service = swarm.start(with_socket);
    swarm.lose(swarm.copies(service)[0].0);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn services_that_share_data_start_empty_together() {
    let (mut swarm, first, (home, _)) = Swarm::with(db("data"));
    let second = swarm.start(spec("worker", replicas(1), "data"));
    swarm.lose(home);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    assert!(swarm.copies(first).len() == 1 && swarm.copies(first) == swarm.copies(second));
}

#[test]
fn reader_does_not_start_on_a_bare_mount_point() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("/srv/db"));
    let mut backup = spec("backup", replicas(1), "/srv/db");
    backup.task.container.mounts[0].read_only = true;
    let bare = swarm.new_mark(DataContent::Empty);
    swarm.reboot(home, [("/srv/db".to_owned(), (DataKind::Empty, bare))].into());
    let backup = swarm.start(backup);
    assert_eq!(swarm.copies(backup), []);
}

#[test]
fn machine_that_joins_again_without_its_disk_keeps_its_volumes_in_a_prune() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    swarm.world.remove_node(home);
    swarm.world.apply(nodes(4).split_off(3));
    swarm.world.edit_node(4, |node| node.description.hostname = format!("n{home}"));
    assert_eq!(swarm.world.state.bound_copies(node_id(4)).copies[0].source, "data");
}

#[test]
fn removal_of_a_node_with_data_names_the_data_and_needs_force() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    let check = |force| check_removal(&swarm.world.state, swarm.world.state.node(node_id(home)).unwrap(), force);
    assert!(check(false).unwrap_err().to_string().contains("volume data of service db"));
    check(true).unwrap();
}

#[test]
fn node_learns_which_of_its_data_is_bound_and_whether_the_service_exists() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    let copy =
        |is_in_use| pb::BoundCopy { source: "data".into(), service: "db".into(), id, is_filled: true, is_in_use };
    assert_eq!(swarm.world.state.bound_copies(node_id(home)).copies, [copy(true)]);
    swarm.remove(service);
    assert_eq!(swarm.world.state.bound_copies(node_id(home)).copies, [copy(false)]);
    assert!(swarm.world.state.claims().get("data", Slot::Replica(1), "db").is_some());
}

#[test]
fn restore_does_not_return_a_slot_to_a_copy_that_was_given_up() {
    for (source, wants_old) in [("data", false), ("data", true), ("/srv/db", false)] {
        let (mut swarm, service, old) = Swarm::with(db(source));
        let backup = swarm.world.state.clone();
        swarm.lose(old.0);
        swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
        let new = swarm.copies(service)[0];
        swarm.restore(backup);
        assert_eq!(swarm.copies(service), []);
        assert!(swarm.reason(service).contains(&format!("use-copy db --node n{}", new.0)), "{}", swarm.reason(service));
        let wanted = if wants_old { old } else { new };
        swarm.choose("db", DataChoice::UseCopy, &format!("n{}", wanted.0)).unwrap();
        swarm.restore(swarm.world.state.clone());
        assert_eq!(swarm.copies(service), [wanted]);
    }
}

#[test]
fn copy_keeps_its_slot_in_a_rename() {
    let (mut swarm, old, _) = Swarm::with(spread(db("data")));
    swarm.scale(old, 2);
    let copies = swarm.copies(old);
    swarm.remove(old);
    swarm.deleted.extend(DataId::new(copies[0].1));
    swarm.reboot(copies[0].0, Disk::new());
    let service = swarm.start(spread(spec("pg", replicas(1), "data")));
    swarm.scale(service, 2);
    assert_eq!(swarm.copies(service)[1], copies[1]);
}

#[test]
fn node_that_loses_the_data_after_a_placement_still_checks_it() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    swarm.lose(home);
    let next = home % 3 + 1;
    let mut moved = swarm.disk(home)["data"];
    moved.1.generation += 1;
    swarm.disk(next).insert("data".to_owned(), moved);
    swarm.report();
    let seed = swarm.world.seed();
    let pass = scheduler::Scheduler::default().run_pass(&swarm.world.state, swarm.world.now, seed);
    swarm.world.commit(pass.transaction.as_slice());
    assert_eq!(swarm.copies(service), [(next, id)]);
    swarm.disk(next).clear();
    swarm.report();
    assert_eq!(swarm.world.state.bound_copies(node_id(next)).copies[0].id, id);
}

#[test]
fn slot_finds_a_machine_that_has_joined_again_after_the_clock_went_back() {
    let mut swarm = Swarm::new();
    swarm.world.wait(Duration::from_secs(60));
    swarm.world.apply(nodes(4).split_off(3));
    let id = swarm.put(4, "data", DataContent::Filled);
    let service = swarm.start(db("data"));
    swarm.lose(4);
    swarm.world.edit_node(1, |node| node.description.hostname = "n4".to_owned());
    *swarm.disk(1) = swarm.disk(4).clone();
    swarm.settle();
    assert_eq!(swarm.copies(service), [(1, id)]);
}

#[test]
fn choice_holds_if_the_lost_node_returns_before_the_new_task_runs() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    let choice = DataChoice::StartEmpty.into();
    let request = pb::RebindDataRequest { r#ref: "db".into(), choice, ..Default::default() };
    let (changes, _) = rebind(&swarm.world.state, &request).unwrap();
    swarm.world.apply(changes);
    swarm.world.set_node_state(home, NodeState::Ready);
    swarm.settle();
    assert_matches!(swarm.copies(service)[..], [(node, _)] if node != home);
}

#[test]
fn cache_does_not_wait_after_the_clock_went_back() {
    let mut cache = db("data");
    cache.task.placement.volume_move_after = Some(Duration::ZERO);
    let (mut swarm, service, (home, _)) = Swarm::with(cache);
    let earlier = swarm.world.now;
    swarm.world.wait(Duration::from_secs(3_600));
    swarm.world.set_node_state(home, NodeState::Down);
    let state = &swarm.world.state;
    let task = state.tasks_of(service).next().unwrap();
    assert!(!state.volume_binding(state.service(service).unwrap(), task).unwrap().holds(earlier));
}

#[test]
fn cache_stays_with_its_data_if_its_node_returns_before_the_old_task_is_stopped() {
    let mut cache = db("data");
    cache.task.placement.volume_move_after = Some(Duration::ZERO);
    let (mut swarm, service, copy) = Swarm::with(cache);
    swarm.world.set_node_state(copy.0, NodeState::Down);
    swarm.plan();
    let (other, _) = swarm.uses(service)[0];
    swarm.put(other, "data", DataContent::Filled);
    swarm.plan();
    swarm.world.run_agents();
    swarm.world.set_node_state(copy.0, NodeState::Ready);
    swarm.plan();
    assert_eq!(swarm.copies(service), [copy]);
    let claim = swarm.world.state.claims().get("data", Slot::Replica(1), "db").unwrap();
    assert_eq!(claim.node, node_id(copy.0));
}

#[test]
fn new_replicas_share_the_only_copy_unless_their_settings_part_them() {
    type Edit = fn(&mut ServiceSpec);
    let edits: [(Edit, bool); 4] = [
        (|_| (), true),
        (|spec| *spec = spread(spec.clone()), false),
        (|spec| spec.task.placement.max_replicas_per_node = Some(1), false),
        (|spec| spec.task.placement.volume_move_after = Some(Duration::ZERO), false),
    ];
    for (row, (edit, is_shared)) in edits.into_iter().enumerate() {
        let (mut swarm, service, copy) = Swarm::with(db("media"));
        swarm.world.update(service, edit);
        swarm.scale(service, 3);
        let copies = swarm.copies(service);
        assert_eq!((copies.len(), copies == [copy; 3]), (3, is_shared), "row {row}");
    }
}

#[test]
fn scheduler_stores_the_claims_before_it_places_a_task_with_data() {
    let (mut swarm, old, _) = Swarm::with(db("data"));
    swarm.remove(old);
    let service = swarm.world.create(spec("pg", replicas(1), "data"));
    let world = &mut swarm.world;
    let plan = orchestrator::plan(&world.state, service, (world.now, world.led_since), world.seed);
    world.commit_only(&plan.transactions);
    let mut passes = Vec::new();
    while let Some(next) = scheduler::Scheduler::default().run_pass(&world.state, world.now, world.seed).transaction {
        passes.push(next.changes.iter().map(|it| matches!(it, Change::Assign(_))).collect::<Vec<_>>());
        world.commit_only(&[next]);
    }
    assert_eq!(passes, [[false], [true]]);
}

#[test]
fn outdated_decision_of_the_leader_does_not_undo_the_choice_of_a_user() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("data"));
    let before = swarm.world.state.claims().get("data", Slot::Replica(1), "db").cloned();
    swarm.lose(home);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    swarm.world.apply(vec![Change::UpdateClaims(vec![skep_manager_state::store::ClaimUpdate {
        after: before.clone(),
        before,
    }])]);
    assert_ne!(swarm.world.state.claims().get("data", Slot::Replica(1), "db").unwrap().node, node_id(home));
}

#[test]
fn claim_that_does_not_settle_holds_only_its_service() {
    let (mut swarm, unsettled, _) = Swarm::with(db("data"));
    let other = swarm.world.create(spec("other", replicas(1), "more"));
    swarm.world.update(unsettled, |spec| spec.task.force_update += 1);
    let world = &mut swarm.world;
    for service in [unsettled, other] {
        let seed = world.seed();
        world.commit(&orchestrator::plan(&world.state, service, (world.now, world.led_since), seed).transactions);
    }
    let mut scheduler = scheduler::Scheduler::default();
    let mut reasons = Vec::new();
    for _ in 0..30 {
        // This stands for a rule that undoes another.
        let mut claim = world.state.claims().get("data", Slot::Replica(1), "db").unwrap().clone();
        claim.mark.content = DataContent::Empty;
        world.commit_only(&[Transaction { changes: vec![Change::SetDataClaims(vec![claim])], at: world.now }]);
        let pass = scheduler.run_pass(&world.state, world.now, world.seed);
        reasons.extend(pass.reasons.into_iter().flatten().map(|((service, ..), reason)| (service, reason)));
        world.commit_only(pass.transaction.as_slice());
    }
    assert!(world.state.tasks_of(other).all(|task| task.node.is_some()));
    assert!(
        matches!(&reasons[..], [(id, reason)] if *id == unsettled && reason.text().contains("keep changing")),
        "{reasons:?}"
    );
}

#[test]
fn task_with_data_waits_for_the_next_search_only_among_many_claims() {
    for (slots, pause_ms) in [(2, 0), (100, 22)] {
        let (Swarm { mut world, .. }, ..) = Swarm::with(spec("shards", replicas(slots), "shard-{{.Task.Slot}}"));
        let mut scheduler = scheduler::Scheduler::default();
        scheduler.run_pass(&world.state, world.now, world.seed);
        let service = world.create(db("data"));
        let seed = world.seed();
        world.commit(&orchestrator::plan(&world.state, service, (world.now, world.led_since), seed).transactions);
        let first = scheduler.run_pass(&world.state, world.now, seed);
        let pause = if first.transaction.is_some() { Duration::ZERO } else { first.wait };
        let is_placed = scheduler.run_pass(&world.state, world.now + pause, seed).transaction.is_some();
        assert_eq!((pause.as_millis(), is_placed), (pause_ms, true), "{slots} slots");
    }
}

#[test]
fn slot_keeps_its_copy_if_another_service_has_claimed_that_name_during_its_start() {
    let mut swarm = Swarm::new();
    let [early, late] =
        ["early", "late"].map(|name| swarm.world.create(spec(name, replicas(2), "data-{{.Task.Slot}}")));
    swarm.plan();
    assert_ne!(swarm.uses(early), swarm.uses(late));
    for service in [early, late] {
        for (node, source) in swarm.uses(service) {
            if !swarm.disk(node).contains_key(&source) {
                swarm.put(node, &source, DataContent::Filled);
            }
        }
        swarm.report();
        swarm.world.run_agents();
    }
    let copies = swarm.copies(late);
    swarm.scale(late, 0);
    swarm.scale(late, 2);
    assert_eq!(swarm.copies(late), copies, "{}", swarm.reason(late));
}

#[test]
fn wait_for_missing_data_says_that_its_node_is_down() {
    let (mut swarm, service, (home, _)) = Swarm::with(spec("db", replicas(1), "data"));
    swarm.reboot(home, Disk::new());
    swarm.world.set_node_state(home, NodeState::Down);
    assert!(swarm.reason(service).contains("the node is down; start the node"), "{}", swarm.reason(service));
}

#[test]
fn empty_start_binds_no_slot_to_a_node_that_has_its_limit_of_replicas() {
    let mut members = spec("db", replicas(3), "data-{{.Task.Slot}}");
    members.task.placement.max_replicas_per_node = Some(1);
    let (mut swarm, _, (home, _)) = Swarm::with(members);
    swarm.lose(home);
    assert!(swarm.choose("db", DataChoice::StartEmpty, "").unwrap_err().contains("no node takes its tasks"));
}
