//! Tests of the monitor time, during which an update watches each new task. The update pauses if a
//! new task ends within this time.

use std::time::Duration;

use skep_proto::model::rollout::WRITTEN_MONITOR_LABEL;
use skep_proto::model::{
    Availability, Constraint, DesiredState, Mode, NodeState, PublishMode, RestartCondition, ServiceId, ServiceSpec,
    TaskId, TaskState, UpdateConfig, UpdateState, UpdateStatus,
};

use crate::fixture::{World, node_id, port, replicated};
use skep_manager_state::store::{Change, TaskPlacement};

const SECOND: Duration = Duration::from_secs(1);

fn watched(replicas: u32, start_first: bool) -> ServiceSpec {
    ServiceSpec { update: UpdateConfig { start_first, ..UpdateConfig::default() }, ..replicated(replicas) }
}

/// Returns the spec of a service that publishes a port in host mode. So only one task of the
/// service fits on each node.
fn one_on_each(replicas: u32) -> ServiceSpec {
    ServiceSpec { ports: vec![port(80, 443, PublishMode::Host)], ..watched(replicas, false) }
}

/// Creates a service whose tasks have run for a minute.
fn up_for_a_minute(nodes: u32, spec: ServiceSpec) -> (World, ServiceId) {
    let (mut world, service) = World::up(nodes, spec);
    world.wait(60 * SECOND);
    world.settle(service);
    assert_eq!(status(&world, service).state, UpdateState::Completed);
    (world, service)
}

fn status(world: &World, service: ServiceId) -> UpdateStatus {
    world.service(service).update_status.clone().unwrap()
}

fn force(spec: &mut ServiceSpec) {
    spec.task.force_update += 1;
}

/// Counts the tasks that have this spec version, are running, and should keep running.
fn serving(world: &World, service: ServiceId, version: u64) -> usize {
    let wanted = |task: &&&skep_proto::model::Task| task.desired == DesiredState::Running;
    world.running(service).iter().filter(wanted).filter(|task| task.spec_version == version).count()
}

/// Returns a running task that has the newest spec.
fn newest(world: &World, service: ServiceId) -> TaskId {
    let current = world.service(service).spec_version;
    world.running(service).iter().find(|task| task.spec_version == current).unwrap().id
}

#[test]
fn new_service_converges_after_the_monitor_period() {
    let (mut world, service) = World::up(2, watched(2, false));
    assert_eq!(world.service(service).update_status, None);
    let plan = world.settle(service);
    assert_eq!(plan.wake_at, Some(world.now + 4 * SECOND), "one second has passed");
    world.wait(4 * SECOND);
    world.settle(service);
    let status = status(&world, service);
    assert_eq!((status.state, status.replaces), (UpdateState::Completed, false));
}

/// Docker Swarm counts even a successful exit during the monitor time as a failure.
#[test]
fn first_failed_task_of_a_new_service_is_recorded() {
    for (end, condition, fails) in [
        (TaskState::Failed, RestartCondition::Any, true),
        (TaskState::Failed, RestartCondition::None, true),
        (TaskState::Complete, RestartCondition::Any, true),
        (TaskState::Complete, RestartCondition::OnFailure, false),
        (TaskState::Complete, RestartCondition::None, false),
        (TaskState::Shutdown, RestartCondition::None, false),
    ] {
        let mut spec = watched(2, false);
        // The delay leaves no time for a retry.
        (spec.task.restart.condition, spec.task.restart.delay) = (condition, 3600 * SECOND);
        let (mut world, service) = World::up(2, spec);
        let task = world.head(service, 1).id;
        world.report(task, end);
        world.settle(service);
        let failure = world.service(service).update_status.as_ref().and_then(|status| status.failure.clone());
        assert_eq!(failure.map(|failure| failure.task), fails.then_some(task), "{end:?} under {condition:?}");
    }
}

#[test]
fn service_converges_after_a_failed_task_was_restarted() {
    let mut spec = watched(1, false);
    spec.update.deadline = 4 * SECOND;
    let (mut world, service) = World::up(1, spec);
    let task = world.head(service, 1).id;
    world.report(task, TaskState::Failed);
    world.settle(service);
    assert!(status(&world, service).failure.is_some());
    for _ in 0..2 {
        world.wait(5 * SECOND);
        world.settle(service);
    }
    let status = status(&world, service);
    assert_eq!((status.state, status.failure), (UpdateState::Completed, None));
}

