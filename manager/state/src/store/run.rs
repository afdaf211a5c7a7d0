//! Defines [`Store`], the handle that can propose changes. It contains a [`StoreView`] (`view.rs`),
//! which reads the state and watches objects. `review.rs` has the handle of a user's call.

mod epochs;
mod level;
pub(super) mod one_offs;
mod publish;
mod recent_changes;
mod restarts;
mod review;
mod snapshot;
pub mod testing;
mod trust_mismatch;
pub(super) mod turns;
mod usage;
mod view;

use super::Change;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot, watch};

use skep_proto::model::{ClusterEpoch, FeatureLevel, Moment, NodeId, ServiceId, TaskId, TaskStatus};

use super::apply::Effects;
use super::change::Transaction;
use super::change_log::ChangeLog;
use super::changed_objects::ChangedObjects;
use super::error::{ProposeError, Refusal};
use super::leader_state::{LeaderState, NodeCredentials, RotationProgress, WaitingGroup};
use super::retired::RetiredReason;
use super::state::State;
use crate::feature;
pub use epochs::EpochClaim;
pub use publish::update_pause;
use publish::{Subscribers, WatchRegistry};
pub use publish::{Subscription, Watch};
pub use recent_changes::ChangedTasks;
pub use review::{CallStore, Exemption, Reviewer};
pub use snapshot::{SnapshotReader, SnapshotReplaced};
pub use trust_mismatch::OutdatedRoot;
pub use view::StoreView;

/// A write fails after this many proposals that were computed from outdated objects.
const TRIES_MAX: usize = 10;

/// Maximum number of proposals that wait to be written to the Raft log. Raft takes thousands of
/// proposals in one batch, so the queue fills up only if the disk does not respond. Further
/// proposals are then refused as busy, and the callers try again. Without a limit, the queue could
/// use up the memory.
const PROPOSALS_MAX: usize = 8192;

/// The result of one transaction: the new version of the objects that it wrote, or the reason why
/// it was refused.
pub type TransactionResult = Result<u64, Refusal>;

/// Transactions that wait to be written to the Raft log. `raft` takes each proposal from the
/// receiver that is returned by [`Store::new`].
#[derive(Debug)]
pub struct Proposal {
    /// The transactions, which are applied in order. A refused transaction does not affect the
    /// others. If the list is empty, the proposal is a read request: it waits until the state
    /// contains all previously acknowledged changes.
    pub transactions: Vec<Transaction>,
    /// Whether a read request must also wait for earlier transactions that are still pending.
    pub awaits_writes: bool,
    /// The Raft term in which the transactions were computed. They are refused in any other term.
    /// If `None`, the term is not checked.
    pub term: Option<u64>,
    /// Receives the results after the transactions were applied, or an error if there are no
    /// results.
    pub reply: oneshot::Sender<Result<Vec<TransactionResult>, ProposeError>>,
}

/// A handle that can propose changes. The loops and the services for nodes hold one; a service that
/// answers users holds only a [`StoreView`]. All clones refer to the same data, and a clone is cheap.
#[derive(Clone, Debug)]
pub struct Store {
    view: StoreView,
    /// Checks and records each transaction, if this handle belongs to a call.
    reviewer: Option<Arc<dyn Reviewer>>,
}

impl Deref for Store {
    type Target = StoreView;

    fn deref(&self) -> &StoreView {
        &self.view
    }
}

/// The data that all clones of a [`Store`] share. If both `state` and `leader_state` must be
/// locked, lock `state` first.
#[derive(Debug)]
struct Inner {
    /// The newest feature level that this manager supports.
    newest_level: FeatureLevel,
    state: RwLock<State>,
    leader_state: RwLock<LeaderState>,
    restarts: Mutex<restarts::RestartCounts>,
    proposals: mpsc::Sender<Proposal>,
    /// Whether this manager is the leader of a single-manager cluster. If so, no other manager can
    /// acknowledge a write.
    is_sole: AtomicBool,
    /// Managers that are reachable, but whose TLS handshake with this manager fails because of a
    /// root certificate. The key is the Raft id.
    trust_mismatch: Mutex<BTreeMap<u64, OutdatedRoot>>,
    /// Whether this node's agent has a session with a leader that this manager does not hear.
    is_cut_off: AtomicBool,
    subscribers: Arc<Subscribers>,
    turns: turns::TurnQueue,
    change_log: watch::Sender<ChangeLog>,
    services: Arc<WatchRegistry<ServiceId>>,
    nodes: Arc<WatchRegistry<NodeId>>,
    /// Wakes its receivers when the credentials of a node change.
    credentials: watch::Sender<()>,
    rotation: watch::Sender<Option<RotationProgress>>,
    /// A later epoch that a node reported without a signed proof. It is paired with the addresses
    /// (HOST:PORT) of managers in that epoch.
    unproven_epoch: watch::Sender<Option<(ClusterEpoch, Vec<String>)>>,
    /// The reason why this manager has retired (stopped permanently), or `None` if it is active.
    retired: watch::Sender<Option<RetiredReason>>,
    /// See [`StoreView::attached`].
    attached: std::sync::OnceLock<Box<dyn std::any::Any + Send + Sync>>,
}

