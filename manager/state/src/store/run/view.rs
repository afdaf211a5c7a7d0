//! Defines [`StoreView`], the handle that cannot propose.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use skep_proto::model::{NodeId, ServiceId};
use tokio::sync::{mpsc, oneshot, watch};

use super::publish::{Subscribers, WatchRegistry};
use super::{Inner, Proposal, SnapshotReader, Subscription, TransactionResult, Watch};
use crate::caller::{Caller, CallerError};
use crate::feature::ManagerLevels;
use crate::store::{ChangeLog, LeaderState, ProposeError, ReadGuard, RotationProgress, State, Topics, Transaction};

/// A handle that reads the state and watches objects. A service that answers users holds only this
/// handle, and gets a handle that can propose from the request of each call (`review.rs`).
#[derive(Clone, Debug)]
pub struct StoreView {
    pub(super) inner: Arc<Inner>,
    /// The only Raft term in which barriers and proposals succeed. If `None`, any term will do.
    pub(super) term: Option<u64>,
}

impl StoreView {
    /// Locks the state for reading. Hold the guard only for a short time, never across an await
    /// (clippy checks this), and never twice in one thread.
    #[track_caller]
    pub fn read(&self) -> ReadGuard<'_, State> {
        ReadGuard::new(&self.inner.state)
    }

    /// Returns the feature level in the state, and the newest one that this manager supports.
    #[must_use]
    pub fn levels(&self) -> ManagerLevels {
        let current = self.read().cluster().map(|cluster| cluster.feature_level);
        ManagerLevels { current, newest: self.inner.newest_level }
    }

    /// Locks the leader's in-memory state for reading. The rules for [`Self::read`] apply to this
    /// guard too. If you need both locks, call [`Self::read`] first.
    #[track_caller]
    pub fn leader_state(&self) -> ReadGuard<'_, LeaderState> {
        ReadGuard::new(&self.inner.leader_state)
    }

    /// Returns the one value that the crates above keep for the life of this store. The first call creates it.
    ///
    /// # Panics
    /// If an earlier call has named another type.
    pub fn attached<T: Default + Send + Sync + 'static>(&self) -> &T {
        let value = self.inner.attached.get_or_init(|| Box::new(T::default()));
        value.downcast_ref().expect("only the platform attaches a value to the store")
    }

    /// Returns the node that has made a call.
    ///
    /// # Errors
    /// If the caller is no node of this cluster.
    pub fn calling_node<T>(&self, request: &tonic::Request<T>) -> Result<NodeId, CallerError> {
        Ok(Caller::of(request.extensions()).require_node(&self.read())?.node)
    }

    /// Checks that a manager has made a call, or a user of its socket.
    ///
    /// # Errors
    /// If the caller is neither.
    pub fn require_manager<T>(&self, request: &tonic::Request<T>) -> Result<(), CallerError> {
        Caller::of(request.extensions()).require_manager(&self.read())
    }

    /// Waits until the state contains everything that any manager acknowledged before the call.
    /// Reads after that are linearizable. This needs one round trip to a majority of the managers.
    /// Simultaneous callers share this round trip. If there is only one manager, no round trip is
    /// needed.
    ///
    /// # Errors
    /// If this manager is not the leader, or cannot confirm that it is.
    pub async fn barrier(&self) -> Result<(), ProposeError> {
        if self.term.is_none() && self.inner.is_sole.load(Ordering::Acquire) {
            return Ok(());
        }
        self.submit(Vec::new(), false).await.map(drop)
    }

    /// Waits until every earlier transaction was applied or has definitely failed. Writes nothing
    /// to the Raft log.
    ///
    /// # Errors
    /// If this manager is not the leader, or cannot confirm that it is.
    pub async fn wait_for_writes(&self) -> Result<(), ProposeError> {
        self.submit(Vec::new(), true).await.map(drop)
    }

    pub(super) async fn submit(
        &self,
        transactions: Vec<Transaction>,
        awaits_writes: bool,
    ) -> Result<Vec<TransactionResult>, ProposeError> {
        let (reply, answer) = oneshot::channel();
        let proposal = Proposal { transactions, awaits_writes, term: self.term, reply };
        self.inner.proposals.try_send(proposal).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ProposeError::Busy,
            mpsc::error::TrySendError::Closed(_) => ProposeError::NotLeader,
        })?;
        answer.await.unwrap_or(Err(ProposeError::NotLeader))
    }

    /// Subscribes to the changes of all stored objects. Changes to the in-memory [`LeaderState`]
    /// are not reported, because there are thousands of them and no decision depends on them.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        self.subscribe_to(Topics::ALL)
    }

    /// Subscribes to the changes of the given topics. Long-running loops use this, so that
    /// unrelated changes do not wake them.
    #[must_use]
    pub fn subscribe_to(&self, topics: Topics) -> Subscription {
        Subscribers::subscribe(&self.inner.subscribers, topics)
    }

    /// Returns the recent changes that users can watch. If you also need the state, lock it first.
    #[must_use]
    pub fn change_log(&self) -> watch::Receiver<ChangeLog> {
        self.inner.change_log.subscribe()
    }

    /// Watches one service and its tasks. Also reports task state changes that exist only in the
    /// leader's memory.
    #[must_use]
    pub fn watch_service(&self, id: ServiceId) -> Watch {
        WatchRegistry::watch(&self.inner.services, id)
    }

    /// Watches the assignments of one node.
    #[must_use]
    pub fn watch_node(&self, id: NodeId) -> Watch {
        WatchRegistry::watch(&self.inner.nodes, id)
    }

    /// Returns a receiver for the progress of the root certificate rotation. The value is `None` if
    /// no rotation is running, or if this manager is not the leader.
    #[must_use]
    pub fn watch_rotation_progress(&self) -> watch::Receiver<Option<RotationProgress>> {
        self.inner.rotation.subscribe()
    }

    /// Returns a reader of the current state, for a snapshot or a backup. The store can change
    /// while the reader is in use.
    #[must_use]
    pub fn snapshot(&self) -> SnapshotReader {
        SnapshotReader::new(self)
    }
}
