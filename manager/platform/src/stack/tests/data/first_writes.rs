//! Tests of replicas that write their first file while they are replaced.

use super::*;
use skep_manager_swarm::balance;
use skep_manager_swarm::data::LeftFiles;

type Trigger = fn(&mut Swarm, ServiceId);

/// The ways in which a replica is told to leave node 1, each with the update order `start-first` or not.
const TRIGGERS: [(Trigger, bool); 7] = [
    (drain, false),
    (drain, true),
    (exclude, false),
    (exclude, true),
    (rebalance, false),
    (rebalance, true),
    (crash, false),
];

fn drain(swarm: &mut Swarm, _: ServiceId) {
    swarm.world.set_availability(1, Availability::Drain);
}

fn exclude(swarm: &mut Swarm, service: ServiceId) {
    let constraint = format!("node.id!={}", node_id(1)).parse().unwrap();
    swarm.world.update(service, |spec| spec.task.placement.constraints.push(constraint));
}

fn crash(swarm: &mut Swarm, _: ServiceId) {
    swarm.world.report(writer(swarm).id, TaskState::Failed);
}

fn rebalance(swarm: &mut Swarm, service: ServiceId) {
    let World { state, now, seed, .. } = &swarm.world;
    let moves = [balance::Move { task: &writer(swarm), to: node_id(3) }];
    let transaction = balance::begin(state, swarm.world.service(service), &moves, *now, *seed);
    swarm.world.commit(transaction.as_slice());
}

fn writer(swarm: &Swarm) -> Task {
    swarm.world.state.tasks_on(node_id(1)).next().unwrap().clone()
}

/// Lets half a second pass, in which no task writes.
fn step(swarm: &mut Swarm) {
    swarm.plan();
    swarm.world.run_agents();
    swarm.world.wait(Duration::from_millis(500));
}

/// Starts two replicas with empty copies, on the nodes 1 and 2. The managers keep no ended tasks.
fn with_empty_copies(start_first: bool) -> (Swarm, ServiceId) {
    let mut swarm = Swarm { world: World::new(3), ..Swarm::new() };
    swarm.world.create_cluster(1);
    swarm.world.set_availability(3, Availability::Pause);
    let mut spec = spread(spec("web", replicas(2), "data"));
    spec.update.start_first = start_first;
    let service = swarm.world.create(spec);
    for node in [1, 2] {
        swarm.put(node, "data", DataContent::Empty);
    }
    (0..20).for_each(|_| step(&mut swarm));
    swarm.world.set_availability(3, Availability::Active);
    (swarm, service)
}

/// Returns the node on which the slot of a task runs in the end.
fn final_node(swarm: &mut Swarm, old: &Task) -> Option<u32> {
    (0..60).for_each(|_| step(swarm));
    swarm.world.running(old.service).into_iter().find(|task| task.slot == old.slot).map(number)
}

#[test]
fn replica_stays_with_the_first_file_that_its_stop_writes() {
    for (row, (trigger, start_first)) in TRIGGERS.into_iter().enumerate() {
        let (mut swarm, service) = with_empty_copies(start_first);
        let old = writer(&swarm);
        let is_crash = row == TRIGGERS.len() - 1;
        if !is_crash {
            trigger(&mut swarm, service);
            for _ in 0..10 {
                swarm.plan();
                swarm.world.wait(Duration::from_secs(1));
            }
        }
        swarm.disk(1).get_mut("data").unwrap().1.content = DataContent::Filled;
        swarm.report();
        if is_crash {
            trigger(&mut swarm, service);
        }
        let node = final_node(&mut swarm, &old);
        let waits = node.is_none() && swarm.reason(service).contains("which has volume data");
        assert!(node == Some(1) || waits, "row {row}: {node:?}, {}", swarm.reason(service));
    }
}

#[test]
fn replica_leaves_a_copy_that_stays_empty() {
    for (row, (trigger, start_first)) in TRIGGERS.into_iter().enumerate() {
        let (mut swarm, service) = with_empty_copies(start_first);
        let old = writer(&swarm);
        trigger(&mut swarm, service);
        let may_return = writer(&swarm).status.state == TaskState::Failed;
        assert!(final_node(&mut swarm, &old).is_some_and(|node| node != 1 || may_return), "row {row}");
    }
}

#[test]
fn update_replaces_a_replica_on_its_empty_copy_without_a_wait() {
    for start_first in [false, true] {
        let (mut swarm, service) = with_empty_copies(start_first);
        swarm.world.update(service, |spec| {
            spec.update.parallelism = 2;
            spec.task.container.image = "postgres:18".into();
        });
        (0..3).for_each(|_| drop(swarm.plan()));
        let new = swarm.world.state.tasks_of(service).filter(|task| task.spec_version == 2);
        let mut nodes: Vec<_> = new.map(|task| task.node).collect();
        nodes.sort();
        assert_eq!(nodes, [Some(node_id(1)), Some(node_id(2))], "{start_first}");
    }
}

