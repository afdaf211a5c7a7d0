//! Tests of slots that have their own volumes. These tests use the real scheduler.

use std::time::Duration;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    Availability, DesiredState, Mode, Mount, NodeId, NodeState, ServiceId, ServiceName, ServiceSpec, Slot, Task,
    TaskState,
};

use crate::fixture::{World, replicated};
use crate::requests::service_progress::placement_reason;
use crate::scheduler::Scheduler;
use crate::waits::TaskWaits;
use skep_manager_state::store::LeaderState;

/// Starts a service with a volume for each slot, in a cluster that keeps no task history.
fn start(replicas: u32, move_after: Option<Duration>) -> (World, ServiceId) {
    start_with_history(0, replicas, move_after)
}

fn start_with_history(limit: i32, replicas: u32, move_after: Option<Duration>) -> (World, ServiceId) {
    let mut world = World::new(3);
    world.create_cluster(limit);
    let mut spec = replicated(replicas);
    spec.task.container.mounts = vec![Mount { source: "data-{{.Task.Slot}}".into(), ..Mount::default() }];
    spec.task.placement.volume_move_after = move_after;
    let service = world.create(spec);
    world.settle_with_scheduler(service);
    (world, service)
}

impl World {
    /// Runs the scheduler once. Returns the time until its next pass.
    pub(super) fn schedule_once(&mut self) -> Duration {
        let seed = self.seed();
        let pass = Scheduler::default().run_pass(&self.state, self.now, seed);
        self.commit(pass.transaction.as_slice());
        pass.wait
    }

    pub(crate) fn settle_with_scheduler(&mut self, service: ServiceId) {
        for _ in 0..8 {
            self.plan_all(service);
            self.schedule_once();
            self.run_agents();
        }
    }

    pub(crate) fn nodes_of_slots(&self, service: ServiceId) -> Vec<Option<NodeId>> {
        self.live_slots(service).into_iter().map(|slot| self.head(service, slot).node).collect()
    }

    pub(crate) fn first_node(&self, service: ServiceId) -> u32 {
        u32::try_from(self.head(service, 1).node.unwrap().bits()).unwrap()
    }
}

/// Returns the node to which the first slot is bound.
fn home(world: &World, service: ServiceId) -> Option<NodeId> {
    let service = world.service(service);
    Some(crate::data::DataView::of(&world.state, service, service.current()).home(Slot::Replica(1), None)?.0)
}

#[test]
fn slot_with_volumes_always_returns_to_the_same_node() {
    let (mut world, service) = start(7, None);
    let before = world.nodes_of_slots(service);
    world.report(world.head(service, 1).id, TaskState::Failed);
    for replicas in [7, 2, 0, 7] {
        world.update(service, |spec| spec.mode = Mode::Replicated { replicas });
        world.settle_with_scheduler(service);
        assert_eq!(world.nodes_of_slots(service), before[..usize::try_from(replicas).unwrap()]);
    }
}

#[test]
fn returned_task_stays_during_a_paused_update() {
    let (mut world, service) = start(1, None);
    let (node, old) = (world.first_node(service), world.head(service, 1).id);
    world.update(service, |spec| spec.task.force_update += 1);
    world.apply(vec![crate::requests::rollout::pause(&world.state, world.service(service), world.now).unwrap()]);
    for state in [NodeState::Down, NodeState::Ready] {
        world.set_node_state(node, state);
        world.plan_all(service);
    }
    assert_eq!(world.head(service, 1).id, old);
}

fn database(name: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), ..replicated(1) };
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
    spec.task.container.mounts = vec![Mount { source: "data".into(), ..Mount::default() }];
    spec
}

