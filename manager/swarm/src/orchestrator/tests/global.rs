//! Tests of global services.

use skep_proto::model::{
    Affinity, Availability, Constraint, Mode, Moment, NodeId, NodeState, ServiceId, ServiceName, ServiceSpec, TaskState,
};

use super::super::work_queue::WorkQueue;
use crate::fixture::{World, node_id, replicated, spec};
use crate::requests::service_progress::{service_progress, service_warnings};
use skep_manager_state::store::LeaderState;

fn nodes(world: &World, service: ServiceId) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = world.running(service).iter().filter_map(|task| task.node).collect();
    nodes.sort_unstable();
    nodes
}

#[test]
fn global_service_has_one_task_on_every_eligible_node() {
    let mut spec = spec(Mode::Global);
    spec.task.placement.constraints = vec![Constraint::new("node.hostname", false, "n2")];
    let (mut world, service) = World::up(4, spec);
    assert_eq!(nodes(&world, service), [1, 3, 4].map(node_id));
    assert!(world.plan_once(service).transactions.is_empty());
}

#[test]
fn drained_node_gets_no_global_task_until_reactivated() {
    let (mut world, service) = World::up(2, spec(Mode::Global));
    world.set_availability(1, Availability::Drain);
    world.settle(service);
    assert_eq!(nodes(&world, service), [node_id(2)]);
    world.set_availability(1, Availability::Active);
    world.settle(service);
    assert_eq!(nodes(&world, service), [node_id(1), node_id(2)]);
}

#[test]
fn paused_node_does_not_get_a_new_global_task() {
    let (mut world, service) = World::up(1, spec(Mode::Global));
    world.set_availability(1, Availability::Pause);
    assert!(world.plan_once(service).transactions.is_empty());
    let task = world.running(service)[0].id;
    world.report(task, TaskState::Failed);
    assert!(world.plan_once(service).transactions.is_empty());
    world.set_availability(1, Availability::Active);
    world.settle(service);
    world.wait(std::time::Duration::from_secs(5));
    world.settle(service);
    assert_eq!(nodes(&world, service), [node_id(1)]);
}

#[test]
fn node_keeps_its_global_task_after_an_outage() {
    let (mut world, service) = World::up(2, spec(Mode::Global));
    let before: Vec<_> = world.running(service).iter().map(|task| task.id).collect();
    world.set_node_state(1, NodeState::Down);
    world.settle(service);
    world.set_node_state(1, NodeState::Ready);
    world.settle(service);
    assert_eq!(world.running(service).iter().map(|task| task.id).collect::<Vec<_>>(), before);
}

#[test]
fn global_tasks_of_a_removed_node_are_deleted() {
    let (mut world, service) = World::up(2, spec(Mode::Global));
    world.remove_node(1);
    world.settle(service);
    assert_eq!((nodes(&world, service), world.state.task_count()), (vec![node_id(2)], 1));
}

#[test]
fn update_of_a_global_service_replaces_one_task_at_a_time() {
    let (mut world, service) = World::up(3, spec(Mode::Global));
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    let stopping = world.running(service).iter().filter(|task| !task.desired.is_live()).count();
    assert_eq!(stopping, 1);
    world.settle(service);
    assert!(world.running(service).iter().all(|task| task.spec_version == 2));
    assert_eq!(world.service(service).update_status.as_ref().unwrap().state, skep_proto::model::UpdateState::Completed);
}

#[test]
fn second_update_waits_for_a_node_that_disconnected_mid_update() {
    let (mut world, service) = World::up(3, spec(Mode::Global));
    let stopping = |world: &World| -> Vec<NodeId> {
        world.running(service).iter().filter(|task| !task.desired.is_live()).filter_map(|task| task.node).collect()
    };
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    assert_eq!(stopping(&world), [node_id(1)]);

    world.set_node_state(1, NodeState::Disconnected);
    world.update(service, |spec| spec.task.force_update += 1);
    world.plan_all(service);
    assert_eq!(stopping(&world), [node_id(1)]);

    world.set_node_state(1, NodeState::Down);
    world.plan_all(service);
    assert_eq!(stopping(&world).len(), 2);
}

/// Starts a replicated service `web` with one task on three nodes, and a global service with a rule
/// for `web`.
fn beside_web(is_anti: bool) -> (World, ServiceId, ServiceId) {
    let (mut world, web) =
        World::up_at_newest_level(3, ServiceSpec { name: ServiceName::new("web").unwrap(), ..replicated(1) });
    let mut spec = ServiceSpec { name: ServiceName::new("helper").unwrap(), ..spec(Mode::Global) };
    spec.task.placement.affinities = vec![Affinity { service: "web".to_owned(), is_anti, is_soft: false }];
    let helper = world.create(spec);
    world.settle_with_scheduler(helper);
    (world, web, helper)
}

fn converges(world: &mut World, service: ServiceId) -> bool {
    for _ in 0..8 {
        world.wait(std::time::Duration::from_secs(60));
        world.settle_with_scheduler(service);
    }
    service_progress(&world.state, &LeaderState::default(), service).converged
}

#[test]
fn global_service_runs_only_on_nodes_that_satisfy_its_affinities() {
    for (is_anti, count) in [(false, 1), (true, 2)] {
        let (mut world, web, helper) = beside_web(is_anti);
        assert!(converges(&mut world, helper));
        assert_eq!(world.state.tasks_of(helper).count(), count);
        assert_eq!(nodes(&world, helper).contains(&nodes(&world, web)[0]), !is_anti);
    }
}

#[test]
fn global_service_follows_the_service_to_which_it_has_an_affinity() {
    let (mut world, web, helper) = beside_web(false);
    world.changed = Default::default();
    world.update(web, |spec| spec.mode = Mode::Replicated { replicas: 3 });
    world.settle_with_scheduler(web);
    let mut queue = WorkQueue::default();
    queue.add_changes(&world.state, &world.changed, Moment(0));
    assert!(std::iter::from_fn(|| queue.pop()).any(|service| service == helper));
    assert!(converges(&mut world, helper));
    assert_eq!((nodes(&world, helper).len(), service_warnings(&world.state, world.service(helper))), (3, Vec::new()));

    world.update(web, |spec| spec.mode = Mode::Replicated { replicas: 0 });
    world.settle_with_scheduler(web);
    assert!(converges(&mut world, helper));
    assert_eq!(nodes(&world, helper).len(), 3, "running tasks stay");
    world.update(helper, |spec| spec.task.force_update += 1);
    assert!(service_warnings(&world.state, world.service(helper)).concat().starts_with("an update or a crash leaves"));
    assert!(converges(&mut world, helper));
    assert_eq!(nodes(&world, helper), []);
    let warning = service_warnings(&world.state, world.service(helper)).concat();
    assert!(warning.contains("for example node n1, which has no task of web"), "{warning}");
}

#[test]
fn global_service_is_planned_when_another_service_stops_avoiding_it() {
    let (mut world, helper) = World::up_at_newest_level(1, spec(Mode::Global));
    let mut other = ServiceSpec { name: ServiceName::new("other").unwrap(), ..replicated(1) };
    let service = world.service(helper).spec.name.to_string();
    other.task.placement.affinities = vec![Affinity { service, is_anti: true, is_soft: false }];
    let other = world.create(other);
    world.changed = Default::default();
    world.remove(other);
    assert!(world.changed.services.contains(&helper));
}
