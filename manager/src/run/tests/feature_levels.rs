//! Tests that a manager refuses peers that do not support the feature level of the cluster, and
//! accepts all others.

use skep_proto::pb;
use skep_proto::pb::membership_client::MembershipClient;
use skep_proto::pb::raft_client::RaftClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::client::{NodeCredentials, channel};
use super::group::{TestHost, add_label, manager_certificate, new_cluster, shut_down};
use skep_manager_state::feature::NEWEST;

/// Connects with the certificate of a new manager.
async fn connection(at: &TestHost) -> Channel {
    let identity = manager_certificate(at).await;
    let member = NodeCredentials { id: identity.node, certificate: identity.certificate, key: identity.key };
    channel(at.manager().address(), &identity.root, Some(&member)).await
}

fn assert_refused(error: &Status, reason: &str) {
    assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
    assert!(error.message().contains(reason), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_refuses_peers_with_incompatible_feature_levels() {
    let first = new_cluster().await;
    let channel = connection(&first).await;
    let before = first.manager().group();
    let next = NEWEST.0 + 1;
    let too_old = (pb::FeatureLevels { current: 0, newest: 1 }, "its skep is too old for feature level");
    let too_new = (pb::FeatureLevels { current: next, newest: next }, "install the newer version");
    for (levels, reason) in [too_old, too_new] {
        let join = pb::RaftJoinRequest {
            raft_id: 77,
            address: "127.0.0.1:9".into(),
            epoch: None,
            levels: Some(levels),
            managers: Vec::new(),
        };
        let error = MembershipClient::new(channel.clone()).join(join).await.unwrap_err();
        assert_refused(&error, reason);
        assert!(error.message().starts_with("failed to join as a manager: "), "{error}");
        // The message is malformed. If the manager tried to read it, the error would be different.
        let messages = vec![b"no message".to_vec()];
        let batch = pb::RaftBatch { from: 77, messages, levels: Some(levels), ..Default::default() };
        let error = RaftClient::new(channel.clone()).send_messages(tokio_stream::once(batch)).await.unwrap_err();
        assert_refused(&error, reason);
        let part = pb::SnapshotPart { message: b"no message".to_vec(), levels: Some(levels), ..Default::default() };
        let error = RaftClient::new(channel.clone()).send_snapshot(tokio_stream::once(part)).await.unwrap_err();
        assert_refused(&error, reason);
    }
    let levels = Some(pb::FeatureLevels { current: 1, newest: next });
    let batch = pb::RaftBatch { from: 77, messages: vec![b"no message".to_vec()], levels, ..Default::default() };
    let malformed = RaftClient::new(channel.clone()).send_messages(tokio_stream::once(batch)).await.unwrap_err();
    assert_eq!(malformed.code(), Code::InvalidArgument, "a compatible peer is heard: {malformed}");
    let probe = MembershipClient::new(channel).probe(pb::RaftProbeRequest::default()).await.unwrap().into_inner();
    assert_eq!(probe.levels, Some(pb::FeatureLevels { current: NEWEST.0, newest: NEWEST.0 }));
    assert_eq!(first.manager().group().members, before.members);
    add_label(&first, "on").await.unwrap();
    shut_down(vec![first]).await;
}
