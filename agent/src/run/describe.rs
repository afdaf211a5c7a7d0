//! Refreshes the machine description periodically, outside the agent's loop.
#![expect(clippy::disallowed_methods, reason = "driver: describes the machine outside the loop")]

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{Moment, NodeDescription};
use tokio::task::JoinHandle;

use super::storage::ended;
use crate::sys::{ExecError, Executor};

/// Interval between refreshes of the machine description. A machine's memory and labels rarely
/// change, so a delay of one minute is acceptable.
pub(super) const DESCRIBE_EVERY: Duration = Duration::from_secs(60);

/// Reads the machine description in the background, one read at a time.
pub(super) struct Describer {
    executor: Arc<dyn Executor>,
    running: Option<JoinHandle<Result<NodeDescription, ExecError>>>,
    due_at: Moment,
}

impl Describer {
    pub(super) fn new(executor: Arc<dyn Executor>, now: Moment) -> Self {
        Self { executor, running: None, due_at: now + DESCRIBE_EVERY }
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

    /// Waits for the result of the current read. Waits forever if no read is in progress.
    pub(super) async fn next(&mut self) -> Result<NodeDescription, ExecError> {
        ended(&mut self.running).await
    }

    /// Schedules the next read. Returns the description, or logs the error.
    pub(super) fn end(&mut self, now: Moment, result: Result<NodeDescription, ExecError>) -> Option<NodeDescription> {
        self.due_at = now + DESCRIBE_EVERY;
        let log = |error: &ExecError| {
            tracing::warn!(error = %skep_proto::chain::chain(error), "failed to describe this machine");
        };
        result.inspect_err(log).ok()
    }
}
