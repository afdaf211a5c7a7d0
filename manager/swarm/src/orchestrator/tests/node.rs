//! Tests of nodes that go down, come back, are removed, or get new labels.

use std::time::Duration;

use skep_proto::model::{Availability, Constraint, DesiredState, NodeState, RestartCondition, ServiceSpec, TaskState};

use crate::fixture::{World, node_id, replicated};
use crate::orchestrator::ORPHANED_AFTER;

/// Returns the spec of a service with one task that is never restarted.
fn never_restarted() -> ServiceSpec {
    let mut spec = replicated(1);
    spec.task.restart.condition = RestartCondition::None;
    spec
}

#[test]
fn new_task_does_not_wait_forever_for_the_old_task_to_stop() {
    let (mut world, service) = World::up(2, never_restarted());
    world.update(service, |spec| spec.task.force_update += 1);
    let plan = world.plan_all(service);
    assert_eq!(plan.wake_at, Some(world.now + Duration::from_secs(30)));
    world.wait(Duration::from_secs(30));
    world.plan_all(service);
    assert_eq!(world.head(service, 1).desired, DesiredState::Running);
}

#[test]
fn tasks_on_a_paused_node_continue_to_run() {
    let (mut world, service) = World::up(1, never_restarted());
    world.set_availability(1, Availability::Pause);
    assert!(world.plan_once(service).transactions.is_empty());
}

#[test]
fn tasks_on_a_node_with_unknown_state_continue_to_run() {
    let (mut world, service) = World::up(2, never_restarted());
    world.set_node_state(1, NodeState::Unknown);
    assert!(world.plan_once(service).transactions.is_empty());
}

#[test]
fn task_of_a_lost_node_is_kept_until_its_replacement_is_running() {
    let (mut world, service) = World::up(2, never_restarted());
    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(DesiredState::Running, TaskState::Running), (DesiredState::Running, TaskState::Pending)]);
    world.settle(service);
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(DesiredState::Shutdown, TaskState::Running), (DesiredState::Running, TaskState::Running)]);
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}

#[test]
fn older_task_is_stopped_if_a_slot_has_two_outdated_tasks() {
    let mut spec = replicated(2);
    spec.update.parallelism = 1;
    let (mut world, service) = World::up(2, spec);
    let force = |spec: &mut ServiceSpec| spec.task.force_update += 1;
    let old = world.head(service, 2).node.unwrap();
    let number = if old == node_id(1) { 1 } else { 2 };
    world.set_node_state(number, NodeState::Down);
    world.update(service, force);
    world.plan_all(service);
    world.place();
    let replacement = world.head(service, 2).id;
    world.set_node_state(number, NodeState::Ready);
    // Both tasks of this slot have an old spec now. The update does not replace them yet, because
    // it is still busy with the other slot.
    world.update(service, force);
    world.plan_all(service);
    world.report(replacement, TaskState::Running);
    world.plan_all(service);
    let states = world.slot_states(service, 2);
    assert_eq!(states, [(DesiredState::Shutdown, TaskState::Running), (DesiredState::Running, TaskState::Running)]);
}

#[test]
fn node_keeps_its_task_after_a_short_outage() {
    let (mut world, service) = World::up(2, never_restarted());
    let task = world.head(service, 1).id;
    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    world.place();
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    let running: Vec<_> = world.running(service).iter().map(|task| task.id).collect();
    assert_eq!(running, [task]);
    assert_eq!(world.state.task_count(), 1, "the unused replacement is deleted");
}

#[test]
fn failed_replacement_is_not_restarted_if_restarts_are_forbidden() {
    let (mut world, service) = World::up(2, never_restarted());
    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    world.place();
    let replacement = world.head(service, 1).id;
    world.report(replacement, TaskState::Failed);
    world.settle(service);
    assert_eq!(world.state.task_count(), 2);
    assert!(world.live_slots(service).is_empty());
}

#[test]
fn task_is_rescheduled_again_if_the_second_node_also_goes_down() {
    let (mut world, service) = World::up(3, never_restarted());
    let first = world.head(service, 1).node;
    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    world.place();
    world.set_node_state(2, NodeState::Down);
    world.settle(service);
    let wanted: Vec<_> = world.state.tasks().filter(|task| task.desired.is_live()).map(|task| task.node).collect();
    assert_eq!((first, wanted), (Some(node_id(1)), vec![Some(node_id(3))]));
}

#[test]
fn tasks_of_a_removed_node_are_replaced_without_delay() {
    let (mut world, service) = World::up(2, never_restarted());
    world.remove_node(1);
    world.settle(service);
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}

#[test]
fn tasks_become_orphaned_after_their_node_is_down_for_a_day() {
    let (mut world, service) = World::up(1, never_restarted());
    world.set_node_state(1, NodeState::Down);
    world.wait(ORPHANED_AFTER - Duration::from_millis(1));
    world.orphan();
    assert_eq!(world.running(service).len(), 1);
    world.wait(Duration::from_millis(1));
    world.orphan();
    assert!(world.running(service).is_empty());
}

#[test]
fn removal_of_a_service_does_not_wait_for_a_node_that_is_down() {
    for (state, is_gone) in [(NodeState::Unknown, false), (NodeState::Down, true)] {
        let (mut world, service) = World::up(1, never_restarted());
        world.set_node_state(1, state);
        world.remove(service);
        world.plan_all(service);
        assert_eq!(world.state.service(service).is_none(), is_gone, "{state:?}");
    }
}

#[test]
fn task_is_replaced_if_its_node_no_longer_satisfies_the_constraints() {
    let mut spec = never_restarted();
    spec.task.placement.constraints = vec![Constraint::new("node.labels.off", false, "yes")];
    let (mut world, service) = World::up(2, spec);
    world.edit_node(1, |node| drop(node.spec.labels.insert("off".to_owned(), "yes".to_owned())));
    world.settle(service);
    assert_eq!(world.slot_states(service, 1)[0], (DesiredState::Shutdown, TaskState::Rejected));
    world.wait(Duration::from_secs(5));
    world.settle(service);
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}
