//! Tests of agent sessions. Agents get tasks and send reports. A node counts as down when its agent
//! stops sending messages.

use std::time::Duration;

use skep_proto::model::moment::millis;
use skep_proto::model::{NodeRole, NodeState, TaskId, TaskState};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::manager_message::Message as FromManager;
use tonic::Code;

use super::client::World;
use super::services::{create, replicated};
use skep_manager_state::store::Change;

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);
const SHORT_HEARTBEAT: Duration = Duration::from_millis(100);

fn report(seq: u64, task: &[u8], state: pb::TaskState) -> FromAgent {
    let status = pb::TaskStatus { state: state.into(), at: 1, message: "seen".into(), ..Default::default() };
    FromAgent::Report(pb::StatusReport {
        seq,
        tasks: vec![pb::TaskReport { task: task.to_vec(), status: Some(status) }],
    })
}

#[tokio::test]
async fn manager_acknowledges_each_report_of_an_agent() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let mut agent = world.open_session(&member).await;
    let first = agent.assignments().await;
    assert!(first.complete && first.complete_end && first.tasks.is_empty());
    world.wait_for_node(member.id, NodeState::Ready).await;
    create(&world, replicated("web", 1)).await;
    let assigned = agent.assignments().await;
    let ([task], [template]) = (assigned.tasks.as_slice(), assigned.templates.as_slice()) else {
        panic!("{assigned:?}")
    };
    assert!(!assigned.complete);
    assert_eq!((template.service_name.as_str(), task.slot), ("web", 1));
    let id = TaskId::from_bytes(&task.task).unwrap();
    agent.send(report(1, &task.task, pb::TaskState::Preparing)).await;
    assert_eq!(agent.receive().await, Some(FromManager::Ack(pb::Ack { seq: 1, ..Default::default() })));
    let seen = |world: &World| world.store.read().task(id).map(|task| world.store.leader_state().status(task).state);
    assert_eq!(seen(&world), Some(TaskState::Preparing));
    assert_eq!(
        world.store.read().task(id).unwrap().status.state,
        TaskState::Assigned,
        "states before RUNNING are not stored"
    );
    agent.send(report(2, &task.task, pb::TaskState::Running)).await;
    assert_eq!(agent.receive().await, Some(FromManager::Ack(pb::Ack { seq: 2, ..Default::default() })));
    assert_eq!(world.store.read().task(id).unwrap().status.state, TaskState::Running);
    world.server.close().await;
}

#[tokio::test]
async fn node_cannot_report_the_status_of_a_task_on_another_node() {
    let world = World::new(LONG_HEARTBEAT).await;
    let (owner, other) = (world.join().await, world.join().await);
    let mut agent = world.open_session(&owner).await;
    world.wait_for_node(owner.id, NodeState::Ready).await;
    create(&world, replicated("web", 1)).await;
    agent.assignments().await;
    let task = agent.assignments().await.tasks[0].task.clone();
    let mut other_agent = world.open_session(&other).await;
    other_agent.assignments().await;
    other_agent.send(report(1, &task, pb::TaskState::Failed)).await;
    let Some(FromManager::Ack(ack)) = other_agent.receive().await else { panic!("an acknowledgement") };
    assert_eq!(ack.seq, 1);
    assert!(ack.refused.contains("it is not a task of node"), "{ack:?}");
    let id = TaskId::from_bytes(&task).unwrap();
    assert_eq!(world.store.read().task(id).unwrap().status.state, TaskState::Assigned);
}

#[tokio::test]
async fn agent_is_informed_of_each_role_change() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let mut agent = world.open_stream(&member).await;
    agent.send(FromAgent::Hello(Box::new(super::client::hello("n")))).await;
    let Some(FromManager::Welcome(welcome)) = agent.receive().await else { panic!("a welcome") };
    assert_eq!(
        welcome.certificate_policy,
        Some(pb::CertificatePolicy { role: pb::NodeRole::Worker.into(), ..Default::default() })
    );
    world.wait_for_node(member.id, NodeState::Ready).await;
    for role in [NodeRole::Manager, NodeRole::Worker] {
        world.set_role(member.id, role).await;
        let reported = loop {
            if let FromManager::CertificatePolicy(policy) = agent.receive().await.expect("the session is open") {
                break policy;
            }
        };
        assert_eq!(reported.role(), pb::NodeRole::from(role));
    }
}

