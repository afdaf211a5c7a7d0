//! Tests of calls that arrive while there is no leader, while the leader changes, or while the
//! leader fails.
#![expect(clippy::disallowed_methods, reason = "callers and services of the test run beside it")]

use std::sync::Arc;
use std::time::Duration;

use tonic::Code;
use tonic::body::Body;
use tower::ServiceExt;

use super::super::client::TIME_LIMIT;
use super::echo::{ForwardingGroup, ForwardingManager, call, final_status, reported_caller, status};
use super::group::TestCluster;
use skep_manager_state::store::{ProposeError, Store};

/// Starts a call on this manager without waiting for its response.
fn start_call(group: &ForwardingGroup, id: u64, method: &'static str) -> tokio::task::JoinHandle<http::Response<Body>> {
    let local = group.manager(id).calls.local();
    tokio::spawn(async move { local.oneshot(call(method, Body::empty())).await.unwrap() })
}

async fn response(call: tokio::task::JoinHandle<http::Response<Body>>) -> http::Response<Body> {
    tokio::time::timeout(TIME_LIMIT, call).await.expect("an answer in time").unwrap()
}

/// Lets all spawned async tasks run until they are blocked.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn call_during_an_election_reaches_the_new_leader() {
    let group = ForwardingGroup::new(3).await;
    group.set_leader(None);
    let (forwarded, local) = (start_call(&group, 2, "GetWho"), start_call(&group, 3, "GetWho"));
    settle().await;
    group.set_leader(Some(3));
    assert!(reported_caller(&response(forwarded).await).contains("Some(ForwardedBy("));
    assert!(reported_caller(&response(local).await).starts_with("Local None"));
    assert_eq!(group.manager(3).counter.total(), 2);
}

#[tokio::test]
async fn call_waits_until_the_new_leader_is_ready() {
    let group = ForwardingGroup::new(2).await;
    // Simulate a new leader that is not ready: the follower already knows it, but it has not
    // applied its first log entry yet.
    group.manager(1).raft.set_leader(None);
    let waiting = start_call(&group, 2, "GetWho");
    settle().await;
    assert_eq!(group.manager(1).counter.total(), 0);
    group.manager(1).raft.set_leader(Some(1));
    assert!(reported_caller(&response(waiting).await).starts_with("Local Some"));
}

#[tokio::test]
async fn leader_confirms_leadership_before_answering() {
    let mut cluster = TestCluster::new().await;
    let identity = cluster.identity(1).await;
    let (store, mut proposals) = Store::new();
    cluster.store = store;
    let manager = ForwardingManager::start(&cluster, 1, identity).await;
    let read = manager.calls.local().oneshot(call("GetWho", Body::empty()));
    let confirming = async {
        for answer in [Err(ProposeError::NotLeader), Err(ProposeError::NotLeader), Ok(Vec::new())] {
            let barrier = proposals.recv().await.unwrap();
            assert!(barrier.transactions.is_empty() && manager.counter.total() == 0);
            barrier.reply.send(answer).unwrap();
        }
    };
    let (answer, ()) = tokio::join!(read, confirming);
    assert!(reported_caller(&answer.unwrap()).starts_with("Local None"));
    // This write request never reached the leader's service, so it cannot have been applied. It is
    // safe to retry, like a read.
    let change = manager.calls.local().oneshot(call("CreateRefused", Body::empty()));
    let confirming = async {
        for answer in [Err(ProposeError::NotLeader), Ok(Vec::new())] {
            proposals.recv().await.unwrap().reply.send(answer).unwrap();
        }
    };
    let (changed, ()) = tokio::join!(change, confirming);
    assert_eq!(status(&changed.unwrap()).code(), Code::FailedPrecondition);
    let uncertain = tokio::spawn(manager.calls.local().oneshot(call("GetWho", Body::empty())));
    while !uncertain.is_finished() {
        if let Ok(Some(barrier)) = tokio::time::timeout(Duration::from_millis(50), proposals.recv()).await {
            barrier.reply.send(Err(ProposeError::NotLeader)).unwrap();
        }
    }
    let error = status(&uncertain.await.unwrap().unwrap());
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    assert_eq!(manager.counter.total(), 2);
}

#[tokio::test]
async fn call_is_executed_once_despite_a_leader_change() {
    let group = ForwardingGroup::new(3).await;
    // Manager 2 does not know yet that manager 3 is the leader.
    group.manager(1).raft.set_leader(Some(3));
    group.manager(3).raft.set_leader(Some(3));
    let waiting = start_call(&group, 2, "CreateRefused");
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!waiting.is_finished());
    group.manager(2).raft.set_leader(Some(3));
    assert_eq!(status(&response(waiting).await).code(), Code::FailedPrecondition);
    let seen: Vec<usize> = [1, 2, 3].map(|id| group.manager(id).counter.total()).to_vec();
    assert_eq!(seen, [0, 0, 1]);
}

