//! Tests that an update does not stop too many tasks at once, even if new tasks find no node or
//! start late. An update with a parallelism of N has N *places*, which work like semaphore permits.
//! Each slot that is being updated takes one place.

use std::time::Duration;

use skep_proto::model::{
    Constraint, DesiredState, Mode, NodeId, NodeState, PublishMode, ServiceId, ServiceName, ServiceSpec, Slot, Task,
    TaskId, TaskState, UpdateConfig,
};

use crate::fixture::{World, node_id, port, replicated, update_without_monitoring};
use crate::orchestrator::{TaskPlan, plan};
use skep_manager_state::store::{Change, TaskPlacement};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the spec of a service with four tasks. Only one of these tasks fits on each node.
fn one_on_each_node(parallelism: u32) -> ServiceSpec {
    let update = UpdateConfig { parallelism, ..update_without_monitoring() };
    ServiceSpec { update, ports: vec![port(80, 443, PublishMode::Host)], ..replicated(4) }
}

/// Counts the tasks that are running and should keep running.
fn serving(world: &World, service: ServiceId) -> usize {
    world.running(service).iter().filter(|task| task.desired == DesiredState::Running).count()
}

fn assign(world: &mut World, task: TaskId, node: NodeId) {
    let if_version = world.state.task(task).unwrap().meta.version;
    world.apply(vec![Change::Assign(vec![TaskPlacement { task, if_version, node }])]);
}

/// Runs the orchestrator and the agents for some minutes. The scheduler does nothing.
fn run_without_scheduler(world: &mut World, service: ServiceId) {
    for _ in 0..5 {
        world.plan_all(service);
        world.run_agents();
        world.wait(MINUTE);
    }
}

/// Starts an update that stops the tasks of two slots, A and B. Then assigns A's new task to B's
/// old node. Returns the node that is still free.
fn update_with_exchanged_nodes() -> (World, ServiceId, NodeId) {
    let (mut world, service) = World::up(4, one_on_each_node(2));
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    world.run_agents();
    let new: Vec<&Task> = world.state.tasks().filter(|task| task.spec_version == 2).collect();
    assert_eq!(new.len(), 2);
    let node_before = |task: &Task| world.state.task(task.replaces.unwrap()).unwrap().node.unwrap();
    let (task, taken, free) = (new[0].id, node_before(new[1]), node_before(new[0]));
    assign(&mut world, task, taken);
    (world, service, free)
}

#[test]
fn update_parallelism_includes_unassigned_tasks() {
    let (mut world, service, _) = update_with_exchanged_nodes();
    run_without_scheduler(&mut world, service);
    assert_eq!(serving(&world, service), 2);
}

#[test]
fn update_waits_if_another_service_takes_the_freed_capacity() {
    let (mut world, service, free) = update_with_exchanged_nodes();
    let other = world.create(ServiceSpec { name: ServiceName::new("other").unwrap(), ..one_on_each_node(1) });
    let task = world.task(other, Slot::Replica(1));
    assign(&mut world, task, free);
    run_without_scheduler(&mut world, service);
    assert_eq!(serving(&world, service), 2);
}

#[test]
fn returning_node_does_not_let_an_update_stop_more_tasks() {
    let (mut world, service) = World::up_at_newest_level(5, one_on_each_node(1));
    let lost = u32::try_from(world.head(service, 3).node.unwrap().bits()).unwrap();
    world.set_node_state(lost, NodeState::Down);
    world.update(service, |spec| spec.task.placement.constraints = vec!["node.labels.new exists".parse().unwrap()]);
    run_without_scheduler(&mut world, service);
    world.edit_node(lost, |node| drop(node.spec.labels.insert("new".into(), "yes".into())));
    world.set_node_state(lost, NodeState::Ready);
    run_without_scheduler(&mut world, service);
    let stopped = world.state.tasks_of(service).filter(|task| task.status.state == TaskState::Shutdown);
    assert_eq!(stopped.count(), 1);
}

#[test]
fn update_waits_for_capacity_even_without_task_history() {
    let (mut world, service, free) = update_with_exchanged_nodes();
    world.create_cluster(0);
    let other = world.create(ServiceSpec { name: ServiceName::new("other").unwrap(), ..one_on_each_node(1) });
    let task = world.task(other, Slot::Replica(1));
    assign(&mut world, task, free);
    run_without_scheduler(&mut world, service);
    assert_eq!(serving(&world, service), 2);
}

#[test]
fn update_parallelism_includes_unstarted_tasks_on_lost_nodes() {
    let (mut world, service) =
        World::up(3, ServiceSpec { mode: Mode::Replicated { replicas: 2 }, ..one_on_each_node(1) });
    let free = (1..=3).find(|node| world.state.tasks_on(node_id(*node)).next().is_none()).unwrap();
    let only_there = Constraint::new("node.hostname", true, &format!("n{free}"));
    world.update(service, |spec| spec.task.placement.constraints.push(only_there));
    world.plan_all(service);
    world.place();
    world.set_node_state(free, NodeState::Down);
    run_without_scheduler(&mut world, service);
    assert_eq!(serving(&world, service), 1);
}

