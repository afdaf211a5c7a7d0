//! Tests of the course of a deploy: dependencies, jobs and failures.

use super::*;

#[test]
fn new_service_gets_no_task_until_its_dependency_is_running() {
    let mut world = world();
    let dependency = pb::Dependency { service: "db".to_owned(), ..Default::default() };
    let web = |image| pb::StackService { dependencies: vec![dependency.clone()], ..service("web", image) };
    world.deploy(&request(vec![service("db", "slow"), web("v1")]));
    assert_eq!(world.state.tasks_of(world.named("web").id).count(), 0);
    let name = &request(Vec::new()).spec.unwrap().name;
    let held = super::super::progress::stack_progress(&world.state, &Default::default(), name).services.pop().unwrap();
    assert_eq!(held.waits_for, ["db"]);
    assert_eq!(held.progress.unwrap().slots, [], "a deploy must not advise to deploy");
    world.deploy(&request(vec![service("db", "v1"), web("v1")]));
    assert_eq!(world.running_images(), ["db=v1", "web=v1"]);
    assert_eq!(world.stack_states(), [StackState::Replaced, StackState::Completed]);
}

#[test]
fn late_failure_of_a_dependency_fails_the_deploy() {
    for (end, wanted) in [(TaskState::Failed, StackState::Failed), (TaskState::Complete, StackState::Completed)] {
        let mut world = world();
        let migration = edited(service("migration", "v1"), |spec| {
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::None);
        });
        let condition = pb::DependencyCondition::Completed.into();
        let dependencies = vec![pb::Dependency { service: "migration".to_owned(), condition, optional: false }];
        let request = request(vec![migration, pb::StackService { dependencies, ..service("web", "v1") }]);
        world.deploy(&pb::DeployStackRequest { no_rollback: true, ..request });
        assert_eq!(world.running_images(), ["migration=v1"]);
        world.report(world.running(world.named("migration").id)[0].id, end);
        world.run_stack(20);
        assert_eq!(world.stack_states(), [wanted]);
        assert_eq!(world.running_images().len(), usize::from(end == TaskState::Complete));
    }
}

/// Returns a request in which the service `web` has the pre-start job `step`.
fn with_pre_start_job(image: &str) -> pb::DeployStackRequest {
    let job = edited(service("step", "tools"), |spec| {
        spec.labels.insert(PRE_START_LABEL.to_owned(), "web".to_owned());
        let once = pb::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
        spec.mode = Some(pb::service_spec::Mode::ReplicatedJob(once));
        spec.job = Some(pb::JobSettings { backoff_limit: Some(0), ..Default::default() });
        spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::OnFailure);
    });
    let condition = pb::DependencyCondition::Completed.into();
    let dependencies = vec![pb::Dependency { service: "step".to_owned(), condition, optional: false }];
    let request = request(vec![pb::StackService { dependencies, ..service("web", image) }, job]);
    pb::DeployStackRequest { no_rollback: true, ..request }
}

#[test]
fn service_update_waits_for_its_pre_start_job() {
    let end_job = |world: &mut World, state| {
        world.report(world.running(world.named("step").id)[0].id, state);
        world.run_stack(20);
    };
    let mut world = world();
    world.deploy(&with_pre_start_job("v1"));
    assert_eq!(world.running_images(), ["step=tools"]);
    end_job(&mut world, TaskState::Complete);
    assert!(!world.stack_plan(&with_pre_start_job("v1")).plan.changes);

    for (end, wanted) in [(TaskState::Failed, "web=v1"), (TaskState::Complete, "web=v2")] {
        world.deploy(&with_pre_start_job("v2"));
        assert_eq!(world.running_images(), ["step=tools", "web=v1"]);
        end_job(&mut world, end);
        assert_eq!(world.running_images(), [wanted]);
    }
    assert_eq!(world.stack_states(), [StackState::Completed, StackState::Failed, StackState::Completed]);
    assert!(!world.stack_plan(&with_pre_start_job("v2")).plan.changes);
}

