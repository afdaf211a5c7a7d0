//! The RPCs with which managers join, leave, and check their Raft membership.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{ClusterEpoch, ManagerStatus, NodeId};
use skep_proto::pb;
use skep_proto::pb::membership_client::MembershipClient;
use skep_proto::pb::membership_server::Membership;
use tonic::{Request, Response, Status};

use super::error::MembershipError;
use super::record::{demotion_change, join_change, raft_membership};
use super::run::TOPICS;
use skep_manager_state::caller::{Caller, CallerError, CertifiedNode, PeerAddress};
use skep_manager_state::feature::{ManagerLevels, check_peer};
use skep_manager_state::group::Group;
use skep_manager_state::net::Dialer;
use skep_manager_state::proof::{Claim, proof};
use skep_manager_state::store::{CallStore, Change, EpochClaim, State, Store};
use skep_manager_state::sys::Consensus;

/// Maximum time that a call waits for the membership loop to complete a change. This time is long
/// enough for several elections.
const DONE_TIME_MAX: Duration = Duration::from_secs(15);

/// Maximum time to wait for a new manager to confirm its identity at its address.
const PROBE_TIME_MAX: Duration = Duration::from_secs(3);

/// The Membership service of one manager.
#[derive(Clone, Debug)]
pub struct MembershipService {
    store: Store,
    consensus: Arc<dyn Consensus>,
    dialer: Dialer,
    own: NodeId,
}

impl MembershipService {
    /// Creates the Membership service for this node.
    #[must_use]
    pub fn new(store: Store, consensus: Arc<dyn Consensus>, dialer: Dialer, own: NodeId) -> Self {
        Self { store, consensus, dialer, own }
    }

    fn leads(&self) -> bool {
        self.consensus.group().borrow().leadership.is_leader
    }

    /// Checks that the caller is a node of the cluster and that this manager is the leader.
    fn admit(&self, caller: Caller) -> Result<CertifiedNode, MembershipError> {
        let identity = caller.require_node(&self.store.read())?;
        if self.leads() { Ok(identity) } else { Err(MembershipError::NotLeader) }
    }

    /// Checks that the caller is a manager according to its certificate and to the state. The
    /// caller need not be a Raft member yet.
    fn admit_manager(&self, caller: Caller) -> Result<CertifiedNode, MembershipError> {
        caller.require_manager(&self.store.read())?;
        self.admit(caller)
    }

    async fn add_manager(
        &self,
        node: NodeId,
        request: pb::RaftJoinRequest,
        peer: Option<PeerAddress>,
    ) -> Result<pb::RaftJoinReply, MembershipError> {
        check_peer(self.store.levels(), ManagerLevels::from(request.levels))?;
        if request.raft_id == 0 {
            return Err(MembershipError::NoRaftId);
        }
        let address = complete_address(&request.address, peer)?;
        self.check_address(node, request.raft_id, &address).await?;
        let status = ManagerStatus { raft_id: request.raft_id, address: address.clone() };
        self.consensus.add_address(status.raft_id, &status.address);
        write(&self.store, |state| join_change(state, node, &status)).await?;
        self.wait_until(|group, _| group.member(request.raft_id).is_some()).await?;
        let managers = |state: &State| {
            let members = state.managers().filter_map(|node| node.manager.as_ref());
            members.map(|m| pb::RaftMember { raft_id: m.raft_id, address: m.address.clone() }).collect()
        };
        Ok(pb::RaftJoinReply { members: managers(&self.store.read()), address })
    }

    /// Checks that the new manager answers at its address. This check must pass before the manager
    /// joins the Raft group. If the check fails, the new manager cancels the join (`Ca.Withdraw`).
    /// If the new manager crashes before it can cancel, it retries the join after its restart.
    async fn check_address(&self, node: NodeId, raft_id: u64, address: &str) -> Result<(), MembershipError> {
        let unreachable = |source| MembershipError::Unreachable { address: address.to_owned(), source };
        let channel = self.dialer.dial(address).await.map_err(unreachable)?;
        let mut client = MembershipClient::new(channel);
        let probe = tokio::time::timeout(PROBE_TIME_MAX, client.probe(pb::RaftProbeRequest::default())).await;
        let silent = |why: String| MembershipError::NotIdentified { address: address.to_owned(), why };
        let reply = probe.map_err(|_| silent("it did not answer in time".into()))?;
        let reply = reply.map_err(|status| silent(status.message().to_owned()))?.into_inner();
        if reply.raft_id == raft_id && reply.node_id == node.to_bytes() {
            Ok(())
        } else {
            Err(MembershipError::OtherMachine { address: address.to_owned() })
        }
    }

