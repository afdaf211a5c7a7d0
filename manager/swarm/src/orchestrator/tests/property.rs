//! Properties of the orchestrator's plans that must hold after any sequence of events.

use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{
    Availability, DesiredState, FailureAction, FailureRatio, Mode, NodeState, RestartCondition, ServiceId, Slot, Task,
    TaskState, UpdateState,
};

use crate::fixture::{World, node_id, spec};
use crate::requests::rollout;

/// An event that affects a service.
#[derive(Clone, Debug)]
enum Event {
    Plan,
    Place,
    Agents,
    Wait(u64),
    Fail(usize, TaskState),
    Scale(u32),
    Force,
    StartFirst(bool),
    Availability(u32, Availability),
    State(u32, NodeState),
    Remove,
    Action(FailureAction, bool),
    Pause,
    Resume,
    Abort,
    Rollback,
}

fn event() -> impl Strategy<Value = Event> {
    use Availability::{Active, Drain, Pause};
    use NodeState::{Down, Ready, Unknown};
    let end = prop_oneof![Just(TaskState::Failed), Just(TaskState::Complete), Just(TaskState::Rejected)];
    let action = prop_oneof![Just(FailureAction::Pause), Just(FailureAction::Continue), Just(FailureAction::Rollback)];
    prop_oneof![
        8 => Just(Event::Plan),
        4 => Just(Event::Place),
        4 => Just(Event::Agents),
        2 => (0u64..20_000).prop_map(Event::Wait),
        3 => (any::<usize>(), end).prop_map(|(which, state)| Event::Fail(which, state)),
        1 => (0u32..7).prop_map(Event::Scale),
        2 => Just(Event::Force),
        1 => (action, any::<bool>()).prop_map(|(action, tolerates)| Event::Action(action, tolerates)),
        2 => prop_oneof![Just(Event::Pause), Just(Event::Resume), Just(Event::Abort), Just(Event::Rollback)],
        1 => any::<bool>().prop_map(Event::StartFirst),
        2 => (1u32..4, prop_oneof![Just(Active), Just(Pause), Just(Drain)]).prop_map(|(n, a)| Event::Availability(n, a)),
        2 => (1u32..4, prop_oneof![Just(Ready), Just(Down), Just(Unknown)]).prop_map(|(n, s)| Event::State(n, s)),
    ]
}

fn apply_event(world: &mut World, service: ServiceId, event: &Event) {
    match *event {
        Event::Plan => drop(world.plan_once(service)),
        Event::Place => drop(world.place()),
        Event::Agents => drop(world.run_agents()),
        Event::Wait(ms) => world.wait(Duration::from_millis(ms)),
        Event::Fail(which, state) => fail(world, which, state),
        Event::Scale(replicas) => world.update(service, |spec| {
            if spec.mode != Mode::Global {
                spec.mode = Mode::Replicated { replicas };
            }
        }),
        Event::Force => world.update(service, |spec| spec.task.force_update += 1),
        Event::StartFirst(yes) => world.update(service, |spec| spec.update.start_first = yes),
        Event::Availability(node, availability) => world.set_availability(node, availability),
        Event::State(node, state) => world.set_node_state(node, state),
        Event::Remove => world.remove(service),
        Event::Action(action, tolerates) => world.update(service, |spec| {
            spec.update.failure_action = action;
            spec.update.max_failure_ratio = FailureRatio::new(if tolerates { 0.5 } else { 0.0 }).unwrap();
        }),
        Event::Pause => rollout::pause(&world.state, world.service(service), world.now)
            .into_iter()
            .for_each(|change| world.apply(vec![change])),
        Event::Resume => {
            rollout::resume(world.service(service), world.now).into_iter().for_each(|change| world.apply(vec![change]))
        }
        Event::Abort => rollout::abort(&world.state, world.service(service), world.now)
            .into_iter()
            .for_each(|change| world.apply(vec![change])),
        Event::Rollback => {
            rollout::rollback(world.service(service), None).into_iter().for_each(|change| world.apply(vec![change]))
        }
    }
}

fn fail(world: &mut World, which: usize, state: TaskState) {
    let alive: Vec<_> = world.state.tasks().filter(|task| task.holds_resources()).map(|task| task.id).collect();
    if !alive.is_empty() {
        world.report(alive[which % alive.len()], state);
    }
}