#[test]
fn second_deploy_runs_a_failed_job_again() {
    let mut files = with_pre_start_job("v1");
    files.spec.as_mut().unwrap().services[1].spec.as_mut().unwrap().labels.clear();
    let mut world = world();
    for end in [TaskState::Failed, TaskState::Complete] {
        world.deploy(&files);
        assert_eq!(world.running_images(), ["step=tools"]);
        world.report(world.running(world.named("step").id)[0].id, end);
        world.run_stack(20);
    }
    assert_eq!(world.stack_states(), [StackState::Failed, StackState::Completed]);
    assert!(!world.stack_plan(&files).plan.changes);
}

#[test]
fn second_deploy_runs_a_failed_one_shot_service_again() {
    let once = edited(service("step", "v1"), |spec| {
        spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::None);
    });
    let files = pb::DeployStackRequest { no_rollback: true, ..request(vec![once]) };
    let mut world = world();
    for end in [TaskState::Failed, TaskState::Complete] {
        world.begin_deploy(&files);
        world.run_stack(3);
        assert_eq!(world.running_images(), ["step=v1"]);
        assert!(!world.stack_plan(&files).plan.changes);
        world.report(world.running(world.named("step").id)[0].id, end);
        world.run_stack(20);
    }
    assert_eq!(world.stack_states(), [StackState::Failed, StackState::Completed]);
    assert!(!world.stack_plan(&files).plan.changes);
}

#[test]
fn deploy_waits_for_a_changed_migration_that_outlasts_the_monitor_time() {
    for condition in [pb::RestartCondition::None, pb::RestartCondition::OnFailure] {
        let files = |image: &str| {
            let step = edited(service("step", image), |spec| {
                spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(condition);
            });
            let condition = pb::DependencyCondition::Completed.into();
            let dependencies = vec![pb::Dependency { service: "step".to_owned(), condition, optional: false }];
            request(vec![step, pb::StackService { dependencies, ..service("web", "v1") }])
        };
        let end_step = |world: &mut World, state, code| {
            let mut status = TaskStatus::new(state, world.now, "");
            status.exit_code = Some(code);
            world.report_status(world.running(world.named("step").id)[0].id, status);
            world.run_stack(40);
        };
        let mut world = world();
        world.deploy(&files("v1"));
        let held = service_progress(&world.state, &LeaderState::default(), world.named("web").id);
        assert!(held.slots[0].error.contains("starts this service after step"), "{held:?}");
        end_step(&mut world, TaskState::Complete, 0);
        world.deploy(&files("v2"));
        assert_eq!(world.stack_states(), [StackState::Completed, StackState::Deploying]);
        end_step(&mut world, TaskState::Failed, 1);
        assert_eq!(world.stack_states()[1..], [StackState::RolledBack, StackState::Completed]);
    }
}

#[test]
fn deploy_fails_if_another_command_removes_or_changes_its_service() {
    type Command = fn(&mut World);
    let table: [(Command, &str); 3] = [
        (
            |world| world.apply(vec![removal(world.named("web"))]),
            "service web was removed in the meantime; deploy the stack again to restore it",
        ),
        (
            |world| world.update(world.named("web").id, |spec| spec.task.container.image = "other".to_owned()),
            "service web was changed in the meantime; deploy the stack again to restore it",
        ),
        (|world| world.update(world.named("web").id, |spec| spec.mode = Mode::Replicated { replicas: 2 }), ""),
    ];
    for (command, message) in table {
        let mut world = world();
        world.deploy(&request(vec![service("db", "v1"), service("web", "v1")]));
        world.begin_deploy(&request(vec![service("db", "v1"), service("web", "v2")]));
        command(&mut world);
        world.run_stack(40);
        let newest = world.state.stack("shop").unwrap().1.revisions.last().unwrap();
        let state = if message.is_empty() { StackState::Completed } else { StackState::Failed };
        assert_eq!((newest.number, newest.state(), newest.message()), (2, state, message));
    }
}

