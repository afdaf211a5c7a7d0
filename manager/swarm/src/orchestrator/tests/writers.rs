//! Tests that drains and rebalancing follow the update order of tasks that write files.

use skep_proto::model::{
    Availability, DesiredState, MinAvailable, Mount, MountKind, ServiceId, ServiceSpec, TaskState, UpdateState,
};

use super::failure::SECOND;
use crate::balance;
use crate::fixture::{World, node_id, replicated};

fn mounting(replicas: u32, kind: MountKind, read_only: bool) -> ServiceSpec {
    let mut spec = replicated(replicas);
    spec.task.container.mounts = vec![Mount { kind, source: "/shared".into(), read_only, ..Mount::default() }];
    spec
}

fn writer(replicas: u32) -> ServiceSpec {
    mounting(replicas, MountKind::Bind(Default::default()), false)
}

/// Runs the cluster until nothing changes. Returns whether a task was told to start while another
/// task of its slot was running.
fn overlaps(world: &mut World, service: ServiceId) -> bool {
    let mut overlaps = false;
    for _ in 0..8 {
        world.plan_all(service);
        world.place();
        world.plan_all(service);
        overlaps |= world.state.slots(service).any(|(_, tasks)| {
            tasks.iter().filter(|task| task.holds_resources() && task.desired != DesiredState::Ready).count() > 1
        });
        world.run_agents();
    }
    overlaps
}

#[test]
fn drain_stops_a_task_with_a_writable_mount_first() {
    let mut start_first = writer(2);
    start_first.update.start_first = true;
    let table = [
        (writer(2), false),
        (mounting(2, MountKind::default(), false), false),
        (mounting(2, MountKind::default(), true), true),
        (mounting(2, MountKind::Tmpfs(Default::default()), false), true),
        (start_first, true),
    ];
    for (case, (spec, expected)) in table.into_iter().enumerate() {
        let (mut world, service) = World::up(2, spec);
        world.set_availability(1, Availability::Drain);
        assert_eq!(overlaps(&mut world, service), expected, "case {case}");
        assert_eq!(world.running(service).iter().map(|task| task.node).collect::<Vec<_>>(), [Some(node_id(2)); 2]);
    }
}

#[test]
fn writer_that_the_minimum_keeps_on_a_drained_node_does_not_block_a_rollout() {
    let min_available = MinAvailable::Tasks(2);
    let (mut world, service) = World::up(2, ServiceSpec { min_available, ..writer(2) });
    world.set_availability(1, Availability::Drain);
    world.update(service, |spec| drop(spec.labels.insert("team".into(), "shop".into())));
    assert!(!overlaps(&mut world, service));
    assert_eq!((world.state.usage(node_id(1)).active, world.update_status(service).state), (1, UpdateState::Completed));
}

/// Starts four writers on the first of two nodes, and begins to move one of them.
fn moving(min_available: MinAvailable) -> (World, ServiceId) {
    let mut world = World::new(2);
    world.create_cluster(5);
    world.set_availability(2, Availability::Pause);
    let mut spec = ServiceSpec { min_available, ..writer(4) };
    spec.update.monitor = 5 * SECOND;
    let service = world.create(spec);
    world.settle(service);
    world.wait(60 * SECOND);
    world.settle(service);
    world.set_availability(2, Availability::Active);
    let (seed, state) = (world.seed(), &world.state);
    let moves = balance::moves(state, world.service(service), 1, world.now);
    let begun = balance::begin(state, world.service(service), &moves, world.now, seed).unwrap();
    world.commit(&[begun]);
    (world, service)
}

/// Returns the number of unfinished moves, and the error of the last move.
fn result(world: &World, service: ServiceId) -> (usize, &str) {
    let service = world.service(service);
    (balance::unfinished(&world.state, service), &service.placement_status.last_move.as_ref().unwrap().error)
}

#[test]
fn rebalancing_stops_a_writer_first_and_monitors_the_new_task() {
    for fails in [false, true] {
        let (mut world, service) = moving(MinAvailable::default());
        assert!(!overlaps(&mut world, service));
        let new = world.state.tasks_on(node_id(2)).next().unwrap();
        assert_eq!((new.status.state, result(&world, service)), (TaskState::Running, (1, "")));
        if fails {
            world.report(new.id, TaskState::Failed);
        }
        for _ in 0..2 {
            world.wait(5 * SECOND);
            world.settle(service);
        }
        assert_eq!(result(&world, service), (0, if fails { "the new task on node n2 has ended" } else { "" }));
        assert_eq!(world.running(service).len(), 4);
    }
}

#[test]
fn rebalancing_stops_no_writer_below_the_minimum() {
    let (mut world, service) = moving(MinAvailable::Tasks(4));
    world.settle(service);
    assert_eq!(result(&world, service), (0, "the old task must stop first, but --min-available forbids that"));
    assert_eq!(world.state.usage(node_id(1)).active, 4);
}