fn wanted(world: &World, service: ServiceId) -> Vec<(Slot, Vec<&Task>)> {
    let live = |(slot, mut tasks): (Slot, Vec<&'_ Task>)| {
        tasks.retain(|task| task.desired.is_live());
        (!tasks.is_empty()).then_some(slot)
    };
    let slots: Vec<Slot> = world.state.slots(service).filter_map(live).collect();
    let tasks = |slot| world.state.slot(service, slot).filter(|task| task.desired.is_live()).collect();
    slots.into_iter().map(|slot| (slot, tasks(slot))).collect()
}

/// Checks that a slot has at most one task that is not running yet. If the slot has several tasks,
/// each newer task must replace an older task. This happens in an update with `start-first`, or if
/// a node is lost or drained.
fn invariant_one_task_a_slot(world: &World, service: ServiceId) {
    for (slot, tasks) in wanted(world, service) {
        let on_the_way = tasks.iter().filter(|task| task.status.state < TaskState::Running).count();
        assert!(on_the_way <= 1, "{slot:?} has {on_the_way} tasks that do not run yet");
        let ready = tasks.iter().filter(|task| task.desired == DesiredState::Ready).count();
        assert!(ready <= 1, "{slot:?} has {ready} prepared tasks");
        let unexplained = tasks.iter().filter(|task| task.replaces.is_none()).count();
        assert!(unexplained <= 1, "{slot:?} has tasks that do not replace one another");
    }
}

/// Generates a service mode and a restart policy.
fn modes() -> impl Strategy<Value = (Mode, RestartCondition, Option<u32>)> {
    use RestartCondition::{Any, None as Never, OnFailure};
    let mode = prop_oneof![3 => (0u32..6).prop_map(|replicas| Mode::Replicated { replicas }), 1 => Just(Mode::Global)];
    (mode, prop_oneof![Just(Any), Just(OnFailure), Just(Never)], proptest::option::of(1u32..3))
}

fn start((mode, condition, max_attempts): (Mode, RestartCondition, Option<u32>)) -> (World, ServiceId) {
    let mut spec = spec(mode);
    (spec.task.restart.condition, spec.task.restart.max_attempts) = (condition, max_attempts);
    let mut world = World::new(3);
    world.create_cluster(5);
    let service = world.create(spec);
    (world, service)
}

/// Brings all nodes back and waits until all delays are over.
fn recover(world: &mut World, service: ServiceId) {
    for node in 1..=3 {
        world.set_node_state(node, NodeState::Ready);
        world.set_availability(node, Availability::Active);
    }
    for _ in 0..20 {
        world.settle(service);
        world.wait(Duration::from_secs(30));
    }
}

/// Returns the number of running tasks on each of the three nodes.
fn tasks_per_node(world: &World, service: ServiceId) -> [usize; 3] {
    [1, 2, 3].map(|node| world.running(service).iter().filter(|task| task.node == Some(node_id(node))).count())
}

