//! Tests of clock skew on nodes and managers. The leader measures and shows each node's skew, and
//! everything continues to work.
#![expect(clippy::disallowed_methods, reason = "a test: opens a session while there is no leader")]

use std::time::Duration;

use skep_proto::model::{Moment, NodeRole, NodeState};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::ca_client::CaClient;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::manager_message::Message as FromManager;

use super::client::{NodeCredentials, TIME_LIMIT, World, hello, open_session_at_once, signing_request};
use skep_manager_state::sys;
use skep_manager_swarm::ca::certificate::Root;
use skep_manager_swarm::ca::{Subject, sign_request};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);
const TEN_MINUTES: Duration = Duration::from_secs(600);

/// Signs a certificate for the node, as if the signing manager's clock showed the given time.
fn certificate_signed_at(world: &World, node: &NodeCredentials, role: NodeRole, now: Moment) -> NodeCredentials {
    let (csr, key) = signing_request();
    let cluster = world.store.read().cluster().cloned().unwrap();
    let subject = Subject { node: node.id, role, cluster: cluster.id };
    let certificate = sign_request(&Root::of(&cluster), &csr, subject, now).unwrap();
    NodeCredentials { id: node.id, certificate, key }
}

async fn displayed_difference(world: &World, node: &NodeCredentials) -> Option<i64> {
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    let request = pb::RefRequest { r#ref: node.id.to_string() };
    control.get_node(request).await.unwrap().into_inner().clock_ahead_ms
}

#[tokio::test]
async fn node_with_a_wrong_clock_keeps_its_session() {
    let world = World::new(LONG_HEARTBEAT).await;
    for sign in [1i64, -1] {
        let node = world.join().await;
        let node_clock = |now: Moment| if sign > 0 { now + TEN_MINUTES } else { now - TEN_MINUTES };
        let mut agent = world.open_stream(&node).await;
        agent.send(FromAgent::Hello(Box::new(pb::Hello { clock_ms: node_clock(sys::now()).0, ..hello("n") }))).await;
        let Some(FromManager::Welcome(welcome)) = agent.receive().await else { panic!("a welcome") };
        assert!(welcome.hello_ms > 0 && welcome.clock_ms >= welcome.hello_ms, "{welcome:?}");
        world.wait_for_node(node.id, NodeState::Ready).await;
        agent
            .send(FromAgent::Heartbeat(pb::Heartbeat { clock_ms: node_clock(sys::now()).0, delay_ms: 0, seq: 0 }))
            .await;
        let displayed = tokio::time::timeout(TIME_LIMIT, async {
            loop {
                if let Some(ms) = displayed_difference(&world, &node).await {
                    return ms;
                }
            }
        });
        let error = displayed.await.unwrap() - sign * 600_000;
        assert!(error.abs() < 20_000, "the measurement is wrong by {error} ms");
        agent.send(FromAgent::Heartbeat(pb::Heartbeat::default())).await;
        assert_eq!(world.store.read().node(node.id).unwrap().status.state, NodeState::Ready);
    }
}

#[tokio::test]
async fn waiting_for_a_leader_does_not_count_as_network_delay() {
    let world = World::new(LONG_HEARTBEAT).await;
    let node = world.join().await;
    let mut before = world.open_session(&node).await;
    world.set_leader(false);
    before.receive_end().await;
    let channel = world.connect(Some(&node)).await;
    let opening = tokio::spawn(open_session_at_once(channel.clone(), hello("n")));
    // Requests on one connection arrive in order. So after two round trips, the manager must have
    // received the `Hello` message.
    for _ in 0..2 {
        CaClient::new(channel.clone()).get_root(pb::GetRootRequest::default()).await.unwrap();
    }
    let arrived_at = sys::now();
    while sys::now() == arrived_at {
        tokio::task::yield_now().await;
    }
    world.set_leader(true);
    let Some(FromManager::Welcome(welcome)) = opening.await.unwrap().receive().await else { panic!("a welcome") };
    assert!(
        welcome.hello_ms <= arrived_at.0 && welcome.clock_ms > arrived_at.0,
        "{welcome:?}, and the hello arrived before {arrived_at}"
    );
}

#[tokio::test]
async fn manager_with_a_wrong_clock_issues_valid_certificates() {
    let world = World::new(LONG_HEARTBEAT).await;
    let node = world.join().await;
    for now in [sys::now() + TEN_MINUTES, sys::now() - TEN_MINUTES] {
        let certificate = certificate_signed_at(&world, &node, NodeRole::Worker, now);
        drop(world.open_session(&certificate).await);
    }
}