    async fn remove_manager(&self, store: &CallStore, node: NodeId, force: bool) -> Result<(), MembershipError> {
        let raft_id = self.store.read().node(node).and_then(|node| node.manager.as_ref()).map(|m| m.raft_id);
        let Some(raft_id) = raft_id else { return Ok(()) };
        let can_go = self.consensus.group().borrow().can_lose(raft_id);
        if !force {
            can_go?;
        }
        write(store, |state| Ok(demotion_change(state, node))).await?;
        // Even with `force`, return an error if the remaining managers have no quorum. The
        // membership loop cannot remove the voter without a quorum, so the wait below might never
        // end.
        can_go?;
        self.wait_until(|group, state| {
            let stays = state.node(node).is_some_and(|node| node.manager.is_some());
            !stays && group.member(raft_id).is_none()
        })
        .await
    }

    /// Waits until `condition` returns true for the Raft group and the state. The membership loop makes
    /// the necessary changes.
    async fn wait_until(&self, condition: impl Fn(&Group, &State) -> bool) -> Result<(), MembershipError> {
        let (mut group, mut subscription) = (self.consensus.group(), self.store.subscribe_to(TOPICS));
        let waiting = async {
            loop {
                if condition(&group.borrow_and_update(), &self.store.read()) {
                    return Ok(());
                }
                if !self.leads() {
                    return Err(MembershipError::NotLeader);
                }
                tokio::select! {
                    changed = group.changed() => changed.map_err(|_| MembershipError::NotLeader)?,
                    _ = subscription.changed() => {}
                }
            }
        };
        let slow = MembershipError::Timeout { seconds: DONE_TIME_MAX.as_secs() };
        tokio::time::timeout(DONE_TIME_MAX, waiting).await.unwrap_or(Err(slow))
    }
}

/// Computes a change from the current state with the given callback, and writes it. Retries
/// after a write conflict.
async fn write(
    store: &Store,
    change: impl Fn(&State) -> Result<Option<Change>, MembershipError>,
) -> Result<(), MembershipError> {
    store.write(|state| Ok((Vec::from_iter(change(state)?), ()))).await
}

