//! Tests of services with single-writer tasks. Two tasks of a slot must never run at the same time.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{
    Availability, Constraint, DesiredState, MinAvailable, Mode, NodeState, OnDisconnect, ServiceId, ServiceSpec,
    TaskId, TaskState, UpdateState, UpdateStatus,
};

use crate::fixture::{World, node_id, replicated};

use DesiredState::{Ready, Running, Shutdown};

fn single_writer(replicas: u32) -> ServiceSpec {
    let mut spec = replicated(replicas);
    spec.task.on_disconnect = OnDisconnect::StopAfter(Duration::from_secs(30));
    spec
}

/// Reports the tasks of a node as orphaned. The dispatcher does this when a disconnected node has
/// certainly stopped its tasks.
fn orphan_tasks_on(world: &mut World, node: u32) {
    let held: Vec<TaskId> =
        world.state.tasks_on(node_id(node)).filter(|task| task.holds_resources()).map(|task| task.id).collect();
    held.into_iter().for_each(|task| world.report_by_manager(task, TaskState::Orphaned));
}

#[test]
fn single_writer_service_never_replaces_a_task_that_may_still_run() {
    let (mut world, service) = World::up(2, single_writer(1));
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    world.wait(Duration::from_secs(7 * 24 * 3600));
    let plan = world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Running, TaskState::Running), (Ready, TaskState::Assigned)]);
    assert_eq!(plan.wake_at, None, "no timeout is enough");
    world.orphan();
    world.settle(service);
    assert_eq!(world.head(service, 1).desired, Ready, "a day is not enough");
    orphan_tasks_on(&mut world, 1);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1)[0], (Shutdown, TaskState::Orphaned));
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}

#[test]
fn single_writer_service_also_waits_for_a_lost_unstarted_task() {
    let mut world = World::new(2);
    let service = world.create(single_writer(1));
    world.plan_all(service);
    world.place();
    let (first, lost) = (world.head(service, 1).id, world.head(service, 1).node);
    let number = if lost == Some(node_id(1)) { 1 } else { 2 };
    world.set_node_state(number, NodeState::Down);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Shutdown, TaskState::Assigned), (Ready, TaskState::Assigned)]);
    orphan_tasks_on(&mut world, number);
    world.settle(service);
    assert!(world.running(service).iter().all(|task| task.id != first && task.node != lost));
    assert_eq!(world.running(service).len(), 1);
}

#[test]
fn single_writer_task_survives_a_short_outage_of_its_node() {
    let (mut world, service) = World::up(2, single_writer(1));
    let task = world.head(service, 1).id;
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    assert_eq!(world.running(service).iter().map(|task| task.id).collect::<Vec<_>>(), [task]);
    assert_eq!(world.state.tasks().filter(|task| task.is_live()).count(), 1, "the replacement is deleted");
}

#[test]
fn update_of_a_single_writer_service_completes_when_the_lost_node_returns() {
    let (mut world, service) = World::up(2, single_writer(1));
    let old = world.head(service, 1).id;
    world.set_node_state(1, NodeState::Down);
    world.update(service, |spec| spec.task.force_update += 1);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Running, TaskState::Running), (Ready, TaskState::Assigned)]);
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    let running = world.running(service);
    assert_eq!(
        running.iter().filter(|task| task.id != old).count(),
        1,
        "the replacement has the new spec: {running:?}"
    );
    let is_over = |status: &UpdateStatus| status.state == UpdateState::Completed;
    assert!(world.service(service).update_status.as_ref().is_some_and(is_over));
}

#[test]
fn outdated_replacement_is_deleted_when_the_lost_node_recovers() {
    let (mut world, service) = World::up(2, single_writer(1));
    let old = world.head(service, 1).id;
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    let prepared = world.head(service, 1).id;
    world.update(service, |spec| spec.task.force_update += 1);
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    assert!(world.state.task(prepared).is_none_or(|task| !task.is_live()), "the replacement could never start");
    assert!(world.running(service).iter().all(|task| task.id != old), "the update continues");
    assert_eq!(world.running(service).len(), 1);
}

#[test]
fn drain_stops_a_single_writer_task_before_starting_its_replacement() {
    let (mut world, service) = World::up(2, single_writer(1));
    world.set_availability(1, Availability::Drain);
    world.plan_all(service);
    world.place();
    assert_eq!(world.slot_states(service, 1), [(Shutdown, TaskState::Running), (Ready, TaskState::Assigned)]);
    world.wait(Duration::from_secs(3600));
    world.plan_all(service);
    assert_eq!(world.head(service, 1).desired, Ready);
    world.settle(service);
    assert_eq!(world.running(service).iter().map(|task| task.node).collect::<Vec<_>>(), [Some(node_id(2))]);
}

#[test]
fn drain_respects_min_available_for_a_single_writer_service() {
    let (mut world, service) = World::up(2, ServiceSpec { min_available: MinAvailable::Tasks(1), ..single_writer(1) });
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    assert_eq!(world.slot_states(service, 1), [(Running, TaskState::Running)]);
    world.update(service, |spec| spec.min_available = MinAvailable::default());
    world.settle(service);
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}

