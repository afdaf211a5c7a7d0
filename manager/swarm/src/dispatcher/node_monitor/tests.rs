use skep_proto::model::ManagerStatus;

use super::*;
use crate::fixture::{World, node_id};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a cluster of two nodes, and a monitor for it. The heartbeat period is one second.
fn two_nodes() -> (World, NodeMonitor) {
    let mut world = World::new(2);
    world.create_cluster(5);
    let monitor = NodeMonitor::new(&world.state, world.now, None);
    (world, monitor)
}

fn written(effects: &[MonitorEffect]) -> Vec<(NodeId, NodeState)> {
    let states = effects.iter().filter_map(|effect| match effect {
        MonitorEffect::Write(PendingWrite::Node { node, status, .. }) => Some((*node, status.state)),
        _ => None,
    });
    states.collect()
}

fn messages(effects: &[MonitorEffect]) -> Vec<&str> {
    let messages = effects.iter().filter_map(|effect| match effect {
        MonitorEffect::Write(PendingWrite::Node { status, .. }) => Some(status.message.as_str()),
        _ => None,
    });
    messages.collect()
}

/// Creates the event that says that a node has started a session. The node's description is
/// empty.
fn started(node: u32) -> SessionEvent {
    SessionEvent::Started { node: node_id(node), address: String::new(), description: Box::default() }
}

fn closed_sessions(effects: &[MonitorEffect]) -> Vec<NodeId> {
    let nodes = effects.iter().filter_map(|effect| match effect {
        MonitorEffect::EndSession(node, _) => Some(*node),
        MonitorEffect::Write(_) => None,
    });
    nodes.collect()
}

#[test]
fn new_leader_marks_a_node_as_down_if_it_never_connects() {
    let (mut world, mut monitor) = two_nodes();
    world.wait(Duration::from_millis(2_800));
    assert!(monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None).is_empty());
    world.wait(Duration::from_millis(200));
    let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None);
    assert_eq!(written(&effects), [(node_id(1), NodeState::Down), (node_id(2), NodeState::Down)]);
}

#[test]
fn former_leader_gets_a_shorter_grace_period() {
    let (mut world, _) = two_nodes();
    world.edit_node(1, |node| node.manager = Some(ManagerStatus { raft_id: 7, address: "a:1".into() }));
    for (silent, left) in [(0, 2_910), (2_000, 910), (60_000, 500)] {
        let before = Predecessor { raft_id: 7, silent: Duration::from_millis(silent) };
        let mut monitor = NodeMonitor::new(&world.state, world.now, Some(before));
        world.wait(Duration::from_millis(left - 100));
        assert!(
            written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)).is_empty(),
            "{silent}"
        );
        world.wait(Duration::from_millis(200));
        assert!(
            written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None))
                .contains(&(node_id(1), NodeState::Down))
        );
    }
}

#[test]
fn shorter_heartbeat_period_does_not_mark_nodes_as_down() {
    let (mut world, mut monitor) = two_nodes();
    for (node, heartbeat) in [(1, 10), (2, 1)] {
        let mut cluster = skep_proto::model::Cluster::clone(world.state.cluster().unwrap());
        cluster.spec.heartbeat = SECOND * heartbeat;
        world.apply(vec![skep_manager_state::store::Change::PutCluster(Box::new(cluster))]);
        let changes = ChangedObjects { cluster: true, ..ChangedObjects::default() };
        assert!(monitor.handle_changes(&world.state, world.now, &changes).is_empty());
        let address = String::new();
        let started = SessionEvent::Started { node: node_id(node), address, description: Box::default() };
        monitor.handle_event(&world.state, world.now, started);
    }
    let heard = world.now;
    world.wait(SECOND * 10);
    assert!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(heard))).is_empty());
    world.wait(SECOND * 20);
    assert_eq!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(heard))).len(), 2);
}

