//! Reports the state of the membership to `skep info` and to the metrics.

use skep_agent::identity::Identity;
use skep_manager::run::{ClusterSummary, Manager};
use skep_proto::model::{KeyId, NodeState, UnlockKey};

use super::{Active, LockedManager, Membership, MembershipState};
use crate::data_dir::SwarmFile;
use crate::metrics::ClusterSample;

/// State of this machine in a swarm, for `skep info`.
#[derive(Clone, Debug)]
pub(crate) enum SwarmStatus {
    /// The machine is not part of a swarm.
    Inactive,
    /// The machine is part of a swarm.
    Active {
        /// Addresses of the node and its managers.
        swarm: Box<SwarmFile>,
        /// Identity of the node.
        identity: Box<Identity>,
        /// Statistics of the cluster. `None` on a worker.
        summary: Option<Box<ClusterSummary>>,
        /// The reason why this manager is read-only. `None` if it accepts writes.
        read_only: Option<String>,
        /// Warning if the managers have lost their quorum, or if this node cannot reach a manager.
        warning: Option<String>,
        /// Reason why the node accepts no tasks. Empty if it accepts tasks.
        trouble: String,
        /// Addresses of all known managers.
        managers: Vec<String>,
        /// Id of the unlock key that encrypts this manager's keys, if autolock is on.
        locked_with: Option<KeyId>,
    },
    /// The machine is a manager that waits for the unlock key.
    Locked(Box<LockedManager>),
    /// The machine is a member of a swarm, but the node could not be started. Contains the error
    /// message.
    Failed(String),
}

impl Membership {
    /// Returns the state of this machine in a swarm.
    pub(crate) async fn swarm_status(&self) -> SwarmStatus {
        match &*self.state.lock().await {
            MembershipState::Inactive => SwarmStatus::Inactive,
            MembershipState::Failed(why) => SwarmStatus::Failed(why.clone()),
            MembershipState::Locked(locked) => SwarmStatus::Locked(locked.clone()),
            MembershipState::Active(active) => SwarmStatus::Active {
                swarm: Box::new(active.swarm.clone()),
                identity: Box::new(active.identity.clone()),
                summary: active.manager.as_ref().and_then(Manager::summary).map(Box::new),
                read_only: active.manager.as_ref().and_then(Manager::read_only),
                warning: quorum_warning(active),
                trouble: active.agent.view().borrow().trouble.clone(),
                managers: manager_addresses(active),
                locked_with: self.vault.unlock_key_id(),
            },
        }
    }

    /// Returns the cluster statistics for the metrics, or `None` on a worker. Each call counts all
    /// tasks. This is fast enough, because the metrics are read only a few times a minute.
    pub(crate) async fn cluster_sample(&self) -> Option<ClusterSample> {
        let state = self.state.lock().await;
        let MembershipState::Active(active) = &*state else { return None };
        let manager = active.manager.as_ref()?;
        let seen = manager.store().read();
        let (leader, term) = (manager.leads(), manager.term());
        let mut sample = ClusterSample { leader, term, applied_index: seen.index(), ..ClusterSample::default() };
        seen.services().for_each(|_| sample.services += 1);
        seen.nodes().for_each(|node| *sample.nodes.entry(node_state_name(node.status.state)).or_default() += 1);
        seen.tasks().for_each(|task| *sample.tasks.entry(task.status.state.name()).or_default() += 1);
        Some(sample)
    }

    /// Returns the join token for workers. `None` on a worker.
    pub(crate) async fn worker_token(&self) -> Option<String> {
        match &*self.state.lock().await {
            MembershipState::Active(active) => active.manager.as_ref().and_then(Manager::worker_token),
            _ => None,
        }
    }

    /// Returns the unlock key if autolock is on. `None` on a worker.
    pub(crate) async fn unlock_key(&self) -> Option<UnlockKey> {
        let state = self.state.lock().await;
        let MembershipState::Active(active) = &*state else { return None };
        active.manager.as_ref()?.store().read().cluster()?.lock.key.clone()
    }
}

/// Returns the addresses of all known managers. On a manager node, they come from the cluster
/// state, because the agent there knows only the local manager.
pub(super) fn manager_addresses(active: &Active) -> Vec<String> {
    let known = active.manager.as_ref().map(Manager::addresses).unwrap_or_default();
    if known.is_empty() { active.agent.view().borrow().managers.clone() } else { known }
}

/// Warning on a worker that was offline while the root certificate was replaced.
const TRUST_MISMATCH: &str = "managers answer, but do not accept this node's certificate: it was left behind when the \
                              swarm's root certificate was replaced; its tasks continue to run; to bring it back, \
                              leave with `skep swarm leave` here and join again with a new token";

/// Returns a warning if the managers have lost their quorum, or if this worker is not connected to
/// a manager.
fn quorum_warning(active: &Active) -> Option<String> {
    match &active.manager {
        Some(manager) => manager.quorum_status().map(|status| status.explain()),
        None if active.agent.view().borrow().manager.is_some() => None,
        None if active.agent.view().borrow().trust_mismatch => Some(TRUST_MISMATCH.to_owned()),
        None => {
            Some("no manager serves this node at the moment; its tasks continue to run, and it tries again".to_owned())
        }
    }
}

fn node_state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "ready",
        NodeState::Down => "down",
        NodeState::Disconnected => "disconnected",
    }
}
