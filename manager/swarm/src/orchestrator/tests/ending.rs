//! Tests that each rollout ends, and that a new service first uses its restart policy.

use std::time::Duration;

use skep_proto::model::{
    Availability, FailureAction, RestartCondition, ServiceId, ServiceSpec, Slot, Task, TaskState, UpdateState,
};

use super::failure::{SECOND, image, reacting};
use crate::fixture::World;
use crate::requests::service_progress::service_progress;
use skep_manager_state::store::LeaderState;

impl World {
    /// Runs the cluster until the rollout has converged or failed, and returns the seconds until
    /// then. `life` returns after how many seconds a task ends, if it does.
    fn run_rollout(&mut self, service: ServiceId, end: TaskState, life: impl Fn(&Self, &Task) -> Option<u64>) -> u32 {
        for second in 0..2000 {
            self.settle(service);
            let progress = service_progress(&self.state, &LeaderState::default(), service);
            if progress.converged || progress.failure.is_some() {
                return second;
            }
            self.wait(SECOND);
            let is_due = |task: &&Task| {
                let age = self.now.since(task.status.running_since.unwrap());
                life(self, task).is_some_and(|life| age.as_secs() >= life)
            };
            let due: Vec<_> = self.running(service).into_iter().filter(is_due).map(|task| task.id).collect();
            due.into_iter().for_each(|task| self.report(task, end));
        }
        panic!("the rollout does not end");
    }
}

fn created(spec: ServiceSpec) -> (World, ServiceId) {
    let mut world = World::new(2);
    world.create_cluster(5);
    let service = world.create(spec);
    (world, service)
}

/// Returns a function for [`World::run_rollout`] that ends the tasks of the second spec.
fn second_spec_lives(seconds: u64) -> impl Fn(&World, &Task) -> Option<u64> {
    move |_, task| (task.spec_version == 2).then_some(seconds)
}

#[test]
fn new_service_converges_if_its_program_works_after_a_minute() {
    let (mut world, service) = created(reacting(2, FailureAction::Pause));
    let ready_at = world.now + 60 * SECOND;
    world.run_rollout(service, TaskState::Failed, |world, _| (world.now < ready_at).then_some(1));
    assert_eq!(world.update_status(service).failure, None);
}

#[test]
fn new_service_fails_when_its_retries_are_over() {
    type Edit = fn(&mut ServiceSpec);
    let table: [(Edit, TaskState, u32); 6] = [
        (|_| {}, TaskState::Failed, 80),
        (|_| {}, TaskState::Complete, 19),
        (|spec| spec.task.restart.condition = RestartCondition::None, TaskState::Failed, 1),
        (|spec| spec.task.restart.max_attempts = Some(1), TaskState::Failed, 7),
        (|spec| spec.task.restart.delay = 3600 * SECOND, TaskState::Failed, 1),
        (|spec| spec.update.deadline = 10 * SECOND, TaskState::Failed, 7),
    ];
    for (edit, end, seconds) in table {
        let mut spec = reacting(1, FailureAction::Pause);
        edit(&mut spec);
        let (mut world, service) = created(spec);
        assert_eq!(world.run_rollout(service, end, |_, _| Some(1)), seconds);
        let reason = world.update_status(service).failure.unwrap().reason;
        assert_eq!(reason.contains("restart: \"no\""), end == TaskState::Complete, "{reason}");
    }
}

#[test]
fn progress_says_that_a_new_task_is_retried() {
    let (mut world, service) = created(reacting(1, FailureAction::Pause));
    world.run_for(service, 1, |_, _| true);
    let progress = service_progress(&world.state, &LeaderState::default(), service);
    assert!(
        progress.slots[0].error.ends_with("next try after 5s (new tasks are retried for up to 90s)"),
        "{progress:?}"
    );
}