#[test]
fn nodes_of_a_new_cluster_get_the_full_grace_period() {
    let (mut world, _) = two_nodes();
    let mut monitor = NodeMonitor::new(&State::default(), world.now, None);
    let changes = ChangedObjects { all: true, ..ChangedObjects::default() };
    assert!(monitor.handle_changes(&world.state, world.now, &changes).is_empty());
    world.wait(SECOND * 2);
    assert!(monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None).is_empty());
}

/// Lets `seconds` pass, in which the keeper of node 1 reports once a second. Node 2 is healthy.
/// `session` is the time of the last message, if node 1 has a session.
fn keeper_reports(
    (world, monitor): &mut (World, NodeMonitor),
    seconds: std::ops::Range<u32>,
    session: Option<Moment>,
) -> Vec<MonitorEffect> {
    let mut effects = Vec::new();
    for second in seconds {
        let report = (node_id(1), SECOND * second);
        effects.extend(monitor.handle_absence(&world.state, world.now, report, session.is_some()));
        world.wait(SECOND);
        let heard = |node| if node == node_id(1) { session } else { Some(world.now) };
        effects.extend(monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard));
    }
    effects
}

#[test]
fn node_without_a_daemon_is_down_only_after_the_daemon_grace_period() {
    let mut cluster = two_nodes();
    let effects = keeper_reports(&mut cluster, 0..61, None);
    assert_eq!(written(&effects), [(node_id(1), NodeState::Disconnected)]);
    assert_eq!(messages(&effects), [DAEMON_AWAY]);
    let effects = keeper_reports(&mut cluster, 61..70, None);
    assert_eq!(written(&effects), [(node_id(1), NodeState::Down)]);
    assert_eq!(messages(&effects), ["its daemon has been away for more than 60.0 s"]);
    assert_eq!(keeper_reports(&mut cluster, 0..5, None), [], "a keeper cannot bring a node back");
}

#[test]
fn node_is_down_after_three_periods_if_its_keeper_is_silent_too() {
    let mut cluster = two_nodes();
    keeper_reports(&mut cluster, 0..10, None);
    let (mut world, mut monitor) = cluster;
    world.wait(SECOND * 2);
    let heard = |node| (node == node_id(2)).then_some(world.now);
    let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard);
    assert_eq!(written(&effects), [(node_id(1), NodeState::Down)]);
    assert_eq!(messages(&effects), ["no heartbeat for 2.9 s"]);
}

#[test]
fn frozen_daemon_loses_its_session_but_its_node_is_not_down() {
    let mut cluster = two_nodes();
    let frozen_at = Some(cluster.0.now);
    assert_eq!(keeper_reports(&mut cluster, 0..2, frozen_at), [], "the daemon may only be slow");
    let effects = keeper_reports(&mut cluster, 2..20, frozen_at);
    assert_eq!(written(&effects), [(node_id(1), NodeState::Disconnected)]);
    assert_eq!(closed_sessions(&effects), [node_id(1)]);
    let (world, monitor) = &mut cluster;
    let effects = monitor.handle_event(&world.state, world.now, started(1));
    assert_eq!(written(&effects), [(node_id(1), NodeState::Ready)]);
}

#[test]
fn node_is_marked_as_disconnected_when_its_agent_stops() {
    let (mut world, mut monitor) = two_nodes();
    for node in [1, 2] {
        let ended = SessionEvent::Ended { node: node_id(node), end: SessionEnd::Goodbye, heard: world.now };
        let effects = monitor.handle_event(&world.state, world.now, ended);
        assert_eq!(written(&effects), [(node_id(node), NodeState::Disconnected)]);
        world.set_node_state(node, NodeState::Disconnected);
    }
    world.wait(SECOND * 2);
    let effects = monitor.handle_event(&world.state, world.now, started(1));
    assert_eq!(written(&effects), [(node_id(1), NodeState::Ready)]);
    world.set_node_state(1, NodeState::Ready);
    world.wait(SECOND * 2);
    let heard = world.now;
    let effects =
        monitor.check_deadlines(&world.state, ClockLag::none(world.now), |node| (node == node_id(1)).then_some(heard));
    assert_eq!(written(&effects), [(node_id(2), NodeState::Down)]);
    assert_eq!(closed_sessions(&effects), [node_id(2)]);
    assert_eq!(messages(&effects), [STOPPED]);
}