#[test]
fn update_to_a_crashing_program_is_rolled_back() {
    for start_first in [false, true] {
        for condition in [RestartCondition::Any, RestartCondition::None] {
            let mut spec = watched(4, start_first);
            spec.task.restart.condition = condition;
            let (mut world, service) = up_for_a_minute(2, spec);
            world.update(service, force);
            world.settle(service);
            assert_eq!(serving(&world, service, 2), 1);
            assert_eq!(serving(&world, service, 1), if start_first { 4 } else { 3 });
            world.wait(SECOND);
            let crashed = newest(&world, service);
            world.report(crashed, TaskState::Failed);
            world.settle(service);
            let status = status(&world, service);
            assert_eq!((status.state, status.replaces), (UpdateState::Paused, true));
            let failure = status.failure.unwrap();
            assert_eq!((failure.task, failure.reason.as_str()), (crashed, "it ended after 1.0s"));
            for _ in 0..5 {
                assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (4, 0), "{condition:?}");
                world.wait(60 * SECOND);
                world.settle(service);
            }
        }
    }
}

#[test]
fn failed_update_is_rolled_back_even_without_task_history() {
    for limit in [0, 1, 5] {
        let mut world = World::new(1);
        world.create_cluster(limit);
        let service = world.create(watched(1, false));
        world.settle(service);
        world.wait(60 * SECOND);
        world.settle(service);
        world.update(service, force);
        world.settle(service);
        let crashed = newest(&world, service);
        world.report(crashed, TaskState::Failed);
        world.settle(service);
        assert_eq!(serving(&world, service, 1), 1, "limit {limit}");
    }
}

/// Docker Swarm restarts tasks with the failed spec while the update is paused.
#[test]
fn restarted_tasks_keep_their_old_spec_while_an_update_is_paused() {
    let (mut world, service) = up_for_a_minute(2, watched(3, false));
    world.update(service, force);
    world.settle(service);
    let crashed = newest(&world, service);
    world.report(crashed, TaskState::Failed);
    world.settle(service);
    world.wait(60 * SECOND);
    let old = world.running(service)[0].id;
    world.report(old, TaskState::Failed);
    world.set_availability(1, Availability::Drain);
    for _ in 0..3 {
        world.settle(service);
        world.wait(10 * SECOND);
    }
    assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (3, 0));
}

#[test]
fn new_update_can_replace_a_paused_update() {
    let (mut world, service) = up_for_a_minute(2, watched(3, false));
    world.update(service, force);
    world.settle(service);
    let crashed = newest(&world, service);
    world.report(crashed, TaskState::Failed);
    world.settle(service);
    world.update(service, force);
    for _ in 0..3 {
        world.settle(service);
        assert!(serving(&world, service, 1) + serving(&world, service, 3) >= 2);
        world.wait(5 * SECOND);
    }
    world.settle(service);
    assert_eq!(serving(&world, service, 3), 3);
    assert_eq!(status(&world, service).state, UpdateState::Completed);
}

#[test]
fn start_first_update_keeps_the_old_task_while_monitoring_the_new_one() {
    let (mut world, service) = up_for_a_minute(1, watched(1, true));
    world.update(service, force);
    world.settle(service);
    assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (1, 1));
    world.wait(5 * SECOND);
    world.settle(service);
    assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (0, 1));
    assert_eq!(status(&world, service).state, UpdateState::Completed);
}

#[test]
fn monitor_period_restarts_after_a_leader_change() {
    let (mut world, service) = World::up(1, watched(1, false));
    world.wait(3 * SECOND);
    world.led_since = world.now;
    world.wait(3 * SECOND);
    let plan = world.settle(service);
    assert_eq!(plan.wake_at, Some(world.now + 2 * SECOND));
    assert_eq!(world.service(service).update_status, None);
    world.wait(2 * SECOND);
    world.settle(service);
    assert_eq!(status(&world, service).state, UpdateState::Completed);
}

#[test]
fn update_tolerates_a_rejected_task_until_all_nodes_reject_it() {
    let (mut world, service) = (World::new(2), None::<ServiceId>);
    let service = service.unwrap_or_else(|| world.create(watched(1, false)));
    let refuse = |world: &mut World, node: u32| {
        world.plan_all(service);
        let other = if node == 1 { 2 } else { 1 };
        world.set_availability(other, Availability::Pause);
        world.place();
        world.set_availability(other, Availability::Active);
        let task = world.head(service, 1).id;
        world.report(task, TaskState::Rejected);
        world.plan_all(service);
        world.wait(5 * SECOND);
        world.service(service).update_status.as_ref().is_some_and(|status| status.failure.is_some())
    };
    assert!(!refuse(&mut world, 1), "node 2 may accept the task");
    assert!(refuse(&mut world, 2), "no node accepts the task");
}

