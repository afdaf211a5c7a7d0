//! The interface through which the agent runs tasks as containers. It is implemented by the
//! container runtime ([`executor`](crate::executor)) and by a simulation ([`sim`](crate::sim)). The
//! simulation allows tests with thousands of agents on one machine.

use std::error::Error;
use std::time::Duration;

use async_trait::async_trait;
use skep_proto::model::{NodeDescription, TaskId};
use skep_proto::pb;

use crate::order::{Exited, Fault, FaultKind, Recovered, Started, TaskOrder};

/// Runs the tasks of a node. After a restart, an executor can find a task again by the task id
/// alone.
///
/// Calls for different tasks run concurrently. For one task, the agent makes only one call at a
/// time, with two exceptions:
///
/// - `wait` runs concurrently with the other calls.
/// - When the node leaves the cluster, a second `stop` with a shorter grace period can overlap the
///   first `stop`.
///
/// If a call's future is dropped, the operation may or may not complete.
#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Returns the current description of the machine.
    ///
    /// # Errors
    /// If the machine's data cannot be read.
    async fn describe(&self) -> Result<NodeDescription, ExecError>;

    /// Takes the parts of the assignments that concern data: the host paths on which [`Executor::describe`] reports,
    /// the data to which slots are bound, the moves and the backup jobs. Must not block.
    fn take_data_orders(&self, _page: &pb::Assignments) {}

    /// Waits until the volumes or the watched paths differ from the last description.
    async fn data_changed(&self) {
        std::future::pending().await
    }

    /// Makes sure that this node has the images, secrets and configs of a task. This can take
    /// minutes. The agent cancels the call if the task is no longer wanted.
    ///
    /// # Errors
    /// If the image is missing and cannot be pulled. A failed or dropped call leaves no files
    /// behind.
    async fn fetch_image(&self, order: &TaskOrder) -> Result<(), ExecError>;

    /// Creates the container, but does not start it. Replaces anything that is left from an earlier
    /// attempt for the same task.
    ///
    /// # Errors
    /// [`ExecError::kind`] tells whether to retry the call. After a failed call, no container is
    /// left.
    async fn prepare(&self, order: &TaskOrder) -> Result<(), ExecError>;

    /// Runs the remaining pre-start steps of a prepared task, skipping those that have already
    /// succeeded. The agent cancels the call if the task is no longer wanted.
    ///
    /// # Errors
    /// If a step has failed.
    async fn run_pre_start_steps(&self, _task: TaskId) -> Result<(), ExecError> {
        Ok(())
    }

    /// Starts a prepared task.
    ///
    /// # Errors
    /// If the program could not be executed.
    async fn start(&self, task: TaskId) -> Result<Started, ExecError>;

    /// Waits until a started task has passed its post-start hooks and its first health check. The
    /// agent cancels the call if the task is no longer wanted.
    ///
    /// # Errors
    /// If the program has ended, or has failed and was stopped.
    async fn wait_until_ready(&self, _task: TaskId) -> Result<(), Exited> {
        Ok(())
    }

    /// Uses a new session's connection for all calls to the leader.
    /// The agent cancels the call when the session ends.
    async fn serve_session(&self, _channel: tonic::transport::Channel) {}

    /// Receives the state of the agent, which has the certificate for connections to other nodes.
    /// The agent calls this once, before its first session.
    fn use_view(&self, _view: tokio::sync::watch::Receiver<crate::AgentView>) {}

    /// Accepts one page of changes to the node's overlay networks and ingress ports. Must not
    /// block.
    fn update_networks(&self, _page: pb::NetworkUpdate) {}

    /// Returns the digests of the view that these pages have built. The next update may omit those
    /// parts. Must not block.
    fn network_digests(&self) -> skep_proto::model::digest::PartDigests {
        Default::default()
    }

    /// Waits until a started task has ended. Stops the task if it becomes unhealthy. Returns
    /// immediately if the task has already ended.
    async fn wait(&self, task: TaskId) -> Exited;

    /// Asks the program to stop, and kills it after `grace`. Waits until the program has ended.
    /// Returns the exit information, or `None` if the program never ran. An unknown task is treated
    /// as already stopped.
    ///
    /// # Errors
    /// If the program may still be running.
    async fn stop(&self, task: TaskId, grace: Duration) -> Result<Option<Exited>, ExecError>;

    /// Removes everything that belongs to a stopped task. A missing task counts as removed.
    ///
    /// # Errors
    /// If something could not be removed. The call can be retried.
    async fn remove(&self, task: TaskId) -> Result<(), ExecError>;

    /// Deletes the writable layers of all ended tasks, but keeps their logs. The agent calls this
    /// function when the disk is almost full. It can run concurrently with all other calls.
    async fn free_disk_space(&self) {}

    /// Stores the time of the last contact with a leader, as a duration since boot. Each
    /// container's watchdog reads this time, and stops the container when its disconnect timeout
    /// expires. This works even if the daemon dies or hangs. This call must be as fast as writing a
    /// small file.
    ///
    /// # Errors
    /// If the time cannot be stored. The watchdogs will then stop their containers.
    fn keep_contact(&self, contact: Duration) -> Result<(), ExecError>;

    /// Returns the last time that was stored by [`Executor::keep_contact`]. Returns `None` if no
    /// time was stored since the machine's boot.
    fn last_contact(&self) -> Option<Duration>;

    /// Returns all tasks that have a container or a log on this node.
    ///
    /// # Errors
    /// If the containers cannot be listed. In this case the agent must not start, because it could
    /// run tasks twice.
    async fn recover(&self) -> Result<Vec<(TaskId, Recovered)>, ExecError>;

    /// Gives the anonymous volumes that a reboot has left behind to the slots of these tasks, and removes
    /// the others.
    async fn recover_volumes(&self, _started: &[TaskOrder]) {}

    /// Records the hostnames of these tasks for their successors. The last task of a slot counts.
    fn recover_hostnames(&self, _executed: &[TaskOrder]) {}

    /// Measures a running task for the autoscaler. Returns `None` if the task does not run. The call
    /// takes at most two seconds.
    async fn measure(&self, probe: &pb::UsageProbe) -> Option<pb::TaskUsage>;
}

/// A failed call of the executor. The field `source` contains the cause.
#[derive(Debug, thiserror::Error)]
#[error("{action}")]
pub struct ExecError {
    /// The failed action, such as `create the container`.
    pub action: &'static str,
    /// Kind of failure.
    pub kind: FaultKind,
    /// The cause.
    #[source]
    pub source: Box<dyn Error + Send + Sync>,
}

impl ExecError {
    /// Returns an error whose cause is in the task.
    pub(crate) fn of_task(action: &'static str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { action, kind: FaultKind::Task, source: source.into() }
    }

    /// Returns an error whose cause is in this node.
    pub(crate) fn of_node(action: &'static str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { action, kind: FaultKind::Node, source: source.into() }
    }

    /// Converts the error into a failure for the task's state machine. The message contains only
    /// the cause, because the state of the task already shows which action failed.
    #[must_use]
    pub fn fault(&self) -> Fault {
        let cause: &(dyn Error + 'static) = &*self.source;
        Fault { kind: self.kind, reason: skep_proto::chain::chain(cause).to_string() }
    }
}