#[test]
fn single_replica_stays_with_its_named_volume() {
    for nano_cpus in [0, 4_000_000_000] {
        let (mut world, mut spec) = (World::new(3), database("db"));
        world.create_cluster(5);
        spec.task.reservations.nano_cpus = nano_cpus;
        let service = world.create(spec);
        world.settle_with_scheduler(service);
        let home = world.first_node(service);
        let next_node = |world: &mut World, end: Option<TaskState>| {
            end.into_iter().for_each(|end| world.report(world.head(service, 1).id, end));
            world.wait(Duration::from_secs(60));
            world.plan_all(service);
            world.schedule_once();
            world.wait(Duration::from_secs(9));
            world.settle_with_scheduler(service);
            world.first_node(service)
        };
        for _ in 0..4 {
            world.update(service, |spec| spec.task.force_update += 1);
            assert_eq!(next_node(&mut world, None), home);
        }
        assert_eq!(next_node(&mut world, Some(TaskState::Failed)), home);
        for end in [TaskState::Failed, TaskState::Rejected] {
            world.report(world.head(service, 1).id, TaskState::Failed);
            world.plan_all(service);
            world.schedule_once();
            next_node(&mut world, Some(end));
            world.wait(Duration::from_secs(60));
            assert_eq!(next_node(&mut world, None), home, "{end:?} before the start");
        }
    }
}

#[test]
fn single_replica_returns_to_its_named_volume_after_scaling_to_zero() {
    let mut world = World::new(3);
    world.create_cluster(0);
    let service = world.create(database("db"));
    world.settle_with_scheduler(service);
    let restart = |world: &mut World| {
        for replicas in [0, 1] {
            world.update(service, |spec| spec.mode = Mode::Replicated { replicas });
            world.settle_with_scheduler(service);
            assert_eq!(world.state.tasks_of(service).count(), replicas as usize);
        }
        world.first_node(service)
    };
    let home = world.first_node(service);
    assert_eq!([(); 8].map(|()| restart(&mut world)), [home; 8]);
    world.set_availability(home, Availability::Pause);
    world.update(service, |spec| spec.task.placement.volume_move_after = Some(Duration::ZERO));
    let other = restart(&mut world);
    assert_ne!(other, home);
    world.set_availability(home, Availability::Active);
    assert_eq!([(); 8].map(|()| restart(&mut world)), [other; 8]);
}

#[test]
fn single_replica_waits_for_its_stopping_task_after_a_short_drain() {
    let mut world = World::new(1);
    world.create_cluster(5);
    let service = world.create(database("db"));
    world.settle_with_scheduler(service);
    world.set_availability(1, Availability::Drain);
    for _ in 0..2 {
        world.plan_all(service);
        world.wait(Duration::from_secs(3));
    }
    world.set_availability(1, Availability::Active);
    world.schedule_once();
    assert_eq!(world.plan_all(service).transactions, []);
    assert_eq!(world.head(service, 1).desired, DesiredState::Ready);
    world.settle_with_scheduler(service);
    assert_eq!(world.head(service, 1).status.state, TaskState::Running);
}

#[test]
fn renamed_service_waits_until_the_removed_one_has_released_their_volume() {
    let mut world = World::new(2);
    world.create_cluster(5);
    let old = world.create(database("db"));
    world.settle_with_scheduler(old);
    world.remove(old);
    let new = world.create(database("postgres"));
    world.plan_all(new);
    world.schedule_once();
    assert_eq!(world.head(new, 1).node, None);
    world.plan_all(old);
    world.settle_with_scheduler(new);
    assert_eq!(world.running(new).len(), 1);
}