#[test]
fn grace_period_for_a_stopped_agent_grows_with_the_heartbeat_period() {
    let (mut world, mut monitor) = two_nodes();
    monitor.heartbeat = HeartbeatSettings::new(SECOND * 10);
    let stopped = SessionEvent::Ended { node: node_id(2), end: SessionEnd::Goodbye, heard: world.now };
    monitor.handle_event(&world.state, world.now, stopped);
    for (seconds, expected) in [(28, vec![]), (2, vec![(node_id(2), NodeState::Down)])] {
        world.wait(SECOND * seconds);
        let heard = |node| (node == node_id(1)).then_some(world.now);
        assert_eq!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard)), expected);
    }
}

#[test]
fn new_leader_waits_before_marking_a_disconnected_node_as_down() {
    let (mut world, _) = two_nodes();
    world.set_node_state(1, NodeState::Disconnected);
    let mut monitor = NodeMonitor::new(&world.state, world.now, None);
    world.wait(SECOND * 2);
    assert!(monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(world.now)).is_empty());
    world.wait(SECOND * 2);
    let heard = |node| (node == node_id(2)).then_some(world.now);
    assert_eq!(messages(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), heard)), [STOPPED]);
}

#[test]
fn node_that_reconnects_quickly_is_marked_as_ready_again() {
    let (mut world, mut monitor) = two_nodes();
    world.wait(SECOND * 4);
    let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None);
    assert_eq!(written(&effects).len(), 2, "the state does not contain the change yet");
    let known = world.state.node(node_id(1)).unwrap();
    let description = Box::new(known.description.clone());
    let started = SessionEvent::Started { node: node_id(1), address: String::new(), description };
    assert_eq!(written(&monitor.handle_event(&world.state, world.now, started)), [(node_id(1), NodeState::Ready)]);
    let stopped = SessionEvent::Ended { node: node_id(2), end: SessionEnd::Goodbye, heard: world.now };
    assert!(
        monitor.handle_event(&world.state, world.now, stopped).is_empty(),
        "a node that was marked down stays down"
    );
}

#[test]
fn grace_period_begins_at_the_last_message_from_the_node() {
    let (mut world, mut monitor) = two_nodes();
    for node in [1, 2] {
        let (node, address) = (node_id(node), String::new());
        monitor.handle_event(
            &world.state,
            world.now,
            SessionEvent::Started { node, address, description: Box::default() },
        );
    }
    // Advance to just before the initial deadlines. Heartbeats do not move these deadlines.
    world.wait(Duration::from_millis(2_800));
    let heard = world.now;
    let lost = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Lost, heard };
    assert!(monitor.handle_event(&world.state, world.now, lost).is_empty());
    let expire = |monitor: &mut NodeMonitor, world: &World| {
        monitor
            .check_deadlines(&world.state, ClockLag::none(world.now), |node| (node == node_id(2)).then_some(world.now))
    };
    world.wait(Duration::from_millis(2_800));
    assert!(expire(&mut monitor, &world).is_empty());
    world.wait(Duration::from_millis(150));
    assert_eq!(written(&expire(&mut monitor, &world)), [(node_id(1), NodeState::Down)]);
}

#[test]
fn node_is_marked_as_down_immediately_when_it_leaves() {
    let (mut world, mut monitor) = two_nodes();
    let left = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Leaving, heard: world.now };
    assert_eq!(written(&monitor.handle_event(&world.state, world.now, left)), [(node_id(1), NodeState::Down)]);
    world.remove_node(2);
    let changes = ChangedObjects { nodes: [node_id(2)].into(), ..ChangedObjects::default() };
    assert_eq!(closed_sessions(&monitor.handle_changes(&world.state, world.now, &changes)), [node_id(2)]);
}

