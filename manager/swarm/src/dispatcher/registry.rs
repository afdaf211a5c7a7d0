//! Holds the open sessions of all nodes, and passes notifications between each session and the
//! leader's loops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skep_proto::model::{Moment, NodeId, SessionId};
use skep_proto::pb;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::machine::CallingMachine;
use super::rate_limiter::RateLimiter;

/// Sentinel for [`SessionHandle::last_heard_ms`] while the session has paused reading. The node's
/// heartbeat timeout is suspended during the pause.
const NOT_READING: u64 = u64::MAX;

/// The handle through which the leader's loops communicate with a session.
#[derive(Debug)]
pub struct SessionHandle {
    /// The id of the session.
    pub session: SessionId,
    last_heard_ms: AtomicU64,
    received_ms: AtomicU64,
    committed: watch::Sender<u64>,
    confirmed: watch::Sender<u64>,
    end_message: Mutex<Option<pb::EndSession>>,
    ended: CancellationToken,
    allowance: Mutex<RateLimiter>,
    pub(super) machine: CallingMachine,
    /// Makes the session send a message. A machine that has rebooted then resets the connection.
    pub(super) probe: Notify,
}

impl SessionHandle {
    /// Creates the handle of a session whose node has just sent a message.
    #[must_use]
    pub fn new(session: SessionId, now: Moment) -> Self {
        Self {
            session,
            last_heard_ms: AtomicU64::new(now.0),
            received_ms: AtomicU64::new(0),
            committed: watch::Sender::new(0),
            confirmed: watch::Sender::new(0),
            end_message: Mutex::new(None),
            ended: CancellationToken::new(),
            allowance: Mutex::default(),
            machine: CallingMachine::default(),
            probe: Notify::new(),
        }
    }

    /// Like [`SessionHandle::new`], for a session whose machine is known.
    pub(super) fn of_machine(session: SessionId, now: Moment, machine: CallingMachine) -> Self {
        Self { machine, ..Self::new(session, now) }
    }

    /// Records that the session has really read a message.
    pub(super) fn record_receipt(&self, now: Moment) {
        self.received_ms.store(now.0, Ordering::Relaxed);
    }

    /// Returns when the session has last read a message. The end of a pause does not count.
    pub(super) fn last_receipt(&self) -> Moment {
        Moment(self.received_ms.load(Ordering::Relaxed))
    }

    /// Records that the node has sent a message.
    pub fn record_message(&self, now: Moment) {
        self.last_heard_ms.store(now.0, Ordering::Relaxed);
    }

    /// Charges `price` against the node's rate limit. Returns how long the session must wait before
    /// it reads from the node again.
    pub fn spend(&self, now: Moment, price: Duration) -> Duration {
        self.allowance.lock().spend(now, price)
    }

    /// Records that the session has paused reading from its node. The node counts as alive until
    /// the next call to [`SessionHandle::record_message`].
    pub fn pause_timeout(&self) {
        self.last_heard_ms.store(NOT_READING, Ordering::Relaxed);
    }

    /// Returns the time of the node's last message, or `now` while the session has paused reading.
    #[must_use]
    pub fn last_heard(&self, now: Moment) -> Moment {
        match self.last_heard_ms.load(Ordering::Relaxed) {
            NOT_READING => now,
            at => Moment(at),
        }
    }

    /// Tells the session that all reports up to this number are committed.
    pub fn report_committed(&self, seq: u64) {
        self.committed.send_if_modified(|seen| seq > std::mem::replace(seen, seq.max(*seen)));
    }

    /// Returns a receiver that gets the sequence numbers of committed reports.
    #[must_use]
    pub fn commits(&self) -> watch::Receiver<u64> {
        self.committed.subscribe()
    }

    /// Tells the session that this manager was still the leader after it received heartbeat `seq`.
    pub fn leadership_confirmed(&self, seq: u64) {
        self.confirmed.send_if_modified(|seen| seq > std::mem::replace(seen, seq.max(*seen)));
    }

    /// Returns a receiver that gets the sequence numbers of confirmed heartbeats.
    #[must_use]
    pub fn confirmations(&self) -> watch::Receiver<u64> {
        self.confirmed.subscribe()
    }

    /// Ends the session with this message. A second call does not replace the message.
    pub fn end(&self, end_session: pb::EndSession) {
        self.end_message.lock().get_or_insert(end_session);
        self.ended.cancel();
    }

    /// Returns the message that ends the session, if [`SessionHandle::end`] was called.
    #[must_use]
    pub fn end_message(&self) -> Option<pb::EndSession> {
        self.end_message.lock().clone()
    }

    /// Waits until [`SessionHandle::end`] is called, and returns the message that ends the session.
    pub fn ended(&self) -> impl Future<Output = pb::EndSession> + Send + '_ {
        use futures_util::FutureExt;
        self.ended.cancelled().map(|()| self.end_message.lock().clone().unwrap_or_default())
    }
}

