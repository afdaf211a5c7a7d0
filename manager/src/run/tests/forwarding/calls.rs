//! Tests that forwarding preserves the content of a call and the caller's identity.
#![expect(clippy::disallowed_methods, reason = "callers and services of the test run beside it")]

use bytes::Bytes;
use http::{HeaderValue, Request};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use skep_proto::model::{NodeId, NodeRole};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::super::client::{NodeCredentials, TIME_LIMIT};
use super::echo::{ForwardingGroup, call, public_call, reported_caller, status};
use super::group::credentials;
use skep_manager_state::caller::{Caller, CertifiedNode, PeerAddress};
use skep_manager_state::limits::{JOIN_BYTES_MAX, WORKER_REQUESTS_MAX};
use skep_manager_swarm::forward::headers::{CALLER, NOT_LEADING, RequestOrigin};

fn request_with_forged_caller(caller: Caller) -> Request<Body> {
    let mut request = public_call();
    request.headers_mut().insert(CALLER, RequestOrigin { caller, peer: None, via: None }.header());
    request
}

fn worker_credentials(group: &ForwardingGroup) -> NodeCredentials {
    let cluster = group.cluster.store.read().cluster().cloned().unwrap();
    let (csr, key) = super::super::client::signing_request();
    let id = NodeId::new(77);
    let subject = skep_manager_swarm::ca::Subject { node: id, role: NodeRole::Worker, cluster: cluster.id };
    let root = skep_manager_swarm::ca::certificate::Root::of(&cluster);
    let certificate =
        skep_manager_swarm::ca::sign_request(&root, &csr, subject, skep_manager_state::sys::now()).unwrap();
    NodeCredentials { id, certificate, key }
}

#[tokio::test]
async fn forwarded_call_preserves_headers_and_trailers() {
    let group = ForwardingGroup::new(2).await;
    let (feed, frames) = mpsc::channel(1);
    let body = Body::new(StreamBody::new(ReceiverStream::new(frames)));
    let response = group.manager(2).calls.local().oneshot(call("GetEcho", body)).await.unwrap();
    assert_eq!(response.headers().get("x-header").unwrap(), "kept");
    let mut answer = response.into_body();
    for piece in ["one", "two", "three"] {
        // The service echoes each piece before the test sends the next one. This proves that the
        // manager streams the request and does not buffer it.
        feed.send(Ok::<_, Status>(Frame::data(Bytes::from_static(piece.as_bytes())))).await.unwrap();
        let frame = tokio::time::timeout(TIME_LIMIT, answer.frame()).await.unwrap().unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), piece);
    }
    drop(feed);
    let trailers = answer.frame().await.unwrap().unwrap().into_trailers().unwrap();
    assert_eq!((&trailers["grpc-status"], &trailers["x-trailer"]), (&"0".parse().unwrap(), &"kept".parse().unwrap()));
    assert_eq!((group.manager(1).counter.total(), group.manager(2).counter.total()), (1, 0));
}

#[tokio::test]
async fn error_from_the_leader_reaches_the_caller_unchanged() {
    let group = ForwardingGroup::new(2).await;
    let error = status(&group.local(2, "CreateRefused").await);
    assert_eq!((error.code(), error.message()), (Code::FailedPrecondition, "failed to create: a – dash"));
    assert_eq!(error.metadata().get("x-detail").unwrap(), "kept");
}

#[tokio::test]
async fn forwarded_call_contains_the_identity_of_its_original_caller() {
    let group = ForwardingGroup::new(2).await;
    let follower = group.manager(2).identity.node;
    let via = format!("Some(ForwardedBy({follower:?}))");
    assert_eq!(reported_caller(&group.local(2, "GetWho").await), format!("Local {via} None false"));
    assert_eq!(reported_caller(&group.local(1, "GetWho").await), "Local None None false");
    let anonymous = reported_caller(&group.remote(2, None, public_call()).await);
    assert_eq!(anonymous, format!("Anonymous {via} Some(127.0.0.1) false"));
    let worker_credentials = worker_credentials(&group);
    let cluster = group.cluster.store.read().cluster().unwrap().id;
    let key = skep_manager_state::caller::key_of(&worker_credentials.certificate).unwrap();
    let identity = Caller::Node(CertifiedNode { node: worker_credentials.id, role: NodeRole::Worker, cluster, key });
    let passed = reported_caller(&group.remote(2, Some(&worker_credentials), public_call()).await);
    assert_eq!(passed, format!("{identity:?} {via} Some(127.0.0.1) false"));
}

