//! Tests of the restart delay that grows with each failure.

use std::time::Duration;

use skep_proto::model::{NodeState, ServiceId, TaskState};

use crate::fixture::{World, replicated};
use crate::requests::rollout::next_step;

/// Lets the task of slot 1 run for some seconds, ends it, and waits until its successor runs.
/// Returns the restart delay in seconds, or `None` if there is no successor.
fn delay_after(world: &mut World, service: ServiceId, seconds: u64, end: TaskState) -> Option<u64> {
    world.wait(Duration::from_secs(seconds));
    let task = world.head(service, 1).id;
    world.report(task, end);
    world.settle(service);
    world.live_slots(service).first()?;
    let delay = world.head(service, 1).start_after.unwrap().since(world.now);
    world.wait(delay - Duration::from_millis(1));
    world.settle(service);
    assert!(world.running(service).is_empty(), "the successor waits");
    world.wait(Duration::from_millis(1));
    world.settle(service);
    Some(delay.as_secs())
}

fn crash(world: &mut World, service: ServiceId) -> Option<u64> {
    delay_after(world, service, 1, TaskState::Failed)
}

/// Docker Swarm's restart delay is constant, with no exponential backoff.
#[test]
fn restart_delay_doubles_until_a_task_is_stable() {
    let (mut world, service) = World::up_at_newest_level(1, replicated(1));
    assert_eq!([(); 6].map(|()| crash(&mut world, service).unwrap()), [5, 10, 20, 40, 60, 60]);
    assert_eq!(delay_after(&mut world, service, 60, TaskState::Failed), Some(5));
    assert_eq!(crash(&mut world, service), Some(10));
    assert_eq!(delay_after(&mut world, service, 1, TaskState::Complete), Some(5), "exit code 0 is no failure");
    assert_eq!([(); 2].map(|()| crash(&mut world, service).unwrap()), [5, 10]);
    world.update(service, |spec| drop(spec.labels.insert("a".to_owned(), "b".to_owned())));
    assert_eq!(crash(&mut world, service), Some(5), "a new spec resets the delay");
}

/// Docker Swarm counts a node failure as a restart.
#[test]
fn restart_delay_stays_the_same_when_a_node_is_lost() {
    let (mut world, service) = World::up_at_newest_level(2, replicated(1));
    crash(&mut world, service);
    let lost = u32::try_from(world.head(service, 1).node.unwrap().bits()).unwrap();
    world.set_node_state(lost, NodeState::Down);
    world.settle(service);
    world.set_node_state(lost, NodeState::Ready);
    world.settle(service);
    assert_eq!(crash(&mut world, service), Some(10));
}

/// In Docker Swarm, the restart limit is never reached if the delay is longer than the restart
/// window.
#[test]
fn crashing_task_reaches_the_restart_limit_despite_the_backoff() {
    let mut spec = replicated(1);
    (spec.task.restart.max_attempts, spec.task.restart.window) = (Some(7), Some(Duration::from_secs(50)));
    let (mut world, service) = World::up_at_newest_level(1, spec);
    assert_eq!((0..10).map_while(|_| crash(&mut world, service)).count(), 7);
    let steps: Vec<_> = world.state.tasks().filter_map(|task| next_step(&world.state, task, world.now)).collect();
    assert_eq!(steps, ["restart limit of 7 reached: update the service to try again"]);
}

#[test]
fn status_shows_the_time_until_a_task_restarts() {
    let (mut world, service) = World::up_at_newest_level(1, replicated(1));
    crash(&mut world, service);
    let task = world.head(service, 1).id;
    world.report(task, TaskState::Failed);
    world.settle(service);
    assert_eq!(next_step(&world.state, world.head(service, 1), world.now).unwrap(), "starts in 10s; failed 2 times");
}
