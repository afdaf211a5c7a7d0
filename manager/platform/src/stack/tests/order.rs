//! Tests of the one order of deploys and rollbacks, and of migrations.

use skep_proto::pb::DependencyCondition::{self, Completed, Healthy, Started};

use super::*;
use crate::releases::checked_rollback;

pub(super) fn after(mut service: pb::StackService, other: &str, condition: DependencyCondition) -> pb::StackService {
    service.dependencies.push(pb::Dependency { service: other.into(), condition: condition.into(), optional: false });
    service
}

fn migration(image: &str) -> pb::StackService {
    edited(service("migrate", image), |spec| {
        spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::OnFailure);
    })
}

/// Returns an application with the images of its database, its migration and its web server.
pub(super) fn application([db, migrate, web]: [&str; 3]) -> Vec<pb::StackService> {
    vec![service("db", db), after(migration(migrate), "db", Healthy), after(service("web", web), "migrate", Completed)]
}

pub(super) fn with(mut services: Vec<pb::StackService>, other: pb::StackService) -> Vec<pb::StackService> {
    services.push(other);
    services
}

/// Returns a cluster that has completed its first deploy.
pub(super) fn running(services: Vec<pb::StackService>) -> World {
    let mut world = world();
    world.deploy(&request(services));
    world.end_migration(TaskState::Complete);
    assert_eq!(world.stack_states(), [StackState::Completed]);
    world
}

impl World {
    pub(super) fn end_migration(&mut self, state: TaskState) {
        self.report(self.running(self.named("migrate").id)[0].id, state);
        self.run_stack(40);
    }

    pub(super) fn migration_runs(&self) -> usize {
        self.named("migrate").job_status.as_ref().unwrap().runs.len()
    }

    fn spec_image(&self, name: &str) -> &str {
        &self.named(name).spec.task.container.image
    }
}

#[test]
fn changed_service_keeps_its_tasks_until_its_changed_dependency_is_ready() {
    for condition in [Started, Healthy] {
        let files = |db, web| {
            request(vec![service("db", db), after(service("web", web), "db", condition), service("own", web)])
        };
        let mut world = world();
        world.deploy(&files("v1", "v1"));
        world.deploy(&files("slow", "v2"));
        assert_eq!(world.running_images(), ["own=v2", "web=v1"]);
        world.deploy(&files("v2", "v2"));
        assert_eq!(world.running_images(), ["db=v2", "own=v2", "web=v2"]);
    }
}

#[test]
fn service_waits_for_a_change_behind_an_unchanged_dependency() {
    let mut world = running(application(["v1"; 3]));
    world.deploy(&request(application(["slow", "v1", "v2"])));
    assert_eq!(world.running_images(), ["web=v1"]);
}

#[test]
fn unchanged_migration_runs_again_only_if_its_database_gets_other_data() {
    let mounting = |image, mounts: &[(&str, &str)]| {
        let mount = |(source, target): &(&str, &str)| Mount {
            source: (*source).into(),
            target: (*target).into(),
            ..Mount::default()
        };
        let mut services = application([image, "v1", "v1"]);
        let task = services[0].spec.as_mut().unwrap().task.as_mut().unwrap();
        task.container.as_mut().unwrap().mounts = mounts.iter().map(|it| mount(it).into()).collect();
        services
    };
    let depending_on = |other| {
        let mut services = with(mounting("v1", &[("pg", "/d")]), other);
        services[1] = after(services[1].clone(), "other", Started);
        services
    };
    for (services, runs, case) in [
        (mounting("v1", &[("pg", "/d")]), 1, "no change"),
        (mounting("v2", &[("pg", "/d")]), 1, "new image"),
        (mounting("v1", &[("pg", "/d"), ("logs", "/l")]), 1, "further volume"),
        (mounting("v1", &[("pg16", "/d")]), 2, "other volume"),
        (mounting("v1", &[]), 2, "no volume"),
        (depending_on(service("other", "v1")), 1, "new dependency"),
        (depending_on(with_volume(service("other", "v1"))), 2, "new dependency with data"),
    ] {
        let mut world = running(mounting("v1", &[("pg", "/d")]));
        world.deploy(&pb::DeployStackRequest { allow_new_data: true, ..request(services) });
        assert_eq!(world.migration_runs(), runs, "{case}");
    }
}

