use skep_proto::model::{Affinity, Availability, Constraint, Mount, TaskId, TaskStatus, UpdateStatus};

use super::*;
use crate::fixture::{World, node_id, replicated, spec};
use crate::requests::service_progress::service_warnings;
use skep_manager_state::store::{Change, ObservedStatus};

/// Returns the progress of a service after its newest tasks have run for the monitor time.
fn progress_of(world: &World, service: ServiceId) -> pb::ServiceProgress {
    let mut world = world.clone();
    if world.state.service(service).is_some_and(|service| !service.removing) {
        world.complete_update(service);
    }
    service_progress(&world.state, &LeaderState::default(), service)
}

/// Creates a service and starts all its replicas.
fn running(world: &mut World, replicas: u32) -> (ServiceId, Vec<TaskId>) {
    let service = world.create(replicated(replicas));
    let tasks: Vec<TaskId> = (1..=replicas).map(|slot| world.task(service, Slot::Replica(slot))).collect();
    world.place();
    tasks.iter().for_each(|&task| world.report(task, TaskState::Running));
    (service, tasks)
}

#[test]
fn service_converges_when_all_tasks_are_running() {
    let mut world = World::new(2);
    let service = world.create(replicated(2));
    assert!(!progress_of(&world, service).converged, "there are no tasks yet");
    let tasks = [1, 2].map(|slot| world.task(service, Slot::Replica(slot)));
    world.place();
    world.report(tasks[0], TaskState::Running);
    let half = progress_of(&world, service);
    assert_eq!((half.running, half.desired, half.converged), (1, 2, false));
    world.report(tasks[1], TaskState::Running);
    assert!(progress_of(&world, service).converged);
}

#[test]
fn service_does_not_converge_before_the_monitor_period_ends() {
    let mut world = World::new(1);
    let (service, tasks) = running(&mut world, 1);
    let watched = service_progress(&world.state, &LeaderState::default(), service);
    assert_eq!((watched.running, watched.converged), (1, false));
    let failure =
        TaskFailure { task: tasks[0], slot: Slot::Replica(1), node: Some(node_id(1)), reason: "crash".into() };
    let status =
        UpdateStatus { state: UpdateState::Paused, failure: Some(failure), ..UpdateStatus::begun(true, 1, world.now) };
    let if_version = world.service(service).meta.version;
    world.apply(vec![Change::SetUpdateStatus { service, if_version, status: Some(status) }]);
    let paused = service_progress(&world.state, &LeaderState::default(), service);
    let failure = paused.failure.clone().unwrap();
    assert_eq!((paused.update(), paused.converged), (pb::UpdateState::Paused, false));
    assert_eq!((failure.slot, failure.error.as_str(), failure.node_name.as_str()), (1, "crash", "n1"));
}

#[test]
fn global_service_without_a_suitable_node_causes_a_warning() {
    let mut world = World::new(2);
    let mut global = spec(Mode::Global);
    let fits = world.create(global.clone());
    global.name = skep_proto::model::ServiceName::new("other").unwrap();
    let key = "node.platform.os".to_owned();
    global.task.placement.constraints = vec![Constraint::new(&key, true, "notreal")];
    let idle = world.create(global);
    assert!(service_warnings(&world.state, world.service(fits)).is_empty());
    let warning = service_warnings(&world.state, world.service(idle)).concat();
    assert!(warning.contains("none of the 2 nodes that take tasks satisfies its constraints"), "{warning}");
    let mut foreign = spec(Mode::Global);
    foreign.task.placement.platforms = vec!["linux/riscv64".parse().unwrap()];
    assert!(spec_warnings(&world.state, &foreign).any(|it| it.contains("satisfies its list of platforms")));
}

#[test]
fn automatic_rebalancing_with_a_named_volume_causes_a_warning() {
    let (world, mut spec) = (World::new(1), replicated(2));
    spec.task.container.mounts = vec![Mount { source: "data".into(), ..Mount::default() }];
    assert_eq!(spec_warnings(&world.state, &spec).count(), 0);
    spec.task.placement.rebalance_every = Some(std::time::Duration::from_secs(60));
    assert!(spec_warnings(&world.state, &spec).any(|it| it.contains("volume data does not move")));
    assert!(can_have_warnings(&spec));
}

#[test]
fn affinity_to_an_unknown_service_causes_a_warning() {
    let mut world = World::new(1);
    let other = world.create(replicated(1));
    let mut spec = replicated(1);
    let rule = |service: String| Affinity { service, is_anti: true, is_soft: false };
    spec.task.placement.affinities = vec![rule(world.service(other).spec.name.to_string()), rule("typo".to_owned())];
    spec.name = skep_proto::model::ServiceName::new("avoids").unwrap();
    let service = world.create(spec);
    let found = service_warnings(&world.state, world.service(service));
    assert!(matches!(&found[..], [only] if only.contains("anti-affinity to typo")), "{found:?}");
}

