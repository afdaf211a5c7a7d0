//! Records that the cluster has a later epoch, and whether this manager has retired (stopped acting
//! as a manager).
//!
//! A manager retires if there is a later epoch. A node that reports a later epoch needs a proof
//! that is signed with the cluster's root key ([`skep_proto::proof`]). The proof is necessary
//! because a removed manager still has its certificate and could send any epoch number. A node
//! without a proof can send manager addresses instead. This manager then asks those managers for
//! the proof ([`Store::set_unproven_epoch`]).

use skep_proto::model::{ClusterEpoch, NodeId};
use skep_proto::proof::{epoch_name, holder_name, proves, removed_manager_name};
use tokio::sync::watch;

use super::super::retired::RetiredReason;
use super::Store;
use crate::sys;

/// The epoch of another manager, as that manager reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EpochClaim {
    /// The epoch.
    pub epoch: ClusterEpoch,
    /// HOST:PORT of known managers in that epoch.
    pub managers: Vec<String>,
    /// Signed proof of the epoch, as PEM.
    pub proof: String,
}

impl Store {
    /// Returns the epoch of the cluster, or `None` if there is no state yet.
    #[must_use]
    pub fn epoch(&self) -> Option<ClusterEpoch> {
        self.read().cluster().map(|cluster| cluster.epoch)
    }

    /// Retires this manager (stops it permanently) if another manager reports a later epoch with a
    /// valid signed proof. Returns whether the report was accepted.
    pub fn accept_epoch_claim(&self, claim: EpochClaim) -> bool {
        let EpochClaim { epoch, managers, proof } = claim;
        let is_later = self.is_later(epoch) && self.is_epoch_proven(epoch, &proof);
        if is_later {
            self.retire(RetiredReason::NewerEpoch { epoch, managers });
        }
        is_later
    }

    /// Retires this manager (stops it permanently) if this node's agent knows a later epoch. No
    /// signed proof is needed here, because agents store only verified epochs.
    pub fn accept_agent_epoch(&self, epoch: ClusterEpoch) {
        if self.is_later(epoch) {
            self.retire(RetiredReason::NewerEpoch { epoch, managers: Vec::new() });
        }
    }

    /// Returns whether `proof` is a valid signed statement of this epoch. Only a manager that has
    /// the cluster state can sign one.
    fn is_epoch_proven(&self, epoch: ClusterEpoch, proof: &str) -> bool {
        self.proves(proof, |cluster| epoch_name(cluster, epoch))
    }

    /// Returns whether the node has proven that it holds the state of our cluster.
    #[must_use]
    pub fn is_holder(&self, node: NodeId, proof: &str) -> bool {
        self.proves(proof, |cluster| holder_name(cluster, node))
    }

    fn proves(&self, proof: &str, name: impl Fn(skep_proto::model::ClusterId) -> String) -> bool {
        // Clone the cluster object, so that the lock is not held during the slow signature check.
        let cluster = self.read().cluster().filter(|_| !proof.is_empty()).cloned();
        cluster.is_some_and(|cluster| proves(proof, &cluster.trust(), &name(cluster.id), sys::now()))
    }

    fn is_later(&self, theirs: ClusterEpoch) -> bool {
        self.epoch().is_some_and(|ours| ours < theirs)
    }

    /// Stores an epoch that a node reported without a signed proof, together with the manager
    /// addresses that the node knows. Returns whether the epoch is later than ours. This manager
    /// keeps running until the epoch is verified: see [`Store::watch_unproven_epoch`].
    pub fn set_unproven_epoch(&self, theirs: ClusterEpoch, managers: Vec<String>) -> bool {
        let is_later = self.is_later(theirs);
        if is_later {
            self.inner.unproven_epoch.send_replace(Some((theirs, managers)));
        }
        is_later
    }

    /// Returns a receiver for the latest epoch that was reported but not verified. A background
    /// task watches this receiver, and asks the managers of that epoch for a signed proof.
    #[must_use]
    pub fn watch_unproven_epoch(&self) -> watch::Receiver<Option<(ClusterEpoch, Vec<String>)>> {
        self.inner.unproven_epoch.subscribe()
    }

    /// Stops this manager permanently if `proof` shows that it was removed from the Raft group in
    /// the current epoch. Returns whether it was stopped. `node` and `raft_id` identify this
    /// manager. No proof is required while the manager is still joining, because it has no state to
    /// lose.
    pub fn accept_removal(&self, node: NodeId, raft_id: u64, proof: &str) -> bool {
        let was_removed = self
            .epoch()
            .is_none_or(|epoch| self.proves(proof, |cluster| removed_manager_name(cluster, epoch, node, raft_id)));
        if was_removed {
            self.retire(RetiredReason::Removed);
        }
        was_removed
    }

    fn retire(&self, heard: RetiredReason) {
        self.inner.retired.send_if_modified(|retired| match RetiredReason::merge(retired.as_ref(), heard) {
            Some(after) => {
                *retired = Some(after);
                true
            }
            None => false,
        });
    }

    /// Returns a receiver for the reason why this manager has retired (stopped permanently). The
    /// value is `None` while the manager is active.
    #[must_use]
    pub fn watch_retired(&self) -> watch::Receiver<Option<RetiredReason>> {
        self.inner.retired.subscribe()
    }
}