/// The open sessions. Each node has at most one.
#[derive(Clone, Debug, Default)]
pub struct SessionRegistry(Arc<Mutex<Sessions>>);

#[derive(Debug, Default)]
struct Sessions {
    open: BTreeMap<NodeId, Arc<SessionHandle>>,
    /// Rate limiters of disconnected nodes. They are kept so that a node cannot reset its limit by
    /// reconnecting. An entry can be removed once its debt (the accumulated cost of the node's
    /// messages, see [`RateLimiter`]) has dropped to zero.
    debts: BTreeMap<NodeId, RateLimiter>,
}

impl SessionRegistry {
    /// Registers a node's session, and ends its previous session, if any. The rate limit state
    /// carries over to the new session.
    pub fn register(&self, node: NodeId, handle: Arc<SessionHandle>) {
        let mut sessions = self.0.lock();
        let owed = sessions.debts.remove(&node);
        let earlier = sessions.open.insert(node, Arc::clone(&handle));
        drop(sessions);
        if let Some(owed) = earlier.as_ref().map(|earlier| *earlier.allowance.lock()).or(owed) {
            *handle.allowance.lock() = owed;
        }
        if let Some(earlier) = earlier {
            earlier.end(end_session_because("the node has opened another session"));
        }
    }

    /// Removes the session, unless the node already has a newer one. Returns whether the session
    /// was removed.
    pub fn unregister(&self, node: NodeId, session: SessionId, now: Moment) -> bool {
        let mut sessions = self.0.lock();
        let Some(handle) = sessions.open.get(&node).filter(|handle| handle.session == session).cloned() else {
            return false;
        };
        sessions.open.remove(&node);
        sessions.debts.retain(|_, owed| !owed.is_clear(now));
        let owed = *handle.allowance.lock();
        if !owed.is_clear(now) {
            sessions.debts.insert(node, owed);
        }
        true
    }

    /// Returns the node's session, if it has one.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<Arc<SessionHandle>> {
        self.0.lock().open.get(&node).cloned()
    }

    /// Returns the time of the node's last message. `None` if the node has no session.
    #[must_use]
    pub fn last_heard(&self, node: NodeId, now: Moment) -> Option<Moment> {
        self.0.lock().open.get(&node).map(|handle| handle.last_heard(now))
    }

    /// Ends the node's session, if it has one.
    pub fn end(&self, node: NodeId, end_session: pb::EndSession) {
        if let Some(handle) = self.get(node) {
            handle.end(end_session);
        }
    }

    /// Ends all sessions.
    pub fn end_all(&self, end_session: &pb::EndSession) {
        for handle in self.0.lock().open.values() {
            handle.end(end_session.clone());
        }
    }
}

/// Creates a message that ends a session for this reason.
#[must_use]
pub(crate) fn end_session_because(reason: &str) -> pb::EndSession {
    pb::EndSession { reason: reason.to_owned(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_manager_state::limits::ALLOWANCE;

    #[test]
    fn new_session_of_a_node_ends_the_old_session() {
        let registry = SessionRegistry::default();
        let node = NodeId::new(1);
        let handle = |id| Arc::new(SessionHandle::new(SessionId::new(id), Moment(1)));
        let (first, second) = (handle(1), handle(2));
        registry.register(node, Arc::clone(&first));
        registry.register(node, second);
        assert!(first.ended.is_cancelled());
        assert!(!registry.unregister(node, SessionId::new(1), Moment(1)));
        assert_eq!(registry.get(node).unwrap().session, SessionId::new(2));
    }

    #[test]
    fn reconnecting_does_not_reset_the_rate_limit() {
        let (registry, node, price) = (SessionRegistry::default(), NodeId::new(1), 2 * ALLOWANCE);
        let handle = |id| Arc::new(SessionHandle::new(SessionId::new(id), Moment(1)));
        let (first, second, third) = (handle(1), handle(2), handle(3));
        registry.register(node, Arc::clone(&first));
        assert_eq!(first.spend(Moment(1), price), ALLOWANCE);
        registry.register(node, Arc::clone(&second));
        assert_eq!(second.spend(Moment(1), Duration::ZERO), ALLOWANCE);
        assert!(registry.unregister(node, SessionId::new(2), Moment(1)));
        registry.register(node, Arc::clone(&third));
        assert_eq!(third.spend(Moment(1), Duration::ZERO), ALLOWANCE);
        assert!(registry.unregister(node, SessionId::new(3), Moment(1) + price));
        assert!(registry.0.lock().debts.is_empty());
    }

    #[test]
    fn node_does_not_time_out_while_the_leader_throttles_it() {
        let handle = SessionHandle::new(SessionId::new(1), Moment(1));
        handle.pause_timeout();
        assert_eq!(handle.last_heard(Moment(99)), Moment(99));
        handle.record_message(Moment(100));
        assert_eq!(handle.last_heard(Moment(200)), Moment(100));
    }
}
