//! Tests of services that compete for the same room. These tests use the real scheduler, and only
//! one task fits on each node.

use std::time::Duration;

use skep_proto::model::{Availability, MinAvailable, RestartCondition, ServiceId, ServiceName, ServiceSpec, TaskState};

use crate::fixture::{World, replicated};
use crate::requests::rollout;

fn cluster(nodes: u32) -> World {
    let mut world = World::new(nodes);
    world.create_cluster(5);
    world
}

impl World {
    fn start_large(&mut self, name: &str, priority: u32) -> ServiceId {
        let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(1) };
        (spec.task.reservations.nano_cpus, spec.task.placement.priority) = (4_000_000_000, priority);
        let service = self.create(spec);
        self.settle_with_scheduler(service);
        self.wait(Duration::from_secs(60));
        self.plan_all(service);
        service
    }
}

#[test]
fn preempted_slot_keeps_its_spec_during_a_paused_update() {
    let mut world = cluster(1);
    let low = world.start_large("low", 0);
    let before = world.head(low, 1).spec_version;
    world.update(low, |spec| spec.task.force_update += 1);
    world.apply(vec![rollout::pause(&world.state, world.service(low), world.now).unwrap()]);
    world.start_large("high", 1);
    world.plan_all(low);
    assert_eq!((world.head(low, 1).status.state, world.head(low, 1).spec_version), (TaskState::Pending, before));
}

#[test]
fn update_does_not_lose_its_room_to_a_waiting_service() {
    let mut world = cluster(1);
    let mut services = ["a", "b"].map(|name| world.start_large(name, 0));
    // Let each service run once, so that the order of the ids cannot decide.
    for _ in 0..2 {
        world.update(services[0], |spec| spec.task.force_update += 1);
        world.settle_with_scheduler(services[0]);
        assert_eq!(services.map(|service| world.running(service).len()), [1, 0]);
        world.report(world.head(services[0], 1).id, TaskState::Shutdown);
        world.settle_with_scheduler(services[1]);
        world.plan_all(services[0]);
        world.wait(Duration::from_secs(60));
        services.reverse();
    }
}

#[test]
fn start_first_update_keeps_its_old_task_while_a_preemption_makes_room() {
    let mut world = cluster(2);
    let (low, high) = (world.start_large("low", 0), world.start_large("high", 1));
    let old = world.head(high, 1).id;
    world.update(high, |spec| (spec.task.force_update, spec.update.start_first) = (1, true));
    world.plan_all(high);
    world.schedule_once();
    assert!(world.state.tasks_of(low).all(|task| task.is_preempted));
    world.wait(Duration::from_secs(5));
    world.plan_all(high);
    assert!(world.state.task(old).unwrap().is_live());
}

#[test]
fn update_does_not_lose_its_room_to_the_replacement_for_a_drain() {
    let mut world = cluster(2);
    let mut spec = ServiceSpec { min_available: MinAvailable::Tasks(2), ..replicated(2) };
    spec.task.placement.max_replicas_per_node = Some(1);
    let service = world.create(spec);
    world.settle_with_scheduler(service);
    world.wait(Duration::from_secs(60));
    world.set_availability(u32::try_from(world.head(service, 2).node.unwrap().bits()).unwrap(), Availability::Drain);
    world.settle_with_scheduler(service);
    world.update(service, |spec| spec.task.force_update += 1);
    world.settle_with_scheduler(service);
    assert_eq!((world.head(service, 1).spec_version, world.head(service, 1).status.state), (2, TaskState::Running));
}

#[test]
fn task_whose_program_has_exited_keeps_its_room_for_its_successor() {
    [TaskState::Failed, TaskState::Complete].into_iter().for_each(check_room_is_kept);
}

fn check_room_is_kept(end: TaskState) {
    let mut world = cluster(1);
    let (low, high) = (world.start_large("low", 0), world.start_large("high", 1));
    world.plan_all(low);
    let waiting = world.head(low, 1).id;
    world.report(world.head(high, 1).id, end);
    world.schedule_once();
    world.settle_with_scheduler(high);
    assert!(world.head(high, 1).holds_resources());
    assert_eq!((world.head(low, 1).id, world.head(low, 1).status.state), (waiting, TaskState::Pending));
}

#[test]
fn crashed_task_without_a_successor_frees_its_room() {
    let mut world = cluster(1);
    let [first, second] = ["a", "b"].map(|name| world.start_large(name, 0));
    world.update(first, |spec| spec.task.restart.condition = RestartCondition::None);
    world.settle_with_scheduler(first);
    world.report(world.head(first, 1).id, TaskState::Failed);
    world.settle_with_scheduler(first);
    assert_eq!(world.running(second).len(), 1);
}
