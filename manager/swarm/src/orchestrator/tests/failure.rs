//! Tests of an update's failure actions, and of the deadline for new tasks.

use std::time::Duration;

use skep_proto::model::{
    Constraint, DesiredState, FailureAction, FailureRatio, Mode, RestartCondition, ServiceId, ServiceSpec, Slot, Task,
    TaskState, UpdateConfig, UpdateState, UpdateStatus,
};

use crate::fixture::{World, replicated};
use crate::requests::rollout;
use crate::requests::service_progress::service_progress;
use skep_manager_state::store::LeaderState;

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// Returns a spec with the image `good` and the default monitor time.
pub(super) fn reacting(replicas: u32, failure_action: FailureAction) -> ServiceSpec {
    let mut spec =
        ServiceSpec { update: UpdateConfig { failure_action, ..UpdateConfig::default() }, ..replicated(replicas) };
    spec.task.container.image = "good".to_owned();
    spec
}

pub(super) fn image(name: &'static str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| spec.task.container.image = name.to_owned()
}

impl World {
    pub(super) fn update_status(&self, service: ServiceId) -> UpdateStatus {
        self.service(service).update_status.clone().unwrap()
    }

    fn image_of(&self, task: &Task) -> &str {
        &self.service(task.service).revisions[&task.spec_version].task.container.image
    }

    /// Counts the tasks that have this image, are running, and should keep running.
    pub(super) fn serving_image(&self, service: ServiceId, image: &str) -> usize {
        let serves = |task: &&Task| task.desired == DesiredState::Running && self.image_of(task) == image;
        self.running(service).into_iter().filter(serves).count()
    }

    /// Runs the cluster for some seconds. `fails` gets the image and the slot of each task. If
    /// `fails` returns `true`, the task fails after one second.
    pub(super) fn run_for(&mut self, service: ServiceId, seconds: u32, fails: impl Fn(&str, Slot) -> bool) {
        for _ in 0..seconds {
            self.settle(service);
            self.wait(SECOND);
            let running = self.running(service).into_iter();
            let failing: Vec<_> =
                running.filter(|task| fails(self.image_of(task), task.slot)).map(|task| task.id).collect();
            failing.into_iter().for_each(|task| self.report(task, TaskState::Failed));
        }
        self.settle(service);
    }
}

pub(super) fn is_bad(image: &str, _: Slot) -> bool {
    image.starts_with("bad")
}

#[test]
fn update_finishes_despite_failures_if_the_failure_action_is_continue() {
    for condition in [RestartCondition::Any, RestartCondition::None] {
        let mut spec = reacting(3, FailureAction::Continue);
        spec.task.restart.condition = condition;
        let (mut world, service) = World::up_at_newest_level(2, spec);
        let progress = |world: &World| service_progress(&world.state, &LeaderState::default(), service);
        world.update(service, image("bad"));
        world.run_for(service, 1, is_bad);
        assert_eq!(progress(&world).failure, None, "the update goes on");
        world.run_for(service, 10, is_bad);
        let status = world.update_status(service);
        assert_eq!(status.message, "update completed, but new tasks have failed in 3 of 3 slots", "{condition:?}");
        assert_eq!(world.serving_image(service, "good"), 0);
        assert!(!progress(&world).converged && progress(&world).failure.is_some());
        world.run_for(service, 70, |_, _| false);
        assert_eq!(progress(&world).converged, condition == RestartCondition::Any, "restarted tasks recover");
    }
}

/// Docker Swarm can miss late failures in an update.
#[test]
fn failure_action_is_triggered_when_the_failure_ratio_is_exceeded() {
    for (last_failing, expected) in [(2, UpdateState::Completed), (3, UpdateState::Paused)] {
        let mut spec = reacting(5, FailureAction::Pause);
        spec.update.max_failure_ratio = FailureRatio::new(0.4).unwrap();
        spec.task.restart.delay = Duration::ZERO;
        let (mut world, service) = World::up_at_newest_level(2, spec);
        world.update(service, image("bad"));
        for _ in 0..4 {
            world.run_for(service, 7, |image, slot| image == "bad" && slot <= Slot::Replica(last_failing));
            // Each slot counts only once, even after a leader change.
            world.led_since = world.now;
        }
        assert_eq!(world.update_status(service).state, expected);
        assert_eq!(world.serving_image(service, "good"), if expected == UpdateState::Paused { 5 } else { 0 });
    }
}