#[tokio::test]
async fn lost_quorum_error_lists_the_unreachable_managers() {
    let group = ForwardingGroup::new(3).await;
    group.set_leader(None);
    let refused = status(&response(start_call(&group, 2, "CreateHang")).await);
    assert_eq!(refused.code(), Code::Unavailable);
    for error in
        ["failed to reach the leader", "2 of its 3 managers do not answer", "m1 at 127.0.0.1:", "start the missing"]
    {
        assert!(refused.message().contains(error), "{refused}");
    }
    group.manager(2).raft.reachable.send_replace([1, 2].into());
    let refused = status(&response(start_call(&group, 2, "CreateHang")).await);
    assert!(refused.message().contains("none was elected in time"), "{refused}");
}

#[tokio::test]
async fn error_message_contains_the_address_of_the_unreachable_leader() {
    let group = ForwardingGroup::new(2).await;
    group.manager(1).kill().await;
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let local = group.manager(2).calls.local();
        calls.spawn(async move { local.oneshot(call("CreateHang", Body::empty())).await.unwrap() });
    }
    while let Some(refused) = tokio::time::timeout(TIME_LIMIT, calls.join_next()).await.expect("answers in time") {
        let refused = status(&refused.unwrap());
        assert_eq!(refused.code(), Code::Unavailable);
        assert!(refused.message().contains("m1 at 127.0.0.1:"), "{refused}");
        assert!(
            refused.message().contains("nothing was changed") && refused.message().contains("refused"),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn follower_verifies_the_identity_of_the_leader_before_forwarding_a_call() {
    let group = ForwardingGroup::new(3).await;
    group.cluster.set_address(group.manager(1).identity.node, 1, group.manager(3).address).await;
    let refused = status(&response(start_call(&group, 2, "CreateHang")).await);
    assert!(refused.message().contains("another node answers"), "{refused}");
    assert_eq!(group.manager(3).counter.total(), 0);
}

#[tokio::test]
async fn interrupted_write_is_not_retried() {
    let group = ForwardingGroup::new(3).await;
    let lost = start_call(&group, 2, "CreateHang");
    group.manager(1).counter.wait_for_open(1).await;
    group.manager(1).kill().await;
    group.set_leader(Some(3));
    let error = status(&response(lost).await);
    assert_eq!(error.code(), Code::Unavailable);
    assert!(error.message().contains("may or may not have been made"), "{error}");
    assert_eq!(
        (group.manager(2).counter.total(), group.manager(3).counter.total()),
        (0, 0),
        "the change must not be sent twice"
    );
}

#[tokio::test]
async fn interrupted_read_is_retried_on_the_new_leader() {
    let group = ForwardingGroup::new(3).await;
    let read = start_call(&group, 2, "GetHang");
    group.manager(1).counter.wait_for_open(1).await;
    group.manager(1).kill().await;
    group.set_leader(Some(3));
    group.manager(3).counter.wait_for_open(1).await;
    read.abort();
    group.manager(3).counter.wait_for_open(0).await;
}

#[tokio::test]
async fn leader_change_cancels_calls_to_the_unresponsive_old_leader() {
    let group = ForwardingGroup::new(3).await;
    let (change, read) = (start_call(&group, 2, "CreateHang"), start_call(&group, 2, "GetHang"));
    group.manager(1).counter.wait_for_open(2).await;
    for id in [2, 3] {
        group.manager(id).raft.set_leader(Some(3));
    }
    assert!(status(&response(change).await).message().contains("may or may not"));
    group.manager(3).counter.wait_for_open(1).await;
    group.manager(1).counter.wait_for_open(0).await;
    read.abort();
}

#[tokio::test]
async fn interrupted_response_ends_with_an_error() {
    let group = ForwardingGroup::new(2).await;
    let (forwarded, local) = (group.local(2, "WatchHang").await, group.local(1, "WatchHang").await);
    group.manager(1).counter.wait_for_open(2).await;
    group.manager(1).raft.set_leader(Some(2));
    for answer in [forwarded, local] {
        let error = final_status(answer).await;
        assert_eq!(error.code(), Code::Unavailable);
        assert!(error.message().contains("the leader of the swarm has changed"), "{error}");
    }
    group.manager(1).counter.wait_for_open(0).await;
    group.set_leader(Some(1));
    let forwarded = group.local(2, "WatchHang").await;
    group.manager(1).kill().await;
    let error = final_status(forwarded).await;
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    assert!(error.message().contains("contact with it was lost"), "{error}");
}

#[tokio::test]
async fn pending_calls_end_when_the_manager_stops() {
    let group = ForwardingGroup::new(2).await;
    group.set_leader(None);
    let waiting = start_call(&group, 2, "GetWho");
    settle().await;
    let manager = group.manager(2);
    manager.kill().await;
    assert!(status(&response(waiting).await).message().contains("stopping"));
    assert_eq!(Arc::strong_count(&manager.counter), 2, "the manager's service and this test");
}