#[tokio::test]
async fn caller_identity_survives_a_leader_change() {
    let group = ForwardingGroup::new(3).await;
    // Manager 2 does not know yet that manager 3 is the leader. It forwards the call to manager 1,
    // which replies with the new leader's id.
    group.manager(1).raft.set_leader(Some(3));
    group.manager(3).raft.set_leader(Some(3));
    let worker_credentials = worker_credentials(&group);
    let (answer, ()) = tokio::join!(group.remote(2, Some(&worker_credentials), public_call()), async {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        group.manager(2).raft.set_leader(Some(3));
    });
    let (reported_caller, via) = (reported_caller(&answer), group.manager(2).identity.node);
    assert!(reported_caller.starts_with("Node(") && reported_caller.contains("role: Worker"), "{reported_caller}");
    assert!(reported_caller.contains(&format!("Some(ForwardedBy({via:?}))")), "{reported_caller}");
    assert_eq!((group.manager(1).counter.total(), group.manager(3).counter.total()), (0, 1));
}

#[tokio::test]
async fn unauthorized_calls_are_not_forwarded() {
    let group = ForwardingGroup::new(2).await;
    let worker_credentials = worker_credentials(&group);
    for (credentials, code) in [(None, Code::Unauthenticated), (Some(&worker_credentials), Code::PermissionDenied)] {
        let error = status(&group.remote(2, credentials, call("GetWho", Body::empty())).await);
        assert_eq!(error.code(), code, "{error}");
    }
    assert_eq!((group.manager(1).counter.total(), group.manager(2).counter.total()), (0, 0));
}

#[tokio::test]
async fn oversized_join_request_is_not_forwarded() {
    let group = ForwardingGroup::new(2).await;
    let with_body =
        |bytes: usize| public_call().map(|_| Body::new(http_body_util::Full::new(Bytes::from(vec![0; bytes]))));
    let large = status(&group.remote(2, None, with_body(JOIN_BYTES_MAX + 1)).await);
    assert_eq!(large.code(), Code::ResourceExhausted, "{large}");
    assert!(large.message().contains("more than 32768 bytes"), "{large}");
    assert_eq!(group.manager(1).counter.total(), 0);
    assert!(reported_caller(&group.remote(2, None, with_body(JOIN_BYTES_MAX)).await).starts_with("Anonymous "));
}

#[tokio::test]
async fn forged_caller_header_is_ignored() {
    let group = ForwardingGroup::new(2).await;
    let worker_credentials = worker_credentials(&group);
    for at in [1, 2] {
        let reported = reported_caller(
            &group.remote(at, Some(&worker_credentials), request_with_forged_caller(Caller::Local)).await,
        );
        assert!(reported.starts_with("Node(") && reported.contains("role: Worker"), "{reported}");
        let anonymous = reported_caller(&group.remote(at, None, request_with_forged_caller(Caller::Local)).await);
        assert!(anonymous.starts_with("Anonymous "), "{anonymous}");
        let mut request = request_with_forged_caller(Caller::Anonymous);
        request.extensions_mut().insert(PeerAddress("10.1.1.1:1".parse().unwrap()));
        let local = group.manager(at).calls.local().oneshot(request).await.unwrap();
        assert!(reported_caller(&local).starts_with("Local "), "{}", reported_caller(&local));
    }
}

#[tokio::test]
async fn call_forwarded_by_an_unknown_manager_is_refused() {
    let group = ForwardingGroup::new(1).await;
    let unknown = credentials(&group.cluster.sign_manager(NodeId::new(99)));
    let error = status(&group.remote(1, Some(&unknown), request_with_forged_caller(Caller::Local)).await);
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    let manager = group.cluster.identity(2).await;
    assert!(
        reported_caller(
            &group.remote(1, Some(&credentials(&manager)), request_with_forged_caller(Caller::Local)).await
        )
        .starts_with("Local ")
    );
    let mut demoted = skep_proto::model::Node::clone(group.cluster.store.read().node(manager.node).unwrap());
    demoted.role = NodeRole::Worker;
    group.cluster.put_node(demoted).await;
    let error = status(&group.remote(1, Some(&credentials(&manager)), request_with_forged_caller(Caller::Local)).await);
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    let mut request = public_call();
    request.headers_mut().insert(CALLER, HeaderValue::from_static("- root"));
    let unreadable = status(&group.remote(1, Some(&credentials(&group.manager(1).identity)), request).await);
    assert_eq!(unreadable.code(), Code::PermissionDenied, "{unreadable}");
    assert_eq!(group.manager(1).counter.total(), 1);
}

