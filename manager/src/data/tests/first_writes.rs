//! Tests of replicas that write their first file while they are replaced.

use super::*;
use crate::balance;

type Trigger = fn(&mut Swarm, ServiceId);

/// The ways in which a replica is told to leave node 1, each with the update order `start-first` or not.
const TRIGGERS: [(Trigger, bool); 6] =
    [(drain, false), (drain, true), (exclude, false), (exclude, true), (rebalance, false), (crash, false)];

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
fn replica_stays_with_a_first_file_that_is_reported_after_its_stop() {
    for (row, (trigger, start_first)) in TRIGGERS.into_iter().enumerate() {
        let (mut swarm, service) = with_empty_copies(start_first);
        let old = writer(&swarm);
        trigger(&mut swarm, service);
        for _ in 0..60 {
            if swarm.world.state.task(old.id).is_some_and(Task::holds_resources) {
                step(&mut swarm);
            }
        }
        (0..3).for_each(|_| step(&mut swarm));
        swarm.disk(1).get_mut("data").unwrap().1.content = DataContent::Filled;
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