#[test]
fn service_with_a_failed_task_does_not_converge() {
    for (end, converged) in [(TaskState::Complete, true), (TaskState::Failed, false)] {
        let mut world = World::new(2);
        let (service, tasks) = running(&mut world, 2);
        world.report(tasks[0], end);
        assert_eq!(progress_of(&world, service).ended, 0, "the orchestrator has not handled the end yet");
        world.set_desired(tasks[0], DesiredState::Shutdown);
        let ended = progress_of(&world, service);
        assert_eq!((ended.running, ended.ended, ended.converged), (1, 1, converged), "{end:?}");
    }
}

#[test]
fn updated_service_converges_after_all_old_tasks_have_stopped() {
    let mut world = World::new(2);
    let (service, tasks) = running(&mut world, 1);
    world.update(service, |spec| spec.task.container.image = "next".into());
    let old = progress_of(&world, service);
    assert_eq!((old.running, old.leftover, old.converged), (0, 1, false));
    let next = world.task(service, Slot::Replica(1));
    world.place();
    world.report(next, TaskState::Running);
    assert_eq!(progress_of(&world, service).leftover, 1, "both tasks run");
    world.set_desired(tasks[0], DesiredState::Shutdown);
    assert!(!progress_of(&world, service).converged);
    world.report(tasks[0], TaskState::Shutdown);
    assert!(progress_of(&world, service).converged);
}

#[test]
fn service_stays_converged_after_a_label_change() {
    let mut world = World::new(2);
    let (service, _) = running(&mut world, 2);
    world.update(service, |spec| drop(spec.labels.insert("a".into(), "b".into())));
    assert!(progress_of(&world, service).converged);
    world.update(service, |spec| spec.task.placement.spread = vec!["node.labels.zone".into()]);
    assert!(progress_of(&world, service).converged);
}

#[test]
fn scaled_down_service_converges_after_the_removed_task_has_stopped() {
    let mut world = World::new(2);
    let (service, tasks) = running(&mut world, 2);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 1 });
    assert!(!progress_of(&world, service).converged, "two tasks run");
    world.set_desired(tasks[1], DesiredState::Remove);
    assert_eq!(progress_of(&world, service).leftover, 1);
    world.report(tasks[1], TaskState::Shutdown);
    assert!(progress_of(&world, service).converged);
}

#[test]
fn service_progress_ignores_tasks_on_down_nodes() {
    let mut world = World::new(2);
    let (service, tasks) = running(&mut world, 2);
    let lost = world.state.task(tasks[0]).unwrap().node.unwrap();
    world.set_node_state(u32::try_from(lost.bits()).unwrap(), NodeState::Down);
    let now = progress_of(&world, service);
    assert_eq!((now.running, now.leftover, now.converged), (1, 0, false));
    world.set_desired(tasks[0], DesiredState::Shutdown);
    let replacement = world.task(service, Slot::Replica(1));
    world.place();
    world.report(replacement, TaskState::Running);
    assert!(progress_of(&world, service).converged);
}

#[test]
fn global_service_converges_when_each_suitable_node_runs_a_task() {
    let mut world = World::new(3);
    world.set_availability(3, Availability::Pause);
    let mut global = spec(Mode::Global);
    let key = "node.hostname".to_owned();
    global.task.placement.constraints = vec![Constraint::new(&key, false, "n2")];
    let service = world.create(global);
    let before = progress_of(&world, service);
    assert_eq!((before.desired, before.converged), (1, false));
    let task = world.task(service, Slot::Node(node_id(1)));
    world.place();
    world.report(task, TaskState::Running);
    assert!(progress_of(&world, service).converged);
}

#[test]
fn service_progress_shows_why_a_node_cannot_start_a_task() {
    let mut world = World::new(1);
    let service = world.create(replicated(1));
    world.task(service, Slot::Replica(1));
    world.place();
    world.edit_node(1, |node| node.description.trouble = "no space left".into());
    assert_eq!(progress_of(&world, service).slots[0].error, "no space left");
    world.edit_node(1, |node| node.description.trouble.clear());
    assert_eq!(progress_of(&world, service).slots[0].error, "");
}

#[test]
fn global_task_on_a_paused_node_does_not_block_an_update() {
    let mut world = World::new(2);
    let service = world.create(spec(Mode::Global));
    let tasks = [1, 2].map(|node| world.task(service, Slot::Node(node_id(node))));
    world.place();
    tasks.into_iter().for_each(|task| world.report(task, TaskState::Running));
    world.set_availability(2, Availability::Pause);
    world.update(service, |spec| spec.task.container.image = "next".into());
    world.set_desired(tasks[0], DesiredState::Shutdown);
    world.report(tasks[0], TaskState::Shutdown);
    let next = world.task(service, Slot::Node(node_id(1)));
    world.place();
    world.report(next, TaskState::Running);
    let done = progress_of(&world, service);
    assert_eq!((done.running, done.leftover, done.converged), (1, 0, true));
    world.set_availability(2, Availability::Active);
    assert!(!progress_of(&world, service).converged, "the old task must now be replaced");
}