#[test]
fn update_status_shows_no_failure_after_the_failed_replica_recovers() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(3, FailureAction::Continue));
    world.update(service, image("bad"));
    world.run_for(service, 1, is_bad);
    world.run_for(service, 20, |_, _| false);
    let status = world.update_status(service);
    assert_eq!((status.state, status.failure), (UpdateState::Completed, None));
}

fn nowhere(spec: &mut ServiceSpec) {
    spec.task.placement.constraints.push(Constraint::new("node.hostname", true, "nowhere"));
}

/// In Docker Swarm, an unschedulable task blocks the update forever.
#[test]
fn update_fails_if_a_task_has_no_node_by_the_deadline() {
    for (action, expected) in
        [(FailureAction::Pause, UpdateState::Paused), (FailureAction::Rollback, UpdateState::Completed)]
    {
        for start_first in [false, true] {
            let mut spec = reacting(2, action);
            (spec.update.deadline, spec.update.start_first) = (30 * SECOND, start_first);
            let (mut world, service) = World::up_at_newest_level(2, spec);
            world.update(service, nowhere);
            let due = world.now + 30 * SECOND;
            world.run_for(service, 29, is_bad);
            assert_eq!(
                (world.update_status(service).state, world.settle(service).wake_at),
                (UpdateState::Updating, Some(due))
            );
            world.run_for(service, 10, is_bad);
            let status = world.update_status(service);
            assert_eq!((status.state, world.serving_image(service, "good")), (expected, 2), "{action:?} {start_first}");
            let failure = status.failure.or(status.rollback.and_then(|rollback| rollback.cause));
            assert_eq!(failure.unwrap().reason, "it found no suitable node within 30.0s");
        }
    }
}

/// In Docker Swarm, a task that hangs while starting blocks the update forever.
#[test]
fn task_fails_if_it_does_not_start_by_the_update_deadline() {
    let (mut world, service) = World::up_at_newest_level(1, reacting(1, FailureAction::Pause));
    world.update(service, image("slow"));
    world.plan_all(service);
    world.place();
    world.run_agents();
    world.wait(world.service(service).spec.update.deadline);
    world.plan_all(service);
    assert_eq!(world.update_status(service).state, UpdateState::Updating, "the time counts from the request to start");
    world.wait(world.service(service).spec.update.deadline);
    world.plan_all(service);
    assert_eq!(world.update_status(service).failure.unwrap().reason, "it did not start within 600.0s");
    world.settle(service);
    assert_eq!(world.serving_image(service, "good"), 1);
}

#[test]
fn update_is_not_rolled_back_if_an_added_replica_cannot_be_scheduled() {
    let mut spec = reacting(2, FailureAction::Rollback);
    (spec.update.deadline, spec.update.delay) = (3 * SECOND, 20 * SECOND);
    spec.task.placement.max_replicas_per_node = Some(1);
    let (mut world, service) = World::up_at_newest_level(2, spec);
    world.update(service, |spec| {
        spec.mode = Mode::Replicated { replicas: 3 };
        image("new")(spec);
    });
    for _ in 0..60 {
        world.plan_all(service);
        world.run_agents();
        for slot in [1, 2] {
            let task = world.head(service, slot);
            let (id, if_version, node) = (task.id, task.meta.version, crate::fixture::node_id(slot));
            world.apply(vec![skep_manager_state::store::Change::Assign(vec![
                skep_manager_state::store::TaskPlacement { task: id, if_version, node },
            ])]);
        }
        world.wait(SECOND);
    }
    let status = world.update_status(service);
    assert_eq!((world.serving_image(service, "new"), status.state, status.rollback), (2, UpdateState::Completed, None));
    assert_eq!(status.failure.unwrap().slot, Slot::Replica(3), "the wait of the user ends");
}

