//! Tests of rolling updates.

use std::time::Duration;

use skep_proto::model::{
    Availability, Constraint, DesiredState, MinAvailable, Mode, RestartCondition, ServiceId, ServiceSpec, TaskState,
    UpdateConfig, UpdateState,
};

use crate::fixture::{World, replicated, update_without_monitoring};

fn rolling(replicas: u32, update: UpdateConfig) -> ServiceSpec {
    ServiceSpec { update, ..replicated(replicas) }
}

/// A change that a user makes to the spec.
type Edit = Box<dyn FnOnce(&mut ServiceSpec)>;

fn force(spec: &mut ServiceSpec) {
    spec.task.force_update += 1;
}

/// Counts the tasks that have the newest spec and should run.
fn updated_slots(world: &World, service: ServiceId) -> usize {
    let current = world.service(service).spec_version;
    let live = world.state.tasks().filter(|task| task.service == service && task.desired.is_live());
    live.filter(|task| task.spec_version == current).count()
}

#[test]
fn update_replaces_only_the_tasks_that_the_change_affects() {
    let label = |spec: &mut ServiceSpec| drop(spec.labels.insert("a".to_owned(), "b".to_owned()));
    let hostname = |value: &str| {
        let constraint = Constraint::new("node.hostname", false, value);
        move |spec: &mut ServiceSpec| spec.task.placement.constraints.push(constraint)
    };
    let table: [(&str, Edit, usize); 6] = [
        ("force", Box::new(force), 2),
        ("image", Box::new(|spec| spec.task.container.image = "other".to_owned()), 2),
        ("limits", Box::new(|spec| spec.task.limits.pids = 7), 2),
        ("service label", Box::new(label), 0),
        ("constraint that holds", Box::new(hostname("elsewhere")), 0),
        ("constraint that fails on one node", Box::new(hostname("n1")), 1),
    ];
    for (what, edit, expected) in table {
        let (mut world, service) = World::up(3, replicated(2));
        world.update(service, edit);
        world.settle(service);
        let replaced = world.running(service).iter().filter(|task| task.spec_version == 2).count();
        assert_eq!((replaced, world.running(service).len()), (expected, 2), "{what}");
        let status = world.service(service).update_status.as_ref();
        let status = status.map(|status| (status.state, status.replaces));
        assert_eq!(status, Some((UpdateState::Completed, expected > 0)), "{what}");
    }
}

#[test]
fn stop_first_update_waits_until_the_old_task_has_stopped() {
    let (mut world, service) = World::up(1, replicated(1));
    world.update(service, force);
    world.plan_all(service);
    world.place();
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(DesiredState::Shutdown, TaskState::Running), (DesiredState::Ready, TaskState::Assigned)]);
    world.settle(service);
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(DesiredState::Shutdown, TaskState::Shutdown), (DesiredState::Running, TaskState::Running)]);
}

#[test]
fn start_first_update_stops_the_old_task_once_the_new_task_is_running() {
    let (mut world, service) =
        World::up(1, rolling(1, UpdateConfig { start_first: true, ..update_without_monitoring() }));
    world.update(service, force);
    world.plan_all(service);
    world.place();
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(DesiredState::Running, TaskState::Running), (DesiredState::Running, TaskState::Assigned)]);
    world.settle(service);
    let states = world.slot_states(service, 1);
    assert_eq!(states, [(DesiredState::Shutdown, TaskState::Shutdown), (DesiredState::Running, TaskState::Running)]);
}

#[test]
fn parallelism_limits_how_many_tasks_are_replaced_at_once() {
    for (parallelism, expected) in [(1, 1), (2, 2), (0, 5)] {
        let (mut world, service) =
            World::up(1, rolling(5, UpdateConfig { parallelism, ..update_without_monitoring() }));
        world.update(service, force);
        world.plan_all(service);
        assert_eq!(updated_slots(&world, service), expected, "parallelism {parallelism}");
        world.settle(service);
        assert_eq!(updated_slots(&world, service), 5);
    }
}

#[test]
fn update_waits_for_the_configured_delay_between_tasks() {
    let delay = Duration::from_secs(30);
    let (mut world, service) = World::up(1, rolling(2, UpdateConfig { delay, ..update_without_monitoring() }));
    world.update(service, force);
    let plan = world.settle(service);
    assert_eq!((updated_slots(&world, service), plan.wake_at), (1, Some(world.now + delay)));
    world.wait(delay);
    world.settle(service);
    assert_eq!(updated_slots(&world, service), 2);
    assert_eq!(world.service(service).update_status.as_ref().unwrap().state, UpdateState::Completed);
}

#[test]
fn timestamp_just_ahead_of_the_clock_still_counts_for_delay_monitor_and_deadline() {
    let (long, tick) = (Duration::from_secs(30), Duration::from_millis(1));
    let plain = update_without_monitoring();
    for config in [UpdateConfig { delay: long, ..plain }, UpdateConfig { monitor: long, ..plain }] {
        let (mut world, service) = World::up(1, rolling(2, config));
        world.wait(Duration::from_secs(3600));
        world.settle(service);
        world.wait(Duration::from_secs(3600));
        world.update(service, force);
        for round in 0..20 {
            // Each round plans with a clock that is a little behind the newest timestamps.
            world.now = world.now - tick;
            world.plan_all(service);
            world.wait(2 * tick);
            if round % 2 == 0 {
                world.place();
            } else {
                world.run_agents();
            }
        }
        assert_eq!(updated_slots(&world, service), 1);
        assert_eq!(world.service(service).update_status.as_ref().unwrap().state, UpdateState::Updating);
    }
}

