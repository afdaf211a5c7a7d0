//! Tests of tasks that crash after their monitor time.

use StackState::{Completed, Failed, RolledBack};

use super::*;

fn shop(web: &str, worker: &str) -> pb::DeployStackRequest {
    request(vec![service("web", web), service("worker", worker)])
}

#[test]
fn second_crash_before_the_end_of_the_deploy_fails_it() {
    let mut world = world();
    world.deploy(&shop("v1", "v1"));
    world.deploy(&shop("slow", "late"));
    let revisions = &world.state.stack("shop").unwrap().1.revisions;
    assert!(
        revisions[1].message().contains("worker has failed: a task has crashed twice"),
        "{:?}",
        revisions[1].outcome
    );
    world.run_stack(20);
    assert_eq!(world.stack_states(), [Completed, RolledBack, Completed]);
}

#[test]
fn rollback_passes_over_a_revision_that_is_known_to_crash() {
    let mut world = world();
    world.deploy(&shop("v1", "v1"));
    world.deploy(&shop("v2", "late"));
    assert_eq!(world.stack_states(), [Completed; 2]);
    world.deploy(&shop("bad", "v3"));
    assert_eq!(world.stack_states(), [Completed, Failed, RolledBack, Completed]);
    assert_eq!(world.running_images(), ["web=v1", "worker=v1"]);
}

#[test]
fn only_revision_stays_the_target_although_it_crashes() {
    let mut world = world();
    world.deploy(&shop("v1", "late"));
    world.deploy(&shop("bad", "late"));
    assert_eq!(world.stack_states()[..2], [Completed, RolledBack]);
}
