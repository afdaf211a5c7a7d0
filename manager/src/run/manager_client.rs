//! The calls that this manager makes to other managers, to join or leave the Raft group and to
//! report its address.

use std::error::Error as _;
use std::time::Duration;

use futures_util::future::join_all;
use skep_proto::convert::raft_timing;
use skep_proto::model::{ClusterEpoch, Node, NodeId};
use skep_proto::pb;
use skep_proto::pb::membership_client::MembershipClient;
use skep_proto::trust_mismatch::is_trust_mismatch;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::config::ManagerConfig;
use super::error::ManagerError;
use super::manager::Manager;
use skep_manager_state::feature::{ManagerLevels, check_peer};
use skep_manager_state::group::Group;
use skep_manager_state::net::{Dialer, client_config};
use skep_manager_state::raft::{RaftHandle, RaftOptions};
use skep_manager_state::store::{Change, OutdatedRoot, Store, Transaction};
use skep_manager_state::sys;
use skep_manager_state::sys::Consensus as _;
use skep_manager_swarm::ca::NodeIdentity;

/// Timeout for a join or leave request. It is long enough for several elections.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(20);

/// Time limit for a new member to become a voter. Receiving the state of a large cluster takes a
/// while. If the limit is exceeded, the manager starts as a learner and becomes a voter later.
const VOTE_TIME_MAX: Duration = Duration::from_secs(60);

/// Time limit for asking one manager for the Raft options.
const OPTIONS_TIME_MAX: Duration = Duration::from_secs(5);

/// Delay between two rounds of requests to all known managers.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// If this manager fails to report its address, it tries again after this delay.
const ANNOUNCE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Time limit for a manager to answer a probe.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);

/// Client that this manager uses to join or leave the Raft group and to report its address.
#[derive(Debug)]
pub(super) struct ManagerClient {
    pub(super) node: NodeId,
    pub(super) raft: RaftHandle,
    pub(super) store: Store,
    dialer: Dialer,
    address: String,
    managers: Vec<String>,
    epoch: ClusterEpoch,
}

/// A request about the membership of this manager.
enum MembershipRequest {
    Join(pb::RaftJoinRequest),
    Leave(pb::RaftLeaveRequest),
}

impl Manager {
    pub(super) fn client(&self) -> ManagerClient {
        ManagerClient {
            node: self.config.identity.node,
            raft: self.raft.handle(),
            store: self.store.clone(),
            dialer: self.dialer.clone(),
            address: self.config.advertise.clone(),
            managers: self.config.managers.clone(),
            epoch: self.config.epoch,
        }
    }

    /// Returns whether this manager has missed a root rotation, so that the other managers use a
    /// newer root certificate.
    pub async fn has_trust_mismatch(&self) -> bool {
        // The Raft streams usually detect a certificate mismatch. But a stream can break before it
        // delivers the certificate error, so ask the other managers as a fallback.
        self.store.has_trust_mismatch() || self.client().has_trust_mismatch().await
    }

    /// Requests membership in the Raft group, and waits until this manager is a voter.
    pub(super) async fn join_group(&self) -> Result<(), ManagerError> {
        let client = self.client();
        let reply = client.request(&MembershipRequest::Join(client.join_request())).await?;
        for member in &reply.members {
            client.raft.add_address(member.raft_id, &member.address);
        }
        if !wait_for_vote(&mut client.raft.group(), client.raft.own_id()).await {
            tracing::warn!("this manager has not received the whole state yet; it becomes a voter as soon as it has");
        }
        Ok(())
    }

    /// Leaves the Raft group. Without `force`, this fails if the remaining managers would have no
    /// quorum.
    ///
    /// # Errors
    /// If no leader can be reached, or the remaining managers would have no quorum.
    pub async fn leave(&self, force: bool) -> Result<(), ManagerError> {
        let client = self.client();
        match client.request(&MembershipRequest::Leave(pb::RaftLeaveRequest { force })).await {
            // Treat `PermissionDenied` as success, because it means that this node is no longer a
            // manager. The error occurs if this manager was the leader, and its successor handled
            // the request.
            Err(ManagerError::Membership(status)) if status.code() == Code::PermissionDenied => Ok(()),
            left => left.map(drop),
        }
    }
}

