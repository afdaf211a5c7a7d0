//! Tests of tasks that crash after their monitor time.

use StackState::{Completed, Failed, RolledBack};

use skep_proto::model::NodeState;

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
    world.deploy(&pb::DeployStackRequest { no_rollback: true, ..shop("v2", "late") });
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

#[test]
fn crashes_after_a_deploy_roll_it_back_if_nothing_else_can_be_the_cause() {
    type Event = fn(&mut World);
    let events: [(&str, Event, bool); 5] = [
        ("nothing", |_| {}, true),
        ("a lost node", |world| world.set_node_state(2, NodeState::Down), false),
        ("a change by hand", |world| world.update(world.named("web").id, |it| it.task.force_update += 1), false),
        ("five minutes", |world| world.wait(skep_manager_swarm::late_crashes::WATCH_TIME), false),
        ("a failed dependency", fail_web_for_good, false),
    ];
    for (name, event, rolls_back) in events {
        let mut world = world();
        let web = edited(service("web", "v1"), |spec| {
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().delay_ms = 3_600_000;
        });
        world.deploy(&request(vec![web.clone(), service("worker", "v1")]));
        world.begin_deploy(&request(vec![web, service("worker", "late")]));
        world.run_stack(9);
        assert_eq!(world.stack_states(), [Completed; 2]);
        event(&mut world);
        world.run_stack(90);
        assert_eq!(world.named("worker").spec.task.container.image == "v1", rolls_back, "after {name}");
    }
}

fn fail_web_for_good(world: &mut World) {
    let task = world.running(world.named("web").id)[0].id;
    world.report(task, TaskState::Failed);
}
