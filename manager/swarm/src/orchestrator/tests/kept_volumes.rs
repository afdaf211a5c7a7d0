//! Tests of services that are created with the volumes of a removed service.

use std::time::Duration;

use skep_proto::model::{Availability, Mount, NodeId, NodeState, ServiceId, ServiceName, ServiceSpec, Slot, TaskState};

use crate::data::DataView;
use crate::fixture::{World, replicated};

const PER_SLOT: &str = "data-{{.Task.Slot}}";

fn cluster() -> World {
    let mut world = World::new(9);
    world.create_cluster(5);
    world
}

fn with_volume(name: &str, replicas: u32, volume: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(replicas) };
    spec.task.container.mounts = vec![Mount { source: volume.into(), ..Mount::default() }];
    spec
}

/// Starts a service. Returns its id and the nodes of its slots.
fn start(world: &mut World, spec: ServiceSpec) -> (ServiceId, Vec<Option<NodeId>>) {
    let service = world.create(spec);
    world.settle_with_scheduler(service);
    (service, world.nodes_of_slots(service))
}

fn remove(world: &mut World, service: ServiceId) {
    world.remove(service);
    world.settle_with_scheduler(service);
    assert!(world.state.service(service).is_none());
}

#[test]
fn recreated_or_renamed_service_starts_on_the_nodes_with_its_volumes() {
    for (replicas, volume) in [(1, "data"), (5, PER_SLOT)] {
        let mut world = cluster();
        let (mut service, homes) = start(&mut world, with_volume("db", replicas, volume));
        for name in ["db", "db", "postgres", "store", "db"] {
            remove(&mut world, service);
            let nodes;
            (service, nodes) = start(&mut world, with_volume(name, replicas, volume));
            assert_eq!(nodes, homes, "{name} with {volume}");
        }
    }
}

#[test]
fn new_task_waits_until_the_removed_service_has_released_the_volume() {
    for (volume, name) in [("data", "db"), ("data", "postgres"), (PER_SLOT, "db"), (PER_SLOT, "postgres")] {
        let mut world = cluster();
        let (old, homes) = start(&mut world, with_volume("db", 1, volume));
        world.remove(old);
        let new = world.create(with_volume(name, 1, volume));
        world.plan_all(new);
        world.schedule_once();
        assert_eq!(world.nodes_of_slots(new), [None], "{name} with {volume}");
        world.plan_all(old);
        world.settle_with_scheduler(new);
        assert_eq!(world.nodes_of_slots(new), homes);
    }
}

#[test]
fn service_waits_for_the_node_of_a_removed_service_until_a_user_allows_a_move() {
    for volume in ["data", PER_SLOT] {
        let mut world = cluster();
        let (service, old) = start(&mut world, with_volume("db", 1, volume));
        let home = world.first_node(service);
        remove(&mut world, service);
        world.set_availability(home, Availability::Drain);
        let (service, nodes) = start(&mut world, with_volume("db", 1, volume));
        assert_eq!(nodes, [None]);
        world.update(service, |spec| spec.task.placement.volume_move_after = Some(Duration::ZERO));
        world.plan_all(service);
        world.wait(Duration::from_secs(1));
        world.settle_with_scheduler(service);
        let new = world.nodes_of_slots(service);
        assert!(new != old && world.running(service).len() == 1);
        world.set_availability(home, Availability::Active);
        remove(&mut world, service);
        assert_eq!(start(&mut world, with_volume("db", 1, volume)).1, new, "the newer data counts");
    }
}

/// Starts services with one volume name on different nodes, and then drops their constraints.
fn start_apart<const N: usize>(world: &mut World, names: [&str; N]) -> [(ServiceId, Vec<Option<NodeId>>); N] {
    let mut number = 0;
    names.map(|name| {
        number += 1;
        let mut spec = with_volume(name, 1, "data");
        spec.task.placement.constraints = vec![format!("node.hostname==n{number}").parse().unwrap()];
        let started = start(world, spec);
        world.update(started.0, |spec| spec.task.placement.constraints.clear());
        started
    })
}

