//! The simulated executor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use skep_proto::model::{NodeDescription, Platform, Resources, TaskId};

use crate::order::{Exited, FaultKind, Recovered, Started, TaskOrder};
use crate::sys::{ExecError, Executor};

/// Properties of the simulated machine.
#[derive(Clone, Debug)]
pub struct SimConfig {
    /// Hostname of the machine.
    pub hostname: String,
    /// CPUs and memory of the machine.
    pub resources: Resources,
    /// Time that it takes to create a container. If zero, the call completes on its first poll.
    pub prepare: Duration,
    /// Time to start a program.
    pub start: Duration,
    /// Time that a program needs to end after a stop request.
    pub stop: Duration,
    /// Name of the image that does not exist. All other images exist.
    pub missing_image: String,
    /// Name of the image whose download never ends.
    pub endless_image: String,
}

impl Default for SimConfig {
    fn default() -> Self {
        Self {
            hostname: "sim".into(),
            resources: Resources { nano_cpus: 4_000_000_000, memory_bytes: 16 << 30, pids: 0 },
            prepare: Duration::ZERO,
            start: Duration::ZERO,
            stop: Duration::ZERO,
            missing_image: "missing".into(),
            endless_image: "endless".into(),
        }
    }
}

/// One simulated container.
#[derive(Debug, Default)]
struct SimTask {
    started: bool,
    exit: Option<Exited>,
    waker: Option<Waker>,
}

/// Counters of executed steps. Tests check these counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SimCounts {
    /// Number of created containers.
    pub prepared: usize,
    /// Number of started programs.
    pub started: usize,
    /// Number of removed containers.
    pub removed: usize,
    /// Maximum number of containers that were created at the same time.
    pub preparing_max: usize,
}

#[derive(Debug, Default)]
struct SimState {
    contact: Option<Duration>,
    tasks: BTreeMap<TaskId, SimTask>,
    counts: SimCounts,
    preparing: usize,
}

/// An executor whose containers exist only in memory.
#[derive(Debug, Default)]
pub struct SimExecutor {
    config: SimConfig,
    inner: Arc<Mutex<SimState>>,
}

impl SimExecutor {
    /// Creates a machine without containers.
    #[must_use]
    pub fn new(config: SimConfig) -> Self {
        Self { config, ..Self::default() }
    }

    /// Ends a running task as if its program had exited. Returns `false` if the task is not
    /// running.
    pub fn exit(&self, task: TaskId, exit: Exited) -> bool {
        let mut inner = self.inner.lock();
        let Some(found) = inner.tasks.get_mut(&task).filter(|t| t.started && t.exit.is_none()) else { return false };
        found.exit = Some(exit);
        let waker = found.waker.take();
        drop(inner);
        waker.into_iter().for_each(Waker::wake);
        true
    }

    /// Returns the running tasks.
    #[must_use]
    pub fn running(&self) -> Vec<TaskId> {
        let inner = self.inner.lock();
        inner.tasks.iter().filter(|(_, t)| t.started && t.exit.is_none()).map(|(id, _)| *id).collect()
    }

    /// Returns all tasks that have a container.
    #[must_use]
    pub fn containers(&self) -> Vec<TaskId> {
        self.inner.lock().tasks.keys().copied().collect()
    }

    /// Returns the numbers of executed steps.
    #[must_use]
    pub fn counts(&self) -> SimCounts {
        self.inner.lock().counts
    }

    fn poll_exit(&self, task: TaskId, waker: &Waker) -> Poll<Exited> {
        let mut inner = self.inner.lock();
        let Some(found) = inner.tasks.get_mut(&task) else {
            let error = Some("the container is gone".to_owned());
            return Poll::Ready(Exited { code: 255, oom: false, error });
        };
        match &found.exit {
            Some(exit) => Poll::Ready(exit.clone()),
            None => {
                found.waker = Some(waker.clone());
                Poll::Pending
            }
        }
    }

    fn begin_prepare(&self) {
        let mut inner = self.inner.lock();
        inner.preparing += 1;
        inner.counts.preparing_max = inner.counts.preparing_max.max(inner.preparing);
    }

