use skep_proto::model::{Availability, MinAvailable, NodeState, ServiceId};

use super::*;
use crate::fixture::{World, node_id, replicated, spec};

fn progress_of(world: &World, node: u32) -> pb::NodeProgress {
    node_progress(&world.state, &LeaderState::default(), node_id(node))
}

fn reasons(progress: &pb::NodeProgress) -> Vec<(String, u32, &str)> {
    progress.moves.iter().map(|at| (at.service_name.clone(), at.slot, at.reason.as_str())).collect()
}

/// Returns a cluster with two nodes. The first node runs a service's only task and is being
/// drained.
fn drained() -> (World, ServiceId, Vec<skep_proto::model::TaskId>) {
    let mut world = World::new(1);
    let service = world.create(replicated(1));
    let old = world.task(service, Slot::Replica(1));
    world.place();
    world.report(old, TaskState::Running);
    world.set_availability(1, Availability::Drain);
    world.apply(vec![crate::fixture::nodes(2).remove(1)]);
    (world, service, vec![old])
}

fn replace(world: &mut World, service: ServiceId, old: skep_proto::model::TaskId) -> skep_proto::model::TaskId {
    let mut task = crate::fixture::pending(77, service, Slot::Replica(1));
    (task.replaces, task.spec_version) = (Some(old), world.service(service).spec_version);
    world.wait(std::time::Duration::from_millis(1));
    let id = task.id;
    world.apply(vec![skep_manager_state::store::Change::CreateTask(Box::new(task))]);
    id
}

#[test]
fn pausing_a_node_completes_immediately() {
    let mut world = World::new(2);
    let service = world.create(replicated(2));
    world.task(service, Slot::Replica(1));
    world.place();
    world.set_availability(1, Availability::Pause);
    assert!(progress_of(&world, 1).converged && progress_of(&world, 2).converged);
    assert!(progress_of(&world, 9).converged, "there is no such node");
}

#[test]
fn drain_does_not_wait_for_tasks_on_a_node_that_is_down() {
    let (mut world, service, old) = drained();
    world.set_node_state(1, NodeState::Down);
    let new = replace(&mut world, service, old[0]);
    world.place();
    world.report(new, TaskState::Running);
    let progress = progress_of(&world, 1);
    assert_eq!((progress.converged, progress.remaining, progress.unconfirmed), (true, 0, 1));
    world.set_desired(old[0], DesiredState::Shutdown);
    world.report(old[0], TaskState::Shutdown);
    assert_eq!(progress_of(&world, 1).unconfirmed, 0);
}

#[test]
fn node_progress_explains_why_tasks_remain_on_a_drained_node() {
    let (mut world, service, old) = drained();
    assert_eq!(reasons(&progress_of(&world, 1)), [("web".to_owned(), 1, "waits for its turn")]);
    let new = replace(&mut world, service, old[0]);
    assert_eq!(reasons(&progress_of(&world, 1))[0].2, "its replacement waits for a node");
    world.place();
    assert_eq!(reasons(&progress_of(&world, 1))[0].2, "its replacement on n2 is assigned");
    world.report(new, TaskState::Running);
    world.set_desired(old[0], DesiredState::Shutdown);
    let progress = progress_of(&world, 1);
    assert_eq!((progress.remaining, progress.starting, reasons(&progress)[0].2), (1, 0, "is being stopped"));
    world.report(old[0], TaskState::Shutdown);
    assert!(progress_of(&world, 1).converged);
}

#[test]
fn drain_progress_shows_how_many_tasks_must_keep_running() {
    let (mut world, service, old) = drained();
    world.update(service, |spec| spec.min_available = MinAvailable::Percent(100));
    assert_eq!(reasons(&progress_of(&world, 1))[0].2, "web must keep 1 of 1 tasks running, and only 1 run");
    let new = replace(&mut world, service, old[0]);
    world.place();
    assert_eq!(reasons(&progress_of(&world, 1))[0].2, "its replacement on n2 is assigned");
    world.report(new, TaskState::Rejected);
    let progress = progress_of(&world, 1);
    assert!(reasons(&progress)[0].2.starts_with("its replacement failed: "), "{progress:?}");
    assert!(reasons(&progress)[0].2.ends_with("; web must keep 1 of 1 tasks running, and only 1 run"), "{progress:?}");
}

