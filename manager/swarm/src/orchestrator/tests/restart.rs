//! Tests of the restart policy.

use std::time::Duration;

use skep_proto::model::rollout::BACKOFF_RESET_AFTER;
use skep_proto::model::{DesiredState, RestartCondition, RestartPolicy, ServiceSpec, TaskState};

use crate::fixture::{World, replicated};

const DELAY: Duration = Duration::from_secs(5);

fn restarting(condition: RestartCondition, max_attempts: Option<u32>, window: Option<Duration>) -> ServiceSpec {
    let mut spec = replicated(1);
    spec.task.restart = RestartPolicy { condition, delay: DELAY, max_attempts, window, ..RestartPolicy::default() };
    spec
}

/// Ends the task of the slot and waits for the restart delay. Returns whether a new task is running
/// afterwards.
fn runs_again(world: &mut World, service: skep_proto::model::ServiceId, state: TaskState) -> bool {
    let task = world.head(service, 1).id;
    world.report(task, state);
    world.settle(service);
    world.wait(DELAY);
    world.settle(service);
    !world.running(service).is_empty()
}

#[test]
fn restart_condition_decides_whether_a_task_restarts() {
    use RestartCondition::{Any, None as Never, OnFailure};
    use TaskState::{Complete, Failed, Rejected};
    let table = [
        (Never, Complete, false),
        (Never, Failed, false),
        (Never, Rejected, false),
        (OnFailure, Complete, false),
        (OnFailure, Failed, true),
        (OnFailure, Rejected, true),
        (Any, Complete, true),
        (Any, Failed, true),
    ];
    for (condition, state, expected) in table {
        let (mut world, service) = World::up(1, restarting(condition, None, None));
        assert_eq!(runs_again(&mut world, service, state), expected, "{condition:?} {state:?}");
    }
}

#[test]
fn replacement_for_a_failed_task_starts_after_the_restart_delay() {
    let (mut world, service) = World::up(1, restarting(RestartCondition::Any, None, None));
    let task = world.head(service, 1).id;
    world.report(task, TaskState::Failed);
    let plan = world.settle(service);
    let next = world.head(service, 1);
    assert_eq!((next.desired, next.status.state), (DesiredState::Ready, TaskState::Assigned));
    assert_eq!((next.replaces, plan.wake_at), (Some(task), Some(world.now + DELAY)));
    assert_eq!(world.slot_states(service, 1)[0], (DesiredState::Shutdown, TaskState::Failed));
    world.wait(DELAY);
    world.settle(service);
    assert_eq!(world.running(service).len(), 1);
}

#[test]
fn restart_delay_also_applies_if_a_task_fails_before_it_starts() {
    let (mut world, service) = World::up(1, restarting(RestartCondition::Any, None, None));
    let task = world.head(service, 1).id;
    world.report(task, TaskState::Failed);
    world.settle(service);
    let due = world.now + DELAY;
    world.wait(Duration::from_secs(3));
    let rejected = world.head(service, 1).id;
    world.report(rejected, TaskState::Rejected);
    assert_eq!(world.settle(service).wake_at, Some(due), "no successor is created before the delay is over");
    assert_eq!(world.head(service, 1).id, rejected);
    world.wait(DELAY);
    let plan = world.settle(service);
    assert_ne!(world.head(service, 1).id, rejected);
    assert_eq!(plan.wake_at, Some(world.now + 2 * DELAY), "the second failure in a row doubles the delay");
    assert!(world.running(service).is_empty());
}

#[test]
fn backward_clock_jump_does_not_delay_a_restart() {
    let (mut world, service) = World::up(1, restarting(RestartCondition::Any, None, None));
    world.wait(Duration::from_secs(24 * 3600));
    let task = world.head(service, 1).id;
    world.report(task, TaskState::Failed);
    world.settle(service);
    assert!(world.running(service).is_empty());
    world.now = world.now - Duration::from_secs(12 * 3600);
    world.settle(service);
    assert_eq!(world.running(service).len(), 1);
}

#[test]
fn any_spec_change_resets_the_restart_counter() {
    let (mut world, service) = World::up(1, restarting(RestartCondition::Any, Some(2), None));
    let fail = |_| {
        world.wait(BACKOFF_RESET_AFTER);
        runs_again(&mut world, service, TaskState::Failed)
    };
    assert_eq!([(); 3].map(fail), [true, true, false]);
    assert!(world.plan_all(service).wake_at.is_none());
    world.update(service, |spec| {
        spec.labels.insert("note".to_owned(), "try again".to_owned());
    });
    world.settle(service);
    assert_eq!(world.running(service).len(), 1);
}

#[test]
fn restart_limit_ignores_restarts_outside_the_time_window() {
    let (mut world, service) = World::up(1, restarting(RestartCondition::Any, Some(1), Some(Duration::from_secs(2))));
    assert!(runs_again(&mut world, service, TaskState::Failed));
    world.wait(Duration::from_secs(60));
    assert!(runs_again(&mut world, service, TaskState::Failed), "the first restart is long ago");
    assert!(!runs_again(&mut world, service, TaskState::Failed), "the second restart is recent");
}

#[test]
fn completed_task_is_not_restarted_even_without_task_history() {
    for limit in [0, 1, 5, -1] {
        let mut world = World::new(1);
        world.create_cluster(limit);
        let service = world.create(restarting(RestartCondition::OnFailure, None, None));
        world.settle(service);
        assert!(!runs_again(&mut world, service, TaskState::Complete));
        assert_eq!(world.state.task_count(), 1, "limit {limit}");
    }
}

#[test]
fn running_task_is_counted_towards_the_history_limit() {
    for (limit, expected) in [(0, 1), (1, 1), (3, 3), (-1, 8)] {
        let mut world = World::new(1);
        world.create_cluster(limit);
        let mut spec = restarting(RestartCondition::Any, None, None);
        spec.task.restart.max_delay = DELAY;
        let service = world.create(spec);
        world.settle(service);
        for _ in 0..7 {
            assert!(runs_again(&mut world, service, TaskState::Failed));
        }
        assert_eq!(world.state.task_count(), expected, "limit {limit}");
    }
}

#[test]
fn task_history_stays_within_its_limit_during_a_crash_loop() {
    let mut spec = restarting(RestartCondition::Any, None, None);
    spec.task.restart.delay = Duration::from_millis(1);
    let (mut world, service) = World::up(1, spec);
    for round in 0..5_000 {
        let task = world.head(service, 1).id;
        world.report(task, TaskState::Failed);
        world.settle(service);
        world.wait(Duration::from_secs(60));
        world.settle(service);
        assert!(world.state.task_count() <= 5, "round {round}: {} tasks", world.state.task_count());
    }
    let head = world.head(service, 1);
    assert!(head.restarts.is_empty(), "without a limit, no restarts are counted: {}", head.restarts.len());
    assert_eq!(world.running(service).len(), 1);
}

/// Docker Swarm exceeds the history limit to count restarts.
#[test]
fn restart_limit_works_without_task_history() {
    let mut world = World::new(1);
    world.create_cluster(1);
    let mut spec = restarting(RestartCondition::Any, Some(4), None);
    spec.task.restart.max_delay = DELAY;
    let service = world.create(spec);
    world.settle(service);
    assert_eq!([(); 5].map(|()| runs_again(&mut world, service, TaskState::Failed)), [true, true, true, true, false]);
    assert_eq!(world.state.task_count(), 1);
}