/// Returns the address of a new manager. If `address` has no host, fills in the caller's IP
/// address.
fn complete_address(address: &str, peer: Option<PeerAddress>) -> Result<String, MembershipError> {
    let malformed = || MembershipError::Address { address: address.to_owned() };
    let (host, port) = address.rsplit_once(':').ok_or_else(malformed)?;
    port.parse::<u16>().ok().filter(|port| *port != 0).ok_or_else(malformed)?;
    match (host, peer) {
        ("" | "0.0.0.0" | "[::]", Some(PeerAddress(from))) if from.is_ipv6() => Ok(format!("[{}]:{port}", from.ip())),
        ("" | "0.0.0.0" | "[::]", Some(PeerAddress(from))) => Ok(format!("{}:{port}", from.ip())),
        ("" | "0.0.0.0" | "[::]", None) => Err(malformed()),
        _ => Ok(address.to_owned()),
    }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn join(&self, request: Request<pb::RaftJoinRequest>) -> Result<Response<pb::RaftJoinReply>, Status> {
        let (caller, peer) = (Caller::of(request.extensions()), PeerAddress::of(request.extensions()));
        let node = self.admit_manager(caller)?.node;
        let request = request.into_inner();
        if request
            .epoch
            .is_some_and(|epoch| self.store.set_unproven_epoch(ClusterEpoch(epoch), request.managers.clone()))
        {
            return Err(MembershipError::NotLeader.into());
        }
        Ok(Response::new(self.add_manager(node, request, peer).await?))
    }

    async fn leave(&self, request: Request<pb::RaftLeaveRequest>) -> Result<Response<pb::RaftDone>, Status> {
        let node = self.admit(Caller::of(request.extensions()))?.node;
        let store = self.store.for_call(&request)?;
        self.remove_manager(&store, node, request.into_inner().force).await?;
        Ok(Response::new(pb::RaftDone {}))
    }

    async fn get_raft_membership(
        &self,
        request: Request<pb::RaftMembershipRequest>,
    ) -> Result<Response<pb::RaftMembershipReply>, Status> {
        let node = self.admit(Caller::of(request.extensions()))?.node;
        let pb::RaftMembershipRequest { raft_id, epoch, managers } = request.into_inner();
        if epoch.is_some_and(|epoch| self.store.set_unproven_epoch(ClusterEpoch(epoch), managers)) {
            return Err(MembershipError::NotLeader.into());
        }
        let reply = raft_membership(&self.store.read(), &self.consensus.group().borrow(), node, raft_id);
        let claim = if reply.is_removed { Claim::RemovedManager(node, raft_id) } else { Claim::ClusterEpoch };
        Ok(Response::new(pb::RaftMembershipReply { proof: proof(&self.store, claim), ..reply }))
    }

    /// Returns this manager's identity and epoch. A manager that has not joined yet has no node
    /// list against which to check the caller. Such a manager answers any caller whose certificate
    /// is signed by the cluster's root CA.
    async fn probe(&self, request: Request<pb::RaftProbeRequest>) -> Result<Response<pb::RaftProbeReply>, Status> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let (epoch, theirs) = (self.store.epoch(), request.epoch.map(ClusterEpoch));
        let is_later = self.accept_epoch(caller, request);
        may_probe(caller, is_later, &self.store.read()).map_err(MembershipError::from)?;
        let needs_proof = theirs.is_some() && theirs < epoch;
        let leader = self.consensus.group().borrow().leadership.leader.unwrap_or_default();
        let spec = self.store.read().cluster().map(|cluster| pb::ClusterSpec::from(&cluster.spec)).unwrap_or_default();
        Ok(Response::new(pb::RaftProbeReply {
            raft_id: self.consensus.own_id(),
            node_id: self.own.to_bytes(),
            leader,
            heartbeat_ms: spec.raft_heartbeat_ms,
            election_ms: spec.raft_election_ms,
            epoch: epoch.map(|epoch| epoch.0),
            levels: Some(self.store.levels().into()),
            proof: if needs_proof { proof(&self.store, Claim::ClusterEpoch) } else { String::new() },
        }))
    }
}

impl MembershipService {
    /// Handles an epoch that another manager has sent. Returns whether the epoch is accepted. The
    /// epoch must be later than this manager's epoch, and the caller must prove that it has the
    /// cluster state. Without this proof, the manager addresses in the request could not be
    /// trusted.
    fn accept_epoch(&self, caller: Caller, request: pb::RaftProbeRequest) -> bool {
        let pb::RaftProbeRequest { epoch: Some(epoch), managers, proof } = request else { return false };
        let Caller::Node(CertifiedNode { node, .. }) = caller else { return false };
        let is_later = self.store.epoch().is_some_and(|ours| ours < ClusterEpoch(epoch));
        is_later
            && self.store.is_holder(node, &proof)
            && self.store.accept_epoch_claim(EpochClaim { epoch: ClusterEpoch(epoch), managers, proof })
    }
}

/// Checks whether a caller may probe this manager. Any node of the cluster is allowed. An unknown
/// node is allowed only with proof of a later cluster epoch, because it may have joined the cluster
/// in that epoch.
fn may_probe(caller: Caller, has_proven_epoch: bool, state: &State) -> Result<(), CallerError> {
    match caller.require_node(state) {
        Ok(_) | Err(CallerError::NoState) => Ok(()),
        Err(CallerError::Removed { .. }) if has_proven_epoch => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_ip_is_used_if_the_advertised_address_has_no_host() {
        let peer = Some(PeerAddress("10.0.0.7:41234".parse().unwrap()));
        for (given, expected) in [
            (":2377", "10.0.0.7:2377"),
            ("0.0.0.0:99", "10.0.0.7:99"),
            ("host:2377", "host:2377"),
            ("[::1]:5", "[::1]:5"),
        ] {
            assert_eq!(complete_address(given, peer).unwrap(), expected);
        }
        for given in ["", "host", "host:", "host:0", "host:70000"] {
            assert!(complete_address(given, peer).is_err(), "{given}");
        }
        assert!(complete_address(":2377", None).is_err());
    }
}
