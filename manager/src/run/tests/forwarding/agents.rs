//! Tests of agents that connect to a follower, and of agents whose leader changes.

use std::time::Duration;

use skep_proto::model::{ManagerStatus, Node};
use skep_proto::pb;
use skep_proto::pb::manager_message::Message as FromManager;

use super::super::client::{Agent, NodeCredentials, TIME_LIMIT, open_session, open_stream};
use super::group::TestGroup;

async fn join_worker(group: &TestGroup) -> NodeCredentials {
    group.cluster.join(group.manager(1).server.address()).await
}

fn address(group: &TestGroup, id: u64) -> String {
    group.manager(id).server.address().to_string()
}

/// Opens a session stream to the manager `id`.
async fn open_stream_with(group: &TestGroup, id: u64, member: &NodeCredentials) -> Agent {
    open_stream(group.connect(id, Some(member)).await).await
}

/// Returns the next list of managers that the agent receives.
async fn next_managers(agent: &mut Agent) -> Vec<String> {
    loop {
        if let FromManager::Managers(managers) = agent.receive().await.expect("the session is open") {
            return managers.addresses;
        }
    }
}

#[tokio::test]
async fn follower_redirects_agents_to_the_leader() {
    let group = TestGroup::new(3).await;
    let member = join_worker(&group).await;
    let end = open_stream_with(&group, 2, &member).await.receive_end().await;
    assert_eq!((end.leader, end.removed), (address(&group, 1), false));
}

#[tokio::test]
async fn agents_wait_for_the_election_of_a_leader() {
    let group = TestGroup::new(3).await;
    let member = join_worker(&group).await;
    group.set_leader(None);
    let (sent_on, served) = (group.connect(2, Some(&member)).await, group.connect(3, Some(&member)).await);
    let waiting = async {
        let mut agent = open_stream(sent_on).await;
        agent.receive_end().await.leader
    };
    let election = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        group.set_leader(Some(3));
    };
    let (hint, _agent, ()) = tokio::join!(waiting, open_session(served, &member), election);
    assert_eq!(hint, address(&group, 3));
}

#[tokio::test]
async fn agent_does_not_wait_forever_for_a_leader() {
    let group = TestGroup::new(2).await;
    let member = join_worker(&group).await;
    group.set_leader(None);
    let end = open_stream_with(&group, 2, &member).await.receive_end().await;
    assert_eq!((end.leader.as_str(), end.removed), ("", false));
}

#[tokio::test]
async fn former_leader_redirects_agents_to_the_new_leader() {
    let group = TestGroup::new(2).await;
    let member = join_worker(&group).await;
    let mut agent = open_session(group.connect(1, Some(&member)).await, &member).await;
    group.set_leader(Some(2));
    assert_eq!(agent.receive_end().await.leader, address(&group, 2));
    open_session(group.connect(2, Some(&member)).await, &member).await;
}

#[tokio::test]
async fn agent_is_told_when_the_list_of_managers_changes() {
    let group = TestGroup::new(2).await;
    let member = join_worker(&group).await;
    let mut agent = open_session(group.connect(1, Some(&member)).await, &member).await;
    let (first, second) = (address(&group, 1), address(&group, 2));
    let third = group.cluster.identity(3).await.node;
    group.cluster.set_address(third, 3, "127.0.0.3:2377".parse().unwrap()).await;
    let mut all = next_managers(&mut agent).await;
    all.sort_unstable();
    let mut expected = vec![first.clone(), second.clone(), "127.0.0.3:2377".to_owned()];
    expected.sort_unstable();
    assert_eq!(all, expected);
    group.cluster.set_address(group.manager(2).identity.node, 2, "127.0.0.2:2377".parse().unwrap()).await;
    let moved = next_managers(&mut agent).await;
    assert!(moved.contains(&"127.0.0.2:2377".to_owned()) && !moved.contains(&second), "{moved:?}");
    let mut known = Node::clone(group.cluster.store.read().node(third).unwrap());
    // A manager without an address is not in the list, because agents cannot connect to such a
    // manager.
    known.manager = Some(ManagerStatus { raft_id: 3, address: String::new() });
    group.cluster.put_node(known).await;
    let fewer = next_managers(&mut agent).await;
    assert_eq!(fewer.len(), 2, "{fewer:?}");
    let sent = tokio::time::timeout(TIME_LIMIT, agent.out.send(pb::AgentMessage::default())).await;
    assert!(sent.unwrap().is_ok(), "the session is open");
}