#[test]
fn failed_migration_ends_the_deploy_before_new_code_runs() {
    let mut world = running(application(["v1"; 3]));
    world.deploy(&request(application(["v1", "v2", "v2"])));
    world.end_migration(TaskState::Failed);
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
    assert_eq!(world.named("web").spec_version, 1);
}

#[test]
fn crashed_task_is_restarted_while_its_update_waits() {
    let mut world = running(application(["v1"; 3]));
    world.deploy(&request(application(["v1", "v2", "v2"])));
    world.report(world.running(world.named("web").id)[0].id, TaskState::Failed);
    world.run_stack(20);
    assert_eq!(world.running_images(), ["db=v1", "migrate=v2", "web=v1"]);
}

#[test]
fn rollback_restores_a_migration_without_running_it() {
    for (web, end) in [("bad", TaskState::Complete), ("v2", TaskState::Complete), ("v2", TaskState::Failed)] {
        let mut world = running(application(["v1"; 3]));
        world.deploy(&request(application(["v1", "v2", web])));
        world.end_migration(end);
        world.roll_stack_back(1);
        assert!(!world.deploy(&request(application(["v1"; 3]))).changes);
        assert_eq!(world.running_images(), ["db=v1", "web=v1"]);
        assert_eq!((world.spec_image("migrate"), world.migration_runs()), ("v1", 2));
    }
}

#[test]
fn rollback_has_the_order_of_a_deploy() {
    let mut world = running(application(["v1"; 3]));
    world.deploy(&request(application(["v2"; 3])));
    world.end_migration(TaskState::Complete);
    let undo = pb::RollbackStackRequest { name: "shop".to_owned(), revision: 0 };
    let seed = world.seed();
    world.apply(rollback(&world.state, &undo, world.now, seed).unwrap().changes);
    assert_eq!([world.spec_image("db"), world.spec_image("web")], ["v1", "v2"]);
    world.run_stack(40);
    assert_eq!(world.running_images(), ["db=v1", "web=v1"]);
}

#[test]
fn automatic_rollback_lets_a_running_migration_finish() {
    let mut world = running(with(application(["v1"; 3]), service("own", "v1")));
    world.deploy(&request(with(application(["v1", "v2", "v2"]), service("own", "bad"))));
    assert_eq!(world.stack_states()[1], StackState::Deploying);
    world.end_migration(TaskState::Complete);
    assert_eq!((world.stack_states()[1], world.named("web").spec_version), (StackState::RolledBack, 1));
}

#[test]
fn second_deploy_waits_for_the_migration_of_the_first() {
    for (web, revisions) in [("v2", 2), ("v3", 3)] {
        let mut world = running(application(["v1"; 3]));
        world.deploy(&request(application(["v1", "v2", "v2"])));
        world.deploy(&request(application(["v1", "v2", web])));
        assert_eq!(world.spec_image("web"), "v1");
        world.end_migration(TaskState::Complete);
        assert_eq!((world.spec_image("web"), world.migration_runs(), world.stack_states().len()), (web, 2, revisions));
    }
}

#[test]
fn removal_of_a_running_migration_releases_no_new_code() {
    let mut world = running(application(["v1"; 3]));
    world.deploy(&request(application(["v1", "v2", "v2"])));
    world.apply(vec![removal(world.named("migrate"))]);
    world.run_stack(40);
    assert_eq!((world.stack_states()[1], world.spec_image("web")), (StackState::Failed, "v1"));
}

#[test]
fn pruned_service_stays_until_the_migration_has_succeeded() {
    for end in [TaskState::Failed, TaskState::Complete] {
        let mut world = running(with(application(["v1"; 3]), service("cache", "v1")));
        let cache = world.named("cache").id;
        world.deploy(&request(application(["v1", "v2", "v2"])));
        world.end_migration(end);
        assert_eq!(world.state.service(cache).is_some(), end == TaskState::Failed);
        assert_eq!(world.stack_states().pop(), Some(StackState::Completed));
    }
}

#[test]
fn renamed_writer_does_not_wait_beside_its_successor() {
    let mut world = running(with(application(["v1"; 3]), with_volume(service("old", "v1"))));
    world.begin_deploy(&request(with(application(["v1", "v2", "v2"]), with_volume(service("new", "v1")))));
    assert!(world.state.service_by_name("old").is_none());
}

