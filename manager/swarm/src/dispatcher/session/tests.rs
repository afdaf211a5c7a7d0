use std::assert_matches;

use super::*;
use crate::fixture::{World, node_id, replicated};
use skep_proto::model::Slot;

/// Creates a test cluster in which node 1 has one task.
fn world() -> (World, TaskId) {
    let mut world = World::new(1);
    let service = world.create(replicated(1));
    let task = world.task(service, Slot::Replica(1));
    world.place();
    (world, task)
}

fn report(seq: u64, task: TaskId, state: TaskState) -> pb::AgentMessage {
    let status = pb::TaskStatus { state: pb::TaskState::from(state).into(), at: 7, ..Default::default() };
    let tasks = vec![pb::TaskReport { task: task.to_bytes(), status: Some(status) }];
    pb::AgentMessage { message: Some(FromAgent::Report(pb::StatusReport { seq, tasks })) }
}

/// Opens the session of a node, and takes its `Welcome` message.
fn open(world: &World, node: NodeId) -> SessionQueue {
    let mut session =
        SessionQueue::new(node, SessionId::new(1), &SessionSettings::default(), Default::default(), &world.state);
    assert_matches!(sent(&mut session)[..], [pb::ManagerMessage { message: Some(ToAgent::Welcome(_)) }]);
    session
}

fn sent(session: &mut SessionQueue) -> Vec<pb::ManagerMessage> {
    std::iter::from_fn(|| session.next_message()).collect()
}

fn ack(seq: u64) -> pb::ManagerMessage {
    say(ToAgent::Ack(pb::Ack { seq, refused: String::new() }))
}

/// Takes the statuses that report `seq` wants to commit.
fn to_commit(session: &mut SessionQueue, seq: u64) -> Vec<ObservedStatus> {
    let Some(PendingWrite::Report { from, reported }) = session.take_report() else { panic!("no report waits") };
    assert_eq!(from.seq, seq);
    assert_eq!(sent(session), [], "the acknowledgement must wait for the commit");
    reported
}

#[test]
fn intermediate_task_states_are_not_written_to_raft() {
    let (world, task) = world();
    let mut session = open(&world, node_id(1));
    for state in [TaskState::Accepted, TaskState::Preparing, TaskState::Ready, TaskState::Starting] {
        let actions = session.handle_message(report(1, task, state), &world.state).unwrap();
        assert!(matches!(actions.as_slice(), [SessionAction::KeepStatuses(_)]), "{actions:?}");
        assert_eq!((session.take_report(), sent(&mut session)), (None, vec![ack(1)]));
    }
    for state in [TaskState::Running, TaskState::Complete, TaskState::Failed, TaskState::Rejected] {
        assert_eq!(session.handle_message(report(2, task, state), &world.state).unwrap(), [SessionAction::ReportWaits]);
        let reported = to_commit(&mut session, 2);
        assert_eq!((reported[0].node, reported[0].status.state), (Some(node_id(1)), state));
    }
}

#[test]
fn reports_are_acknowledged_in_order() {
    let (world, task) = world();
    let mut session = open(&world, node_id(1));
    assert_eq!(session.handle_message(report(1, task, TaskState::Running), &world.state).unwrap().len(), 1);
    to_commit(&mut session, 1);
    let actions = session.handle_message(report(2, task, TaskState::Accepted), &world.state).unwrap();
    assert!(matches!(actions.as_slice(), [SessionAction::KeepStatuses(_)]), "{actions:?}");
    assert_eq!(sent(&mut session), [], "report 1 is not committed yet");
    session.acknowledge_report(1);
    assert_eq!(sent(&mut session), [ack(2)]);
}

#[test]
fn already_stored_task_state_is_not_committed_again() {
    let (mut world, task) = world();
    world.report(task, TaskState::Running);
    let mut session = open(&world, node_id(1));
    assert_eq!(session.handle_message(report(5, task, TaskState::Running), &world.state).unwrap(), []);
    assert_eq!(sent(&mut session), [ack(5)]);
}