#[test]
fn slots_that_are_still_starting_count_towards_update_parallelism() {
    let mut world = World::new(4);
    let service = world.create(one_on_each_node(3));
    world.plan_all(service);
    world.place();
    let tasks = [1, 2, 3, 4].map(|slot| world.head(service, slot).id);
    tasks[..2].iter().for_each(|task| world.report(*task, TaskState::Running));
    let nowhere = Constraint::new("node.hostname", true, "nowhere");
    world.update(service, |spec| spec.task.placement.constraints.push(nowhere));
    // Start the other two tasks between planning and commit, so that their slots keep the old spec.
    let seed = world.seed();
    let outdated = plan(&world.state, service, (world.now, world.led_since), seed);
    tasks[2..].iter().for_each(|task| world.report(*task, TaskState::Running));
    let index = world.state.index() + 1;
    let outcomes = world.state.apply(index, outdated.transactions, &mut world.changed);
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_err()).count(), 2);
    run_without_scheduler(&mut world, service);
    assert_eq!(serving(&world, service), 1);
}

/// Applies a stale plan, which was made before the last changes. The store refuses some parts of
/// the plan.
fn apply_late(world: &mut World, late: TaskPlan) {
    let index = world.state.index() + 1;
    let outcomes = world.state.apply(index, late.transactions, &mut world.changed);
    assert!(outcomes.iter().any(Result::is_err), "the plan is outdated");
}

fn plan_now(world: &mut World, service: ServiceId) -> TaskPlan {
    let seed = world.seed();
    plan(&world.state, service, (world.now, world.led_since), seed)
}

#[test]
fn stale_plan_is_refused_after_parallelism_is_lowered() {
    let update = UpdateConfig { parallelism: 2, ..update_without_monitoring() };
    let (mut world, service) = World::up(1, ServiceSpec { update, ..replicated(4) });
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    world.place();
    world.run_agents();
    world.plan_all(service);
    let first = world.head(service, 1).id;
    world.report(first, TaskState::Running);
    let late = plan_now(&mut world, service);
    world.update(service, |spec| spec.update.parallelism = 1);
    apply_late(&mut world, late);
    assert_eq!(serving(&world, service), 3);
}

#[test]
fn stale_scale_down_plan_does_not_violate_update_parallelism() {
    let (mut world, service) = World::up(1, replicated(3));
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 2 });
    let late = plan_now(&mut world, service);
    world.place();
    apply_late(&mut world, late);
    assert_eq!(serving(&world, service), 2);
}

#[test]
fn update_parallelism_includes_global_tasks_on_disconnected_nodes() {
    let (mut world, service) = World::up(3, ServiceSpec { mode: Mode::Global, ..replicated(0) });
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    for (state, expected) in [(NodeState::Disconnected, 2), (NodeState::Down, 1)] {
        world.set_node_state(1, state);
        world.plan_all(service);
        assert_eq!(serving(&world, service), expected, "{state:?}");
    }
}

#[test]
fn update_keeps_the_parallelism_limit_if_the_leader_clock_is_behind() {
    let (mut world, service) = World::up(1, replicated(3));
    world.update(service, |spec| {
        spec.mode = Mode::Replicated { replicas: 4 };
        spec.ports = vec![port(80, 443, PublishMode::Host)];
    });
    world.plan_all(service);
    world.run_agents();
    // The new slot's task takes all free capacity on the node, so the update continues without slot
    // 1.
    let new = world.head(service, 4).id;
    assign(&mut world, new, node_id(1));
    world.run_agents();
    world.now = world.now - 60 * MINUTE;
    world.led_since = world.now;
    run_without_scheduler(&mut world, service);
    assert_eq!(serving(&world, service), 2, "the new slot and one old slot");
}

#[test]
fn scheduling_timeout_does_not_violate_update_parallelism() {
    let mut world = World::new(3);
    let service = world.create(one_on_each_node(1));
    world.plan_all(service);
    for slot in 1..=3u8 {
        let task = world.head(service, slot.into()).id;
        assign(&mut world, task, node_id(slot.into()));
    }
    world.run_agents();
    assert_eq!(serving(&world, service), 3);
    world.update(service, |spec| {
        spec.task.placement.constraints.push(Constraint::new("node.hostname", true, "nowhere"));
        spec.update.deadline = MINUTE;
    });
    for _ in 0..150 {
        world.plan_all(service);
        world.run_agents();
        world.wait(Duration::from_secs(1));
    }
    assert_eq!(serving(&world, service), 2);
}
