//! Tests that a manager refuses malformed Raft messages and continues to work.

use std::iter::repeat_n;

use skep_proto::pb;
use skep_proto::pb::raft_client::RaftClient;
use tonic::{Code, Status};

use super::client::{NodeCredentials, channel};
use super::group::{add_label, manager_certificate, new_cluster, shut_down};
use skep_manager_state::feature::NEWEST;

/// Nesting depth of the protobuf groups. It is deep enough to overflow the stack of a recursive
/// parser.
const DEPTH: usize = 1 << 20;

/// The tag that starts a protobuf group with the field number 15. No Raft message has this field.
/// *Source*: the encoding of protocol buffers.
const GROUP: u8 = 15 << 3 | 3;
/// The tag that ends the protobuf group that [`GROUP`] starts.
const GROUP_END: u8 = 15 << 3 | 4;
/// The protobuf tag of `entries`, which is a repeated field of a Raft message.
const ENTRIES: u8 = 7 << 3 | 2;

fn nested_groups() -> Vec<u8> {
    repeat_n(GROUP, DEPTH).chain(repeat_n(GROUP_END, DEPTH)).collect()
}

/// Returns a Raft message with an entry that contains the nested groups.
fn entry_with_nested_groups() -> Vec<u8> {
    let groups = nested_groups();
    let mut message = vec![ENTRIES];
    prost::encoding::encode_varint(groups.len() as u64, &mut message);
    message.extend(groups);
    message
}

fn assert_undecodable(refused: &Status) {
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(refused.message().contains("cannot be decoded"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_messages_with_deeply_nested_protobuf_groups_are_refused() {
    let host = new_cluster().await;
    let identity = manager_certificate(&host).await;
    let member = NodeCredentials { id: identity.node, certificate: identity.certificate, key: identity.key };
    let mut client = RaftClient::new(channel(host.manager().address(), &identity.root, Some(&member)).await);
    let levels = Some(pb::FeatureLevels { current: 0, newest: NEWEST.0 });
    for message in [nested_groups(), entry_with_nested_groups()] {
        let messages = vec![message.clone()];
        let batch = pb::RaftBatch { from: 77, messages, levels, ..Default::default() };
        let refused = client.send_messages(tokio_stream::once(batch)).await.unwrap_err();
        assert_undecodable(&refused);
        let part = pb::SnapshotPart { message, levels, ..Default::default() };
        let refused = client.send_snapshot(tokio_stream::once(part)).await.unwrap_err();
        assert_undecodable(&refused);
    }
    add_label(&host, "on").await.unwrap();
    shut_down(vec![host]).await;
}