#[test]
fn drain_is_complete_only_when_the_replacement_tasks_are_running() {
    let (mut world, service, old) = drained();
    replace(&mut world, service, old[0]);
    world.set_desired(old[0], DesiredState::Shutdown);
    world.report(old[0], TaskState::Shutdown);
    let progress = progress_of(&world, 1);
    assert_eq!((progress.remaining, progress.starting, progress.converged), (0, 1, false));
    assert_eq!(progress.moves[0].state(), pb::TaskState::Pending);
    assert!(!progress.removed && progress_of(&world, 9).removed);
    let mut leader_state = LeaderState::default();
    leader_state.set_waiting_reasons(vec![(
        (service, 1, None),
        skep_manager_state::store::PlacementWait::NoSuitableNode("no suitable node".into()),
    )]);
    let progress = node_progress(&world.state, &leader_state, node_id(1));
    assert_eq!((progress.starting, progress.unschedulable, progress.converged), (0, 1, true));
    assert_eq!(reasons(&progress)[0].2, "has stopped, and waits for a node: no suitable node");
}

#[test]
fn drain_is_reported_as_complete_if_the_node_is_down() {
    let (mut world, _, _) = drained();
    world.set_node_state(1, NodeState::Down);
    assert!(progress_of(&world, 1).converged);
}

#[test]
fn node_activation_waits_until_global_tasks_are_running() {
    let mut world = World::new(1);
    let service = world.create(spec(Mode::Global));
    assert_eq!((progress_of(&world, 1).starting, progress_of(&world, 1).converged), (1, false));
    let task = world.task(service, Slot::Node(node_id(1)));
    assert_eq!(reasons(&progress_of(&world, 1))[0].2, "is pending");
    world.place();
    world.report(task, TaskState::Running);
    assert!(progress_of(&world, 1).converged);
    world.report(task, TaskState::Complete);
    assert!(progress_of(&world, 1).converged, "a task that has ended does not block convergence");
}

#[test]
fn node_activation_waits_for_a_global_task_that_is_stopping() {
    let mut world = World::new(1);
    let service = world.create(spec(Mode::Global));
    let task = world.task(service, Slot::Node(node_id(1)));
    world.place();
    world.report(task, TaskState::Running);
    world.set_desired(task, DesiredState::Shutdown);
    assert!(!progress_of(&world, 1).converged);
    world.report(task, TaskState::Shutdown);
    assert_eq!(progress_of(&world, 1).starting, 1);
}

#[test]
fn drain_fails_if_no_other_node_gets_the_image_of_a_task_that_stops_first() {
    let mut world = World::new(1);
    world.create_cluster(5);
    let mut spec = replicated(1);
    spec.task.on_disconnect = skep_proto::model::OnDisconnect::StopAfter(std::time::Duration::from_secs(30));
    let service = world.create(spec);
    let old = world.task(service, Slot::Replica(1));
    world.place();
    world.report(old, TaskState::Running);
    world.set_availability(1, Availability::Drain);
    world.apply(vec![crate::fixture::nodes(2).remove(1)]);
    assert!(reasons(&progress_of(&world, 1))[0].2.ends_with("has its image"));

    let images = skep_manager_state::store::ImageSet::of(service, &world.service(service).spec.task.container);
    let by_node = [((images, node_id(2)), ImageSupply::Failed(node_id(2), "node b is full".to_owned()))].into();
    let fetches = skep_manager_state::store::Fetches { by_node, ..Default::default() }.into();
    let mut leader_state = LeaderState::default();
    leader_state.fetches = fetches;
    let progress = node_progress(&world.state, &leader_state, node_id(1));
    assert_eq!((progress.failed, reasons(&progress)[0].2), (1, "stays, because node b is full"));
}

#[test]
fn activation_of_a_node_that_is_down_waits_for_the_replica_that_fits_nowhere_else() {
    let mut world = World::new(2);
    world.set_node_state(2, NodeState::Down);
    let mut spec = replicated(2);
    spec.task.placement.max_replicas_per_node = Some(1);
    let service = world.create(spec);
    let first = world.task(service, Slot::Replica(1));
    world.place();
    world.report(first, TaskState::Running);
    let idle = progress_of(&world, 2);
    assert!(idle.converged && idle.warnings[0].ends_with(" is down"), "{idle:?}");
    world.task(service, Slot::Replica(2));
    assert_eq!(reasons(&progress_of(&world, 2))[0].2, "waits until the node is ready");
}