#[test]
fn failed_update_stays_paused_while_the_service_has_no_replicas() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(3, FailureAction::Pause));
    world.update(service, image("bad"));
    world.run_for(service, 30, is_bad);
    for replicas in [0, 3] {
        let paused = world.service(service);
        let spec = ServiceSpec { mode: Mode::Replicated { replicas }, ..paused.spec.clone() };
        world.apply(vec![rollout::scale_in_pause(paused, paused.meta.version, &spec).unwrap()]);
        world.run_for(service, 30, is_bad);
        assert_eq!(world.update_status(service).state, UpdateState::Paused, "{replicas} replicas");
    }
    world.apply(vec![rollout::abort(&world.state, world.service(service), world.now).unwrap()]);
    world.run_for(service, 60, is_bad);
    assert_eq!(world.serving_image(service, "good"), 3);
}

/// Docker Swarm has no command to resume a paused update.
#[test]
fn paused_update_replaces_no_task_until_resumed() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(3, FailureAction::Pause));
    assert!(rollout::pause(&world.state, world.service(service), world.now).is_err(), "nothing is being updated");
    world.update(service, image("new"));
    for updated in [0, 1] {
        assert!(rollout::resume(world.service(service), world.now).is_err());
        world.apply(vec![rollout::pause(&world.state, world.service(service), world.now).unwrap()]);
        world.run_for(service, 30, is_bad);
        assert_eq!((world.serving_image(service, "new"), world.serving_image(service, "good")), (updated, 3 - updated));
        world.apply(vec![rollout::resume(world.service(service), world.now).unwrap()]);
        world.settle(service);
    }
    world.run_for(service, 30, is_bad);
    assert_eq!((world.serving_image(service, "new"), world.update_status(service).state), (3, UpdateState::Completed));
}

#[test]
fn manually_paused_update_stays_paused_after_scaling() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(3, FailureAction::Pause));
    world.update(service, image("new"));
    world.settle(service);
    world.apply(vec![rollout::pause(&world.state, world.service(service), world.now).unwrap()]);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 4 });
    world.update(service, |spec| spec.labels = [("team".to_owned(), "a".to_owned())].into());
    world.update(service, |spec| spec.task.placement.volume_move_after = Some(Duration::ZERO));
    world.run_for(service, 30, is_bad);
    assert_eq!((world.serving_image(service, "new"), world.serving_image(service, "good")), (2, 2));
    assert_eq!(world.update_status(service).state, UpdateState::Paused);
    world.update(service, image("newer"));
    world.run_for(service, 30, is_bad);
    assert_eq!(world.serving_image(service, "newer"), 4);
}

/// Docker Swarm has no command to resume a paused update.
#[test]
fn resumed_update_retries_the_failed_slot() {
    for start_first in [false, true] {
        for condition in [RestartCondition::Any, RestartCondition::None] {
            let mut spec = reacting(2, FailureAction::Pause);
            (spec.update.start_first, spec.task.restart.condition) = (start_first, condition);
            let (mut world, service) = World::up_at_newest_level(2, spec);
            world.update(service, image("bad"));
            world.run_for(service, 10, is_bad);
            world.apply(vec![rollout::resume(world.service(service), world.now).unwrap()]);
            world.run_for(service, 20, |_, _| false);
            let status = world.update_status(service);
            assert_eq!((world.serving_image(service, "bad"), status.failure), (2, None), "{start_first} {condition:?}");
        }
    }
}

/// Docker Swarm uses the failed spec for a scale-up while the update is paused.
#[test]
fn scale_up_during_a_failed_update_uses_the_last_working_spec() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(2, FailureAction::Pause));
    world.update(service, image("bad"));
    world.run_for(service, 3, is_bad);
    let if_version = world.service(service).meta.version;
    world.apply(vec![skep_manager_state::store::Change::ScaleService {
        service,
        if_version,
        replicas: 3,
        reason: String::new(),
    }]);
    world.settle(service);
    assert_eq!((world.serving_image(service, "good"), world.update_status(service).state), (3, UpdateState::Paused));
}
