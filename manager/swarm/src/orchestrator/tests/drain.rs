//! Tests of drained nodes. The tasks on such a node move away, and the service keeps its minimum
//! number of running tasks.

use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{
    Availability, DesiredState, MinAvailable, NodeState, RestartCondition, ServiceId, ServiceSpec, Slot, TaskState,
    UpdateConfig,
};

use crate::fixture::{World, node_id, replicated};
use crate::successors::view::PLACEMENT_TIME_MAX;

use DesiredState::{Ready, Running, Shutdown};

fn with_minimum(replicas: u32, min_available: MinAvailable) -> ServiceSpec {
    ServiceSpec { min_available, ..replicated(replicas) }
}

/// Creates a service on one node, adds a paused node, and drains the first node. So no other node
/// can take the tasks of the service.
fn drained_without_other_node(spec: ServiceSpec) -> (World, ServiceId) {
    let (mut world, service) = World::up(1, spec);
    world.apply(vec![crate::fixture::nodes(2).remove(1)]);
    world.set_availability(2, Availability::Pause);
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    (world, service)
}

/// Counts the slots that have a task that is running and should keep running.
fn available(world: &World, service: ServiceId) -> usize {
    let runs = |task: &&skep_proto::model::Task| {
        let lost = task.node.and_then(|node| world.state.node(node)).is_none_or(|n| n.status.state == NodeState::Down);
        task.desired.is_live() && task.status.state == TaskState::Running && !lost
    };
    world.state.slots(service).filter(|(_, tasks)| tasks.iter().any(runs)).count()
}

fn on_node(world: &World, node: u32) -> usize {
    world.state.tasks_on(node_id(node)).filter(|task| task.is_live() && task.holds_resources()).count()
}

/// Docker Swarm stops all tasks of a drained node before it starts their replacements.
#[test]
fn drain_stops_a_task_after_its_replacement_is_running() {
    let (mut world, service) = World::up(2, replicated(1));
    let old = world.head(service, 1).id;
    world.set_availability(1, Availability::Drain);
    world.plan_all(service);
    world.place();
    assert_eq!(world.slot_states(service, 1), [(Running, TaskState::Running), (Running, TaskState::Assigned)]);
    let new = world.head(service, 1);
    assert_eq!((new.replaces, new.node), (Some(old), Some(node_id(2))));
    world.run_agents();
    world.plan_all(service);
    assert_eq!(world.slot_states(service, 1), [(Shutdown, TaskState::Running), (Running, TaskState::Running)]);
    world.settle(service);
    assert_eq!(world.running(service).iter().map(|task| task.node).collect::<Vec<_>>(), [Some(node_id(2))]);
}

/// Docker Swarm counts a drain as a restart, so it loses the replica if restarts are forbidden.
#[test]
fn drain_moves_a_task_even_if_restarts_are_forbidden() {
    let mut spec = replicated(1);
    (spec.task.restart.condition, spec.task.restart.max_attempts) = (RestartCondition::None, Some(1));
    let (mut world, service) = World::up(2, spec);
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    let running = world.running(service);
    assert_eq!((running[0].node, running[0].restarts.len()), (Some(node_id(2)), 0));
}

#[test]
fn drain_stops_a_task_that_fits_on_no_other_node() {
    let (mut world, service) = drained_without_other_node(replicated(1));
    assert_eq!(available(&world, service), 1, "a node may still have room");
    world.wait(PLACEMENT_TIME_MAX);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Shutdown, TaskState::Shutdown), (Running, TaskState::Pending)]);
    world.set_availability(2, Availability::Active);
    world.settle(service);
    assert_eq!(available(&world, service), 1);
}

#[test]
fn drain_waits_for_a_slow_scheduler() {
    let (mut world, service) = World::up(2, replicated(1));
    world.set_availability(1, Availability::Drain);
    world.plan_all(service);
    world.wait(PLACEMENT_TIME_MAX);
    world.plan_all(service);
    assert_eq!(available(&world, service), 1);
}

#[test]
fn drain_moves_a_task_during_a_start_first_update() {
    let mut spec = with_minimum(1, MinAvailable::Tasks(1));
    spec.update = UpdateConfig { start_first: true, ..UpdateConfig::default() };
    let (mut world, service) = World::up(2, spec);
    world.update(service, |spec| spec.task.force_update += 1);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Running, TaskState::Running), (Running, TaskState::Running)]);
    let new = world.head(service, 1).node;
    let (new, old) = if new == Some(node_id(1)) { (1, 2) } else { (2, 1) };
    world.set_availability(new, Availability::Drain);
    world.set_availability(old, Availability::Pause);
    world.plan_all(service);
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(Running, TaskState::Running), (Shutdown, TaskState::Running), (Running, TaskState::Pending)]);
}

