//! The leader's loop that sends the current epoch to managers of earlier epochs. Without this loop,
//! a former manager that has no contact with other nodes would keep using its stale state.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use skep_proto::model::{Cluster, ClusterEpoch, NodeId};
use skep_proto::pb;
use skep_proto::pb::membership_client::MembershipClient;
use tokio_util::sync::CancellationToken;

use super::super::former_managers::{CallSchedule, EpochRelation};
use skep_manager_state::net::Dialer;
use skep_manager_state::proof::{Claim, proof};
use skep_manager_state::store::{Change, EpochClaim, State, Store, Topics, Transaction};
use skep_manager_state::sys;

/// Maximum time to wait for the answer of a former manager.
const CALL_TIME_MAX: Duration = Duration::from_secs(3);

/// Interval between state checks while the list of former managers is empty. If a change
/// notification is lost, the first call to a former manager is late by at most this interval.
const CHECK_EVERY: Duration = Duration::from_secs(30);

/// Exchanges epochs with a former manager. The request contains the epoch of this manager, and the
/// answer contains the epoch of the former manager.
#[async_trait]
pub trait Probe: Send + Sync {
    /// Calls the manager at HOST:PORT. Returns the answer, which contains that manager's epoch.
    ///
    /// # Errors
    /// If no manager answers there. The error text contains the reason.
    async fn probe(&self, address: &str, request: pb::RaftProbeRequest) -> Result<pb::RaftProbeReply, String>;
}

#[async_trait]
impl Probe for Dialer {
    async fn probe(&self, address: &str, request: pb::RaftProbeRequest) -> Result<pb::RaftProbeReply, String> {
        let channel = self.dial(address).await.map_err(|error| skep_proto::chain::chain(&error).to_string())?;
        let reply = MembershipClient::new(channel).probe(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
    }
}

/// Calls the former managers that are stored in the cluster state. Runs until `stop` is cancelled.
/// `own` is the Raft id of this manager.
pub async fn run(store: Store, dialer: impl Probe, own: u64, stop: CancellationToken) {
    stop.run_until_cancelled(call_former_managers(&store, &dialer, own)).await;
}

async fn call_former_managers(store: &Store, dialer: &impl Probe, own: u64) {
    let (mut calls, clock) = (CallSchedule::default(), sys::Clock::start());
    let mut subscription = store.subscribe_to(Topics { cluster: true, ..Topics::NONE });
    loop {
        let mut notice = EpochNotice::of(&store.read(), own);
        let due = calls.due(&notice.former, clock.now());
        if !due.is_empty() {
            notice.proof = proof(store, notice.node.map_or(Claim::ClusterEpoch, Claim::Holder));
        }
        let answers = join_all(due.iter().map(|one| notice.send(dialer, one))).await;
        let mut done = Vec::new();
        for (address, answer) in due.into_iter().zip(answers) {
            match answer {
                Some((EpochRelation::Same, _)) => done.push(address),
                Some((EpochRelation::Later(epoch), proof)) => {
                    calls.postpone(&address, clock.now());
                    store.accept_epoch_claim(EpochClaim { epoch, managers: vec![address], proof });
                }
                Some((EpochRelation::Earlier, _)) | None => calls.postpone(&address, clock.now()),
            }
        }
        remove_former_managers(store, &done).await;
        let wait = calls.wake_at(&notice.former).map_or(CHECK_EVERY, |at| at.since(clock.now()));
        tokio::select! {
            () = tokio::time::sleep(wait.max(ROUND_DELAY_MIN)) => {}
            _ = subscription.changed() => {}
        }
    }
}

/// Minimum time between two rounds of calls.
const ROUND_DELAY_MIN: Duration = Duration::from_millis(100);

/// The current epoch, its managers, and the addresses of the former managers.
struct EpochNotice {
    node: Option<NodeId>,
    proof: String,
    epoch: ClusterEpoch,
    managers: Vec<String>,
    former: Vec<String>,
}

impl EpochNotice {
    fn of(state: &State, own: u64) -> Self {
        let status = |id| state.manager(id).and_then(|node| node.manager.clone());
        let here = status(own).map(|status| status.address).into_iter();
        let all = state.managers().filter_map(|node| node.manager.as_ref()).filter(|status| status.raft_id != own);
        let managers = here.chain(all.map(|status| status.address.clone())).collect();
        let (cluster, node) = (state.cluster(), state.manager(own).map(|node| node.id));
        let former = cluster.map(|cluster| cluster.former_managers.clone()).unwrap_or_default();
        let epoch = cluster.map(|cluster| cluster.epoch).unwrap_or_default();
        Self { node, proof: String::new(), epoch, managers, former }
    }

    /// Sends the current epoch to the manager at this address. Returns how its epoch compares with
    /// ours, and the signed proof from its reply. Returns `None` if no manager answers.
    async fn send(&self, dialer: &impl Probe, address: &str) -> Option<(EpochRelation, String)> {
        let (epoch, managers, proof) = (Some(self.epoch.0), self.managers.clone(), self.proof.clone());
        let request = pb::RaftProbeRequest { epoch, managers, proof };
        match tokio::time::timeout(CALL_TIME_MAX, dialer.probe(address, request)).await {
            Ok(Ok(reply)) => {
                tracing::info!(address, theirs = ?reply.epoch, "sent the current epoch to a manager of an earlier epoch");
                Some((EpochRelation::of(reply.epoch.map(ClusterEpoch), self.epoch), reply.proof))
            }
            Ok(Err(error)) => {
                tracing::debug!(address, error, "could not reach a manager of an earlier epoch");
                None
            }
            Err(_) => None,
        }
    }
}

/// Removes addresses from the list of former managers in the state. The managers at these addresses
/// have joined the current epoch.
async fn remove_former_managers(store: &Store, done: &[String]) {
    if done.is_empty() {
        return;
    }
    let Some(cluster) = store.read().cluster().cloned() else { return };
    let mut former_managers = cluster.former_managers.clone();
    former_managers.retain(|address| !done.contains(address));
    let change = Change::PutCluster(Box::new(Cluster { former_managers, ..Cluster::clone(&cluster) }));
    if let Err(error) = store.propose(Transaction { changes: vec![change], at: sys::now() }).await {
        tracing::debug!(%error, "could not remove a former manager from the list; it is called again");
    }
}
