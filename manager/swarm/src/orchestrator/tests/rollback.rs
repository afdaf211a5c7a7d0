//! Tests of rollbacks and of the history of specs.

use skep_proto::model::{
    FailureAction, Mode, PublishMode, ServiceId, ServiceName, ServiceSpec, SpecOutcome, TaskState, UpdateState,
};

use super::failure::{image, is_bad, reacting};
use crate::fixture::{World, port, replicated};
use crate::requests::rollout;

fn roll_back(world: &mut World, service: ServiceId, to: Option<u64>) {
    world.apply(vec![rollout::rollback(world.service(service), to).unwrap()]);
}

fn versions(world: &World, service: ServiceId) -> Vec<u64> {
    rollout::history(world.service(service)).iter().map(|record| record.spec_version).collect()
}

#[test]
fn previous_spec_is_restored_after_a_failed_update() {
    for mode in [Mode::Replicated { replicas: 3 }, Mode::Global] {
        for start_first in [false, true] {
            let mut spec = ServiceSpec { mode, ..reacting(3, FailureAction::Rollback) };
            spec.update.start_first = start_first;
            let (mut world, service) = World::up_at_newest_level(3, spec.clone());
            world.update(service, image("bad"));
            world.run_for(service, 1, is_bad);
            assert_eq!(world.serving_image(service, "good"), 3, "the restart delay does not apply");
            world.run_for(service, 6, is_bad);
            let (now, status) = (world.service(service), world.update_status(service));
            assert_eq!((&now.spec, now.spec_version, &now.previous_spec), (&spec, 3, &None));
            assert_eq!((status.state, status.message.as_str()), (UpdateState::Completed, "rollback completed"));
            let rollback = status.rollback.unwrap();
            assert_eq!((rollback.from, rollback.to), (2, 1));
            let failed = world.state.task(rollback.cause.unwrap().task).unwrap();
            assert_eq!(failed.status.state, TaskState::Failed, "users can read the logs of the failed task");
            assert_eq!(
                world.running(service).iter().filter(|task| task.spec_version == 3).count(),
                usize::from(!start_first)
            );
            assert!(rollout::rollback(now, None).is_err(), "a second rollback would return to the failed spec");
        }
    }
}

#[test]
fn rollback_uses_its_own_parallelism() {
    let mut spec = reacting(4, FailureAction::Pause);
    (spec.rollback.parallelism, spec.rollback.monitor) = (3, std::time::Duration::from_secs(4));
    let (mut world, service) = World::up_at_newest_level(2, spec);
    world.update(service, image("new"));
    world.run_for(service, 30, is_bad);
    for expected in ["good", "new"] {
        roll_back(&mut world, service, None);
        world.settle(service);
        assert_eq!(world.serving_image(service, expected), 3);
        world.run_for(service, 10, is_bad);
        assert_eq!(
            (world.serving_image(service, expected), world.update_status(service).state),
            (4, UpdateState::Completed)
        );
    }
}

/// Docker Swarm can report a paused rollback as completed.
#[test]
fn rollback_pauses_if_its_tasks_fail() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(3, FailureAction::Rollback));
    world.update(service, image("new"));
    world.run_for(service, 30, is_bad);
    roll_back(&mut world, service, None);
    world.run_for(service, 30, |image, _| image == "good");
    let status = world.update_status(service);
    assert!(status.state == UpdateState::Paused && status.message.starts_with("rollback paused"), "{status:?}");
    assert_eq!(world.serving_image(service, "new"), 3);
}

/// Docker Swarm can roll back only to the previous spec.
#[test]
fn automatic_rollback_skips_failed_specs() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(2, FailureAction::Pause));
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 3 });
    world.update(service, image("bad"));
    world.run_for(service, 5, is_bad);
    world.update(service, |spec| {
        spec.update.failure_action = FailureAction::Rollback;
        image("bad again")(spec);
    });
    world.run_for(service, 30, is_bad);
    assert_eq!((world.update_status(service).rollback.unwrap().to, world.serving_image(service, "good")), (2, 3));
    let outcomes: Vec<_> = world.service(service).history.past.iter().map(|record| record.outcome).collect();
    assert_eq!(outcomes, [SpecOutcome::Completed, SpecOutcome::Unfinished, SpecOutcome::Failed, SpecOutcome::Failed]);
}

#[test]
fn update_is_paused_if_rollback_is_impossible() {
    let spec =
        ServiceSpec { ports: vec![port(80, 8080, PublishMode::Ingress)], ..reacting(2, FailureAction::Rollback) };
    let (mut world, service) = World::up_at_newest_level(2, spec.clone());
    world.update(service, |spec| {
        spec.ports.clear();
        image("bad")(spec);
    });
    world.create(ServiceSpec { name: ServiceName::new("other").unwrap(), ..spec });
    world.run_for(service, 3, is_bad);
    let status = world.update_status(service);
    assert!(
        status.state == UpdateState::Paused && status.message.contains("version 1 cannot be restored"),
        "{status:?}"
    );
}

/// Docker Swarm has no command to abort a paused update.
#[test]
fn aborting_an_update_restores_the_last_working_spec() {
    let (mut world, service) = World::up_at_newest_level(2, reacting(3, FailureAction::Pause));
    for name in ["new", "newer"] {
        world.update(service, image(name));
        world.run_for(service, 2, is_bad);
    }
    world.apply(vec![rollout::abort(&world.state, world.service(service), world.now).unwrap()]);
    assert!(rollout::abort(&world.state, world.service(service), world.now).is_err());
    world.run_for(service, 20, is_bad);
    assert_eq!(world.serving_image(service, "good"), 3);
}

/// Docker Swarm keeps only the previous spec, and scaling overwrites it.
#[test]
fn scaling_does_not_push_older_specs_out_of_the_history() {
    let (mut world, service) = World::up_at_newest_level(1, reacting(1, FailureAction::Pause));
    world.update(service, image("second"));
    world.update(service, image("third"));
    for replicas in 2..20 {
        world.update(service, |spec| spec.mode = Mode::Replicated { replicas });
    }
    assert_eq!(versions(&world, service), [1, 2, 13, 14, 15, 16, 17, 18, 19, 20, 21]);
    for number in 0..20 {
        world.update(service, |spec| spec.task.container.env = vec![format!("A={number}")]);
    }
    assert_eq!(versions(&world, service), [1, 32, 33, 34, 35, 36, 37, 38, 39, 40, 41], "version 1 has worked");
    let message = skep_proto::pb::Service::from(world.service(service));
    assert_eq!(skep_proto::model::Service::try_from(message).unwrap().history.past.len(), 10);
    roll_back(&mut world, service, Some(1));
    assert_eq!(world.service(service).spec, reacting(1, FailureAction::Pause));
}

#[test]
fn history_keeps_only_the_previous_spec_if_the_spec_is_large() {
    let mut spec = replicated(1);
    spec.task.container.env = vec![format!("A={}", "x".repeat(100_000))];
    let (mut world, service) = World::up_at_newest_level(1, spec);
    for _ in 0..3 {
        world.update(service, |spec| spec.task.force_update += 1);
    }
    assert_eq!((world.service(service).history.past.len(), versions(&world, service)), (0, vec![3, 4]));
    roll_back(&mut world, service, Some(3));
    assert_eq!(world.service(service).spec.task.force_update, 2);
}
