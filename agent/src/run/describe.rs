//! Refreshes the machine description periodically and when its data changes, outside the agent's loop.
#![expect(clippy::disallowed_methods, reason = "driver: describes the machine outside the loop")]

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use skep_proto::model::{Moment, NodeDescription};
use tokio::task::JoinHandle;

use super::storage::ended;
use crate::sys::{ExecError, Executor};

/// Interval between refreshes of the machine description. A machine's memory and labels rarely
/// change, so a delay of one minute is acceptable.
pub(super) const DESCRIBE_EVERY: Duration = Duration::from_secs(60);

/// The managers slow down a node that sends many descriptions. So the agent follows the changes of its
/// data at most this often, after a burst that would have taken [`BURST`].
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
const BURST: Duration = Duration::from_secs(12);

/// Reads the machine description in the background, one read at a time.
pub(super) struct Describer {
    executor: Arc<dyn Executor>,
    running: Option<JoinHandle<Result<NodeDescription, ExecError>>>,
    due_at: Moment,
    /// Completes when the data differs from the last description.
    change: BoxFuture<'static, ()>,
    /// The time at which the earlier changes would have ended without a burst.
    paid_until: Moment,
}

impl Describer {
    pub(super) fn new(executor: Arc<dyn Executor>, now: Moment) -> Self {
        Self { change: next_change(&executor), executor, running: None, due_at: now + DESCRIBE_EVERY, paid_until: now }
    }

    /// Returns the time of the next read, or `None` while a read is in progress.
    pub(super) fn wake_at(&self) -> Option<Moment> {
        self.running.is_none().then_some(self.due_at)
    }

    pub(super) fn begin_if_due(&mut self, now: Moment) {
        if self.wake_at().is_some_and(|at| at <= now) {
            let executor = Arc::clone(&self.executor);
            self.running = Some(tokio::spawn(async move { executor.describe().await }));
        }
    }

    /// Waits for the result of the current read. Returns `None` if the data has changed instead. The
    /// caller must then call [`Describer::data_changed`].
    pub(super) async fn next(&mut self) -> Option<Result<NodeDescription, ExecError>> {
        if self.running.is_some() {
            return Some(ended(&mut self.running).await);
        }
        (&mut self.change).await;
        self.change = std::future::pending().boxed();
        None
    }

    /// Schedules a read as early as the rate limit allows.
    pub(super) fn data_changed(&mut self, now: Moment) {
        self.paid_until = self.paid_until.max(now) + CHANGE_INTERVAL;
        self.due_at = now + self.paid_until.since(now + BURST);
    }

    /// Schedules the next read. Returns the description, or logs the error.
    pub(super) fn end(&mut self, now: Moment, result: Result<NodeDescription, ExecError>) -> Option<NodeDescription> {
        self.due_at = now + DESCRIBE_EVERY;
        self.change = next_change(&self.executor);
        let log = |error: &ExecError| {
            tracing::warn!(error = %skep_proto::chain::chain(error), "failed to describe this machine");
        };
        result.inspect_err(log).ok()
    }
}

fn next_change(executor: &Arc<dyn Executor>) -> BoxFuture<'static, ()> {
    let executor = Arc::clone(executor);
    async move { executor.data_changed().await }.boxed()
}