#[test]
fn services_with_the_same_volume_name_return_to_their_own_nodes() {
    let (mut world, names) = (cluster(), ["a", "b", "c"]);
    let first = start_apart(&mut world, names);
    first.iter().for_each(|(service, _)| remove(&mut world, *service));
    assert_eq!(names.map(|name| start(&mut world, with_volume(name, 1, "data")).1), first.map(|(_, nodes)| nodes));
}

#[test]
fn volume_with_the_service_name_in_its_name_does_not_match_another_service() {
    let (mut world, volume) = (cluster(), "{{.Service.Name}}-{{.Task.Slot}}");
    let (service, _) = start(&mut world, with_volume("db", 2, volume));
    remove(&mut world, service);
    for (name, is_found) in [("cache", false), ("db", true)] {
        let service = world.create(with_volume(name, 2, volume));
        let service = world.service(service);
        let home = DataView::of(&world.state, service, service.current()).home(Slot::Replica(2), None);
        assert_eq!(home.is_some(), is_found);
    }
}

#[test]
fn service_waits_for_a_disconnected_node_with_its_volumes() {
    for (volume, end) in [("data", NodeState::Ready), (PER_SLOT, NodeState::Ready), ("data", NodeState::Down)] {
        let mut world = cluster();
        let (service, homes) = start(&mut world, with_volume("db", 1, volume));
        let home = world.first_node(service);
        remove(&mut world, service);
        world.set_node_state(home, NodeState::Disconnected);
        let (service, nodes) = start(&mut world, with_volume("db", 1, volume));
        assert_eq!(nodes, [None]);
        world.set_node_state(home, end);
        world.settle_with_scheduler(service);
        assert_eq!(
            (world.running(service).len(), world.nodes_of_slots(service) == homes),
            (usize::from(end == NodeState::Ready), end == NodeState::Ready)
        );
    }
}

#[test]
fn other_services_do_not_take_the_room_on_the_node_with_the_volumes() {
    let large = |mut spec: ServiceSpec| {
        spec.task.reservations.nano_cpus = 2_000_000_000;
        spec
    };
    for (volume, has_ended) in [("data", true), ("data", false), (PER_SLOT, true), (PER_SLOT, false)] {
        let mut world = World::new(1);
        world.create_cluster(5);
        let (old, homes) = start(&mut world, large(with_volume("db", 1, volume)));
        if has_ended {
            remove(&mut world, old)
        } else {
            world.remove(old)
        }
        let (web, db) = (world.create(large(replicated(2))), world.create(large(with_volume("db", 1, volume))));
        [web, db].into_iter().for_each(|service| drop(world.plan_all(service)));
        world.schedule_once();
        assert_eq!(world.nodes_of_slots(web).into_iter().flatten().count(), usize::from(has_ended));
        world.plan_all(old);
        world.settle_with_scheduler(db);
        assert_eq!(world.nodes_of_slots(db), homes);
    }
}

#[test]
fn restart_does_not_wait_for_a_removed_service_with_the_same_volume_name_on_another_node() {
    let mut world = cluster();
    let [(stays, _), (goes, _)] = start_apart(&mut world, ["a", "b"]);
    assert_ne!(world.first_node(stays), world.first_node(goes));
    world.remove(goes);
    world.report(world.head(stays, 1).id, TaskState::Failed);
    world.settle_with_scheduler(stays);
    assert!(world.head(stays, 1).node.is_some());
}

#[test]
fn service_that_is_removed_after_a_cancelled_move_leaves_its_data_on_the_old_node() {
    let (mut world, mut spec) = (cluster(), with_volume("db", 1, PER_SLOT));
    spec.task.placement.volume_move_after = Some(Duration::ZERO);
    let (service, homes) = start(&mut world, spec.clone());
    let home = world.first_node(service);
    world.set_node_state(home, NodeState::Down);
    world.plan_all(service);
    world.wait(Duration::from_secs(1));
    world.schedule_once();
    assert_ne!(world.nodes_of_slots(service), homes);
    world.set_node_state(home, NodeState::Ready);
    world.plan_all(service);
    remove(&mut world, service);
    assert_eq!(start(&mut world, spec).1, homes);
}
