//! Tests that a removed manager has no rights, although it keeps its certificate and its key.

use std::net::Ipv4Addr;

use skep_proto::pb;
use skep_proto::pb::membership_client::MembershipClient;
use skep_proto::pb::membership_server::{Membership, MembershipServer};
use skep_proto::pb::raft_client::RaftClient;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::client::{NodeCredentials, channel};
use super::group::{TestHost, add_label, leader, manager_certificate, new_cluster, shut_down, three_hosts, wait_for};
use skep_manager_state::feature::NEWEST;
use skep_manager_state::net::{Listener, TlsSlot, server_config};
use skep_manager_state::proof::{Claim, attach, proof};
use skep_manager_state::store::{Change, Transaction};
use skep_manager_state::sys::{self, Consensus as _};
use skep_manager_swarm::ca::NodeIdentity;

/// An epoch in the far future, which an attacker might claim.
const ABSURD_EPOCH: u64 = 1 << 62;

async fn connection(identity: &NodeIdentity, to: &TestHost) -> Channel {
    let NodeIdentity { node, certificate, key, root, .. } = identity.clone();
    channel(to.manager().address(), &root, Some(&NodeCredentials { id: node, certificate, key })).await
}

/// Creates a manager's certificate, and then removes this manager from the cluster. Returns the
/// identity of the removed manager.
async fn removed_manager(hosts: &[TestHost]) -> NodeIdentity {
    let leading = &hosts[leader(hosts).await];
    let identity = manager_certificate(leading).await;
    let store = leading.manager().store();
    let if_version = store.read().node(identity.node).unwrap().meta.version;
    let change = Change::RemoveNode { node: identity.node, if_version };
    store.propose(Transaction { changes: vec![change], at: sys::now() }).await.unwrap();
    let is_gone = |host: &TestHost| host.manager().store().read().node(identity.node).is_none();
    wait_for("all managers to know of the removal", || hosts.iter().all(is_gone)).await;
    identity
}

fn is_active(host: &TestHost) -> bool {
    host.manager().store().watch_retired().borrow().is_none()
}

