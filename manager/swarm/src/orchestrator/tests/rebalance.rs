//! Tests of the moves that rebalance a service.

use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{Availability, Moment, NodeState, ServiceId, ServiceSpec, TaskState};

use crate::balance;
use crate::fixture::{World, node_id, replicated};

const EVERY: Duration = Duration::from_secs(60);

/// Starts a service that has automatic rebalancing. All its tasks run on the first node.
fn uneven(nodes: u32, mut spec: ServiceSpec) -> (World, ServiceId) {
    let mut world = World::new(nodes);
    world.create_cluster(5);
    (2..=nodes).for_each(|node| world.set_availability(node, Availability::Pause));
    spec.task.placement.rebalance_every = Some(EVERY);
    let service = world.create(spec);
    world.settle(service);
    world.wait(EVERY);
    world.settle(service);
    (2..=nodes).for_each(|node| world.set_availability(node, Availability::Active));
    (world, service)
}

fn counts(world: &World) -> Vec<u32> {
    world.state.nodes().map(|node| world.state.usage(node.id).active).collect()
}

/// Docker Swarm spreads tasks only when it places them, and never rebalances.
#[test]
fn automatic_rebalancing_moves_one_task_per_interval() {
    let (mut world, service) = uneven(3, replicated(4));
    for expected in [[3, 1, 0], [2, 1, 1], [2, 1, 1]] {
        world.settle(service);
        assert_eq!(counts(&world), expected);
        world.wait(EVERY);
    }
}

#[test]
fn automatic_rebalancing_wakes_when_a_new_node_has_become_stable() {
    let (mut world, service) = uneven(2, replicated(2));
    world.set_node_state(2, NodeState::Down);
    assert_eq!(world.settle(service).wake_at, Some(world.now + EVERY));
    world.wait(EVERY / 2);
    world.set_node_state(2, NodeState::Ready);
    let stable_at = world.now + EVERY;
    world.wait(EVERY / 2);
    assert_eq!((world.settle(service).wake_at, counts(&world)), (Some(stable_at), vec![2, 0]));
}

#[test]
fn tasks_are_not_moved_if_rebalancing_is_disabled() {
    let (mut world, service) = uneven(2, replicated(4));
    world.update(service, |spec| spec.task.placement.rebalance_every = None);
    world.settle(service);
    world.wait(EVERY);
    world.settle(service);
    assert_eq!(counts(&world), [4, 0]);
}

#[test]
fn rebalancing_keeps_the_old_task_while_monitoring_the_new_one() {
    let mut spec = replicated(2);
    spec.update.monitor = Duration::from_secs(5);
    let (mut world, service) = uneven(2, spec);
    world.settle(service);
    assert_eq!((counts(&world), balance::unfinished(&world.state, world.service(service))), (vec![2, 1], 1));
    world.wait(Duration::from_secs(5));
    world.settle(service);
    assert_eq!((counts(&world), balance::unfinished(&world.state, world.service(service))), (vec![1, 1], 0));
}

#[test]
fn rebalancing_keeps_the_old_task_if_the_new_one_fails() {
    let (mut world, service) = uneven(2, replicated(2));
    world.plan_all(service);
    world.place();
    let new = world.state.tasks_on(node_id(2)).next().unwrap().id;
    world.report(new, TaskState::Rejected);
    assert_eq!(world.settle(service).wake_at, Some(world.now + EVERY));
    assert_eq!((counts(&world), world.state.task_count()), (vec![2, 0], 2));
    let last = world.service(service).placement_status.last_move.as_ref().unwrap();
    assert_eq!(last.error, "the new task on node n2 has ended");
}

#[test]
fn rebalancing_uses_only_stable_nodes_with_free_capacity() {
    let mut spec = replicated(4);
    spec.task.reservations.nano_cpus = 1_000_000_000;
    let (mut world, service) = uneven(2, spec);
    world.edit_node(2, |node| node.description.resources.nano_cpus = 1_500_000_000);
    let moves = |ready_by| balance::moves(&world.state, world.service(service), 9, ready_by).len();
    assert_eq!((moves(world.now), moves(Moment(0))), (1, 0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn rebalancing_ends_with_evenly_distributed_tasks(
        zones in prop::collection::vec(0_usize..3, 1..7),
        replicas in 1_u32..14,
        parallelism in 0_u32..3,
    ) {
        let mut spec = replicated(replicas);
        (spec.task.placement.spread, spec.update.parallelism) = (vec!["node.labels.zone".to_owned()], parallelism);
        let (mut world, service) = uneven(u32::try_from(zones.len()).unwrap(), spec);
        for (node, zone) in (1..).zip(&zones) {
            world.edit_node(node, |node| drop(node.spec.labels.insert("zone".to_owned(), zone.to_string())));
        }
        for _ in 0..2 * replicas {
            world.settle(service);
            prop_assert_eq!(counts(&world).iter().sum::<u32>(), replicas);
            world.wait(EVERY);
        }
        let counts = counts(&world);
        let of_zone = |zone| counts.iter().zip(&zones).filter(|(_, of)| **of == zone).map(|(count, _)| *count).collect();
        let by_zone: Vec<Vec<u32>> = (0..3).map(of_zone).filter(|nodes: &Vec<u32>| !nodes.is_empty()).collect();
        let is_even = |counts: &Vec<u32>| counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1;
        prop_assert!(by_zone.iter().all(is_even), "{by_zone:?}");
        prop_assert!(is_even(&by_zone.iter().map(|nodes| nodes.iter().sum()).collect()), "{by_zone:?}");
    }
}