#[test]
fn update_fails_if_the_same_node_rejects_its_task_again_and_again() {
    let mut world = World::new(2);
    let service = world.create(watched(1, false));
    let failures = [(); 3].map(|()| {
        world.plan_all(service);
        world.set_availability(2, Availability::Pause);
        world.place();
        world.set_availability(2, Availability::Active);
        world.report(world.head(service, 1).id, TaskState::Rejected);
        world.wait(5 * SECOND);
        world.plan_all(service);
        world.service(service).update_status.as_ref().is_some_and(|status| status.failure.is_some())
    });
    assert_eq!(failures, [false, false, true]);
}

/// Assigns waiting tasks to empty nodes, at most one task to each node. Returns whether any task
/// was assigned.
fn place_one_on_each(world: &mut World, oldest_first: bool) -> bool {
    let nodes: Vec<_> = world.state.nodes().filter(|node| node.accepts_tasks()).map(|node| node.id).collect();
    let before = world.state.index();
    for node in nodes {
        let is_taken = world.state.tasks_on(node).any(skep_proto::model::Task::holds_resources);
        let waiting = world.state.unassigned().flat_map(|(_, tasks)| tasks.map(|task| task.id));
        let mut waiting: Vec<_> = waiting.map(|task| world.state.task(task).unwrap()).collect();
        waiting.sort_by_key(|task| task.meta.created_at);
        let next = if oldest_first { waiting.first() } else { waiting.last() };
        if let Some(task) = next.filter(|_| !is_taken) {
            let placed = TaskPlacement { task: task.id, if_version: task.meta.version, node };
            world.apply(vec![Change::Assign(vec![placed])]);
        }
    }
    before != world.state.index()
}

/// Runs the cluster until nothing changes any more. Only one task fits on each node.
fn settle_one_on_each(world: &mut World, service: ServiceId, oldest_first: bool) {
    for _ in 0..20 {
        world.plan_all(service);
        if !place_one_on_each(world, oldest_first) && !world.run_agents() {
            return;
        }
    }
    panic!("the changes in the cluster do not come to an end");
}

#[test]
fn unschedulable_tasks_do_not_delay_an_update() {
    let mut world = World::new(2);
    let service = world.create(one_on_each(3));
    world.plan_all(service);
    let turn = |world: &mut World| {
        settle_one_on_each(world, service, false);
        world.wait(5 * SECOND);
    };
    turn(&mut world);
    assert_eq!(serving(&world, service, 1), 2);
    world.update(service, force);
    for _ in 0..6 {
        turn(&mut world);
        assert!(!world.running(service).is_empty());
    }
    assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (0, 2));
}

#[test]
fn rapid_updates_take_down_only_one_replica_at_a_time() {
    let (mut world, service) = up_for_a_minute(2, watched(4, false));
    for _ in 0..10 {
        world.update(service, force);
        world.plan_all(service);
        world.place();
        let serving = world.running(service).iter().filter(|task| task.desired == DesiredState::Running).count();
        assert_eq!(serving, 3);
    }
}

#[test]
fn update_of_a_new_service_stops_at_most_one_task() {
    let mut world = World::new(2);
    let service = world.create(watched(2, false));
    world.plan_all(service);
    world.update(service, force);
    world.settle(service);
    assert_eq!((serving(&world, service, 2), status(&world, service).running), (2, 0));
    world.update(service, force);
    for _ in 0..3 {
        // The new task fits on no node.
        world.plan_all(service);
        world.wait(5 * SECOND);
        assert_eq!(serving(&world, service, 2), 1);
    }
}

/// The ways in which a service can lose a node: the node goes down, is drained, or is removed.
const LOSSES: [fn(&mut World, u32); 3] = [
    |world, node| world.set_node_state(node, NodeState::Down),
    |world, node| world.set_availability(node, Availability::Drain),
    |world, node| {
        world.set_node_state(node, NodeState::Down);
        world.remove_node(node);
    },
];

/// Counts the tasks that have this spec version, are running, and should keep running. Ignores
/// tasks on the node with the number `lost`.
fn serving_without(world: &World, service: ServiceId, lost: u32, version: u64) -> usize {
    let running = world.running(service).into_iter().filter(|task| task.desired == DesiredState::Running);
    running.filter(|task| task.node != Some(node_id(lost)) && task.spec_version == version).count()
}