/// Returns a dialer that shows the certificate of this identity.
pub(super) fn dialer_of(NodeIdentity { certificate, key, root, .. }: &NodeIdentity) -> Result<Dialer, ManagerError> {
    client_config(certificate, key, root).map(Dialer::new).map_err(|error| ManagerError::Port(error.into()))
}

/// Asks the known managers for the cluster's Raft options, and returns the first answer. If no
/// manager answers, returns the defaults instead of an error, because the join request that follows
/// will fail with a clearer message.
///
/// # Errors
/// If this node's identity cannot be used, or if the feature levels of this manager and of the
/// other manager are incompatible.
pub(super) async fn raft_options(config: &ManagerConfig) -> Result<RaftOptions, ManagerError> {
    let dialer = dialer_of(&config.identity)?;
    for address in &config.managers {
        let probing = async {
            let channel = dialer.dial(address).await.ok()?;
            let reply = MembershipClient::new(channel).probe(pb::RaftProbeRequest::default()).await;
            let reply = reply.ok()?.into_inner();
            Some((reply.levels, raft_timing(reply.heartbeat_ms, reply.election_ms).ok()?))
        };
        if let Ok(Some((levels, timing))) = tokio::time::timeout(OPTIONS_TIME_MAX, probing).await {
            let own = ManagerLevels { current: None, newest: config.newest_level };
            check_peer(own, ManagerLevels::from(levels)).map_err(ManagerError::Levels)?;
            return Ok(timing.into());
        }
    }
    Ok(RaftOptions::default())
}

async fn wait_for_vote(group: &mut watch::Receiver<Group>, own: u64) -> bool {
    let voting = group.wait_for(|group| group.member(own).is_some_and(|member| member.is_voter));
    tokio::time::timeout(VOTE_TIME_MAX, voting).await.is_ok()
}

impl ManagerClient {
    /// Returns the known addresses of other managers.
    pub(super) fn other_addresses(&self) -> Vec<String> {
        let mut addresses = self.addresses();
        addresses.retain(|address| *address != self.address);
        addresses
    }

    fn join_request(&self) -> pb::RaftJoinRequest {
        let epoch = self.store.epoch().unwrap_or_default().max(self.epoch);
        pb::RaftJoinRequest {
            raft_id: self.raft.own_id(),
            address: self.address.clone(),
            epoch: Some(epoch.0),
            levels: Some(self.store.levels().into()),
            managers: self.addresses(),
        }
    }

    /// Returns all known addresses of managers, from the configuration and from the state. This
    /// manager's own address is included.
    pub(super) fn addresses(&self) -> Vec<String> {
        let state = self.store.read();
        let known = state.managers().filter_map(|node| node.manager.as_ref()).map(|manager| manager.address.clone());
        let mut addresses = self.managers.clone();
        addresses.extend(known.filter(|address| !self.managers.contains(address)));
        // Include this manager's own address, because a single manager sends requests to itself.
        addresses.push(self.address.clone());
        addresses.retain(|address| !address.starts_with(':'));
        addresses
    }