    fn end_prepare(&self, task: TaskId, made: bool) {
        let mut inner = self.inner.lock();
        inner.preparing -= 1;
        if made {
            inner.counts.prepared += 1;
            inner.tasks.insert(task, SimTask::default());
        }
    }
}

/// Sleeps for the duration `span`. Returns at the first poll if `span` is zero.
async fn delay(span: Duration) {
    if !span.is_zero() {
        tokio::time::sleep(span).await;
    }
}

/// Returns the information about a started program. The process id depends only on the task, so the
/// id is the same after a restart of the daemon.
fn started(task: TaskId) -> Started {
    let pid = u32::try_from(task.bits() % 4_000_000).expect("a remainder of four million fits") + 1;
    Started { pid, container_id: task.to_string(), ports: Vec::new() }
}

#[async_trait]
impl Executor for SimExecutor {
    async fn describe(&self) -> Result<NodeDescription, ExecError> {
        let platform = Platform { os: "linux".into(), architecture: "x86_64".into() };
        let (hostname, resources) = (self.config.hostname.clone(), self.config.resources);
        Ok(NodeDescription { hostname, platform, resources, ..NodeDescription::default() })
    }

    /// Measures a simulated task. Simulated tasks have no load.
    async fn measure(&self, _: &skep_proto::pb::UsageProbe) -> Option<skep_proto::pb::TaskUsage> {
        None
    }

    async fn fetch_image(&self, order: &TaskOrder) -> Result<(), ExecError> {
        if order.template.spec.container.image == self.config.endless_image {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn prepare(&self, order: &TaskOrder) -> Result<(), ExecError> {
        self.begin_prepare();
        delay(self.config.prepare).await;
        let image = &order.template.spec.container.image;
        let made = *image != self.config.missing_image;
        self.end_prepare(order.task, made);
        if made { Ok(()) } else { Err(failed("find the image", format!("no such image: {image}"))) }
    }

    async fn start(&self, task: TaskId) -> Result<Started, ExecError> {
        delay(self.config.start).await;
        let mut inner = self.inner.lock();
        inner.counts.started += 1;
        let found = inner.tasks.get_mut(&task).ok_or_else(|| failed("start", "no such container".to_owned()))?;
        found.started = true;
        Ok(started(task))
    }

    async fn wait(&self, task: TaskId) -> Exited {
        std::future::poll_fn(|context| self.poll_exit(task, context.waker())).await
    }

    async fn stop(&self, task: TaskId, grace: Duration) -> Result<Option<Exited>, ExecError> {
        delay(self.config.stop.min(grace)).await;
        let code = if self.config.stop > grace { 137 } else { 143 };
        self.exit(task, Exited { code, ..Exited::default() });
        Ok(self.inner.lock().tasks.get(&task).and_then(|found| found.exit.clone()))
    }

    async fn remove(&self, task: TaskId) -> Result<(), ExecError> {
        let mut inner = self.inner.lock();
        let removed = inner.tasks.remove(&task).is_some();
        inner.counts.removed += usize::from(removed);
        Ok(())
    }

    fn keep_contact(&self, contact: Duration) -> Result<(), ExecError> {
        self.inner.lock().contact = Some(contact);
        Ok(())
    }

    fn last_contact(&self) -> Option<Duration> {
        self.inner.lock().contact
    }

    async fn recover(&self) -> Result<Vec<(TaskId, Recovered)>, ExecError> {
        let inner = self.inner.lock();
        let state = |id: TaskId, task: &SimTask| match (&task.exit, task.started) {
            (Some(exit), _) => Recovered::Exited(exit.clone()),
            (None, true) => Recovered::Running(started(id)),
            (None, false) => Recovered::Created,
        };
        Ok(inner.tasks.iter().map(|(id, task)| (*id, state(*id, task))).collect())
    }
}

fn failed(action: &'static str, reason: String) -> ExecError {
    ExecError { action, kind: FaultKind::Task, source: reason.into() }
}
