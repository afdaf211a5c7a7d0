//! Tests of global services.

use skep_proto::model::{Availability, Constraint, Mode, NodeId, NodeState, ServiceId, TaskState};

use crate::fixture::{World, node_id, spec};

fn nodes(world: &World, service: ServiceId) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = world.running(service).iter().filter_map(|task| task.node).collect();
    nodes.sort_unstable();
    nodes
}

/// Swarm rule 53.
#[test]
fn global_service_has_one_task_on_every_eligible_node() {
    let mut spec = spec(Mode::Global);
    spec.task.placement.constraints = vec![Constraint::new("node.hostname", false, "n2")];
    let (mut world, service) = World::up(4, spec);
    assert_eq!(nodes(&world, service), [1, 3, 4].map(node_id));
    assert!(world.plan_once(service).transactions.is_empty());
}

/// Swarm rule 53.
#[test]
fn drained_node_gets_no_global_task_until_reactivated() {
    let (mut world, service) = World::up(2, spec(Mode::Global));
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    assert_eq!(nodes(&world, service), [node_id(2)]);
    world.set_availability(1, Availability::Active);
    world.settle(service);
    assert_eq!(nodes(&world, service), [node_id(1), node_id(2)]);
}

/// Swarm rules 31 and 53.
#[test]
fn paused_node_does_not_get_a_new_global_task() {
    let (mut world, service) = World::up(1, spec(Mode::Global));
    world.set_availability(1, Availability::Pause);
    assert!(world.plan_once(service).transactions.is_empty());
    let task = world.running(service)[0].id;
    world.report(task, TaskState::Failed);
    assert!(world.plan_once(service).transactions.is_empty());
    world.set_availability(1, Availability::Active);
    world.settle(service);
    world.wait(std::time::Duration::from_secs(5));
    world.settle(service);
    assert_eq!(nodes(&world, service), [node_id(1)]);
}

/// Swarm rule 34.
#[test]
fn node_keeps_its_global_task_after_an_outage() {
    let (mut world, service) = World::up(2, spec(Mode::Global));
    let before: Vec<_> = world.running(service).iter().map(|task| task.id).collect();
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    assert_eq!(world.running(service).iter().map(|task| task.id).collect::<Vec<_>>(), before);
}

#[test]
fn global_tasks_of_a_removed_node_are_deleted() {
    let (mut world, service) = World::up(2, spec(Mode::Global));
    world.remove_node(1);
    world.settle(service);
    assert_eq!((nodes(&world, service), world.state.task_count()), (vec![node_id(2)], 1));
}

/// Swarm rule 24.
#[test]
fn update_of_a_global_service_replaces_one_task_at_a_time() {
    let (mut world, service) = World::up(3, spec(Mode::Global));
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    let stopping = world.running(service).iter().filter(|task| !task.desired.is_live()).count();
    assert_eq!(stopping, 1);
    world.settle(service);
    assert!(world.running(service).iter().all(|task| task.spec_version == 2));
    assert_eq!(world.service(service).update_status.as_ref().unwrap().state, skep_proto::model::UpdateState::Completed);
}

#[test]
fn second_update_waits_for_a_node_that_disconnected_mid_update() {
    let (mut world, service) = World::up(3, spec(Mode::Global));
    let stopping = |world: &World| -> Vec<NodeId> {
        world.running(service).iter().filter(|task| !task.desired.is_live()).filter_map(|task| task.node).collect()
    };
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    assert_eq!(stopping(&world), [node_id(1)]);

    world.set_node_state(1, NodeState::Disconnected);
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    assert_eq!(stopping(&world), [node_id(1)]);

    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    assert_eq!(stopping(&world).len(), 2);
}