#[test]
fn waiting_service_hands_its_port_over_and_keeps_its_code() {
    let mut first = application(["v1"; 3]);
    first[2] = with_port(first[2].clone(), 80);
    let mut world = running(first);
    let proxy = after(with_port(service("proxy", "v1"), 80), "web", Started);
    world.deploy(&request(with(application(["v1", "v2", "v2"]), proxy)));
    assert_eq!(world.running_images(), ["db=v1", "migrate=v2", "web=v1"]);
    world.end_migration(TaskState::Complete);
    assert_eq!(world.running_images(), ["db=v1", "proxy=v1", "web=v2"]);
}

#[test]
fn migration_that_has_completed_as_a_service_does_not_run_again() {
    let mut world = running(vec![service("db", "v1"), migration("v1"), service("web", "v1")]);
    assert!(!world.deploy(&request(application(["v1"; 3]))).changes);
}

#[test]
fn no_rollback_leads_into_a_release_that_has_failed() {
    let files = |api, web| request(vec![service("api", api), after(service("web", web), "api", Started)]);
    let mut world = world();
    world.deploy(&files("v1", "v1"));
    world.deploy(&files("v2", "bad"));
    world.run_stack(40);
    for name in ["api", "web"] {
        let request = |to_spec_version| pb::RollbackServiceRequest { to_spec_version, ..Default::default() };
        let is_allowed = |to| checked_rollback(&world.state, world.named(name), &request(to)).is_ok();
        assert_eq!([0, 2, 1].map(is_allowed), [false, false, true], "{name}");
    }
    let undo = pb::RollbackStackRequest { name: "shop".to_owned(), revision: 2 };
    let seed = world.seed();
    assert!(rollback(&world.state, &undo, world.now, seed).unwrap_err().to_string().contains("revision 2 has failed"));
}

fn report_slow_database(world: &mut World) {
    let overdue = [world.named("db").id].into();
    let seed = world.seed();
    let stack = ("shop", &skep_manager_swarm::updates::ReleaseGate::Open);
    world.apply(crate::stack::advance::advance_through(&world.state, stack, &overdue, world.now, seed).changes);
    world.run_stack(10);
}

#[test]
fn changed_dependent_passes_a_slow_dependency_only_if_it_does_not_serve() {
    for (first, expected) in [("bad", "web=v2"), ("v1", "web=v1")] {
        let files = |db, web| request(vec![service("db", db), after(service("web", web), "db", Started)]);
        let mut world = world();
        world.deploy(&files("v1", first));
        world.deploy(&files("slow", "v2"));
        report_slow_database(&mut world);
        assert_eq!(world.running_images(), [expected]);
    }
}

#[test]
fn only_a_plain_dependent_starts_beside_a_dependency_that_is_slow_to_become_healthy() {
    let mut world = world();
    world.deploy(&request(vec![
        service("db", "slow"),
        after(service("plain", "v1"), "db", Started),
        after(service("strict", "v1"), "db", Healthy),
        after(migration("v1"), "db", Started),
        after(service("web", "v1"), "migrate", Completed),
    ]));
    assert_eq!(world.running_images(), [""; 0]);
    report_slow_database(&mut world);
    assert_eq!(world.running_images(), ["plain=v1"]);
}

#[test]
fn member_without_a_node_is_a_warning_for_which_no_deploy_waits() {
    let db = edited(service("db", "v1"), |spec| {
        spec.mode = Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas: 2 }));
        spec.task.as_mut().unwrap().placement.get_or_insert_default().max_replicas_per_node = 1;
    });
    let mut world = world();
    world.deploy(&request(vec![db]));
    world.set_availability(1, skep_proto::model::Availability::Pause);
    world.set_availability(2, skep_proto::model::Availability::Drain);
    world.run_stack(70);
    let progress = crate::stack::progress::stack_progress(&world.state, &Default::default(), "shop");
    assert!(progress.warnings.concat().starts_with("service db runs 1 of 2 replicas"), "{progress:?}");
    assert!(progress.services[0].progress.as_ref().unwrap().converged);
}

#[test]
fn old_crash_of_a_dependency_lets_no_dependent_pass_its_update() {
    let mut world = world();
    world.deploy(&request(vec![service("db", "v1")]));
    world.report(world.running(world.named("db").id)[0].id, TaskState::Failed);
    world.run_stack(40);
    world.deploy(&request(vec![service("db", "slow"), after(service("web", "v1"), "db", Started)]));
    assert_eq!(world.running_images(), [""; 0]);
}