#[test]
fn single_writer_task_moves_when_its_node_violates_a_constraint() {
    let mut spec = single_writer(1);
    let constraint = Constraint::new("node.labels.off", false, "yes");
    spec.task.placement.constraints = vec![constraint];
    let (mut world, service) = World::up(2, spec);
    world.edit_node(1, |node| drop(node.spec.labels.insert("off".to_owned(), "yes".to_owned())));
    world.plan_all(service);
    world.place();
    assert_eq!(world.slot_states(service, 1), [(Shutdown, TaskState::Running), (Ready, TaskState::Assigned)]);
    world.settle(service);
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}

#[test]
fn scaling_does_not_bypass_the_wait_for_a_lost_single_writer_task() {
    let (mut world, service) = World::up(2, single_writer(1));
    world.set_node_state(1, NodeState::Down);
    for replicas in [0, 1] {
        world.update(service, |spec| spec.mode = Mode::Replicated { replicas });
        world.settle(service);
    }
    assert_eq!(world.head(service, 1).desired, Ready);
    orphan_tasks_on(&mut world, 1);
    world.settle(service);
    assert_eq!(world.running(service)[0].node, Some(node_id(2)));
}

/// An event that affects a service with single-writer tasks.
#[derive(Clone, Debug)]
enum Event {
    Plan,
    Place,
    Agents,
    Wait(u64),
    Fail(usize, TaskState),
    Scale(u32),
    Force,
    Availability(u32, Availability),
    State(u32, NodeState),
    Fence(u32),
    Label(u32, bool),
}

fn event() -> impl Strategy<Value = Event> {
    use Availability::{Active, Drain, Pause};
    use NodeState::{Down, Ready, Unknown};
    let end = prop_oneof![Just(TaskState::Failed), Just(TaskState::Complete), Just(TaskState::Rejected)];
    prop_oneof![
        8 => Just(Event::Plan),
        4 => Just(Event::Place),
        3 => Just(Event::Agents),
        2 => (0u64..100_000).prop_map(Event::Wait),
        2 => (any::<usize>(), end).prop_map(|(which, state)| Event::Fail(which, state)),
        1 => (0u32..4).prop_map(Event::Scale),
        1 => Just(Event::Force),
        2 => (1u32..4, prop_oneof![Just(Active), Just(Pause), Just(Drain)]).prop_map(|(n, a)| Event::Availability(n, a)),
        3 => (1u32..4, prop_oneof![Just(Ready), Just(Down), Just(Unknown)]).prop_map(|(n, s)| Event::State(n, s)),
        1 => (1u32..4).prop_map(Event::Fence),
        1 => (1u32..4, any::<bool>()).prop_map(|(n, off)| Event::Label(n, off)),
    ]
}

fn apply_event(world: &mut World, service: ServiceId, event: &Event) {
    match *event {
        Event::Plan => drop(world.plan_once(service)),
        Event::Place => drop(world.place()),
        Event::Agents => drop(world.run_agents()),
        Event::Wait(ms) => world.wait(Duration::from_millis(ms)),
        Event::Fail(which, state) => {
            let alive: Vec<_> = world.state.tasks().filter(|task| task.holds_resources()).map(|task| task.id).collect();
            if !alive.is_empty() {
                world.report(alive[which % alive.len()], state);
            }
        }
        Event::Scale(replicas) => world.update(service, |spec| spec.mode = Mode::Replicated { replicas }),
        Event::Force => world.update(service, |spec| spec.task.force_update += 1),
        Event::Availability(node, availability) => world.set_availability(node, availability),
        Event::State(node, state) => world.set_node_state(node, state),
        Event::Fence(node) => {
            if world.state.node(node_id(node)).unwrap().status.state == NodeState::Down {
                orphan_tasks_on(world, node);
            }
        }
        Event::Label(number, off) => world.edit_node(number, |node| {
            node.spec.labels.insert("off".to_owned(), if off { "yes" } else { "no" }.to_owned());
        }),
    }
}

proptest! {
    /// The test assumes the worst case. Once a task is allowed to start, it keeps running until its
    /// end is reported, even on a disconnected node.
    #[test]
    fn single_writer_slot_never_has_two_running_tasks(events in prop::collection::vec(event(), 1..120)) {
        let mut spec = single_writer(2);
        let constraint = Constraint::new("node.labels.off", false, "yes");
        spec.task.placement.constraints = vec![constraint];
        let mut world = World::new(3);
        let service = world.create(spec);
        let mut ordered: BTreeSet<TaskId> = BTreeSet::new();
        for event in &events {
            apply_event(&mut world, service, event);
            ordered.extend(world.state.tasks().filter(|task| task.desired == Running).map(|task| task.id));
            for (slot, tasks) in world.state.slots(service) {
                let may_run = tasks.iter().filter(|task| ordered.contains(&task.id) && task.holds_resources()).count();
                prop_assert!(may_run <= 1, "{slot:?} after {event:?}: {tasks:#?}");
            }
        }
    }
}

#[test]
fn replacement_is_deleted_if_the_minimum_keeps_a_returned_writer_on_its_drained_node() {
    let (mut world, service) = World::up(2, ServiceSpec { min_available: MinAvailable::Tasks(1), ..single_writer(1) });
    world.set_availability(1, Availability::Drain);
    for (state, tasks) in [(NodeState::Down, 2), (NodeState::Ready, 1)] {
        world.set_node_state(1, state);
        world.settle(service);
        assert_eq!(world.slot_states(service, 1).len(), tasks);
    }
    assert_eq!(world.slot_states(service, 1), [(Running, TaskState::Running)]);
}
