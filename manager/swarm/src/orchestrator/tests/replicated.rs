//! Tests of replicated services: the number of tasks, and their slots.

use skep_proto::model::{DesiredState, Mode, PublishMode, RestartPolicy, TaskState};

use crate::fixture::{World, node_id, port, replicated};
use crate::orchestrator::{CHANGES_MAX, PROPOSED_MAX};

fn scale(replicas: u32) -> impl FnOnce(&mut skep_proto::model::ServiceSpec) {
    move |spec| spec.mode = Mode::Replicated { replicas }
}

#[test]
fn slots_of_a_replicated_service_are_numbered_from_one() {
    let (world, service) = World::up(2, replicated(3));
    assert_eq!(world.live_slots(service), [1, 2, 3]);
    assert_eq!(world.running(service).len(), 3);
}

#[test]
fn service_has_no_tasks_before_its_ports_are_allocated() {
    let mut spec = replicated(2);
    spec.ports = vec![port(80, 0, PublishMode::Ingress)];
    let mut world = World::new(1);
    let service = world.create(spec);
    world.settle(service);
    assert_eq!(world.state.task_count(), 0);
}

#[test]
fn tasks_stay_evenly_distributed_over_the_nodes_after_a_scale_down() {
    let (mut world, service) = World::up(3, replicated(6));
    world.update(service, scale(3));
    world.settle(service);
    let on = |number| world.state.usage(node_id(number)).active;
    assert_eq!([on(1), on(2), on(3)], [1, 1, 1]);
    world.update(service, scale(6));
    world.settle(service);
    assert_eq!(world.live_slots(service), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn scale_down_removes_failed_tasks_first() {
    let (mut world, service) = World::up(1, replicated(3));
    let failed = world.head(service, 1).id;
    world.report(failed, TaskState::Failed);
    world.plan_all(service);
    world.update(service, scale(2));
    world.settle(service);
    assert_eq!(world.live_slots(service), [2, 3]);
}

#[test]
fn new_task_waits_until_the_old_task_has_stopped() {
    let (mut world, service) = World::up(1, replicated(2));
    world.update(service, scale(0));
    world.plan_all(service);
    world.update(service, scale(2));
    let plan = world.plan_all(service);
    assert_eq!(world.head(service, 1).desired, DesiredState::Ready);
    assert!(plan.wake_at.is_some());
    world.settle(service);
    assert_eq!(world.running(service).len(), 2);
    assert_eq!(world.state.task_count(), 2);
}

#[test]
fn scaling_a_service_to_zero_deletes_all_its_tasks() {
    let (mut world, service) = World::up(2, replicated(5));
    world.update(service, scale(0));
    world.settle(service);
    assert_eq!(world.state.task_count(), 0);
}

#[test]
fn ended_tasks_are_deleted_when_their_slot_is_removed() {
    let mut spec = replicated(4);
    let delay = std::time::Duration::ZERO;
    spec.task.restart = RestartPolicy { max_attempts: Some(1), delay, ..RestartPolicy::default() };
    let (mut world, service) = World::up(1, spec);
    for slot in [1, 2, 3, 4, 1, 2, 3, 4] {
        let task = world.head(service, slot).id;
        world.report(task, TaskState::Failed);
        world.settle(service);
    }
    assert_eq!(world.live_slots(service), [0_u32; 0]);
    // The new spec resets the restart counters, so all four slots can get a new task. The service
    // needs only two tasks now, so the other two slots are deleted.
    world.update(service, scale(2));
    world.settle(service);
    assert_eq!(world.live_slots(service), [1, 2]);
    assert_eq!(world.state.slots(service).count(), 2);
}

#[test]
fn removing_a_service_deletes_its_tasks_and_its_record() {
    let (mut world, service) = World::up(2, replicated(5));
    world.remove(service);
    world.settle(service);
    assert_eq!(world.state.task_count(), 0);
    assert!(world.state.service(service).is_none());
}

#[test]
fn tasks_of_a_large_service_are_created_in_several_steps() {
    let mut world = World::new(0);
    let service = world.create(replicated(40_000));
    let plan = world.plan_once(service);
    assert!(plan.transactions.iter().all(|transaction| transaction.changes.len() <= PROPOSED_MAX));
    assert_eq!(plan.transactions.iter().map(|t| t.changes.len()).sum::<usize>(), CHANGES_MAX);
    assert_eq!(plan.wake_at, Some(world.now));
    world.plan_all(service);
    assert_eq!(world.state.task_count(), 40_000);
    world.remove(service);
    world.plan_all(service);
    assert_eq!(world.state.task_count(), 0);
}
