//! Knows all connections, and closes those that are silent or too many.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::clock::SharedTime;

/// A client has this time for the TLS handshake and the head of its first request.
const GREETING_TIME_MAX: Duration = Duration::from_secs(10);

/// A client that neither sends a request nor reads its responses is disconnected after this time.
const IDLE_MAX: Duration = Duration::from_secs(120);

/// The same for trusted proxies, which keep connections for up to 15 minutes and must close them first.
const PROXY_IDLE_MAX: Duration = Duration::from_secs(16 * 60);

/// A retired edge ends the connections without a request after this time.
const RETIRED_IDLE_MAX: Duration = Duration::from_secs(5);

/// The time for an orderly end of an idle connection.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// If more connections have not sent a request yet, some of them are closed.
const GREETING_MAX: usize = 4096;

/// The numbers of connections are checked after so many new ones.
const CHECK_EVERY: usize = 128;

/// The facts about a connection from which its limits follow.
#[derive(Default)]
pub(super) struct ConnectionActivity {
    pub(super) is_trusted: bool,
    has_requested: AtomicBool,
    open_requests: AtomicUsize,
    /// Number of the open requests that wait for a task, and not for the client to read.
    busy_requests: AtomicUsize,
    last_progress: SharedTime,
    /// Asks the connection to end after its open requests.
    pub(super) finish: Notify,
}

#[derive(Debug, PartialEq, Eq)]
enum IdleVerdict {
    Keep,
    Finish,
    Cut,
}

impl ConnectionActivity {
    pub(super) fn new(is_trusted: bool) -> Arc<Self> {
        let activity = Self { is_trusted, ..Self::default() };
        activity.last_progress.touch();
        Arc::new(activity)
    }

    fn is_busy(&self) -> bool {
        self.busy_requests.load(Relaxed) > 0
    }

    fn verdict(&self, silence: Duration, is_retired: bool) -> IdleVerdict {
        if !self.has_requested.load(Relaxed) {
            return if silence > GREETING_TIME_MAX { IdleVerdict::Cut } else { IdleVerdict::Keep };
        }
        let limit = if self.is_trusted { PROXY_IDLE_MAX } else { IDLE_MAX };
        let is_unused = self.open_requests.load(Relaxed) == 0;
        if !self.is_busy() && silence > limit + CLOSE_TIME_MAX {
            IdleVerdict::Cut
        } else if is_unused && silence > if is_retired { RETIRED_IDLE_MAX } else { limit } {
            IdleVerdict::Finish
        } else {
            IdleVerdict::Keep
        }
    }
}

/// Counts a request or a tunnel of a connection.
pub(super) struct OpenRequest {
    activity: Arc<ConnectionActivity>,
    is_busy: bool,
}

impl OpenRequest {
    pub(super) fn new(activity: &Arc<ConnectionActivity>) -> Self {
        activity.has_requested.store(true, Relaxed);
        activity.open_requests.fetch_add(1, Relaxed);
        activity.busy_requests.fetch_add(1, Relaxed);
        Self { activity: Arc::clone(activity), is_busy: true }
    }

    /// Notes progress, and whether the next step is the task's or the client's.
    pub(super) fn set_busy(&mut self, is_busy: bool) {
        self.activity.last_progress.touch();
        match (std::mem::replace(&mut self.is_busy, is_busy), is_busy) {
            (false, true) => _ = self.activity.busy_requests.fetch_add(1, Relaxed),
            (true, false) => _ = self.activity.busy_requests.fetch_sub(1, Relaxed),
            _ => {}
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.set_busy(false);
        self.activity.open_requests.fetch_sub(1, Relaxed);
    }
}

pub(super) struct KnownConnection {
    pub(super) address: IpAddr,
    pub(super) is_peer: bool,
    pub(super) activity: Arc<ConnectionActivity>,
    pub(super) task: AbortHandle,
}

pub(crate) struct ConnectionRegistry {
    connections: Mutex<Vec<KnownConnection>>,
    accepted: AtomicUsize,
    limit: usize,
    pub(crate) is_retired: AtomicBool,
}

impl ConnectionRegistry {
    pub(super) fn new(limit: usize) -> Self {
        Self { connections: Mutex::default(), accepted: AtomicUsize::new(0), limit, is_retired: AtomicBool::new(false) }
    }

    pub(super) fn add(&self, connection: KnownConnection) {
        let mut all = self.connections.lock();
        all.push(connection);
        if self.accepted.fetch_add(1, Relaxed).is_multiple_of(CHECK_EVERY) {
            all.retain(|it| !it.task.is_finished());
            cut_excess(all.iter().filter(|it| !it.activity.has_requested.load(Relaxed)).collect(), GREETING_MAX);
            cut_excess(all.iter().collect(), self.limit);
        }
    }

    /// Applies the time limits. Returns whether any connection is left.
    pub(crate) fn sweep(&self) -> bool {
        let mut all = self.connections.lock();
        all.retain(|it| !it.task.is_finished());
        for KnownConnection { activity, task, .. } in all.iter() {
            match activity.verdict(activity.last_progress.elapsed(), self.is_retired.load(Relaxed)) {
                IdleVerdict::Keep => {}
                IdleVerdict::Finish => activity.finish.notify_one(),
                IdleVerdict::Cut => task.abort(),
            }
        }
        !all.is_empty()
    }

    pub(crate) fn count_clients(&self) -> usize {
        self.connections.lock().iter().filter(|it| !it.is_peer && !it.task.is_finished()).count()
    }
}

/// Closes connections of the address that has the most, the idle and old ones first. Refusing new
/// connections instead would let one client lock out all others.
fn cut_excess(mut connections: Vec<&KnownConnection>, limit: usize) {
    let Some(excess) = connections.len().checked_sub(limit) else { return };
    let mut counts = HashMap::<IpAddr, usize>::new();
    connections.iter().for_each(|it| *counts.entry(it.address).or_default() += 1);
    connections.sort_by_cached_key(|it| {
        (Reverse(counts[&it.address]), it.activity.is_busy(), Reverse(it.activity.last_progress.elapsed()))
    });
    connections[..excess].iter().for_each(|it| it.task.abort());
}

#[cfg(test)]
mod tests {
    use super::IdleVerdict::{Cut, Finish, Keep};
    use super::*;

    #[test]
    fn only_the_silence_of_the_client_ends_a_connection() {
        let activity = ConnectionActivity::new(false);
        let verdicts = |is_retired| [4, 11, 121, 126].map(|it| activity.verdict(Duration::from_secs(it), is_retired));
        assert_eq!(verdicts(false), [Keep, Cut, Cut, Cut]);
        let mut request = OpenRequest::new(&activity);
        assert_eq!(verdicts(true), [Keep, Keep, Keep, Keep]);
        request.set_busy(false);
        assert_eq!(verdicts(true), [Keep, Keep, Keep, Cut]);
        drop(request);
        assert_eq!(verdicts(false), [Keep, Keep, Finish, Cut]);
        assert_eq!(verdicts(true), [Keep, Finish, Finish, Cut]);
    }
}