/// Creates another service with eight tasks and schedules them. Returns how many tasks are on
/// node 1 afterwards.
fn add_tasks(world: &mut World, mut spec: skep_proto::model::ServiceSpec) -> usize {
    spec.name = skep_proto::model::ServiceName::new("crowd").unwrap();
    let service = world.create(spec);
    for slot in 1..=8 {
        world.task(service, skep_proto::model::Slot::Replica(slot));
    }
    world.place();
    let there = world.state.tasks_on(node_id(1)).count();
    assert!(there > 1);
    there
}

#[test]
fn tasks_assigned_to_a_leaving_node_are_reported_as_stopped() {
    let (mut world, mut monitor, _) = nodes_with_fenced_tasks();
    let left = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Leaving, heard: world.now };
    assert_eq!(stopped_count(&monitor.handle_event(&world.state, world.now, left)), 1);
    let there = add_tasks(&mut world, crate::fixture::replicated(8));
    world.edit_node(1, |node| node.status = DownReason::Left.status(""));
    monitor.handle_changes(
        &world.state,
        world.now,
        &ChangedObjects { nodes: [node_id(1)].into(), ..ChangedObjects::default() },
    );
    assert_eq!(monitor.wake_at().map(|at| at <= world.now), Some(true));
    assert_eq!(
        stopped_count(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| Some(world.now))),
        there
    );
    let mut next = NodeMonitor::new(&world.state, world.now, None);
    assert_eq!(
        stopped_count(&next.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)),
        there,
        "a new leader finds the same tasks"
    );
}

#[test]
fn new_tasks_on_a_node_that_is_down_are_reported_as_stopped() {
    let (mut world, mut monitor, fence) = nodes_with_fenced_tasks();
    let silent = world.now;
    world.now = monitor.wake_at().unwrap();
    assert_eq!(written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)).len(), 2);
    let mut spec = crate::fixture::replicated(8);
    spec.task.on_disconnect = skep_proto::model::OnDisconnect::StopAfter(SECOND * 30);
    let there = add_tasks(&mut world, spec);
    world.set_node_state(1, NodeState::Down);
    monitor.handle_changes(
        &world.state,
        world.now,
        &ChangedObjects { nodes: [node_id(1)].into(), ..ChangedObjects::default() },
    );
    let now = silent + fence;
    assert_eq!(stopped_count(&monitor.check_deadlines(&world.state, ClockLag::none(now), |_| None)), there);
}

#[test]
fn unchanged_node_description_is_not_written_again() {
    let (world, mut monitor) = two_nodes();
    let known = world.state.node(node_id(1)).unwrap();
    let again = |address: &str| SessionEvent::Started {
        node: node_id(1),
        address: address.to_owned(),
        description: Box::new(known.description.clone()),
    };
    assert!(monitor.handle_event(&world.state, world.now, again("")).is_empty());
    assert_eq!(written(&monitor.handle_event(&world.state, world.now, again("a:1"))), [(node_id(1), NodeState::Ready)]);
}
/// Returns how many tasks are reported as stopped in `effects`.
fn stopped_count(effects: &[MonitorEffect]) -> usize {
    let count = |effect: &MonitorEffect| match effect {
        MonitorEffect::Write(PendingWrite::Statuses(reported)) => reported.len(),
        _ => 0,
    };
    effects.iter().map(count).sum()
}

/// Creates a cluster of two nodes. Each node runs a task that stops thirty seconds after the
/// node loses contact with the managers.
fn nodes_with_fenced_tasks() -> (World, NodeMonitor, Duration) {
    let (mut world, _) = two_nodes();
    let mut spec = crate::fixture::replicated(2);
    spec.task.on_disconnect = skep_proto::model::OnDisconnect::StopAfter(SECOND * 30);
    let fence = spec.task.fence().unwrap();
    let service = world.create(spec);
    let tasks = [1, 2].map(|slot| world.task(service, skep_proto::model::Slot::Replica(slot)));
    world.place();
    tasks.iter().for_each(|&task| world.report(task, skep_proto::model::TaskState::Running));
    let monitor = NodeMonitor::new(&world.state, world.now, None);
    (world, monitor, fence)
}