proptest! {
    #[test]
    fn scale_down_keeps_tasks_balanced_across_nodes(before in prop::array::uniform3(0u32..6), target in 0u32..15) {
        let (mut world, service) = start((Mode::Replicated { replicas: 0 }, RestartCondition::Any, None));
        let mut replicas = 0;
        for (only, count) in (1..).zip(before) {
            for node in 1..=3 {
                world.set_availability(node, if node == only { Availability::Active } else { Availability::Pause });
            }
            replicas += count;
            apply_event(&mut world, service, &Event::Scale(replicas));
            world.settle(service);
        }
        recover(&mut world, service);
        let before = tasks_per_node(&world, service);
        apply_event(&mut world, service, &Event::Scale(target.min(replicas)));
        world.settle(service);
        let after = tasks_per_node(&world, service);
        prop_assert_eq!(after.iter().sum::<usize>(), usize::try_from(target.min(replicas)).unwrap());
        let most = after.into_iter().max().unwrap();
        for (had, has) in before.into_iter().zip(after) {
            prop_assert!(has == had || (has < had && has + 1 >= most), "{before:?} became {after:?}");
        }
    }

    #[test]
    fn update_never_stops_more_tasks_than_its_parallelism(
        (replicas, parallelism) in (1u32..7, 1u32..4),
        events in prop::collection::vec(event(), 1..60),
    ) {
        let (mut world, service) = start((Mode::Replicated { replicas }, RestartCondition::Any, None));
        world.update(service, |spec| spec.update.parallelism = parallelism);
        world.settle(service);
        apply_event(&mut world, service, &Event::Force);
        let is_harmless = |event: &&Event| {
            matches!(event, Event::Plan | Event::Place | Event::Agents | Event::Force | Event::StartFirst(_))
        };
        for event in events.iter().filter(is_harmless) {
            apply_event(&mut world, service, event);
            let runs = |tasks: &[&Task]| tasks.iter().any(|task| task.status.state == TaskState::Running);
            let running = wanted(&world, service).iter().filter(|(_, tasks)| runs(tasks)).count();
            prop_assert!(u32::try_from(running).unwrap() + parallelism >= replicas, "only {running} tasks run");
        }
    }

    #[test]
    fn slot_has_at_most_one_unstarted_task(kind in modes(), events in prop::collection::vec(event(), 1..60)) {
        let (mut world, service) = start(kind);
        for event in &events {
            apply_event(&mut world, service, event);
            invariant_one_task_a_slot(&world, service);
        }
    }

    #[test]
    fn service_never_has_more_slots_than_replicas(kind in modes(), events in prop::collection::vec(event(), 1..60)) {
        let (mut world, service) = start(kind);
        for event in &events {
            apply_event(&mut world, service, event);
            world.plan_all(service);
            let slots = wanted(&world, service);
            if let Mode::Replicated { replicas } = world.service(service).spec.mode {
                prop_assert!(slots.len() <= usize::try_from(replicas).unwrap());
            }
            let numbered = slots.iter().all(|(slot, _)| matches!((slot, kind.0), (Slot::Replica(1..), Mode::Replicated { .. }) | (Slot::Node(_), Mode::Global)));
            prop_assert!(numbered);
        }
    }

    #[test]
    fn planning_converges_to_an_empty_plan(kind in modes(), events in prop::collection::vec(event(), 1..60)) {
        let (mut world, service) = start(kind);
        for event in &events {
            apply_event(&mut world, service, event);
        }
        world.plan_all(service);
        prop_assert!(world.plan_once(service).transactions.is_empty());
    }

    #[test]
    fn nothing_remains_of_a_removed_service(kind in modes(), events in prop::collection::vec(event(), 1..40), after in prop::collection::vec(event(), 0..20)) {
        let (mut world, service) = start(kind);
        for event in &events {
            apply_event(&mut world, service, event);
        }
        apply_event(&mut world, service, &Event::Remove);
        let mut tasks = world.state.task_count();
        for event in &after {
            if world.state.service(service).is_some() && matches!(event, Event::Plan | Event::Place | Event::Agents | Event::Wait(_) | Event::Fail(..) | Event::Availability(..) | Event::State(..)) {
                apply_event(&mut world, service, event);
            }
            prop_assert!(world.state.task_count() <= tasks);
            tasks = world.state.task_count();
        }
        recover(&mut world, service);
        prop_assert_eq!(world.state.task_count(), 0);
        prop_assert!(world.state.service(service).is_none());
    }

    #[test]
    fn no_update_stays_in_progress_forever(kind in modes(), events in prop::collection::vec(event(), 1..60)) {
        let (mut world, service) = start(kind);
        for event in &events {
            apply_event(&mut world, service, event);
        }
        recover(&mut world, service);
        let status = world.service(service).update_status.clone();
        prop_assert!(!status.as_ref().is_some_and(|status| status.replaces && status.state == UpdateState::Updating), "{status:?}");
    }

    #[test]
    fn every_slot_has_the_current_spec_after_recovery(kind in modes(), events in prop::collection::vec(event(), 1..60)) {
        let (mut world, service) = start(kind);
        for event in &events {
            apply_event(&mut world, service, event);
        }
        world.update(service, |spec| {
            spec.task.restart.condition = RestartCondition::Any;
            spec.task.restart.max_attempts = None;
            // Use a value that has never occurred. An increment could repeat one, because a
            // rollback may have lowered `force_update`.
            spec.task.force_update = u64::MAX;
        });
        recover(&mut world, service);
        let asked = match world.service(service).spec.mode {
            Mode::Replicated { replicas } => usize::try_from(replicas).unwrap(),
            _ => 3,
        };
        let current = world.service(service).spec_version;
        let right = |task: &&&Task| task.spec_version == current && task.desired == DesiredState::Running;
        prop_assert_eq!(world.running(service).iter().filter(right).count(), asked);
        prop_assert_eq!(world.running(service).len(), asked);
        prop_assert!(world.service(service).update_status.as_ref().is_some_and(|status| status.state == UpdateState::Completed));
    }
}