#[test]
fn short_drain_or_label_change_never_gives_a_volume_two_writers() {
    let changes: [fn(&mut World, u32, bool); 2] = [
        |world, node, leaves| {
            world.set_availability(node, if leaves { Availability::Drain } else { Availability::Active })
        },
        |world, node, leaves| {
            world.edit_node(node, |node| drop(node.spec.labels.insert("old".into(), leaves.to_string())))
        },
    ];
    let cases = [(None, 0), (None, 3), (Some(Duration::from_secs(600)), 3)];
    let cases = changes.into_iter().flat_map(|change| cases.map(|case| (change, case)));
    for ((change, (move_after, seconds_away)), has_new_version) in cases.flat_map(|case| [(case, false), (case, true)])
    {
        let (mut world, service) = start(1, move_after);
        world.update(service, |spec| spec.task.placement.constraints = vec!["node.labels.old!=true".parse().unwrap()]);
        world.update(service, |spec| spec.task.force_update += 1);
        world.settle_with_scheduler(service);
        if has_new_version {
            world.update(service, |spec| drop(spec.labels.insert("team".into(), "shop".into())));
            world.settle_with_scheduler(service);
        }
        let (node, old) = (world.first_node(service), world.head(service, 1).id);
        change(&mut world, node, true);
        world.plan_all(service);
        world.wait(Duration::from_secs(seconds_away));
        world.plan_all(service);
        change(&mut world, node, false);
        // The old task still runs, because no agent has reported its end.
        for _ in 0..2 {
            world.schedule_once();
            let starts =
                |task: &Task| task.id != old && task.holds_resources() && task.desired == DesiredState::Running;
            assert!(!world.state.tasks_of(service).any(starts));
            world.wait(Duration::from_secs(6));
            world.plan_all(service);
        }
        world.settle_with_scheduler(service);
        assert_eq!(world.running(service).len(), 1);
    }
}

#[test]
fn task_waits_for_the_node_that_stores_its_volumes() {
    let (mut world, service) = start(1, None);
    let node = world.first_node(service);
    world.set_availability(node, Availability::Drain);
    for _ in 0..2 {
        world.settle_with_scheduler(service);
        world.wait(Duration::from_secs(3600));
    }
    assert!(world.running(service).is_empty(), "the drain stops the old task");
    let reason = placement_reason(&world.state, world.head(service, 1)).unwrap();
    assert!(reason.starts_with(&format!("waits for node n{node}, which has volume data-1 and is drained")));
    world.set_availability(node, Availability::Active);
    world.settle_with_scheduler(service);
    assert_eq!((world.first_node(service), world.running(service).len()), (node, 1));
}

#[test]
fn slot_moves_permanently_after_a_long_outage_of_its_node() {
    let after = Duration::from_secs(20);
    let (mut world, service) = start(1, Some(after));
    let old = world.first_node(service);
    world.wait(Duration::from_secs(3600));
    world.set_node_state(old, NodeState::Down);
    world.settle_with_scheduler(service);
    assert_eq!((world.nodes_of_slots(service), world.schedule_once()), (vec![None], after));
    world.wait(after);
    world.settle_with_scheduler(service);
    world.set_node_state(old, NodeState::Ready);
    let new = home(&world, service);
    assert_eq!(world.nodes_of_slots(service), [new]);
    assert_ne!(world.first_node(service), old);
}

#[test]
fn slot_is_not_bound_to_a_node_that_rejected_its_first_task() {
    let (mut world, service) = start(0, None);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 1 });
    world.plan_all(service);
    world.schedule_once();
    let bound = |world: &World| home(world, service);
    assert!(bound(&world).is_some());
    world.report(world.head(service, 1).id, TaskState::Rejected);
    assert_eq!(bound(&world), None);
}

#[test]
fn rejecting_an_old_task_does_not_unbind_the_slot_from_its_node() {
    let (mut world, service) = start(0, None);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 1 });
    world.plan_all(service);
    world.schedule_once();
    let (first, node) = (world.head(service, 1).id, world.head(service, 1).node);
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    world.schedule_once();
    assert_ne!(world.head(service, 1).id, first);
    world.report(first, TaskState::Rejected);
    assert_eq!(home(&world, service), node);
}

#[test]
fn slot_move_is_cancelled_if_the_original_node_recovers() {
    for history in [1, 5] {
        cancel_move_and_restart(history);
    }
}