/// Sends [`ABSURD_EPOCH`] in every call that can contain an epoch. Returns the gRPC status codes of
/// the answers.
async fn claim_absurd_epoch(channel: &Channel, proof: &str) -> Vec<Code> {
    let mut membership = MembershipClient::new(channel.clone());
    let (epoch, managers) = (Some(ABSURD_EPOCH), vec!["127.0.0.1:9".to_owned()]);
    let probe = pb::RaftProbeRequest { epoch, managers: managers.clone(), proof: proof.to_owned() };
    let membership_request = pb::RaftMembershipRequest { raft_id: 77, epoch, managers: managers.clone() };
    let levels = Some(pb::FeatureLevels { current: 0, newest: NEWEST.0 });
    let join = pb::RaftJoinRequest { raft_id: 77, address: "127.0.0.1:9".into(), epoch, levels, managers };
    let batch = pb::RaftBatch { from: 77, epoch, levels, ..pb::RaftBatch::default() };
    let mut stream = Request::new(tokio_stream::once(batch));
    attach(stream.metadata_mut(), proof);
    let answers = [
        membership.probe(probe).await.map(drop),
        membership.get_raft_membership(membership_request).await.map(drop),
        membership.join(join).await.map(drop),
        RaftClient::new(channel.clone()).send_messages(stream).await.map(drop),
    ];
    answers.into_iter().map(|answer| answer.err().map_or(Code::Ok, |status| status.code())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_manager_cannot_stop_other_managers() {
    let mut hosts = three_hosts().await;
    let identity = removed_manager(&hosts).await;
    // Attack twice: first without a signed proof, and then with a proof that was stolen from
    // another node.
    let stolen = proof(hosts[0].manager().store(), Claim::Holder(hosts[0].config.identity.node));
    for proof in ["", &stolen] {
        for host in &hosts {
            let codes = claim_absurd_epoch(&connection(&identity, host).await, proof).await;
            assert_eq!(codes, [Code::PermissionDenied; 4], "{proof}");
        }
    }
    assert!(hosts.iter().all(is_active));
    let leading = leader(&hosts).await;
    add_label(&hosts[leading], "still").await.unwrap();
    // Attack a manager that has no leader. Such a manager accepts messages from an unknown node,
    // because that node could be the new leader. But the node must prove that it has the cluster
    // state, and a removed node cannot prove this.
    for other in [(leading + 1) % 3, (leading + 2) % 3] {
        hosts[other].stop().await;
    }
    let group = hosts[leading].manager().raft.handle();
    wait_for("the manager to lose leadership", || group.group().borrow().leadership.leader.is_none()).await;
    let channel = connection(&identity, &hosts[leading]).await;
    let batch = pb::RaftBatch { from: 77, ..pb::RaftBatch::default() };
    let error = RaftClient::new(channel).send_messages(tokio_stream::once(batch)).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    assert!(is_active(&hosts[leading]));
    hosts.retain(|host| host.manager.is_some());
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_ignore_an_unsigned_claim_of_a_newer_epoch() {
    let hosts = three_hosts().await;
    let attacker = &hosts[(leader(&hosts).await + 1) % 3].config.identity;
    for host in &hosts {
        claim_absurd_epoch(&connection(attacker, host).await, "").await;
    }
    assert!(hosts.iter().all(is_active));
    let leading = leader(&hosts).await;
    add_label(&hosts[leading], "still").await.unwrap();
    shut_down(hosts).await;
}

/// A malicious manager. It answers every membership query with a fixed reply that says that the
/// caller was removed.
#[derive(Clone, Debug)]
struct Impostor(pb::RaftMembershipReply);

#[tonic::async_trait]
impl Membership for Impostor {
    async fn join(&self, _: Request<pb::RaftJoinRequest>) -> Result<Response<pb::RaftJoinReply>, Status> {
        Err(Status::unavailable("not a manager"))
    }

    async fn leave(&self, _: Request<pb::RaftLeaveRequest>) -> Result<Response<pb::RaftDone>, Status> {
        Err(Status::unavailable("not a manager"))
    }

    async fn probe(&self, _: Request<pb::RaftProbeRequest>) -> Result<Response<pb::RaftProbeReply>, Status> {
        Err(Status::unavailable("not a manager"))
    }

    async fn get_raft_membership(
        &self,
        _: Request<pb::RaftMembershipRequest>,
    ) -> Result<Response<pb::RaftMembershipReply>, Status> {
        Ok(Response::new(self.0.clone()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_ignores_a_removal_notice_without_a_valid_signature() {
    let mut host = new_cluster().await;
    let attacker = removed_manager(std::slice::from_ref(&host)).await;
    let store = host.manager().store().clone();
    let (own, raft_id) = (host.config.identity.node, host.manager().raft.handle().own_id());
    let cases = [
        (None, false),
        (Some(Claim::ClusterEpoch), false),
        (Some(Claim::Holder(own)), false),
        (Some(Claim::Removed(own)), false),
        (Some(Claim::RemovedManager(attacker.node, raft_id)), false),
        (Some(Claim::RemovedManager(own, raft_id.wrapping_add(1))), false),
        (Some(Claim::RemovedManager(own, raft_id)), true),
    ];
    for (claim, expected) in cases {
        let (epoch, proof) = (store.epoch().map(|epoch| epoch.0), claim.map(|claim| proof(&store, claim)));
        let proof = proof.unwrap_or_default();
        let reply = pb::RaftMembershipReply { is_removed: true, epoch, proof, ..pb::RaftMembershipReply::default() };
        let tls = TlsSlot::new(server_config(&attacker.certificate, &attacker.key, &attacker.root).unwrap());
        let service = MembershipServer::new(Impostor(reply));
        let listener = Listener::bind((Ipv4Addr::LOCALHOST, 0).into(), tls, service).await.unwrap();
        host.manager.as_mut().unwrap().config.managers = vec![listener.address().to_string()];
        let client = host.manager().client();
        let was_removed = tokio::select! {
            () = listener.run(CancellationToken::new()) => unreachable!("nobody stops it"),
            was_removed = client.was_removed() => was_removed,
        };
        assert_eq!((was_removed, is_active(&host)), (expected, !expected), "{claim:?}");
    }
    shut_down(vec![host]).await;
}