#[test]
fn drain_continues_after_a_backward_clock_jump() {
    let (mut world, service) = drained_without_other_node(replicated(1));
    world.now = world.now - Duration::from_secs(12 * 3600);
    world.led_since = world.now;
    world.settle(service);
    assert_eq!(available(&world, service), 1, "a node may still have room");
    world.wait(PLACEMENT_TIME_MAX);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Shutdown, TaskState::Shutdown), (Running, TaskState::Pending)]);
}

#[test]
fn drain_respects_min_available_if_the_cluster_is_full() {
    let (mut world, service) = drained_without_other_node(with_minimum(4, MinAvailable::Percent(50)));
    world.wait(PLACEMENT_TIME_MAX);
    let plan = world.settle(service);
    assert_eq!((available(&world, service), on_node(&world, 1)), (2, 2));
    assert!(plan.wake_at.is_none(), "time alone changes nothing");
    world.wait(Duration::from_secs(3600));
    world.settle(service);
    assert_eq!(on_node(&world, 1), 2);
    world.set_availability(2, Availability::Active);
    world.settle(service);
    assert_eq!((available(&world, service), on_node(&world, 1)), (4, 0));
}

#[test]
fn min_available_percentage_ignores_completed_replicas() {
    let mut spec = with_minimum(4, MinAvailable::Percent(50));
    spec.task.restart.condition = RestartCondition::None;
    let (mut world, service) = World::up(1, spec);
    for slot in [3, 4] {
        let done = world.head(service, slot).id;
        world.report(done, TaskState::Complete);
    }
    world.apply(vec![crate::fixture::nodes(2).remove(1)]);
    world.set_availability(2, Availability::Pause);
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    world.wait(PLACEMENT_TIME_MAX);
    world.settle(service);
    assert_eq!(available(&world, service), 1, "the minimum is half of two slots");
}

#[test]
fn drain_stops_a_task_if_its_replacement_fails() {
    let (mut world, service) = World::up(2, replicated(1));
    world.set_availability(1, Availability::Drain);
    world.plan_all(service);
    world.place();
    let new = world.head(service, 1).id;
    world.report(new, TaskState::Rejected);
    world.plan_all(service);
    let states = world.slot_states(service, 1);
    assert_eq!(states[..2], [(Shutdown, TaskState::Running), (Shutdown, TaskState::Rejected)]);
    assert_eq!(states[2].0, Ready, "its successor waits for the restart delay");
    world.wait(Duration::from_secs(5));
    world.settle(service);
    assert_eq!((available(&world, service), on_node(&world, 2)), (1, 1));
}

#[test]
fn drain_retries_a_failed_replacement_after_a_delay() {
    for condition in [RestartCondition::Any, RestartCondition::None] {
        let mut spec = with_minimum(1, MinAvailable::Tasks(1));
        spec.task.restart.condition = condition;
        let (mut world, service) = World::up(2, spec);
        let old = world.head(service, 1).id;
        world.set_availability(1, Availability::Drain);
        for _ in 0..3 {
            world.plan_all(service);
            world.place();
            let new = world.head(service, 1).id;
            assert_ne!(new, old, "{condition:?}: a replacement exists");
            world.report(new, TaskState::Failed);
            let plan = world.plan_all(service);
            assert_eq!(available(&world, service), 1, "{condition:?}");
            assert!(plan.wake_at.is_some_and(|at| at > world.now), "{condition:?}: not immediately");
            world.wait(Duration::from_secs(20));
        }
        world.settle(service);
        assert_eq!((available(&world, service), on_node(&world, 1), on_node(&world, 2)), (1, 0, 1), "{condition:?}");
    }
}

#[test]
fn drain_moves_an_unstarted_task_immediately() {
    let mut world = World::new(1);
    let service = world.create(with_minimum(2, MinAvailable::Percent(100)));
    world.plan_all(service);
    world.place();
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    assert_eq!(on_node(&world, 1), 0);
    assert_eq!(world.live_slots(service), [1, 2]);
}

#[test]
fn cancelled_drain_moves_no_more_tasks() {
    let (mut world, service) = World::up(2, replicated(2));
    let old = world.state.tasks_on(node_id(1)).next().unwrap().id;
    world.set_availability(1, Availability::Drain);
    world.plan_all(service);
    world.place();
    assert_eq!(world.state.task_count(), 3);
    world.set_availability(1, Availability::Active);
    world.settle(service);
    assert!(world.running(service).iter().any(|task| task.id == old));
    assert_eq!(world.state.task_count(), 2, "the unused replacement is deleted");
}

#[test]
fn tasks_are_replaced_when_their_drained_node_goes_down() {
    let (mut world, service) = drained_without_other_node(with_minimum(2, MinAvailable::Percent(100)));
    world.set_availability(2, Availability::Active);
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    assert_eq!((available(&world, service), on_node(&world, 2)), (2, 2));
}

