//! Notes when the requests for a group end. The managers let a stack without requests sleep.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::SharedTime;

/// A request counts for this time after its end, because its client may not have waited for the daemon.
const RECENT: Duration = Duration::from_millis(500);

/// The requests for one group that have passed the rules of their route.
#[derive(Default)]
pub(crate) struct GroupVisits {
    open: AtomicUsize,
    has_ended_any: AtomicBool,
    last_end: SharedTime,
    begun: Notify,
}

/// One open request.
pub(crate) struct Visit(Arc<GroupVisits>);

impl GroupVisits {
    pub(crate) fn begin(self: &Arc<Self>) -> Visit {
        if self.open.fetch_add(1, SeqCst) == 0 {
            self.begun.notify_waiters();
        }
        Visit(Arc::clone(self))
    }

    /// Returns the time without an open request, or `None` if there has never been one.
    pub(super) fn idle_time(&self) -> Option<Duration> {
        if self.open.load(SeqCst) > 0 {
            return Some(Duration::ZERO);
        }
        self.has_ended_any.load(SeqCst).then(|| self.last_end.elapsed())
    }

    /// Waits until a request is open, or has just ended.
    pub(crate) async fn until_visited(&self) {
        let begun = self.begun.notified();
        if self.idle_time().is_none_or(|time| time > RECENT) {
            begun.await;
        }
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.0.last_end.touch();
        self.0.has_ended_any.store(true, SeqCst);
        self.0.open.fetch_sub(1, SeqCst);
    }
}
