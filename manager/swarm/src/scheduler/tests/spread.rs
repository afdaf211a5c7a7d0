//! Tests of the choice between suitable nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::{Availability, ServiceName, ServiceSpec, Slot, TaskState};

use crate::fixture::{World, node_id, pending, replicated};
use crate::scheduler::PLACED_MAX;
use skep_manager_state::store::Change;

fn named(name: &str) -> ServiceSpec {
    ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(1) }
}

/// Creates a world with nodes 1 and 2 in zone east, node 3 in zone west, and node 4 without a zone.
fn zones() -> World {
    let mut world = World::new(4);
    for (node, zone) in [(1, "east"), (2, "east"), (3, "west")] {
        world.edit_node(node, |node| drop(node.spec.labels.insert("zone".to_owned(), zone.to_owned())));
    }
    world
}

fn by_zone() -> ServiceSpec {
    let mut spec = replicated(1);
    spec.task.placement.spread = vec!["node.labels.zone".to_owned()];
    spec
}

#[test]
fn scheduler_prefers_nodes_with_fewer_tasks_of_the_service() {
    let mut world = World::new(3);
    let other = world.create(named("other"));
    world.add_tasks(other, 4);
    world.place_all_on(other, 1);
    let service = world.create(named("web"));
    world.add_tasks(service, 2);
    world.schedule();
    assert_eq!(
        world.tasks_per_node(service),
        BTreeMap::from([(2, 1), (3, 1)]),
        "the node with the most tasks comes last"
    );
    world.add_tasks(service, 4);
    world.schedule();
    assert_eq!(
        world.tasks_per_node(service),
        BTreeMap::from([(1, 2), (2, 2), (3, 2)]),
        "the service is spread evenly over all nodes"
    );
}

#[test]
fn scheduler_chooses_randomly_between_equal_nodes() {
    let chosen = |seed| {
        let mut world = World::new(20);
        world.seed = skep_proto::model::Seed::new(seed);
        let service = world.create(replicated(1));
        world.add_tasks(service, 1);
        world.schedule().placed[0].node
    };
    let nodes: std::collections::BTreeSet<_> = (0..20).map(chosen).collect();
    assert!(nodes.len() > 5, "{nodes:?}");
    assert_eq!(chosen(3), chosen(3));
}

#[test]
fn spread_preference_distributes_tasks_evenly_over_label_values() {
    for key in ["node.labels.zone", "zone"] {
        let (mut world, mut spec) = (zones(), by_zone());
        spec.task.placement.spread = vec![key.to_owned()];
        let service = world.create(spec);
        world.add_tasks(service, 12);
        world.schedule();
        assert_eq!(world.tasks_per_node(service), BTreeMap::from([(1, 2), (2, 2), (3, 4), (4, 4)]), "{key}");
    }
}

#[test]
fn spreading_over_zones_counts_tasks_on_paused_nodes() {
    let mut world = zones();
    let service = world.create(by_zone());
    world.add_tasks(service, 4);
    world.place_all_on(service, 1);
    world.set_availability(1, Availability::Pause);
    world.add_tasks(service, 4);
    world.schedule();
    assert_eq!(world.tasks_per_node(service), BTreeMap::from([(1, 4), (3, 2), (4, 2)]));
}

#[test]
fn tasks_go_to_other_zones_when_one_zone_is_full() {
    let mut world = zones();
    world.edit_node(3, |node| node.description.resources.nano_cpus = 1_000_000_000);
    let mut spec = by_zone();
    spec.task.reservations.nano_cpus = 1_000_000_000;
    let service = world.create(spec);
    world.add_tasks(service, 7);
    world.schedule();
    assert_eq!(world.tasks_per_node(service).get(&3), Some(&1));
    assert_eq!(world.tasks_per_node(service).values().sum::<u32>(), 7);
}

