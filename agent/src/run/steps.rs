//! Executes steps with the executor. Each step runs in its own tokio task, so the steps of
//! different tasks do not wait for each other.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use skep_proto::model::TaskId;
use skep_runtime::lifecycle::Throttle;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::order::{Exited, Fault, FaultKind, Started, TaskOrder};
use crate::sys::{ExecError, Executor};
use crate::task::TaskInput;

/// Maximum number of tasks that are prepared concurrently. A higher limit would only add contention
/// on kernel locks. On a small machine, the runtime creates even fewer containers at the same time.
const PREPARES_MAX: usize = 8;

/// After this time, a task no longer counts towards [`PREPARES_MAX`]. It probably waits for a mount.
const PREPARE_COUNTED_MAX: Duration = Duration::from_secs(2);

/// Result of a step.
type StepEnd = (TaskId, TaskInput);

/// The steps in progress, and the running programs.
pub(crate) struct Steps {
    executor: Arc<dyn Executor>,
    running: JoinSet<StepEnd>,
    waits: FuturesUnordered<BoxFuture<'static, StepEnd>>,
    prepares: Arc<Throttle>,
    /// A cancellation signal for each task that is being prepared or started. The signal interrupts
    /// a step that is waiting for a download, a hook or the health check.
    cancels: BTreeMap<TaskId, Arc<Notify>>,
}

impl Steps {
    pub(crate) fn new(executor: Arc<dyn Executor>) -> Self {
        let prepares = Arc::new(Throttle::new(PREPARES_MAX, PREPARE_COUNTED_MAX));
        let cancels = BTreeMap::new();
        Self { executor, running: JoinSet::new(), waits: FuturesUnordered::new(), prepares, cancels }
    }

    pub(crate) fn prepare(&mut self, order: TaskOrder) {
        let (executor, prepares) = (Arc::clone(&self.executor), Arc::clone(&self.prepares));
        let (task, cancelled) = (order.task, Arc::new(Notify::new()));
        self.cancels.insert(task, Arc::clone(&cancelled));
        self.spawn(task, TaskInput::Prepared, async move {
            // Fetch the image before the permit is acquired. A download can take minutes, and must
            // not delay the preparation of other tasks.
            tokio::select! {
                biased;
                () = cancelled.notified() => return Err(cancellation("fetch the image")),
                fetched = executor.fetch_image(&order) => fetched?,
            }
            prepares.run(executor.prepare(&order)).await
        });
    }

    /// Cancels a task's prepare or start step if it is waiting, for example for a download.
    pub(crate) fn cancel_step(&self, task: TaskId) {
        self.cancels.get(&task).iter().for_each(|signal| signal.notify_one());
    }

    /// Interrupts all prepare and start steps that are waiting, because the agent is stopping.
    pub(crate) fn cancel_all_steps(&self) {
        self.cancels.values().for_each(|signal| signal.notify_one());
    }

    pub(crate) fn start(&mut self, task: TaskId) {
        let executor = Arc::clone(&self.executor);
        let cancelled = Arc::new(Notify::new());
        self.cancels.insert(task, Arc::clone(&cancelled));
        let input = |result: Result<Result<Started, Exited>, Fault>| match result {
            Ok(Ok(started)) => TaskInput::Started(Ok(started)),
            Ok(Err(exit)) => TaskInput::EndedAtStart(exit),
            Err(fault) => TaskInput::Started(Err(fault)),
        };
        self.spawn(task, input, async move {
            tokio::select! {
                biased;
                done = executor.run_pre_start_steps(task) => done?,
                () = cancelled.notified() => return Err(cancellation("run the pre-start steps")),
            }
            let started = executor.start(task).await?;
            tokio::select! {
                biased;
                ready = executor.wait_until_ready(task) => Ok(ready.map(|()| started)),
                () = cancelled.notified() => Err(cancellation("wait until the task is ready")),
            }
        });
    }

    pub(crate) fn stop(&mut self, task: TaskId, grace: Duration) {
        let executor = Arc::clone(&self.executor);
        self.spawn(task, TaskInput::Stopped, async move { executor.stop(task, grace).await });
    }

    pub(crate) fn remove(&mut self, task: TaskId) {
        let executor = Arc::clone(&self.executor);
        self.spawn(task, TaskInput::Removed, async move { executor.remove(task).await });
    }

    /// Begins to wait for a task's program to exit. The future is added to a list, because that is
    /// cheaper than spawning a tokio task. So the agent can wait for even a million programs.
    pub(crate) fn wait(&mut self, task: TaskId) {
        let executor = Arc::clone(&self.executor);
        let wait = async move { (task, TaskInput::Exited(executor.wait(task).await)) };
        self.waits.push(wait.boxed());
    }

    fn spawn<T: 'static>(
        &mut self,
        task: TaskId,
        input: fn(Result<T, Fault>) -> TaskInput,
        step: impl Future<Output = Result<T, ExecError>> + Send + 'static,
    ) {
        // Use `map`, because an async block would store `step` twice and double the future's size.
        self.running.spawn(AssertUnwindSafe(step).catch_unwind().map(move |result| {
            let result = match result {
                Ok(result) => result.map_err(|error| log_fault(task, &error)),
                Err(_) => {
                    Err(Fault { kind: FaultKind::Node, reason: "a bug in the runtime; its log has the details".into() })
                }
            };
            (task, input(result))
        }));
    }

    /// Waits for the end of the next step or program.
    ///
    /// # Panics
    /// Never: steps catch their panics, and no step is aborted during this call.
    pub(crate) async fn next(&mut self) -> StepEnd {
        tokio::select! {
            Some(done) = self.running.join_next() => {
                let (task, input) = done.expect("steps catch their panics and are not aborted");
                if matches!(input, TaskInput::Prepared(_) | TaskInput::Started(_) | TaskInput::EndedAtStart(_)) {
                    self.cancels.remove(&task);
                }
                (task, input)
            }
            Some(ended) = self.waits.next() => ended,
            else => std::future::pending().await,
        }
    }

    /// Returns whether a task is being prepared or started.
    pub(crate) fn is_starting_tasks(&self) -> bool {
        !self.cancels.is_empty()
    }

    /// Returns whether no step is in progress. A running program does not count as a step.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }
}

/// Returns the error for a cancelled step. The error is temporary, so that an agent shutdown does
/// not fail the task. The agent retries the step after its restart.
fn cancellation(action: &'static str) -> ExecError {
    ExecError { action, kind: FaultKind::Temporary, source: "the wait was cancelled".into() }
}

/// Logs all details of a failed step. Returns a short form of the failure for the task's status.
fn log_fault(task: TaskId, error: &ExecError) -> Fault {
    tracing::warn!(task.id = %task, error = %skep_proto::chain::chain(error), "a step of a task failed");
    error.fault()
}