/// Advances the time to the monitor's next deadline, and applies the node states that the
/// monitor writes.
fn advance(world: &mut World, monitor: &mut NodeMonitor, heard: Option<Moment>) -> Vec<MonitorEffect> {
    world.now = monitor.wake_at().unwrap();
    let effects = monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| heard);
    for (node, state) in written(&effects) {
        world.set_node_state(u32::try_from(node.bits()).unwrap(), state);
    }
    effects
}

#[test]
fn tasks_are_considered_stopped_after_the_fencing_timeout() {
    let (mut world, mut monitor, fence) = nodes_with_fenced_tasks();
    let heard = world.now + SECOND;
    while world.state.nodes().any(|node| node.status.state != NodeState::Down) {
        assert_eq!(stopped_count(&advance(&mut world, &mut monitor, Some(heard))), 0);
    }
    let effects = advance(&mut world, &mut monitor, None);
    assert_eq!((world.now, stopped_count(&effects)), (heard + fence, 2));
}

#[test]
fn fencing_timeout_restarts_when_a_new_leader_is_elected() {
    let (mut world, _, fence) = nodes_with_fenced_tasks();
    world.set_node_state(1, NodeState::Down);
    world.wait(fence);
    let mut monitor = NodeMonitor::new(&world.state, world.now, None);
    let began = world.now;
    let mut judged = 0;
    while judged == 0 {
        judged = stopped_count(&advance(&mut world, &mut monitor, Some(Moment(u64::MAX))));
    }
    assert_eq!((world.now, judged), (began + fence, 1));
}

#[test]
fn tasks_of_a_reconnected_node_are_not_reported_as_stopped() {
    let (mut world, mut monitor, fence) = nodes_with_fenced_tasks();
    while world.state.nodes().any(|node| node.status.state != NodeState::Down) {
        advance(&mut world, &mut monitor, None);
    }
    for node in [1, 2] {
        let (node, address) = (node_id(node), String::new());
        monitor.handle_event(
            &world.state,
            world.now,
            SessionEvent::Started { node, address, description: Box::default() },
        );
    }
    world.wait(fence * 2);
    let now = world.now;
    assert_eq!(stopped_count(&monitor.check_deadlines(&world.state, ClockLag::none(now), |_| Some(now))), 0);
}

#[test]
fn tasks_are_reported_as_stopped_when_their_node_leaves() {
    let (world, mut monitor, _) = nodes_with_fenced_tasks();
    let left = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Leaving, heard: world.now };
    assert_eq!(stopped_count(&monitor.handle_event(&world.state, world.now, left)), 1);
}

#[test]
fn description_keeps_an_address_that_is_not_committed_yet() {
    let (world, mut monitor) = two_nodes();
    let node = node_id(1);
    let started = SessionEvent::Started { node, address: "10.9.9.9".into(), description: Box::default() };
    monitor.handle_event(&world.state, world.now, started);
    let effects =
        monitor.handle_event(&world.state, world.now, SessionEvent::Described { node, description: Box::default() });
    let [MonitorEffect::Write(PendingWrite::Node { status, .. })] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(status.address, "10.9.9.9");
}

#[test]
fn node_survives_a_failed_session_while_a_large_swarm_returns() {
    let mut world = World::new(1_000);
    world.create_cluster(5);
    let mut monitor = NodeMonitor::new(&world.state, world.now, None);
    let lost = SessionEvent::Ended { node: node_id(1), end: SessionEnd::Lost, heard: world.now };
    for event in [started(1), started(2), lost] {
        monitor.handle_event(&world.state, world.now, event);
    }
    let down = [9, 2].map(|seconds| {
        world.wait(SECOND * seconds);
        written(&monitor.check_deadlines(&world.state, ClockLag::none(world.now), |_| None)).len()
    });
    assert_eq!(down, [0, 2]);
}