/// Creates four nodes and a service with four tasks. Only one task fits on each node. Waits until
/// the tasks have run for a minute.
fn one_on_each_of_four() -> (World, ServiceId) {
    let mut world = World::new(4);
    let service = world.create(one_on_each(4));
    settle_one_on_each(&mut world, service, true);
    world.wait(60 * SECOND);
    world.plan_all(service);
    assert_eq!(status(&world, service).state, UpdateState::Completed);
    (world, service)
}

/// Simulates the loss of a node during an update. Scales the service up by `more` replicas, which
/// fit on no node, and starts an update. After `turns` rounds, calls `lose` on the node with the
/// number `lost`. If `again` is set, starts a second update after the loss. Returns how many tasks
/// with the newest spec run on the remaining nodes at the end.
fn lose_in_an_update(
    lose: fn(&mut World, u32),
    (lost, more, turns): (u32, u32, u32),
    (oldest_first, again): (bool, bool),
) -> usize {
    let (mut world, service) = one_on_each_of_four();
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 4 + more });
    settle_one_on_each(&mut world, service, oldest_first);
    world.wait(60 * SECOND);
    world.update(service, force);
    world.plan_all(service);
    for _ in 0..turns {
        settle_one_on_each(&mut world, service, oldest_first);
        world.wait(5 * SECOND);
    }
    lose(&mut world, lost);
    settle_one_on_each(&mut world, service, oldest_first);
    if again {
        world.update(service, force);
    }
    for _ in 0..10 {
        settle_one_on_each(&mut world, service, oldest_first);
        let serving: usize = (1..=4).map(|version| serving_without(&world, service, lost, version)).sum();
        assert!(serving >= 2, "{serving} tasks on three nodes");
        world.wait(5 * SECOND);
    }
    serving_without(&world, service, lost, world.service(service).spec_version)
}

#[test]
fn update_continues_after_a_node_is_lost() {
    for (how, lose) in LOSSES.into_iter().enumerate() {
        // These cases cover every kind of task on the lost node: a new task, an old task that the
        // update is stopping, and an old task that continues to run.
        for bits in 0..4 * 2 * 4 * 4 {
            let when = (1 + bits % 4, bits / 4 % 2 * 2, bits / 8 % 4);
            let how_else = (bits / 32 % 2 > 0, bits / 64 > 0);
            let updated = lose_in_an_update(lose, when, how_else);
            assert_eq!(updated, 3, "loss {how}, {when:?}, {how_else:?}");
        }
    }
}

#[test]
fn update_stops_no_extra_tasks_after_a_node_is_lost() {
    let nowhere = Constraint::new("node.hostname", true, "nowhere");
    for too_large in [false, true] {
        for lose in LOSSES {
            let (mut world, service) = one_on_each_of_four();
            let edit = |spec: &mut ServiceSpec| match too_large {
                true => spec.task.reservations.memory_bytes = 1 << 40,
                false => spec.task.placement.constraints.push(nowhere.clone()),
            };
            world.update(service, edit);
            world.plan_all(service);
            world.run_agents();
            let stopped = (1..=4).find(|node| serving_without(&world, service, *node, 1) == 3).unwrap();
            lose(&mut world, stopped);
            for _ in 0..6 {
                // The new task finds no node.
                world.plan_all(service);
                world.run_agents();
                world.wait(5 * SECOND);
            }
            assert_eq!(serving(&world, service, 1), 3, "too large: {too_large}");
        }
    }
}

/// In Docker Swarm, a `start-first` update can hang because of a host port.
#[test]
fn start_first_update_falls_back_to_stop_first_if_the_host_port_is_in_use() {
    for (own_port, stops) in [(443, true), (444, false)] {
        let mut spec = watched(1, true);
        spec.ports = vec![port(80, 443, PublishMode::Host)];
        let (mut world, service) = up_for_a_minute(1, spec);
        let mut other = replicated(1);
        other.name = skep_proto::model::ServiceName::new("other").unwrap();
        other.ports = vec![port(80, 444, PublishMode::Host)];
        let other = world.create(other);
        world.settle(other);
        world.update(service, |spec| {
            force(spec);
            spec.ports = vec![port(80, own_port, PublishMode::Host)];
        });
        world.plan_all(service);
        assert_eq!(serving(&world, service, 1), usize::from(!stops), "port {own_port}");
        assert_eq!(status(&world, service).stopped_first, stops);
    }
}

#[test]
fn start_first_update_waits_for_a_slow_scheduler() {
    let (mut world, service) = up_for_a_minute(2, watched(1, true));
    world.update(service, force);
    world.plan_all(service);
    world.wait(60 * SECOND);
    world.plan_all(service);
    assert_eq!(serving(&world, service, 1), 1);
}

