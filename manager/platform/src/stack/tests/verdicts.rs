//! Tests of the result that a client reads from the progress of a deploy.

use std::assert_matches;

use skep_proto::model::Seed;
use skep_proto::verdict::Verdict;
use skep_proto::verdict::stack::deploy_verdict;

use super::*;
use crate::stack::progress::{newest_verdict, stack_progress};

/// Number of random orders in which the leader's loops and the agents take their turns.
const ORDERS: u128 = 30;

/// Returns a request with a healthy service and, if given, a second one.
fn files(second: Option<pb::StackService>) -> pb::DeployStackRequest {
    request(second.into_iter().chain([service("web", "v1")]).collect())
}

fn app(image: &str, replicas: u32, restart: pb::RestartCondition) -> Option<pb::StackService> {
    Some(edited(service("app", image), |spec| {
        spec.mode = Some(Mode::Replicated { replicas }.into());
        spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(restart);
    }))
}

/// Deploys, and returns the result that a client gets if it looks after each change.
fn first_verdict(world: &mut World, request: &pb::DeployStackRequest, order: u128) -> Verdict {
    let (plan, mut turns) = (world.begin_deploy(request), Seed::new(order));
    for _ in 0..2000 {
        let mut progress = stack_progress(&world.state, &LeaderState::default(), "shop");
        match deploy_verdict(&mut progress, plan.revision, &plan.steps) {
            Verdict::Waiting => {}
            verdict => return verdict,
        }
        match turns.draw() % 5 {
            0 => world.run_orchestrator(),
            1 => _ = world.place(),
            2 => world.run_tasks(),
            3 => world.advance_stack(),
            _ => world.wait(Duration::from_secs(1)),
        }
    }
    Verdict::Waiting
}

#[test]
fn failed_deploy_is_reported_as_rolled_back_in_any_order_of_the_loops() {
    for restart in [pb::RestartCondition::None, pb::RestartCondition::Any] {
        for before in
            [None, app("v1", 0, restart), app("v1", 1, restart), app("v1", 3, restart), app("bad", 0, restart)]
        {
            for order in 0..ORDERS {
                let mut world = world();
                world.deploy(&files(before.clone()));
                let verdict = first_verdict(&mut world, &files(app("bad", 2, restart)), order);
                assert!(matches!(verdict, Verdict::RolledBack(_)), "order {order}: {verdict:?} after {before:?}");
            }
        }
    }
}

#[test]
fn deploy_that_removes_or_mends_a_failed_service_succeeds_in_any_order_of_the_loops() {
    for restart in [pb::RestartCondition::None, pb::RestartCondition::Any] {
        for after in [None, app("v1", 1, restart), app("v1", 3, restart), app("bad", 0, restart)] {
            for order in 0..ORDERS {
                let mut world = world();
                world.deploy(&files(app("bad", 2, restart)));
                let verdict = first_verdict(&mut world, &files(after.clone()), order);
                assert_eq!(verdict, Verdict::Done, "order {order}: {after:?}");
            }
        }
    }
}

#[test]
fn failed_service_counts_only_while_the_files_have_it() {
    let (mut world, failing) = (world(), files(app("bad", 1, pb::RestartCondition::None)));
    world.deploy(&failing);
    let without = pb::DeployStackRequest { prune: false, ..files(None) };
    assert_eq!(first_verdict(&mut world, &without, 0), Verdict::Done);
    assert_matches!(first_verdict(&mut world, &failing, 0), Verdict::Failed(_));
}

#[test]
fn failed_service_that_is_not_in_the_files_does_not_fail_a_later_revision() {
    let mut world = world();
    world.deploy(&files(app("bad", 1, pb::RestartCondition::None)));
    world.deploy(&pb::DeployStackRequest { prune: false, ..request(vec![service("web", "v2")]) });
    let progress = stack_progress(&world.state, &LeaderState::default(), "shop");
    assert!(progress.services.iter().any(|it| !it.failure.is_empty()), "{progress:?}");
    assert_eq!(newest_verdict(&progress), (2, Verdict::Done));
}

fn restarting(image: &str) -> pb::DeployStackRequest {
    files(app(image, 1, pb::RestartCondition::Any))
}

/// Returns a stack whose update of `app` has failed, and was not rolled back.
fn with_failed_app() -> World {
    let mut world = world();
    world.deploy(&restarting("v1"));
    world.deploy(&pb::DeployStackRequest { no_rollback: true, ..restarting("bad") });
    world
}

#[test]
fn deploy_succeeds_if_its_files_have_the_repair_of_a_user() {
    for image in ["v1", "v3"] {
        let mut world = with_failed_app();
        let app = world.named("app");
        match image {
            "v1" => world.apply(vec![skep_manager_swarm::requests::rollout::rollback(app, None).unwrap()]),
            _ => world.update(app.id, |spec| spec.task.container.image = image.into()),
        }
        world.run_stack(50);
        assert_eq!(first_verdict(&mut world, &restarting(image), 0), Verdict::Done, "{image}");
    }
}

#[test]
fn deploy_with_the_failing_repair_of_a_user_fails_without_a_rollback() {
    let mut world = with_failed_app();
    world.update(world.named("app").id, |spec| spec.task.container.args = vec!["again".into()]);
    world.run_stack(50);
    let repaired = edited(app("bad", 1, pb::RestartCondition::Any).unwrap(), |spec| {
        spec.task.as_mut().unwrap().container.as_mut().unwrap().args = vec!["again".into()];
    });
    world.deploy(&files(Some(repaired)));
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::Failed, StackState::Failed]);
}

#[test]
fn change_of_another_service_does_not_end_the_failure_of_a_deploy() {
    let mut world = with_failed_app();
    world.update(world.named("web").id, |spec| spec.task.container.image = "v2".into());
    world.run_stack(50);
    world.deploy(&request(vec![app("bad", 1, pb::RestartCondition::Any).unwrap(), service("web", "v2")]));
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::Failed, StackState::Failed]);
}

#[test]
fn failed_service_that_is_not_in_the_files_does_not_fail_a_deploy_after_another_change() {
    let mut world = with_failed_app();
    world.update(world.named("web").id, |spec| spec.task.container.image = "v2".into());
    world.run_stack(50);
    let without = pb::DeployStackRequest { prune: false, ..request(vec![service("web", "v2")]) };
    assert_eq!(first_verdict(&mut world, &without, 0), Verdict::Done);
}
