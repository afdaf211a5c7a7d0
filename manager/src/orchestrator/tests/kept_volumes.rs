//! Tests of services that are created with the volumes of a removed service.

use std::time::Duration;

use skep_proto::model::{Availability, Mount, NodeId, ServiceId, ServiceName, ServiceSpec, TaskState};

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
fn service_does_not_wait_for_the_node_of_a_removed_service_and_then_follows_the_newer_data() {
    for volume in ["data", PER_SLOT] {
        let mut world = cluster();
        let (service, old) = start(&mut world, with_volume("db", 1, volume));
        let home = world.first_node(service);
        remove(&mut world, service);
        world.set_availability(home, Availability::Drain);
        let (service, new) = start(&mut world, with_volume("db", 1, volume));
        assert!(new != old && world.running(service).len() == 1);
        world.set_availability(home, Availability::Active);
        remove(&mut world, service);
        assert_eq!(start(&mut world, with_volume("db", 1, volume)).1, new);
    }
}

#[test]
fn service_leaves_the_node_with_the_kept_volume_if_that_node_rejects_it() {
    let mut world = cluster();
    let (service, homes) = start(&mut world, with_volume("db", 1, "data"));
    remove(&mut world, service);
    let service = world.create(with_volume("db", 1, "data"));
    for _ in 0..8 {
        world.plan_all(service);
        world.schedule_once();
        if world.nodes_of_slots(service) != homes {
            return;
        }
        world.report(world.head(service, 1).id, TaskState::Rejected);
        world.wait(Duration::from_secs(600));
    }
    panic!("all tasks went to the node that rejects them");
}

#[test]
fn services_with_the_same_volume_name_return_to_their_own_nodes() {
    let (mut world, names) = (cluster(), ["a", "b", "c"]);
    let first = names.map(|name| start(&mut world, with_volume(name, 1, "data")));
    first.iter().for_each(|(service, _)| remove(&mut world, *service));
    assert_eq!(names.map(|name| start(&mut world, with_volume(name, 1, "data")).1), first.map(|(_, nodes)| nodes));
    let fourth = world.create(with_volume("d", 1, "data"));
    assert!(world.state.nodes_with_kept_volumes(world.service(fourth)).is_empty());
}

#[test]
fn volume_with_the_service_name_in_its_name_does_not_match_another_service() {
    let (mut world, volume) = (cluster(), "{{.Service.Name}}-{{.Task.Slot}}");
    let (service, _) = start(&mut world, with_volume("db", 2, volume));
    remove(&mut world, service);
    for (name, slots) in [("cache", 0), ("db", 2)] {
        let service = world.create(with_volume(name, 2, volume));
        assert_eq!(world.state.nodes_with_kept_volumes(world.service(service)).len(), slots);
    }
}

#[test]
fn node_remembers_only_the_newest_removed_services() {
    let mut world = World::new(1);
    world.create_cluster(0);
    for number in 0..130 {
        let (service, _) = start(&mut world, with_volume(&format!("s{number}"), 1, &format!("v{number}")));
        remove(&mut world, service);
    }
    let kept = &world.state.nodes().next().unwrap().status.kept_volumes;
    assert_eq!((kept.len(), kept[0].service.as_str()), (128, "s2"));
}