/// Docker Swarm ignores the parallelism when it updates a global task on a returning node.
#[test]
fn global_update_reaches_a_recovered_node_despite_a_task_failure() {
    let (mut world, service) = up_for_a_minute(3, ServiceSpec { mode: Mode::Global, ..watched(1, false) });
    world.set_node_state(3, NodeState::Down);
    let on = |world: &World, node| world.state.tasks_on(node_id(node)).last().unwrap().id;
    for node in [1, 2] {
        let task = on(&world, node);
        world.report(task, TaskState::Failed);
    }
    world.update(service, force);
    world.plan_all(service);
    world.place();
    let crashed = on(&world, 1);
    world.report(crashed, TaskState::Failed);
    world.plan_all(service);
    let failed = status(&world, service);
    assert_eq!((failed.state, failed.replaces), (UpdateState::Updating, false));
    assert_eq!(failed.message, format!("task {crashed} did not stay up, and is restarted"));
    world.set_node_state(3, NodeState::Ready);
    world.settle(service);
    assert_eq!(serving(&world, service, 1), 1, "the new spec may not work");
    for _ in 0..8 {
        world.wait(5 * SECOND);
        world.settle(service);
    }
    assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (0, 3));
    assert_eq!(status(&world, service).state, UpdateState::Completed);
}

#[test]
fn update_of_a_global_service_pauses_if_a_new_task_fails() {
    let spec = ServiceSpec { mode: Mode::Global, ..watched(1, false) };
    let (mut world, service) = up_for_a_minute(3, spec);
    world.update(service, force);
    world.settle(service);
    let crashed = newest(&world, service);
    world.report(crashed, TaskState::Failed);
    world.settle(service);
    assert_eq!((serving(&world, service, 1), serving(&world, service, 2)), (3, 0));
    assert_eq!(status(&world, service).state, UpdateState::Paused);
}

/// In Docker Swarm, a `start-first` update hangs if the new task does not fit beside the old one.
#[test]
fn start_first_update_falls_back_to_stop_first_if_the_node_is_full() {
    for limits_the_count in [false, true] {
        let mut spec = watched(1, true);
        match limits_the_count {
            true => spec.task.placement.max_replicas_per_node = Some(1),
            false => spec.task.reservations.memory_bytes = 5 << 30,
        }
        let (mut world, service) = up_for_a_minute(1, spec);
        world.update(service, force);
        world.plan_all(service);
        world.wait(2 * SECOND);
        world.plan_all(service);
        assert_eq!((serving(&world, service, 1), status(&world, service).stopped_first), (0, true));
    }
}

#[test]
fn default_monitor_time_passes_once_and_a_written_one_for_each_task() {
    for (is_written, start_first, seconds) in [(false, false, 6), (false, true, 6), (true, false, 50), (true, true, 50)]
    {
        let mut spec = watched(10, start_first);
        spec.labels.extend(is_written.then(|| (WRITTEN_MONITOR_LABEL.to_owned(), "true".to_owned())));
        let (mut world, service) = up_for_a_minute(2, spec);
        world.update(service, force);
        let is_completed = |_: &u32| {
            world.settle(service);
            world.wait(SECOND);
            status(&world, service).state == UpdateState::Completed && serving(&world, service, 2) == 10
        };
        assert_eq!((0..100).find(is_completed), Some(seconds), "{is_written} {start_first}");
    }
}

#[test]
fn update_completes_without_the_replica_of_a_node_that_is_off() {
    for (start_first, paused, off) in
        [false, true].into_iter().flat_map(|first| [(first, None, 3), (first, Some(2), 3), (first, Some(3), 1)])
    {
        let mut spec = watched(3, start_first);
        spec.task.placement.max_replicas_per_node = Some(1);
        let (mut world, service) = World::up_at_newest_level(3, spec);
        paused.into_iter().for_each(|node| world.set_availability(node, Availability::Pause));
        let mut usual = None;
        for version in 2..=4 {
            if version == 3 {
                world.set_node_state(off, NodeState::Down);
                world.settle_with_scheduler(service);
            }
            world.update(service, force);
            let is_completed = |_: &u32| {
                world.settle_with_scheduler(service);
                world.wait(SECOND);
                status(&world, service).state == UpdateState::Completed
            };
            let seconds = (0..20).find(is_completed).expect("the update completes");
            let case = format!("{start_first} {paused:?} {version}: {seconds} s, usually {usual:?}");
            assert_eq!(serving(&world, service, version), if version == 2 { 3 } else { 2 }, "{case}");
            assert!(seconds <= *usual.get_or_insert(seconds), "{case}");
        }
    }
}