/// Starts a single replica on node 1, with a volume of its image that has no files.
fn with_unwritten_volume(start_first: bool) -> (Swarm, ServiceId) {
    let mut swarm = Swarm::new();
    let mut spec = unmounted(replicas(1));
    spec.update.start_first = start_first;
    (2..=3).for_each(|node| swarm.world.set_availability(node, Availability::Pause));
    let service = swarm.world.create(spec);
    swarm.first_writes =
        Some(pb::FirstWrites { unwritten: vec![image_volume_source(service, "/d")], ..Default::default() });
    (0..20).for_each(|_| step(&mut swarm));
    (2..=3).for_each(|node| swarm.world.set_availability(node, Availability::Active));
    (swarm, service)
}

/// Lets the managers decide during a long stop, at whose end the task writes to the volume of its image.
fn write_during_stop(swarm: &mut Swarm, service: ServiceId) {
    for _ in 0..10 {
        swarm.plan();
        swarm.world.wait(Duration::from_secs(1));
    }
    swarm.put(1, &image_volume_source(service, "/d"), DataContent::Filled);
    swarm.first_writes = Some(pb::FirstWrites::default());
    swarm.report();
    swarm.world.run_agents();
}

#[test]
fn single_replica_stays_with_the_first_file_in_a_volume_of_its_image() {
    let update: Trigger = |swarm, service| swarm.world.update(service, |spec| spec.task.force_update += 1);
    let mount: Trigger = |swarm, service| swarm.world.update(service, |spec| spec.task = db("data").task);
    let table = [(update, Some(1)), (mount, Some(1)), (drain, None), (exclude, None)];
    for (row, (trigger, expected)) in table.into_iter().enumerate() {
        // With `start-first`, a plain update does not wait for a stop.
        for start_first in [false, row > 0] {
            let (mut swarm, service) = with_unwritten_volume(start_first);
            let old = writer(&swarm);
            trigger(&mut swarm, service);
            write_during_stop(&mut swarm, service);
            assert!(swarm.world.running(service).is_empty(), "row {row}, {start_first}");
            assert_eq!(final_node(&mut swarm, &old), expected, "row {row}, {start_first}");
        }
    }
}

#[test]
fn single_replica_leaves_a_volume_of_its_image_that_stays_empty() {
    let lose: Trigger = |swarm, _| swarm.world.set_node_state(1, NodeState::Down);
    for (row, trigger) in [lose, drain, exclude].into_iter().enumerate() {
        let (mut swarm, service) = with_unwritten_volume(false);
        trigger(&mut swarm, service);
        (0..60).for_each(|_| step(&mut swarm));
        assert!(swarm.world.running(service).into_iter().any(|task| number(task) != 1), "row {row}");
    }
}

#[test]
fn service_waits_for_the_first_file_that_it_wrote_during_its_removal() {
    let remove: Trigger = |swarm, service| swarm.world.remove(service);
    let create: Trigger = |swarm, _| _ = swarm.world.create(unmounted(replicas(1)));
    let shrink: Trigger = |swarm, service| swarm.world.update(service, |spec| spec.mode = replicas(0));
    let grow: Trigger = |swarm, service| swarm.world.update(service, |spec| spec.mode = replicas(1));
    for (row, (end, begin)) in [(remove, create), (shrink, grow)].into_iter().enumerate() {
        for is_at_once in [false, row > 0] {
            let (mut swarm, service) = with_unwritten_volume(false);
            end(&mut swarm, service);
            swarm.plan();
            drain(&mut swarm, service);
            if is_at_once {
                begin(&mut swarm, service);
            }
            write_during_stop(&mut swarm, service);
            swarm.settle();
            if !is_at_once {
                begin(&mut swarm, service);
                swarm.settle();
            }
            let reason = swarm.reason(swarm.named("a_db"));
            assert!(reason.contains("has anonymous volume /d"), "row {row}, {is_at_once}: {reason}");
        }
    }
}

#[test]
fn files_of_a_lost_node_are_named_when_it_returns() {
    for (content, count) in [(DataContent::Empty, 0), (DataContent::Filled, 1)] {
        let (mut swarm, service) = with_unwritten_volume(false);
        swarm.lose(1);
        if content == DataContent::Filled {
            swarm.put(1, &image_volume_source(service, "/d"), content);
        }
        swarm.world.set_node_state(1, NodeState::Ready);
        swarm.settle();
        assert_eq!(swarm.world.state.left_files(swarm.world.service(service)).len(), count, "{content:?}");
    }
}

#[test]
fn files_that_a_user_has_given_up_are_not_named() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    swarm.world.set_node_state(home, NodeState::Ready);
    swarm.settle();
    assert_eq!(swarm.world.state.left_files(swarm.world.service(service)), []);
}

#[test]
fn task_that_needs_the_room_of_its_predecessor_does_not_start_during_that_stop() {
    let (mut swarm, service) = with_empty_copies(true);
    swarm.world.update(service, |spec| {
        spec.task.placement.max_replicas_per_node = Some(1);
        spec.task.force_update += 1;
    });
    for _ in 0..10 {
        swarm.plan();
        swarm.world.wait(Duration::from_secs(1));
    }
    assert_eq!(swarm.world.state.tasks_of(service).filter(|task| task.holds_resources()).count(), 2);
}