#[test]
fn service_progress_does_not_list_removed_slots() {
    let mut world = World::new(2);
    let (service, tasks) = running(&mut world, 2);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 1 });
    world.set_desired(tasks[1], DesiredState::Remove);
    let slots: Vec<u32> = progress_of(&world, service).slots.iter().map(|slot| slot.slot).collect();
    assert_eq!(slots, [1]);
}

#[test]
fn service_that_does_not_exist_is_reported_as_removed() {
    let mut world = World::new(1);
    let service = world.create(replicated(0));
    world.remove(service);
    let progress = progress_of(&world, service);
    assert!(progress.removed || (progress.removing && !progress.converged));
    assert!(progress_of(&world, ServiceId::new(99)).removed);
}

#[test]
fn number_of_slots_in_a_progress_report_is_limited() {
    let mut world = World::new(1);
    let (service, _) = running(&mut world, 100);
    let progress = progress_of(&world, service);
    assert_eq!((progress.slots.len(), progress.running), (SLOTS_SHOWN_MAX, 100));
}

#[test]
fn progress_shows_the_previous_error_until_the_new_task_runs() {
    let mut world = World::new(1);
    let (service, tasks) = running(&mut world, 1);
    let mut status = TaskStatus::new(TaskState::Failed, world.now, "failed");
    status.error = "task: non-zero exit (7)".into();
    let node = world.state.task(tasks[0]).unwrap().node;
    world.apply(vec![Change::Report(vec![ObservedStatus { task: tasks[0], node, status }])]);
    world.set_desired(tasks[0], DesiredState::Shutdown);
    let next = world.task(service, Slot::Replica(1));
    world.place();
    assert_eq!(progress_of(&world, service).slots[0].error, "task: non-zero exit (7)");
    world.report(next, TaskState::Running);
    assert_eq!(progress_of(&world, service).slots[0].error, "", "the new task runs");
    world.update(service, |spec| spec.task.container.image = "next".into());
    world.set_desired(next, DesiredState::Shutdown);
    world.report(next, TaskState::Shutdown);
    world.task(service, Slot::Replica(1));
    assert_eq!(progress_of(&world, service).slots[0].error, "", "errors of an older revision are not shown");
}

/// Changes the image of a service, and marks this update as paused by a failure.
fn pause_after_failure(world: &mut World, service: ServiceId, task: TaskId) {
    world.update(service, |spec| spec.task.container.image = "bad".to_owned());
    let failure = Some(TaskFailure { task, slot: Slot::Replica(1), node: None, reason: "crash".into() });
    let status = UpdateStatus { state: UpdateState::Paused, failure, ..UpdateStatus::begun(true, 2, world.now) };
    let if_version = world.service(service).meta.version;
    world.apply(vec![Change::SetUpdateStatus { service, if_version, status: Some(status) }]);
}

#[test]
fn paused_update_reports_its_running_and_stopping_tasks() {
    let mut world = World::new(1);
    let (service, tasks) = running(&mut world, 2);
    let paused = |world: &World| service_progress(&world.state, &LeaderState::default(), service).paused;
    assert_eq!(paused(&world), None);
    pause_after_failure(&mut world, service, tasks[0]);
    assert_eq!(paused(&world), Some(pb::PausedProgress { serving: 2, stopping: 0, failure: None }));
    world.set_desired(tasks[1], DesiredState::Shutdown);
    assert_eq!(paused(&world), Some(pb::PausedProgress { serving: 1, stopping: 1, failure: None }));
    world.report(tasks[1], TaskState::Failed);
    assert_eq!(paused(&world).unwrap().failure.map(|failure| failure.slot), Some(2));
}

#[test]
fn scaling_does_not_resume_a_failed_update() {
    let mut world = World::new(1);
    let (service, tasks) = running(&mut world, 2);
    world.create_cluster(5);
    let keeps_pause = |world: &World, replicas, force_update| {
        let before = world.service(service);
        let mut spec = before.spec.clone();
        (spec.mode, spec.task.force_update) = (Mode::Replicated { replicas }, force_update);
        crate::requests::rollout::scale_in_pause(before, before.meta.version, &spec).is_some()
    };
    assert!(!keeps_pause(&world, 3, 0), "the update is not paused");
    pause_after_failure(&mut world, service, tasks[0]);
    let cases = [(3, 0), (1, 0), (2, 0), (3, 1)];
    assert_eq!(cases.map(|(replicas, force)| keeps_pause(&world, replicas, force)), [true, true, false, false]);
}