#[test]
fn report_for_another_nodes_task_is_refused() {
    let (world, task) = world();
    let mut session = open(&world, node_id(2));
    let actions = session.handle_message(report(1, task, TaskState::Failed), &world.state).unwrap();
    let refused = format!("accept the report on task {task}: it is not a task of node {}", node_id(2));
    assert_eq!(actions, [SessionAction::PartRefused(refused.clone())]);
    assert_eq!(sent(&mut session), [say(ToAgent::Ack(pb::Ack { seq: 1, refused }))]);
    assert_eq!(session.handle_message(report(2, TaskId::new(99), TaskState::Failed), &world.state).unwrap(), []);
    assert_eq!(sent(&mut session), [ack(2)]);
    let mut own = open(&world, node_id(1));
    assert_eq!(own.handle_message(report(1, TaskId::new(99), TaskState::Failed), &world.state).unwrap(), []);
    assert_eq!(sent(&mut own), [ack(1)]);
}

#[test]
fn malformed_messages_end_the_session() {
    let (world, _) = world();
    let mut session = open(&world, node_id(1));
    for message in [None, Some(FromAgent::Hello(Box::default()))] {
        assert!(session.handle_message(pb::AgentMessage { message }, &world.state).is_err());
    }
}

#[test]
fn valid_items_of_a_partly_malformed_report_are_accepted() {
    let (world, task) = world();
    let mut session = open(&world, node_id(1));
    let Some(FromAgent::Report(mut said)) = report(1, task, TaskState::Running).message else { panic!("a report") };
    let bad_id = pb::TaskReport { task: vec![1], status: None };
    let unknown_state = pb::TaskReport {
        task: task.to_bytes(),
        status: Some(pb::TaskStatus { state: 7, ..pb::TaskStatus::default() }),
    };
    said.tasks.splice(0..0, [bad_id, unknown_state]);
    let actions =
        session.handle_message(pb::AgentMessage { message: Some(FromAgent::Report(said)) }, &world.state).unwrap();
    let [SessionAction::PartRefused(why), SessionAction::ReportWaits] = actions.as_slice() else {
        panic!("{actions:?}")
    };
    let reported = to_commit(&mut session, 1);
    assert!(why.starts_with("read the agent's message: ") && why.ends_with("; 1 more items were refused"), "{why}");
    assert_eq!(reported.iter().map(|reported| reported.task).collect::<Vec<_>>(), [task]);
}

fn beat(seq: u64) -> pb::AgentMessage {
    pb::AgentMessage { message: Some(FromAgent::Heartbeat(pb::Heartbeat { seq, ..Default::default() })) }
}

#[test]
fn leader_confirms_heartbeats_only_for_ready_nodes() {
    let (mut world, task) = world();
    let mut session = open(&world, node_id(1));
    session.refresh(&world.state);
    sent(&mut session);
    assert_eq!(session.handle_message(beat(0), &world.state).unwrap(), []);
    assert_eq!(session.handle_message(beat(4), &world.state).unwrap(), [SessionAction::ConfirmLeadership(4)]);
    world.set_desired(task, skep_proto::model::DesiredState::Shutdown);
    world.set_node_state(1, NodeState::Down);
    session.confirm_leadership(4, &world.state);
    assert_eq!(sent(&mut session), []);
    world.set_node_state(1, NodeState::Ready);
    session.confirm_leadership(4, &world.state);
    let said = sent(&mut session);
    let [orders, contact] = said.as_slice() else { panic!("{said:?}") };
    assert!(matches!(&orders.message, Some(ToAgent::Assignments(orders)) if orders.tasks.len() == 1), "{orders:?}");
    assert_eq!(contact.message, Some(ToAgent::LeadershipConfirmed(pb::LeadershipConfirmed { seq: 4 })));
    session.confirm_leadership(5, &world.state);
    assert_eq!(sent(&mut session).len(), 1, "there was no further decision");
}

#[test]
fn leader_sends_all_assignments_before_confirming_a_heartbeat() {
    let (world, _) = world();
    let mut session = open(&world, node_id(1));
    session.confirm_leadership(1, &world.state);
    let said = sent(&mut session);
    let complete =
        said.iter().position(|it| matches!(&it.message, Some(ToAgent::Assignments(set)) if set.complete_end));
    let contact = said.iter().position(|it| matches!(it.message, Some(ToAgent::LeadershipConfirmed(_))));
    assert!(complete.is_some() && complete < contact, "{said:?}");
}