#[test]
fn service_cannot_wait_for_the_completion_of_a_scheduled_job() {
    let mut job = crate::fixture::spec(Mode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
    job.name = ServiceName::new("backup").unwrap();
    let (zone, missed) = Default::default();
    job.job.schedule = Some(skep_proto::model::Schedule { cron: "@daily".parse().unwrap(), zone, missed });
    let condition = pb::DependencyCondition::Completed.into();
    let dependencies = vec![pb::Dependency { service: "backup".to_owned(), condition, optional: false }];
    let job = pb::StackService { spec: Some((&job).into()), dependencies: Vec::new() };
    let (request, mut world) = (request(vec![job, pb::StackService { dependencies, ..service("web", "v1") }]), world());
    let seed = world.seed();
    let error = deploy(&world.state, &request, world.now, seed).unwrap_err().to_string();
    assert!(error.contains("waits for the completion of backup"), "{error}");
}

#[test]
fn new_migration_is_retried_for_a_limited_time() {
    // The migration crashes before or after the end of its monitor time.
    for (life, crashes, wanted) in
        [(3, 2, StackState::Completed), (9, 2, StackState::Completed), (9, 9, StackState::Failed)]
    {
        let step = edited(service("step", "v1"), |spec| {
            spec.update.as_mut().unwrap().monitor_ms = 5000;
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::OnFailure);
        });
        let condition = pb::DependencyCondition::Completed.into();
        let dependencies = vec![pb::Dependency { service: "step".to_owned(), condition, optional: false }];
        let mut world = world();
        world.begin_deploy(&request(vec![step, pb::StackService { dependencies, ..service("web", "v1") }]));
        let (mut ends, mut has_failed) = (0, false);
        for _ in 0..200 {
            world.run_stack(1);
            has_failed |= world.stack_states() == [StackState::Failed];
            let running = world.running(world.named("step").id);
            let due = running.iter().find(|task| world.now.since(task.status.applied_at).as_secs() >= life);
            if let Some(task) = due.map(|task| task.id) {
                let (state, code) = if ends < crashes { (TaskState::Failed, 1) } else { (TaskState::Complete, 0) };
                world
                    .report_status(task, TaskStatus { exit_code: Some(code), ..TaskStatus::new(state, world.now, "") });
                ends += 1;
            }
        }
        assert_eq!(
            (world.stack_states(), has_failed),
            (vec![wanted], wanted == StackState::Failed),
            "{life} {crashes}"
        );
    }
}

#[test]
fn deploy_ends_if_a_job_never_succeeds_but_waits_while_it_runs() {
    for (image, wanted) in [("bad", StackState::Failed), ("slow", StackState::Failed), ("v1", StackState::Deploying)] {
        let job = edited(service("step", image), |spec| {
            let once = pb::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
            spec.mode = Some(pb::service_spec::Mode::ReplicatedJob(once));
            spec.task.as_mut().unwrap().restart.as_mut().unwrap().set_condition(pb::RestartCondition::OnFailure);
        });
        let mut world = world();
        world.begin_deploy(&request(vec![job]));
        world.run_stack(590);
        assert_eq!(world.stack_states(), [StackState::Deploying]);
        world.run_stack(20);
        assert_eq!(world.stack_states(), [wanted], "{image}");
    }
}

#[test]
fn deploy_ends_if_an_unchanged_dependency_never_runs() {
    let mut world = world();
    let db = edited(service("db", "v1"), |it| it.task.as_mut().unwrap().restart.as_mut().unwrap().delay_ms = 620_000);
    world.deploy(&request(vec![db.clone()]));
    world.report(world.running(world.named("db").id)[0].id, TaskState::Failed);
    let condition = pb::DependencyCondition::Healthy.into();
    let dependencies = vec![pb::Dependency { service: "db".to_owned(), condition, ..Default::default() }];
    world.begin_deploy(&request(vec![db, pb::StackService { dependencies, ..service("web", "v1") }]));
    world.run_stack(610);
    let newest = world.state.stack("shop").unwrap().1.revisions.last().unwrap();
    assert_eq!((newest.state(), newest.message()), (StackState::Failed, "service db has made no progress for 600s"));
    world.run_stack(30);
    assert_eq!(world.stack_states(), [StackState::Completed; 2]);
}