fn cancel_move_and_restart(history: i32) {
    let (mut world, service) = start_with_history(history, 1, Some(Duration::ZERO));
    let old = world.first_node(service);
    world.set_node_state(old, NodeState::Down);
    world.plan_all(service);
    world.wait(Duration::from_secs(1));
    world.schedule_once();
    assert_ne!(world.first_node(service), old);
    world.set_node_state(old, NodeState::Ready);
    world.plan_all(service);
    world.settle_with_scheduler(service);
    assert_eq!(world.first_node(service), old);
    world.report(world.head(service, 1).id, TaskState::Failed);
    world.settle_with_scheduler(service);
    assert_eq!(world.first_node(service), old);
}

#[test]
fn each_waiting_slot_names_only_the_node_with_its_volumes() {
    let (mut world, service) = start(3, None);
    let nodes = world.nodes_of_slots(service);
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 0 });
    world.settle_with_scheduler(service);
    (1..=3).for_each(|node| world.set_availability(node, Availability::Pause));
    world.update(service, |spec| spec.mode = Mode::Replicated { replicas: 3 });
    world.plan_all(service);
    let mut leader_state = LeaderState::default();
    let seed = world.seed();
    leader_state.set_waiting_reasons(crate::scheduler::plan(&world.state, world.now, seed).waiting);
    for (slot, node) in (1..).zip(nodes) {
        let reason = leader_state.waiting(&world.state, world.head(service, slot)).unwrap();
        let expected = format!("(1 node not available for new tasks): n{} is paused;", node.unwrap().bits());
        assert!(reason.contains(&expected), "slot {slot}: {reason}");
    }
}

#[test]
fn volume_with_the_task_index_in_its_name_binds_the_slot() {
    let mut spec = replicated(1);
    spec.task.container.mounts = vec![Mount { source: "data-{{.Task.Index}}".into(), ..Mount::default() }];
    let mut world = World::new(2);
    world.create_cluster(0);
    let service = world.create(spec);
    world.settle_with_scheduler(service);
    world.set_availability(world.first_node(service), Availability::Drain);
    world.settle_with_scheduler(service);
    assert_eq!(world.nodes_of_slots(service), [None]);
}

#[test]
fn time_on_a_paused_node_does_not_count_towards_the_move_of_a_volume() {
    let after = Duration::from_secs(60);
    let (mut world, service) = start(1, Some(after));
    let home = world.first_node(service);
    world.set_availability(home, Availability::Pause);
    world.update(service, |spec| spec.task.force_update += 1);
    world.settle_with_scheduler(service);
    world.wait(2 * after);
    world.set_availability(home, Availability::Drain);
    world.settle_with_scheduler(service);
    assert_eq!(world.nodes_of_slots(service), [None]);
    world.wait(after);
    world.settle_with_scheduler(service);
    assert_ne!(world.first_node(service), home);
}

#[test]
fn changes_of_a_drained_node_do_not_delay_the_move_of_a_volume() {
    let (mut world, service) = start(1, Some(Duration::from_secs(60)));
    let home = world.first_node(service);
    world.set_availability(home, Availability::Drain);
    world.plan_all(service);
    for state in [NodeState::Disconnected, NodeState::Ready, NodeState::Down] {
        world.settle_with_scheduler(service);
        assert_eq!(world.nodes_of_slots(service), [None]);
        world.wait(Duration::from_secs(21));
        world.set_node_state(home, state);
    }
    world.settle_with_scheduler(service);
    assert_ne!(world.first_node(service), home);
}

#[test]
fn short_drain_during_a_stop_first_update_never_gives_a_volume_two_writers() {
    let (mut world, service) = start(1, None);
    let (home, old) = (world.first_node(service), world.head(service, 1).id);
    world.set_availability(home, Availability::Drain);
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    world.set_availability(home, Availability::Active);
    for _ in 0..2 {
        world.schedule_once();
        let starts = |task: &Task| task.id != old && task.holds_resources() && task.desired == DesiredState::Running;
        assert!(!world.state.tasks_of(service).any(starts));
        world.plan_all(service);
    }
    world.settle_with_scheduler(service);
    let head = world.head(service, 1);
    assert!(head.id != old && head.status.state == TaskState::Running && world.running(service).len() == 1);
}