    /// Sends the request to each manager in turn, until it succeeds or fails with a permanent
    /// error.
    async fn request(&self, request: &MembershipRequest) -> Result<pb::RaftJoinReply, ManagerError> {
        let deadline = Instant::now() + REQUEST_TIME_MAX;
        loop {
            let mut last = Status::unavailable("failed to reach any manager: none is known");
            for address in self.addresses() {
                match timeout_at(deadline, self.send(&address, request)).await {
                    Ok(Ok(reply)) => return Ok(reply),
                    Ok(Err(status)) if is_final(&status) => return Err(ManagerError::Membership(status)),
                    Ok(Err(status)) => last = status,
                    Err(_) => return Err(ManagerError::Membership(last)),
                }
            }
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(ManagerError::Membership(last));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn send(&self, address: &str, request: &MembershipRequest) -> Result<pb::RaftJoinReply, Status> {
        let mut client = MembershipClient::new(self.dial(address).await?);
        match request {
            MembershipRequest::Join(request) => client.join(request.clone()).await.map(tonic::Response::into_inner),
            MembershipRequest::Leave(request) => client.leave(*request).await.map(|_| pb::RaftJoinReply::default()),
        }
    }

    /// Reports this manager's address, which may have changed. Repeats the report until the cluster
    /// state contains the address. The address is also sent on the Raft streams, in case the other
    /// managers cannot reach this manager at its stored address.
    pub(super) async fn announce_address(self) {
        loop {
            if self.raft.group().borrow().leadership.leader.is_none() {
                self.probe_addresses().await;
            }
            if self.report_address().await {
                return;
            }
            sleep(ANNOUNCE_RETRY_DELAY).await;
        }
    }

    /// Probes each known address to find out which manager now listens there. If all managers have
    /// changed their addresses, the addresses in the cluster state are stale, and the managers need
    /// these probes to find each other. Each probe also tells the receiver this manager's address.
    async fn probe_addresses(&self) {
        for address in self.addresses() {
            match tokio::time::timeout(PROBE_TIME_MAX, self.probe(&address)).await {
                Ok(Ok(raft_id)) if raft_id != self.raft.own_id() => self.raft.add_address(raft_id, &address),
                Ok(Err(status)) => tracing::debug!(address, %status, "no manager answers at this address"),
                _ => {}
            }
        }
    }

    fn shows_outdated_root(&self, error: &(dyn std::error::Error + 'static)) -> bool {
        self.store.outdated_root(error) == Some(OutdatedRoot::Ours)
    }

    /// Asks all other managers concurrently, and returns whether any of them has a newer root
    /// certificate. A newer root shows up as a certificate error. A broken connection can hide that
    /// error, so the request is retried if the connection breaks.
    pub(super) async fn has_trust_mismatch(&self) -> bool {
        let addresses = self.other_addresses();
        let results =
            addresses.iter().map(|address| tokio::time::timeout(PROBE_TIME_MAX, self.has_newer_root(address)));
        join_all(results).await.into_iter().any(|has_newer_root| has_newer_root.unwrap_or(false))
    }

    async fn has_newer_root(&self, address: &str) -> bool {
        loop {
            let answer = match self.dialer.dial(address).await {
                Ok(channel) => MembershipClient::new(channel).probe(pb::RaftProbeRequest::default()).await,
                Err(error) => return self.shows_outdated_root(&error),
            };
            match answer {
                Err(status) if is_trust_mismatch(&status) => return self.shows_outdated_root(&status),
                Err(status) if status.source().is_some() => sleep(RETRY_DELAY).await,
                _ => return false,
            }
        }
    }

    async fn probe(&self, address: &str) -> Result<u64, Status> {
        let channel = self.dial(address).await?;
        Ok(MembershipClient::new(channel).probe(pb::RaftProbeRequest::default()).await?.into_inner().raft_id)
    }

    pub(super) async fn dial(&self, address: &str) -> Result<Channel, Status> {
        let channel = self.dialer.dial(address).await;
        channel.map_err(|error| Status::unavailable(format!("failed to {}", skep_proto::chain::chain(&error))))
    }

    /// Reports this manager's address if the cluster state contains a different one. Returns false
    /// if the caller must retry.
    pub(super) async fn report_address(&self) -> bool {
        let Some(node) = self.node_with_new_address() else { return self.store.read().nodes().next().is_some() };
        let reported = if self.raft.group().borrow().leadership.is_leader {
            let transaction = Transaction { changes: vec![Change::PutNode(Box::new(node))], at: sys::now() };
            self.store.propose(transaction).await.map(drop).map_err(ManagerError::Write)
        } else {
            self.request(&MembershipRequest::Join(self.join_request())).await.map(drop)
        };
        match &reported {
            Ok(()) => tracing::info!(address = self.address, "this manager has a new address"),
            Err(error) => {
                let error = skep_proto::chain::chain(error).to_string();
                tracing::warn!(error, "failed to report the new address of this manager; trying again");
            }
        }
        reported.is_ok()
    }

    /// Returns this node with its new address, or `None` if the address is unchanged.
    fn node_with_new_address(&self) -> Option<Node> {
        let state = self.store.read();
        let mut node = Node::clone(state.manager(self.raft.own_id())?);
        let manager = node.manager.as_mut()?;
        if manager.address == self.address || self.address.starts_with(':') {
            return None;
        }
        manager.address.clone_from(&self.address);
        Some(node)
    }
}

/// Returns whether the error is permanent: a retry, even with another manager, would give the same
/// result.
fn is_final(status: &Status) -> bool {
    !matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Aborted | Code::DeadlineExceeded
    )
}
