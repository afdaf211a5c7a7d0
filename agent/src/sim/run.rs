//! The simulated executor.

use std::collections::BTreeMap;
use std::task::{Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use skep_proto::model::{NodeDescription, Platform, Resources, TaskId};

use crate::order::{Exited, Recovered, Started, TaskOrder};
use crate::sys::{ExecError, Executor};

/// CPUs and memory of the machine.
const RESOURCES: Resources = Resources { nano_cpus: 4_000_000_000, memory_bytes: 16 << 30, pids: 0 };

/// Name of the image that does not exist. All other images exist.
const MISSING_IMAGE: &str = "missing";

/// Name of the image whose download never ends.
const ENDLESS_IMAGE: &str = "endless";

/// Properties of the simulated machine.
#[derive(Clone, Debug)]
pub struct SimConfig {
    /// Hostname of the machine.
    pub hostname: String,
    /// Time that it takes to create a container. If zero, the call completes on its first poll.
    pub prepare: Duration,
    /// Time to start a program.
    pub start: Duration,
}

impl Default for SimConfig {
    fn default() -> Self {
        Self { hostname: "sim".into(), prepare: Duration::ZERO, start: Duration::ZERO }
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
    /// Number of started programs.
    pub started: usize,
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
    inner: Mutex<SimState>,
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
        let hostname = self.config.hostname.clone();
        Ok(NodeDescription { hostname, platform, resources: RESOURCES, ..NodeDescription::default() })
    }

    /// Measures a simulated task. Simulated tasks have no load.
    async fn measure(&self, _: &skep_proto::pb::UsageProbe) -> Option<skep_proto::pb::TaskUsage> {
        None
    }

    async fn fetch_image(&self, order: &TaskOrder) -> Result<(), ExecError> {
        if order.template.spec.container.image == ENDLESS_IMAGE {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn prepare(&self, order: &TaskOrder) -> Result<(), ExecError> {
        self.begin_prepare();
        delay(self.config.prepare).await;
        let image = &order.template.spec.container.image;
        let made = image != MISSING_IMAGE;
        self.end_prepare(order.task, made);
        if made { Ok(()) } else { Err(ExecError::of_task("find the image", format!("no such image: {image}"))) }
    }

    async fn start(&self, task: TaskId) -> Result<Started, ExecError> {
        delay(self.config.start).await;
        let mut inner = self.inner.lock();
        inner.counts.started += 1;
        let found = inner.tasks.get_mut(&task).ok_or_else(|| ExecError::of_task("start", "no such container"))?;
        found.started = true;
        Ok(started(task))
    }

    async fn wait(&self, task: TaskId) -> Exited {
        std::future::poll_fn(|context| self.poll_exit(task, context.waker())).await
    }

    async fn stop(&self, task: TaskId, _grace: Duration) -> Result<Option<Exited>, ExecError> {
        self.exit(task, Exited { code: 143, ..Exited::default() });
        Ok(self.inner.lock().tasks.get(&task).and_then(|found| found.exit.clone()))
    }

    async fn remove(&self, task: TaskId) -> Result<(), ExecError> {
        self.inner.lock().tasks.remove(&task);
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
