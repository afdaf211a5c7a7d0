//! Tests of clients that send too much data. They must not harm other nodes or administrators.

use std::time::Duration;

use skep_proto::model::{NodeId, NodeState, TaskId, TaskState};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::manager_message::Message as FromManager;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::client::{Agent, NodeCredentials, World, hello};
use super::services::{create, replicated};
use skep_manager_state::limits::{ALLOWANCE, HANDSHAKE_PRICE};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

/// Returns a string that is almost as large as the limit for a gRPC message.
fn huge() -> String {
    "x".repeat(4_000_000)
}

/// Returns two nodes with one task each.
async fn two_nodes(world: &World) -> [(NodeCredentials, Agent, Vec<u8>); 2] {
    let members = [world.join().await, world.join().await];
    let mut agents = Vec::new();
    for member in &members {
        let mut agent = world.open_session(member).await;
        agent.assignments().await;
        world.wait_for_node(member.id, NodeState::Ready).await;
        agents.push(agent);
    }
    create(world, replicated("web", 2)).await;
    let mut agents = agents.into_iter();
    let mut next = async |member| {
        let mut agent = agents.next().unwrap();
        let task = agent.assignments().await.tasks[0].task.clone();
        (member, agent, task)
    };
    let [first, second] = members;
    [next(first).await, next(second).await]
}

fn running(seq: u64, task: &[u8], container_id: String) -> FromAgent {
    let status = pb::TaskStatus { state: pb::TaskState::Running.into(), at: 1, container_id, ..Default::default() };
    FromAgent::Report(pb::StatusReport {
        seq,
        tasks: vec![pb::TaskReport { task: task.to_vec(), status: Some(status) }],
    })
}

async fn wait_for_ack(agent: &mut Agent, wanted: u64) -> String {
    loop {
        if let FromManager::Ack(pb::Ack { seq, refused }) = agent.receive().await.expect("the session is open")
            && seq == wanted
        {
            return refused;
        }
    }
}

fn hostname(world: &World, node: NodeId) -> String {
    world.store.read().node(node).unwrap().description.hostname.clone()
}

#[tokio::test]
async fn huge_strings_from_a_worker_do_not_affect_other_nodes() {
    let world = World::new(LONG_HEARTBEAT).await;
    let [(attacker, mut attacking_agent, attacker_task), (_, mut normal_agent, task)] = two_nodes(&world).await;
    for seq in 1..=3 {
        attacking_agent.send(running(seq, &attacker_task, huge())).await;
        let refused = wait_for_ack(&mut attacking_agent, seq).await;
        assert!(
            refused.ends_with("it has 4000000 bytes in its container id, and at most 255 are allowed"),
            "{refused}"
        );
    }
    normal_agent.send(running(1, &task, "c".repeat(64))).await;
    assert_eq!(wait_for_ack(&mut normal_agent, 1).await, "");
    let state = |task: &[u8]| world.store.read().task(TaskId::from_bytes(task).unwrap()).unwrap().status.state;
    assert_eq!((state(&attacker_task), state(&task)), (TaskState::Assigned, TaskState::Running));

    let description = pb::NodeDescription { trouble: huge(), ..hello("broken").description.unwrap() };
    attacking_agent.send(FromAgent::Description(Box::new(description))).await;
    world.wait_for("the new description", |_| hostname(&world, attacker.id) == "broken").await;
    drop(attacking_agent);
    let mut second_session = world.open_stream(&attacker).await;
    second_session.send(FromAgent::Hello(Box::new(hello(&huge())))).await;
    assert!(
        matches!(second_session.receive().await, Some(FromManager::Welcome(_))),
        "a node with a long hostname can still be used"
    );
    world.wait_for("the next description", |_| hostname(&world, attacker.id).starts_with('x')).await;
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    let mut nodes = control.list_nodes(pb::ListNodesRequest::default()).await.unwrap().into_inner();
    let mut listed = 0;
    while nodes.message().await.expect("each entry fits into a message").is_some() {
        listed += 1;
    }
    assert_eq!(listed, 3);
}

#[tokio::test]
async fn message_flood_from_one_node_does_not_delay_other_nodes() {
    const LAST: usize = 500;
    let world = World::new(LONG_HEARTBEAT).await;
    let [(attacker, attacking_agent, _), (_, mut normal_agent, task)] = two_nodes(&world).await;
    let flood = async {
        for number in 0..=LAST {
            attacking_agent
                .send(FromAgent::Description(Box::new(hello(&number.to_string()).description.unwrap())))
                .await;
        }
        std::future::pending::<()>().await;
    };
    let others = async {
        world
            .wait_for("some descriptions to arrive", |_| {
                hostname(&world, attacker.id).parse::<usize>().is_ok_and(|number| number > 5)
            })
            .await;
        normal_agent.send(running(1, &task, String::new())).await;
        wait_for_ack(&mut normal_agent, 1).await
    };
    let refused = tokio::select! {
        () = flood => unreachable!("the flood never ends"),
        refused = others => refused,
    };
    assert_eq!(refused, "");
    assert_ne!(hostname(&world, attacker.id), LAST.to_string());
    assert_eq!(world.store.read().node(attacker.id).unwrap().status.state, NodeState::Ready);
}

#[tokio::test]
async fn handshakes_without_a_certificate_are_rate_limited() {
    const FAILED: u32 = 200;
    const COUNT: u32 = 260;
    let world = World::new(LONG_HEARTBEAT).await;
    let begun = tokio::time::Instant::now();
    // Use up the rate limit's burst allowance with failed handshakes, which are fast even on a busy
    // machine.
    for _ in 0..FAILED {
        let mut stream = TcpStream::connect(world.server.address()).await.unwrap();
        stream.write_all(b"this is not a handshake").await.unwrap();
        drop(stream.read_to_end(&mut Vec::new()).await);
    }
    for _ in FAILED..COUNT {
        let mut ca = pb::ca_client::CaClient::new(world.connect(None).await);
        ca.get_root(pb::GetRootRequest {}).await.unwrap();
    }
    // Each handshake adds `HANDSHAKE_PRICE` to the total delay. Do not count the last handshake,
    // because its price only delays later handshakes. Subtract one more handshake as a margin for
    // the clock resolution.
    let least = HANDSHAKE_PRICE * (COUNT - 2) - ALLOWANCE;
    assert!(begun.elapsed() >= least, "{:?}", begun.elapsed());
    world.open_session(&world.join().await).await;
}
