//! Gives a permit to each connection, and closes old connections if there are too many.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connection_table::ConnectionTable;

/// Minimum time between two log lines about evicted connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The open connections of one kind, shared by all async tasks that serve them.
#[derive(Clone, Debug)]
pub struct SharedConnectionTable<O: Ord>(Arc<Mutex<TableState<O>>>);

#[derive(Debug)]
struct TableState<O: Ord> {
    /// Name of this kind of connection, for log messages.
    kind: &'static str,
    table: ConnectionTable<O, Displaced<O>>,
    /// Number of connections that were evicted since the last log line.
    displaced_since_log: u64,
    logged_at: Option<Instant>,
}

#[derive(Debug)]
struct Displaced<O> {
    owner: O,
    end: CancellationToken,
}

/// The permit of one connection. The connection is removed from the table when the permit is
/// dropped.
#[derive(Debug)]
pub struct ConnectionPermit<O: Clone + Ord> {
    state: Arc<Mutex<TableState<O>>>,
    owner: O,
    number: u64,
    end: CancellationToken,
}

impl<O: Clone + Display + Ord> SharedConnectionTable<O> {
    /// Like [`ConnectionTable::new`]. `kind` names these connections in log messages.
    #[must_use]
    pub fn new(kind: &'static str, max: usize, max_per_owner: usize) -> Self {
        let table = ConnectionTable::new(max, max_per_owner);
        Self(Arc::new(Mutex::new(TableState { kind, table, displaced_since_log: 0, logged_at: None })))
    }

    /// Returns a permit for a new connection. At the limit, evicts an older connection.
    #[must_use]
    pub fn acquire(&self, owner: O) -> ConnectionPermit<O> {
        let end = CancellationToken::new();
        let mut state = self.0.lock();
        let (number, displaced) = state.table.add(&owner, Displaced { owner: owner.clone(), end: end.clone() });
        if let Some(displaced) = displaced {
            displaced.end.cancel();
            state.log_displaced(&displaced.owner);
        }
        drop(state);
        ConnectionPermit { state: Arc::clone(&self.0), owner, number, end }
    }
}

impl<O: Clone + Display + Ord> TableState<O> {
    fn log_displaced(&mut self, owner: &O) {
        self.displaced_since_log += 1;
        if self.logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL) {
            let (kind, ended) = (self.kind, self.displaced_since_log);
            tracing::warn!(ended, busiest = %owner, "too many {kind}; closed the oldest ones of the busiest client");
            (self.displaced_since_log, self.logged_at) = (0, Some(Instant::now()));
        }
    }
}

impl<O: Clone + Ord> ConnectionPermit<O> {
    /// Waits until this connection must end because a newer connection has evicted it.
    pub async fn displaced(&self) {
        self.end.cancelled().await;
    }
}

impl<O: Clone + Ord> Drop for ConnectionPermit<O> {
    fn drop(&mut self) {
        self.state.lock().table.remove(&self.owner, self.number);
    }
}