#[test]
fn second_spread_preference_distributes_tasks_within_each_zone() {
    let mut world = zones();
    world.edit_node(1, |node| drop(node.spec.labels.insert("rack".to_owned(), "a".to_owned())));
    let mut spec = by_zone();
    spec.task.placement.spread.push("node.labels.rack".to_owned());
    let service = world.create(spec);
    world.add_tasks(service, 12);
    world.schedule();
    assert_eq!(world.tasks_per_node(service), BTreeMap::from([(1, 2), (2, 2), (3, 4), (4, 4)]));
}

/// Docker Swarm forgets task failures after a leader change, and avoids a node only after five
/// failures.
#[test]
fn scheduler_temporarily_avoids_a_node_after_a_task_failure() {
    for (age, avoided) in [(0, true), (200, true), (240, false)] {
        let mut world = World::new(2);
        let others = world.create(named("others"));
        world.add_tasks(others, 3);
        world.place_all_on(others, 2);
        let service = world.create(named("web"));
        world.add_tasks(service, 1);
        world.schedule();
        let failed = world.state.slot(service, Slot::Replica(1)).next().unwrap();
        assert_eq!(failed.node, Some(node_id(1)), "the node with fewer tasks comes first");
        let failed = failed.id;
        world.report(failed, TaskState::Failed);
        world.wait(Duration::from_secs(age));
        let mut next = pending(world.seed.draw(), service, Slot::Replica(1));
        next.replaces = Some(failed);
        world.apply(vec![Change::CreateTask(Box::new(next))]);
        world.schedule();
        assert_eq!(world.tasks_per_node(service).contains_key(&2), avoided, "after {age} s");
    }
}

#[test]
fn number_of_tasks_per_scheduling_pass_is_limited() {
    let mut world = World::new(2);
    let service = world.create(replicated(1));
    world.add_tasks(service, 5_000);
    let plan = world.schedule();
    assert_eq!((plan.placed.len(), plan.complete), (PLACED_MAX, false));
    let plan = world.schedule();
    assert_eq!((plan.placed.len(), plan.complete), (5_000 - PLACED_MAX, true));
    assert_eq!(world.tasks_per_node(service), BTreeMap::from([(1, 2_500), (2, 2_500)]));
}

#[test]
fn best_node_decides_between_zones_with_the_same_number_of_tasks() {
    let mut world = zones();
    let mut spec = by_zone();
    spec.task.placement.preferred = vec!["node.labels.zone==west".parse().unwrap()];
    let service = world.create(spec);
    world.add_tasks(service, 1);
    world.schedule();
    assert_eq!(world.tasks_per_node(service), BTreeMap::from([(3, 1)]));
}

#[test]
fn replacement_that_starts_first_keeps_the_replicas_on_different_nodes() {
    let mut world = World::new(3);
    let service = world.create(replicated(3));
    world.add_tasks(service, 3);
    world.schedule();
    for round in 0..30 {
        let slot = Slot::Replica(round % 3 + 1);
        let old = world.state.slot(service, slot).last().unwrap().id;
        let mut next = pending(world.seed.draw(), service, slot);
        next.replaces = Some(old);
        world.wait(Duration::from_secs(1));
        world.apply(vec![Change::CreateTask(Box::new(next))]);
        world.schedule();
        let nodes: Vec<_> = world.state.slot(service, slot).filter(|it| it.is_live()).map(|it| it.node).collect();
        assert!(matches!(nodes[..], [old, new] if old == new), "round {round}: {nodes:?}");
        world.report(old, TaskState::Shutdown);
    }
}

#[test]
fn numbered_services_get_different_nodes_although_one_is_busy() {
    let mut world = World::new(3);
    let other = world.create(named("other"));
    world.add_tasks(other, 4);
    world.place_all_on(other, 1);
    let members = ["etcd1", "etcd2", "etcd3"].map(|name| world.create(named(name)));
    members.iter().for_each(|id| world.add_tasks(*id, 1));
    world.schedule();
    let nodes: BTreeMap<u32, u32> = members.into_iter().flat_map(|id| world.tasks_per_node(id)).collect();
    assert_eq!(nodes.len(), 3);
}
