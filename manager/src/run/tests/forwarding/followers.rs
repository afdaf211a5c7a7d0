//! Tests in which users and nodes connect to a follower. The tests use complete managers.
#![expect(clippy::disallowed_methods, reason = "callers and services of the test run beside it")]

use super::super::logs::{FakeNode, caught_up, next};

use skep_proto::model::{NodeId, NodeState};
use skep_proto::pb;
use skep_proto::pb::ca_client::CaClient;
use skep_proto::pb::control_client::ControlClient;
use tonic::Code;

use super::super::client::{TIME_LIMIT, signing_request};
use super::super::services::replicated;
use super::group::{TestGroup, credentials};

async fn list_nodes_at(group: &TestGroup, at: u64) -> Vec<(String, bool, bool, bool)> {
    let mut control = ControlClient::new(group.local(at));
    let mut stream = control.list_nodes(pb::ListNodesRequest::default()).await.unwrap().into_inner();
    let mut nodes = Vec::new();
    while let Some(entry) = stream.message().await.unwrap() {
        let name = entry.node.unwrap().description.unwrap_or_default().hostname;
        nodes.push((name, entry.leader, entry.reachable, entry.self_));
    }
    nodes.sort();
    nodes
}

#[tokio::test]
async fn services_can_be_managed_through_any_manager() {
    let group = TestGroup::new(3).await;
    for (at, name) in [(1, "one"), (2, "two"), (3, "three")] {
        let spec = Some(replicated(name, 0));
        ControlClient::new(group.local(at))
            .create_service(pb::CreateServiceRequest { spec: spec.map(Box::new), ..Default::default() })
            .await
            .unwrap();
    }
    for at in [1, 2, 3] {
        let mut control = ControlClient::new(group.local(at));
        let mut stream = control.list_services(pb::ListServicesRequest::default()).await.unwrap().into_inner();
        let mut count = 0;
        while stream.message().await.unwrap().is_some() {
            count += 1;
        }
        assert_eq!(count, 3, "at manager {at}");
        let taken = control
            .create_service(pb::CreateServiceRequest {
                spec: Some(Box::new(replicated("one", 0))),
                ..Default::default()
            })
            .await;
        assert_eq!(taken.unwrap_err().code(), Code::AlreadyExists);
    }
}

#[tokio::test]
async fn node_list_shows_which_managers_are_reachable() {
    let group = TestGroup::new(3).await;
    group.manager(1).raft.reachable.send_replace([1, 3].into());
    for (at, own) in [(1, "m1"), (2, "m2"), (3, "m3")] {
        let expected = [("m1", true, true), ("m2", false, false), ("m3", false, true)];
        let expected = expected.map(|(name, leader, reachable)| (name.to_owned(), leader, reachable, name == own));
        assert_eq!(list_nodes_at(&group, at).await, expected, "at manager {at}");
    }
}

#[tokio::test]
async fn follower_forwards_certificate_requests() {
    let group = TestGroup::new(2).await;
    let worker = group.cluster.join(group.manager(2).server.address()).await;
    assert!(group.cluster.store.read().node(worker.id).is_some());
    let channel = group.connect(2, Some(&worker)).await;
    let reply = CaClient::new(channel.clone()).renew(pb::RenewRequest { csr: signing_request().0 }).await.unwrap();
    assert_eq!(NodeId::from_bytes(&reply.into_inner().node_id), Ok(worker.id));
    let refused = ControlClient::new(channel).get_cluster(pb::Empty {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let stranger = group.connect(2, None).await;
    let refused = ControlClient::new(stranger.clone()).get_cluster(pb::Empty {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    group.set_leader(None);
    let root = CaClient::new(stranger).get_root(pb::GetRootRequest {}).await.unwrap().into_inner();
    assert_eq!(root.certificate, group.cluster.root, "the root needs no leader");
}

#[tokio::test]
async fn manager_can_use_the_control_api_of_another_manager() {
    let group = TestGroup::new(3).await;
    let credentials = credentials(&group.manager(3).identity);
    let cluster =
        ControlClient::new(group.connect(2, Some(&credentials)).await).get_cluster(pb::Empty {}).await.unwrap();
    assert_eq!(cluster.into_inner().manager_addresses.len(), 3);
}

#[tokio::test]
async fn follower_uses_its_renewed_certificate_for_forwarding() {
    let group = TestGroup::new(2).await;
    assert_eq!(list_nodes_at(&group, 2).await.len(), 2);
    let follower = group.manager(2);
    let renewed = group.cluster.sign_manager(follower.identity.node);
    follower.server.use_identity(&renewed).unwrap();
    assert_eq!(list_nodes_at(&group, 2).await.len(), 2);
}

#[tokio::test]
async fn container_logs_can_be_read_through_a_follower() {
    let group = TestGroup::new(2).await;
    let worker = group.cluster.join(group.manager(1).server.address()).await;
    let channel = group.connect(1, Some(&worker)).await;
    let session = super::super::client::open_session(channel.clone(), &worker).await;
    super::super::client::wait_for_node(&group.cluster.store, worker.id, NodeState::Ready).await;
    let mut control = ControlClient::new(group.local(2));
    control
        .create_service(pb::CreateServiceRequest { spec: Some(Box::new(replicated("web", 1))), ..Default::default() })
        .await
        .unwrap();
    let agent = tokio::spawn(super::super::services::run_agent(session));
    let watch = pb::WatchServiceRequest { r#ref: "web".into(), until_removed: false };
    let mut progress = control.watch_service(watch).await.unwrap().into_inner();
    while let Some(seen) = progress.message().await.unwrap() {
        assert!(!seen.removed);
    }
    let mut node = FakeNode::link(channel);
    let options = Some(pb::LogOptions { follow: true, tail: -1, ..Default::default() });
    let request = pb::ServiceLogsRequest { refs: vec!["web".into()], options };
    let mut reader = control.service_logs(request).await.unwrap().into_inner();
    let asked = node.asked().await;
    asked.send(&[1], caught_up()).await;
    assert_eq!([next(&mut reader).await, next(&mut reader).await], ["1", "|"]);
    asked.send(&[2], Default::default()).await;
    assert_eq!(next(&mut reader).await, "2");
    drop(reader);
    tokio::time::timeout(TIME_LIMIT, asked.out.closed()).await.unwrap();
    agent.abort();
}