#[tokio::test]
async fn silent_node_is_marked_as_down() {
    // Use a long heartbeat period, so that both nodes stay ready if the test process pauses
    // briefly.
    let world = World::new(Duration::from_millis(1_200)).await;
    let (silent, beating) = (world.join().await, world.join().await);
    let beating_agent = world.open_session(&beating).await;
    let mut silent_agent = world.open_session(&silent).await;
    world.wait_for_node(silent.id, NodeState::Ready).await;
    world.wait_for_node(beating.id, NodeState::Ready).await;
    let heartbeats = async {
        let mut every = tokio::time::interval(SHORT_HEARTBEAT);
        loop {
            every.tick().await;
            beating_agent.send(FromAgent::Heartbeat(pb::Heartbeat::default())).await;
        }
    };
    let silence_detected = async {
        world.wait_for_node(silent.id, NodeState::Down).await;
        let message = silent_agent.receive_end().await;
        assert!(message.reason.contains("no heartbeat"), "{message:?}");
    };
    tokio::select! {
        () = heartbeats => {}
        () = silence_detected => {}
    }
    let state = world.store.read();
    assert_eq!(state.node(beating.id).unwrap().status.state, NodeState::Ready);
    assert!(state.node(silent.id).unwrap().status.message.contains("no heartbeat for 3.4 s"));
}

#[tokio::test]
async fn node_is_marked_as_down_immediately_after_leaving() {
    let world = World::new(LONG_HEARTBEAT).await;
    let (leaver, stopper) = (world.join().await, world.join().await);
    let (leaving, stopping) = (world.open_session(&leaver).await, world.open_session(&stopper).await);
    world.wait_for_node(leaver.id, NodeState::Ready).await;
    world.wait_for_node(stopper.id, NodeState::Ready).await;
    stopping.send(FromAgent::Goodbye(pb::Goodbye { leaving: false })).await;
    leaving.send(FromAgent::Goodbye(pb::Goodbye { leaving: true })).await;
    world.wait_for_node(leaver.id, NodeState::Down).await;
    world.wait_for_node(stopper.id, NodeState::Disconnected).await;
    assert_eq!(world.store.read().node(stopper.id).unwrap().status.message, "the node was stopped");
    drop(world.open_session(&stopper).await);
    world.wait_for_node(stopper.id, NodeState::Ready).await;
}

#[tokio::test]
async fn new_session_of_a_node_ends_the_old_session() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let mut first = world.open_session(&member).await;
    let mut second = world.open_session(&member).await;
    assert!(first.receive_end().await.reason.contains("another session"));
    assert!(first.receive().await.is_none());
    assert!(second.assignments().await.complete_end);
}

#[tokio::test]
async fn removed_node_cannot_open_a_session() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let mut agent = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    let version = world.store.read().node(member.id).unwrap().meta.version;
    world.propose(vec![Change::RemoveNode { node: member.id, if_version: version }]).await;
    assert!(agent.receive_end().await.removed);
    // A removed node that connects later gets the same answer.
    let mut again = world.open_stream(&member).await;
    assert!(again.receive_end().await.removed);
    assert!(again.receive().await.is_none());
}

#[tokio::test]
async fn session_must_begin_with_a_hello_message() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    drop(world.open_session(&member).await);
    let mut agent = world.open_stream(&member).await;
    agent.send(FromAgent::Heartbeat(pb::Heartbeat::default())).await;
    let refused = agent.inbound.message().await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
}

/// Changes the heartbeat interval of the cluster, as `swarm update` does.
async fn change_heartbeat(world: &World, heartbeat_ms: u64) -> Result<pb::ClusterReply, tonic::Status> {
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    let cluster = control.get_cluster(pb::Empty {}).await?.into_inner().cluster.unwrap();
    let spec = Some(pb::ClusterSpec { heartbeat_ms, ..cluster.spec.unwrap() });
    let version = cluster.meta.unwrap().version;
    Ok(control.update_cluster(pb::UpdateClusterRequest { version, spec }).await?.into_inner())
}

#[tokio::test]
async fn new_heartbeat_interval_reaches_open_sessions() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    let mut agent = world.open_session(&member).await;
    world.wait_for_node(member.id, NodeState::Ready).await;
    for wanted in [SHORT_HEARTBEAT, LONG_HEARTBEAT, SHORT_HEARTBEAT * 2] {
        let reply = change_heartbeat(&world, millis(wanted)).await.unwrap();
        assert_eq!(reply.cluster.unwrap().spec.unwrap().heartbeat_ms, millis(wanted));
        let interval = loop {
            if let FromManager::Heartbeat(period) = agent.receive().await.expect("the session is open") {
                break period.heartbeat_ms;
            }
        };
        assert!((millis(wanted) * 9 / 10..=millis(wanted)).contains(&interval), "{interval} of {wanted:?}");
    }
    let mut ticks = tokio::time::interval(SHORT_HEARTBEAT);
    for _ in 0..10 {
        ticks.tick().await;
        assert_eq!(world.store.read().node(member.id).unwrap().status.state, NodeState::Ready);
    }
    world.server.close().await;
}

#[tokio::test]
async fn invalid_heartbeat_interval_is_rejected() {
    let world = World::new(LONG_HEARTBEAT).await;
    let before = world.store.read().cluster().unwrap().meta.version;
    let refused = change_heartbeat(&world, 1).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(world.store.read().cluster().unwrap().meta.version, before);
}