#[test]
fn repaired_service_gets_its_retries_again() {
    let (mut world, service) = created(reacting(1, FailureAction::Pause));
    world.run_rollout(service, TaskState::Failed, |_, _| Some(1));
    world.update(service, image("repaired"));
    let ready_at = world.now + 20 * SECOND;
    world.run_rollout(service, TaskState::Failed, |world, _| (world.now < ready_at).then_some(1));
    let status = world.update_status(service);
    assert_eq!((status.state, status.failure), (UpdateState::Completed, None));
}

#[test]
fn crash_during_the_update_delay_triggers_the_failure_action() {
    for (action, old_tasks) in [(FailureAction::Rollback, 2), (FailureAction::Pause, 2), (FailureAction::Continue, 0)] {
        let mut spec = reacting(2, action);
        spec.update.delay = 15 * SECOND;
        let (mut world, service) = World::up_at_newest_level(2, spec);
        world.update(service, image("bad"));
        assert!(world.run_rollout(service, TaskState::Failed, second_spec_lives(8)) <= 15, "{action:?}");
        assert_eq!(world.serving_image(service, "good"), old_tasks, "{action:?}");
    }
}

#[test]
fn update_ends_if_its_tasks_keep_ending_after_the_monitor_time() {
    for (end, limit) in [(TaskState::Failed, 60), (TaskState::Complete, 700)] {
        let mut spec = reacting(10, FailureAction::Pause);
        spec.update.monitor = 6 * SECOND;
        let (mut world, service) = World::up_at_newest_level(2, spec);
        world.update(service, image("bad"));
        assert!(world.run_rollout(service, end, second_spec_lives(8)) < limit, "{end:?}");
        assert_eq!(world.update_status(service).state, UpdateState::Paused, "{end:?}");
    }
}

#[test]
fn single_late_crash_does_not_fail_an_update() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(5, FailureAction::Pause));
    world.update(service, image("new"));
    let is_first = |task: &Task| (task.spec_version, task.slot, task.start_after) == (2, Slot::Replica(1), None);
    world.run_rollout(service, TaskState::Failed, |_, task| is_first(task).then_some(8));
    assert_eq!(world.serving_image(service, "new"), 5);
}

#[test]
fn deadline_applies_on_a_paused_node() {
    let (mut world, service) = created(reacting(1, FailureAction::Pause));
    world.plan_all(service);
    world.place();
    world.set_availability(1, Availability::Pause);
    world.wait(600 * SECOND);
    world.plan_all(service);
    assert_eq!(world.update_status(service).failure.unwrap().reason, "it did not start within 600.0s");
}

#[test]
fn deadline_applies_during_a_long_restart_delay() {
    let mut spec = reacting(2, FailureAction::Pause);
    spec.task.restart.delay = Duration::from_secs(24 * 3600);
    let (mut world, service) = World::up_at_newest_level(2, spec);
    world.update(service, image("bad"));
    assert!(world.run_rollout(service, TaskState::Failed, second_spec_lives(6)) < 700);
    assert_eq!(world.update_status(service).state, UpdateState::Paused);
}

#[test]
fn visitors_wait_for_no_long_grace_period_except_that_of_a_database() {
    use skep_proto::model::{Mount, stack::NAMESPACE_LABEL};
    for (replicas, is_routed, start_first, target, is_long) in [
        (1, true, false, "/uploads", false),
        (1, true, false, "/var/lib/postgresql/data", true),
        (1, false, false, "/uploads", true),
        (1, true, true, "/uploads", true),
        (2, true, false, "/uploads", true),
    ] {
        let mut spec = crate::fixture::replicated(replicas);
        spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
        spec.routes.extend(is_routed.then(|| skep_proto::pb::HttpRoute {
            host: "a.test".into(),
            port: 80,
            ..Default::default()
        }));
        spec.task.container.mounts = vec![Mount { source: "data".into(), target: target.into(), ..Mount::default() }];
        spec.update.start_first = start_first;
        let mut world = World::new(1);
        let id = world.create(spec);
        let service = world.service(id);
        assert_eq!(
            service.grants_long_grace(&service.spec.task),
            is_long,
            "{replicas} {is_routed} {start_first} {target}"
        );
    }
}