#[test]
fn backward_clock_jump_does_not_delay_an_update() {
    let delay = Duration::from_secs(30);
    let (mut world, service) = World::up(1, rolling(2, UpdateConfig { delay, ..update_without_monitoring() }));
    world.wait(Duration::from_secs(24 * 3600));
    world.update(service, force);
    world.settle(service);
    assert_eq!(updated_slots(&world, service), 1);
    world.now = world.now - Duration::from_secs(12 * 3600);
    world.settle(service);
    assert_eq!(updated_slots(&world, service), 2);
}

#[test]
fn update_pauses_when_a_new_task_fails() {
    for condition in [RestartCondition::Any, RestartCondition::None] {
        for start_first in [false, true] {
            let mut spec = rolling(3, UpdateConfig { start_first, ..update_without_monitoring() });
            spec.task.restart.condition = condition;
            let (mut world, service) = World::up(2, spec);
            world.update(service, force);
            world.plan_all(service);
            world.place();
            let new = world.state.tasks().find(|task| task.spec_version == 2).unwrap().id;
            world.report(new, TaskState::Failed);
            world.plan_all(service);
            let old = world.running(service).iter().filter(|task| task.desired == DesiredState::Running).count();
            assert_eq!(old, if start_first { 3 } else { 2 }, "{condition:?}");
            assert_eq!(world.service(service).update_status.as_ref().unwrap().state, UpdateState::Paused);
        }
    }
}

#[test]
fn scaling_up_does_not_wait_for_an_update_in_progress() {
    let (mut world, service) = World::up(1, replicated(2));
    world.update(service, |spec| {
        force(spec);
        spec.mode = Mode::Replicated { replicas: 5 };
    });
    world.plan_all(service);
    assert_eq!(world.live_slots(service), [1, 2, 3, 4, 5]);
    assert_eq!(updated_slots(&world, service), 4, "three new slots and one replaced");
    world.settle(service);
    assert_eq!(updated_slots(&world, service), 5);
}

#[test]
fn new_update_can_begin_during_another_update() {
    let (mut world, service) = World::up(1, replicated(3));
    world.update(service, force);
    world.plan_all(service);
    world.place();
    world.update(service, force);
    world.settle(service);
    assert!(world.running(service).iter().all(|task| task.spec_version == 3));
    assert_eq!(world.running(service).len(), 3);
}

#[test]
fn updating_a_service_restarts_a_completed_task() {
    let mut spec = replicated(1);
    spec.task.restart.condition = RestartCondition::OnFailure;
    let (mut world, service) = World::up(1, spec);
    let task = world.head(service, 1).id;
    world.report(task, TaskState::Complete);
    world.settle(service);
    assert!(world.running(service).is_empty());
    world.update(service, force);
    world.settle(service);
    assert_eq!(world.running(service).len(), 1);
}

#[test]
fn newest_task_is_found_after_a_backward_clock_jump() {
    let (mut world, service) = World::up(1, replicated(1));
    world.now = world.now - Duration::from_secs(60);
    for version in 2..5 {
        world.update(service, force);
        world.settle(service);
        assert_eq!(world.head(service, 1).spec_version, version);
        assert_eq!(world.running(service).len(), 1);
    }
}

/// Docker Swarm waits at most one minute for the old task to stop, so two tasks can overlap.
#[test]
fn update_waits_for_the_long_stop_grace_period_of_the_old_task() {
    let mut spec = replicated(1);
    spec.task.container.stop_grace = Duration::from_secs(300);
    let (mut world, service) = World::up(1, spec);
    world.update(service, force);
    world.plan_all(service);
    world.wait(Duration::from_secs(300));
    world.plan_all(service);
    assert_eq!(world.head(service, 1).desired, DesiredState::Ready);
}

#[test]
fn start_first_update_completes_if_the_new_task_exits_successfully() {
    let mut spec = rolling(1, UpdateConfig { start_first: true, ..UpdateConfig::default() });
    spec.task.restart.condition = RestartCondition::OnFailure;
    let (mut world, service) = World::up(1, spec);
    world.update(service, force);
    world.settle(service);
    let new = world.head(service, 1).id;
    world.report(new, TaskState::Complete);
    world.settle(service);
    assert!(world.running(service).is_empty());
    assert_eq!(world.update_status(service).state, UpdateState::Completed);
}

#[test]
fn drain_of_an_updated_slot_does_not_skip_the_update_delay() {
    let mut spec = rolling(2, UpdateConfig { delay: Duration::from_secs(30), ..update_without_monitoring() });
    spec.min_available = MinAvailable::Tasks(2);
    let (mut world, service) = World::up(3, spec);
    world.update(service, force);
    world.settle(service);
    let (updated, waiting) = (world.head(service, 1).node.unwrap(), world.head(service, 2).id);
    world.set_availability(u32::try_from(updated.bits()).unwrap(), Availability::Drain);
    for _ in 0..3 {
        world.plan_all(service);
    }
    assert_eq!(world.head(service, 2).id, waiting);
}

#[test]
fn update_stops_no_task_that_the_minimum_needs() {
    for (minimum, stopped) in [(0, 3), (1, 2), (2, 1), (3, 1)] {
        let update = UpdateConfig { parallelism: 0, ..update_without_monitoring() };
        let spec = ServiceSpec { min_available: MinAvailable::Tasks(minimum), ..rolling(3, update) };
        let (mut world, service) = World::up(3, spec);
        world.update(service, force);
        world.plan_all(service);
        assert_eq!(updated_slots(&world, service), stopped, "with a minimum of {minimum}");
        world.settle(service);
        assert_eq!(updated_slots(&world, service), 3, "with a minimum of {minimum}");
    }
}