#[test]
fn moved_task_keeps_running_if_its_new_node_is_drained_too() {
    let (mut world, service) = World::up(2, with_minimum(1, MinAvailable::Tasks(1)));
    world.set_availability(1, Availability::Drain);
    world.plan_all(service);
    world.place();
    world.run_agents();
    world.set_availability(2, Availability::Drain);
    world.settle(service);
    assert_eq!((on_node(&world, 1), on_node(&world, 2), available(&world, service)), (0, 1, 1));
}

/// A random event that happens while nodes are being drained. No event makes a node go down.
#[derive(Clone, Debug)]
enum Event {
    Plan,
    Place,
    Agents,
    Wait(u64),
    Availability(u32, Availability),
    /// A task fails before it is running.
    Fail,
}

fn event() -> impl Strategy<Value = Event> {
    use Availability::{Active, Drain, Pause};
    prop_oneof![
        8 => Just(Event::Plan),
        4 => Just(Event::Place),
        4 => Just(Event::Agents),
        2 => (0u64..8_000).prop_map(Event::Wait),
        3 => (1u32..4, prop_oneof![Just(Active), Just(Pause), Just(Drain)]).prop_map(|(n, a)| Event::Availability(n, a)),
        1 => Just(Event::Fail),
    ]
}

fn apply_event(world: &mut World, service: ServiceId, event: &Event) {
    match *event {
        Event::Plan => drop(world.plan_once(service)),
        Event::Place => drop(world.place()),
        Event::Agents => drop(world.run_agents()),
        Event::Wait(ms) => world.wait(Duration::from_millis(ms)),
        Event::Availability(node, availability) => world.set_availability(node, availability),
        Event::Fail => {
            let starting = |task: &&skep_proto::model::Task| task.is_live() && task.status.state == TaskState::Assigned;
            let found = world.state.tasks().find(starting).map(|task| task.id);
            if let Some(task) = found {
                world.report(task, TaskState::Rejected);
            }
        }
    }
}

proptest! {
    #[test]
    fn drain_never_violates_min_available(
        replicas in 1u32..6,
        percent in 0u32..101,
        events in prop::collection::vec(event(), 1..80),
    ) {
        let (mut world, service) = World::up(3, with_minimum(replicas, MinAvailable::Percent(percent)));
        let least = usize::try_from(MinAvailable::Percent(percent).of(replicas)).unwrap();
        for event in &events {
            apply_event(&mut world, service, event);
            prop_assert!(available(&world, service) >= least, "{event:?}");
            let all_in_place = (1..=replicas).all(|n| world.state.slot(service, Slot::Replica(n)).next().is_some());
            prop_assert!(all_in_place);
        }
    }

    #[test]
    fn drain_moves_all_tasks_if_other_nodes_have_capacity(
        percent in 0u32..101,
        events in prop::collection::vec(event(), 1..60),
    ) {
        let (mut world, service) = World::up(3, with_minimum(4, MinAvailable::Percent(percent)));
        for event in &events {
            apply_event(&mut world, service, event);
        }
        for (node, availability) in [(1, Availability::Drain), (2, Availability::Active), (3, Availability::Active)] {
            world.set_availability(node, availability);
        }
        for _ in 0..4 {
            world.settle(service);
            world.wait(Duration::from_secs(6));
        }
        prop_assert_eq!((on_node(&world, 1), available(&world, service)), (0, 4));
    }
}

#[test]
fn unstarted_tasks_are_moved_away_from_a_faulty_node() {
    let (mut world, service) = World::up(2, replicated(2));
    let trouble = |text: &str| {
        let text = text.to_owned();
        move |node: &mut skep_proto::model::Node| node.description.trouble = text
    };
    world.update(service, |spec| spec.mode = skep_proto::model::Mode::Replicated { replicas: 4 });
    world.plan_all(service);
    world.place();
    world.edit_node(1, trouble("its disk is full"));
    let ran = world.running(service).iter().map(|task| task.id).collect::<Vec<_>>();
    let stuck = world.state.tasks_on(node_id(1)).find(|task| task.status.state == TaskState::Assigned).unwrap().clone();
    world.plan_all(service);
    world.place();
    let Slot::Replica(slot) = stuck.slot else { panic!("the slot has a number") };
    assert_eq!(world.slot_states(service, slot), [(Shutdown, TaskState::Assigned), (Ready, TaskState::Assigned)]);
    assert_eq!(world.head(service, slot).node, Some(node_id(2)));
    // Node 1 never reports that it has stopped the assigned task. So the successor starts after the
    // longest stop plus `STOP_MARGIN`.
    world.wait(Duration::from_secs(120) + crate::orchestrator::STOP_MARGIN);
    world.plan_all(service);
    assert_eq!(world.head(service, slot).desired, Running);
    world.settle(service);
    assert_eq!(world.running(service).len(), 4);
    let kept = |id: &skep_proto::model::TaskId| world.state.task(*id).unwrap().status.state == TaskState::Running;
    assert!(ran.iter().all(kept) && on_node(&world, 1) == 1);
}