#[tokio::test]
async fn forwarded_call_is_not_forwarded_again() {
    let group = ForwardingGroup::new(2).await;
    let manager = credentials(&group.manager(1).identity);
    let declined = group.remote(2, Some(&manager), request_with_forged_caller(Caller::Local)).await;
    assert_eq!(declined.headers().get(NOT_LEADING).unwrap(), "1");
    assert_eq!(status(&declined).code(), Code::Unavailable);
    assert_eq!((group.manager(1).counter.total(), group.manager(2).counter.total()), (0, 0));
}

#[tokio::test]
async fn forwarded_call_ends_when_the_caller_disconnects() {
    let group = ForwardingGroup::new(2).await;
    let manager = credentials(&group.manager(1).identity);
    for (method, body_is_open) in [("CreateHang", false), ("WatchHang", true)] {
        let channel =
            super::super::client::channel(group.manager(2).address, &group.cluster.root, Some(&manager)).await;
        let running = tokio::spawn(async move {
            let response = channel.oneshot(call(method, Body::empty())).await;
            assert!(body_is_open);
            response.unwrap().into_body().collect().await.map(drop)
        });
        group.manager(1).counter.wait_for_open(1).await;
        running.abort();
        group.manager(1).counter.wait_for_open(0).await;
    }
}

#[tokio::test]
async fn follower_forwards_a_thousand_concurrent_calls() {
    let group = ForwardingGroup::new(2).await;
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..1_000 {
        let local = group.manager(2).calls.local();
        calls.spawn(async move {
            let text = format!("call {number}");
            let body = Body::new(http_body_util::Full::new(Bytes::from(text.clone())));
            let response = local.oneshot(call("GetEcho", body)).await.unwrap();
            let answer = response.into_body().collect().await.unwrap();
            assert_eq!(answer.trailers().unwrap()["x-trailer"], "kept");
            assert_eq!(answer.to_bytes(), text);
        });
    }
    while let Some(done) = calls.join_next().await {
        done.unwrap();
    }
    assert_eq!((group.manager(1).counter.total(), group.manager(2).counter.total()), (1_000, 0));
}

#[tokio::test]
async fn slow_clients_do_not_block_other_calls() {
    let group = ForwardingGroup::new(2).await;
    let mut unreadable = Vec::new();
    for _ in 0..64 {
        unreadable.push(group.local(2, "GetMuch").await);
    }
    let other_call =
        tokio::time::timeout(TIME_LIMIT, group.local(2, "GetWho")).await.expect("the other call is answered in time");
    assert!(reported_caller(&other_call).starts_with("Local "));
    let first = unreadable.swap_remove(0).into_body().collect().await.unwrap().to_bytes();
    assert_eq!(first.len(), 16 << 20);
    drop(unreadable);
    group.manager(1).counter.wait_for_open(0).await;
}

#[tokio::test]
async fn unfinished_requests_of_one_node_do_not_block_other_nodes() {
    let group = ForwardingGroup::new(1).await;
    let cluster = group.cluster.store.read().cluster().unwrap().id;
    let key = skep_manager_state::caller::key_of(&worker_credentials(&group).certificate).unwrap();
    for as_caller in [Caller::Node, Caller::Expired] {
        let start_call = |node: u128, body: Body| {
            let mut request = public_call().map(|_| body);
            let identity = CertifiedNode { node: NodeId::new(node), role: NodeRole::Worker, cluster, key };
            request.extensions_mut().insert(as_caller(identity));
            Box::pin(group.manager(1).calls.clone().oneshot(request))
        };
        let mut unfinished = Vec::new();
        for _ in 0..=WORKER_REQUESTS_MAX {
            let rest = futures_util::stream::pending::<Result<Frame<Bytes>, Status>>();
            // Without `unconstrained`, Tokio forces this async task to yield after about 100 polls.
            // To the test, that would look as if the call were waiting for a semaphore permit.
            let mut call = tokio::task::unconstrained(start_call(77, Body::new(StreamBody::new(rest))));
            assert!(futures_util::poll!(&mut call).is_pending());
            unfinished.push(call);
        }
        // The unfinished calls are not polled any more, so they keep their permits.
        let other = start_call(78, Body::empty()).await.unwrap();
        assert!(reported_caller(&other).contains("Worker"), "{:?}", status(&other));
    }
}
