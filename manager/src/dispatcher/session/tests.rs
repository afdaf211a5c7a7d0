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

fn ack(seq: u64) -> SessionEffect {
    SessionEffect::Send(say(ToAgent::Ack(pb::Ack { seq, refused: String::new() })))
}

#[test]
fn intermediate_task_states_are_not_written_to_raft() {
    let (world, task) = world();
    let mut session = NodeSession::new(node_id(1));
    for state in [TaskState::Accepted, TaskState::Preparing, TaskState::Ready, TaskState::Starting] {
        let effects = session.handle_message(report(1, task, state), &world.state).unwrap();
        assert!(matches!(effects.as_slice(), [SessionEffect::KeepStatuses(_), SessionEffect::Send(_)]), "{effects:?}");
    }
    for state in [TaskState::Running, TaskState::Complete, TaskState::Failed, TaskState::Rejected] {
        let effects = session.handle_message(report(2, task, state), &world.state).unwrap();
        let [SessionEffect::Store { seq: 2, reported }] = effects.as_slice() else { panic!("{effects:?}") };
        assert_eq!((reported[0].node, reported[0].status.state), (Some(node_id(1)), state));
    }
}

#[test]
fn reports_are_acknowledged_in_order() {
    let (world, task) = world();
    let mut session = NodeSession::new(node_id(1));
    assert_eq!(session.handle_message(report(1, task, TaskState::Running), &world.state).unwrap().len(), 1);
    let effects = session.handle_message(report(2, task, TaskState::Accepted), &world.state).unwrap();
    assert!(
        matches!(effects.as_slice(), [SessionEffect::KeepStatuses(_)]),
        "report 1 is not committed yet: {effects:?}"
    );
    assert_eq!(SessionEffect::Send(session.acknowledge_report(1)), ack(2));
}

#[test]
fn already_stored_task_state_is_not_committed_again() {
    let (mut world, task) = world();
    world.report(task, TaskState::Running);
    let mut session = NodeSession::new(node_id(1));
    let effects = session.handle_message(report(5, task, TaskState::Running), &world.state).unwrap();
    assert_eq!(effects, [ack(5)]);
}

#[test]
fn report_for_another_nodes_task_is_refused() {
    let (world, task) = world();
    let mut session = NodeSession::new(node_id(2));
    let effects = session.handle_message(report(1, task, TaskState::Failed), &world.state).unwrap();
    let refused = format!("accept the report on task {task}: it is not a task of node {}", node_id(2));
    let reply = SessionEffect::Send(say(ToAgent::Ack(pb::Ack { seq: 1, refused: refused.clone() })));
    assert_eq!(effects, [SessionEffect::PartRefused(refused), reply]);
    assert_eq!(session.handle_message(report(2, TaskId::new(99), TaskState::Failed), &world.state).unwrap(), [ack(2)]);
    let mut own = NodeSession::new(node_id(1));
    assert_eq!(own.handle_message(report(1, TaskId::new(99), TaskState::Failed), &world.state).unwrap(), [ack(1)]);
}

#[test]
fn malformed_messages_end_the_session() {
    let (world, _) = world();
    let mut session = NodeSession::new(node_id(1));
    for message in [None, Some(FromAgent::Hello(Box::default()))] {
        assert!(session.handle_message(pb::AgentMessage { message }, &world.state).is_err());
    }
}

#[test]
fn valid_items_of_a_partly_malformed_report_are_accepted() {
    let (world, task) = world();
    let mut session = NodeSession::new(node_id(1));
    let Some(FromAgent::Report(mut said)) = report(1, task, TaskState::Running).message else { panic!("a report") };
    let bad_id = pb::TaskReport { task: vec![1], status: None };
    let unknown_state = pb::TaskReport {
        task: task.to_bytes(),
        status: Some(pb::TaskStatus { state: 7, ..pb::TaskStatus::default() }),
    };
    said.tasks.splice(0..0, [bad_id, unknown_state]);
    let effects =
        session.handle_message(pb::AgentMessage { message: Some(FromAgent::Report(said)) }, &world.state).unwrap();
    let [SessionEffect::PartRefused(why), SessionEffect::Store { seq: 1, reported }] = effects.as_slice() else {
        panic!("{effects:?}")
    };
    assert!(why.starts_with("read the agent's message: ") && why.ends_with("; 1 more items were refused"), "{why}");
    assert_eq!(reported.iter().map(|reported| reported.task).collect::<Vec<_>>(), [task]);
}

fn beat(seq: u64) -> pb::AgentMessage {
    pb::AgentMessage { message: Some(FromAgent::Heartbeat(pb::Heartbeat { seq, ..Default::default() })) }
}

#[test]
fn leader_confirms_heartbeats_only_for_ready_nodes() {
    let (mut world, task) = world();
    let mut session = NodeSession::new(node_id(1));
    session.refresh(&world.state);
    assert_eq!(session.handle_message(beat(0), &world.state).unwrap(), []);
    assert_eq!(session.handle_message(beat(4), &world.state).unwrap(), [SessionEffect::ConfirmLeadership(4)]);
    world.set_desired(task, skep_proto::model::DesiredState::Shutdown);
    world.set_node_state(1, NodeState::Down);
    assert!(session.confirm_leadership(4, &world.state).is_empty());
    world.set_node_state(1, NodeState::Ready);
    let said = session.confirm_leadership(4, &world.state);
    let [orders, contact] = said.as_slice() else { panic!("{said:?}") };
    assert!(matches!(&orders.message, Some(ToAgent::Assignments(orders)) if orders.tasks.len() == 1), "{orders:?}");
    assert_eq!(contact.message, Some(ToAgent::LeadershipConfirmed(pb::LeadershipConfirmed { seq: 4 })));
    assert_eq!(session.confirm_leadership(5, &world.state).len(), 1, "there was no further decision");
}

#[test]
fn leader_sends_all_assignments_before_confirming_a_heartbeat() {
    let (world, _) = world();
    let said = NodeSession::new(node_id(1)).confirm_leadership(1, &world.state);
    let complete =
        said.iter().position(|it| matches!(&it.message, Some(ToAgent::Assignments(set)) if set.complete_end));
    let contact = said.iter().position(|it| matches!(it.message, Some(ToAgent::LeadershipConfirmed(_))));
    assert!(complete.is_some() && complete < contact, "{said:?}");
}