impl Store {
    /// Returns a store with an empty state, and the receiver from which Raft takes the proposals.
    /// The queue is bounded.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Proposal>) {
        Self::with_newest_level(feature::NEWEST)
    }

    /// Like [`Store::new`], for a manager that supports only feature levels up to `newest_level`.
    #[must_use]
    pub fn with_newest_level(newest_level: FeatureLevel) -> (Self, mpsc::Receiver<Proposal>) {
        let (proposals, receiver) = mpsc::channel(PROPOSALS_MAX);
        let inner = Inner {
            newest_level,
            state: RwLock::default(),
            leader_state: RwLock::default(),
            restarts: Mutex::default(),
            proposals,
            is_sole: AtomicBool::default(),
            trust_mismatch: Mutex::default(),
            is_cut_off: AtomicBool::default(),
            subscribers: Arc::default(),
            turns: turns::TurnQueue::default(),
            change_log: watch::Sender::default(),
            services: Arc::default(),
            nodes: Arc::default(),
            credentials: watch::Sender::default(),
            rotation: watch::Sender::default(),
            unproven_epoch: watch::Sender::default(),
            retired: watch::Sender::default(),
            attached: Default::default(),
        };
        (Self { view: StoreView { inner: Arc::new(inner), term: None }, reviewer: None }, receiver)
    }

    /// Returns a store handle whose proposals are valid only in the given Raft term. The leader's
    /// loops use such a handle. A loop that is left over from an earlier term therefore cannot
    /// change anything, even if this manager is elected again.
    #[must_use]
    pub fn in_term(&self, term: u64) -> Self {
        Self { view: StoreView { term: Some(term), ..self.view() }, reviewer: self.reviewer.clone() }
    }

    /// Returns a handle of the same store that cannot propose.
    #[must_use]
    pub fn view(&self) -> StoreView {
        self.view.clone()
    }

    /// Returns whether two handles lead to the same state.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Records whether this node's agent has a session with a leader that this manager does not hear.
    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.inner.is_cut_off.store(is_cut_off, Ordering::Relaxed);
    }

    /// Returns the value of [`Self::set_cut_off`].
    pub fn is_cut_off(&self) -> bool {
        self.inner.is_cut_off.load(Ordering::Relaxed)
    }

    /// Proposes several transactions and waits until they are committed and applied.
    ///
    /// # Errors
    /// If the proposal as a whole failed. A refused transaction is not an error: the refusal is
    /// returned as that transaction's result.
    pub async fn propose_all(
        &self,
        mut transactions: Vec<Transaction>,
    ) -> Result<Vec<TransactionResult>, ProposeError> {
        transactions.iter_mut().try_for_each(|transaction| self.review(transaction))?;
        self.submit(transactions, false).await
    }

    /// Proposes one transaction and waits until it is applied. Returns the new version of the
    /// written objects.
    ///
    /// # Errors
    /// If the transaction was refused, or if the proposal failed.
    ///
    /// # Panics
    /// If Raft does not return one result for each transaction.
    pub async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError> {
        let results = self.propose_all(vec![transaction]).await?;
        let result = results.into_iter().next().expect("each transaction has a result");
        result.map_err(ProposeError::from)
    }

    /// Stores the changes that `plan` computes from the state, if there are any, and returns its other result. Plans
    /// again if an object has changed meanwhile.
    ///
    /// # Errors
    /// If `plan` fails, or its changes are not stored.
    pub async fn write<T, E: From<ProposeError>>(
        &self,
        mut plan: impl FnMut(&State) -> Result<(Vec<Change>, T), E>,
    ) -> Result<T, E> {
        let mut tries = 1;
        loop {
            let (changes, result) = plan(&self.read())?;
            if changes.is_empty() {
                return Ok(result);
            }
            match self.propose(Transaction { changes, at: crate::sys::now() }).await {
                Err(ProposeError::Refused(Refusal::Stale { .. })) if tries < TRIES_MAX => tries += 1,
                proposed => return Ok(proposed.map(|_| result)?),
            }
        }
    }

    /// Sets whether [`StoreView::barrier`] may skip its round trip to the other managers. Skipping is
    /// safe if this manager leads a single-manager cluster and has applied all earlier entries. The
    /// `raft` module must reset the flag before another manager can be elected. Otherwise a barrier
    /// could miss writes that the new leader has acknowledged.
    pub(crate) fn set_sole_manager(&self, is_sole: bool) {
        self.inner.is_sole.store(is_sole, Ordering::Release);
    }

    /// Stores observed task states in memory only, not in the Raft log. Ignores a state unless it
    /// is later than the task's known state.
    pub fn update_statuses(&self, statuses: Vec<(TaskId, TaskStatus)>) {
        let state = self.read();
        let mut leader_state = self.inner.leader_state.write();
        let services =
            statuses.into_iter().filter_map(|(id, status)| leader_state.update_status(&state, id, status)).collect();
        drop((state, leader_state));
        self.inner.services.wake(&services);
    }

    /// Sets the reasons why groups of unassigned tasks wait. Removes all earlier reasons.
    pub fn set_waiting_reasons(&self, waiting: Vec<(WaitingGroup, super::PlacementWait)>) {
        let changed = self.inner.leader_state.write().set_waiting_reasons(waiting);
        self.inner.services.wake(&changed);
    }

    /// Stores the state of the fetches, and wakes the loops and the watchers of the services that it concerns.
    pub fn set_fetches(&self, fetches: super::Fetches, services: BTreeSet<ServiceId>) {
        self.inner.leader_state.write().fetches = Arc::new(fetches);
        self.publish(&ChangedObjects { services, ..ChangedObjects::default() });
    }

    /// Stores what the leader does about the data of lost nodes.
    pub fn set_recoveries(&self, notes: Vec<skep_proto::pb::RecoveryNote>) {
        self.inner.leader_state.write().recoveries = notes;
    }

    /// Stores how far a node's clock is ahead of this manager's clock.
    pub fn set_clock_ahead(&self, node: NodeId, ahead_ms: i64) {
        let state = self.read();
        self.inner.leader_state.write().set_clock_ahead(&state, node, ahead_ms);
    }

    /// Records the call from a copy of a node's disk. Returns whether no copy was known.
    pub fn record_copy(&self, node: NodeId, address: &str, now: Moment) -> bool {
        self.inner.leader_state.write().record_copy(node, address, now)
    }

    /// Stores the credentials that a node reported.
    pub fn set_credentials(&self, node: NodeId, credentials: NodeCredentials) {
        let state = self.read();
        if self.inner.leader_state.write().set_credentials(&state, node, credentials) {
            self.inner.credentials.send_replace(());
        }
    }

    /// Returns a receiver that is notified when the credentials of a node change.
    #[must_use]
    pub fn watch_credentials(&self) -> watch::Receiver<()> {
        self.inner.credentials.subscribe()
    }

    /// Sets which nodes must renew their certificates now. The list replaces the previous one.
    pub fn request_renewals(&self, nodes: BTreeSet<NodeId>) {
        let changed = self.inner.leader_state.write().request_renewals(nodes);
        self.inner.nodes.wake(&changed);
    }

    /// Sets the progress of the root certificate rotation.
    pub fn set_rotation_progress(&self, progress: Option<RotationProgress>) {
        self.inner.rotation.send_if_modified(|known| {
            let is_new = *known != progress;
            *known = progress;
            is_new
        });
    }

    /// Clears the leader state. Called when this manager is no longer the leader.
    pub fn clear_leader_state(&self) {
        let old = std::mem::take(&mut *self.inner.leader_state.write());
        drop(old);
    }

    /// Applies a committed entry and wakes the subscribers and watchers. Called by `raft`.
    pub fn apply(&self, index: u64, transactions: Vec<Transaction>) -> Vec<TransactionResult> {
        let mut changed = ChangedObjects::default();
        let results = self.apply_quietly(index, transactions, &mut changed);
        self.publish(&changed);
        results
    }

    /// Applies one of several committed entries and adds its changes to `changed`, but wakes no
    /// subscribers. Called by `raft`, which must call [`Store::publish`] after the last entry.
    pub(crate) fn apply_quietly(
        &self,
        index: u64,
        transactions: Vec<Transaction>,
        changed: &mut ChangedObjects,
    ) -> Vec<TransactionResult> {
        let mut effects = Effects::default();
        let mut state = self.inner.state.write();
        let results = state.apply_with(index, transactions, &mut effects);
        // Downgrade to a read lock. This lets readers continue while the leader state is updated,
        // but still blocks other writers.
        let state = parking_lot::RwLockWriteGuard::downgrade(state);
        if !effects.advanced.is_empty() {
            self.inner.leader_state.write().drop_outdated(&state, &effects.advanced);
        }
        if !effects.restarts.is_empty() {
            self.inner.restarts.lock().add(&state, &effects.restarts);
        }
        self.inner.change_log.send_if_modified(|log| log.add(index, effects.watched, &effects.changed.services));
        drop(state);
        changed.merge(effects.changed);
        results
    }

    /// Replaces the whole state with the state from a snapshot. Called by `raft`.
    pub fn install(&self, state: State) {
        self.inner.change_log.send_replace(ChangeLog::begin(state.index()));
        let before = std::mem::replace(&mut *self.inner.state.write(), state);
        drop(before);
        self.clear_leader_state();
        self.inner.subscribers.publish(&ChangedObjects { all: true, ..ChangedObjects::default() });
        self.inner.services.wake_all();
        self.inner.nodes.wake_all();
    }

    /// Wakes the subscribers and watchers of the changed objects. Called by `raft`.
    pub fn publish(&self, changed: &ChangedObjects) {
        if !changed.is_empty() {
            self.inner.subscribers.publish(changed);
            self.inner.services.wake(&changed.services);
            self.inner.nodes.wake_with_tasks(&changed.assignments, &changed.tasks);
            self.inner.nodes.wake(&changed.traffic);
        }
    }
}

#[cfg(test)]
mod tests;
