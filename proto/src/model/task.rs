//! A task: one run of one container on one node. A task is never reused. A restart, a move or an
//! update creates a new task in the same slot.

use std::time::Duration;

use super::Meta;
use super::id::{NodeId, ServiceId, TaskId};
use super::moment::Moment;
use super::network::NetworkAddress;
use super::rollout::SlotFailures;
use super::spec::PortConfig;

/// The state of a task. The variants are in lifecycle order. A task never returns to an earlier
/// observed state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum TaskState {
    /// The task was created, and is waiting for a port or an address.
    New = 0,
    /// Waiting for the scheduler.
    Pending = 64,
    /// The scheduler has chosen a node.
    Assigned = 192,
    /// The node's agent has stored the task.
    Accepted = 256,
    /// The agent prepares the image and the container.
    Preparing = 320,
    /// Ready to start. The task waits until its desired state is `Running`.
    Ready = 384,
    /// Started, but not healthy yet.
    Starting = 448,
    /// Running.
    Running = 512,
    /// Ended on its own with exit code 0.
    Complete = 576,
    /// Ended because the managers requested it.
    Shutdown = 640,
    /// Failed during or after its start.
    Failed = 704,
    /// The agent could not start the task, or the task may not run on this node.
    Rejected = 768,
    /// The managers have marked the task as ended, because the task's node was removed or is not
    /// connected.
    Orphaned = 832,
}

impl TaskState {
    /// All states, in lifecycle order.
    pub const ALL: [Self; 13] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Orphaned,
    ];

    /// Returns whether the task has ended. An ended task never runs again.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Returns whether this state is written to the Raft log. States that are not written exist
    /// only in the leader's memory.
    #[must_use]
    pub fn is_stored(self) -> bool {
        self <= Self::Assigned || self >= Self::Running
    }

    /// Returns whether the task ended with a failure.
    #[must_use]
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::Rejected | Self::Orphaned)
    }

    /// Returns whether the task ended without a request from the managers. Either the program has
    /// ended, or the node could not start the task.
    #[must_use]
    pub fn has_ended_by_itself(self) -> bool {
        matches!(self, Self::Complete | Self::Failed | Self::Rejected)
    }

    /// Returns the name in lower case, as in Docker's API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Orphaned => "orphaned",
        }
    }
}

/// The state that the managers want for a task. The desired state only moves forward, so an agent
/// ignores a change to an earlier state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DesiredState {
    /// The task is prepared but not started.
    Ready,
    /// The task runs.
    Running,
    /// The task must stop. The task object stays as history.
    Shutdown,
    /// The task must stop. Then the task object is deleted.
    Remove,
}

impl DesiredState {
    /// Returns whether the task should run, now or soon.
    #[must_use]
    pub fn is_live(self) -> bool {
        self <= Self::Running
    }

    /// Returns the name in lower case, as in Docker's API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Running => "running",
            Self::Shutdown => "shutdown",
            Self::Remove => "remove",
        }
    }
}

/// The position of a task in its service. If a task is restarted, moved or updated, the new task
/// has the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Slot {
    /// Slot number in a replicated service, starting at 1.
    Replica(u32),
    /// The slot of a global service, which is identified by its node.
    Node(NodeId),
}

/// A task and its status.
#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    /// Id of the task.
    pub id: TaskId,
    /// Version, creation time, and time of the last change. The version is also used as the
    /// generation number when the task is sent to its node.
    pub meta: Meta,
    /// The service of the task.
    pub service: ServiceId,
    /// The slot of the task.
    pub slot: Slot,
    /// The spec version of the task's revision. A task refers to its revision and does not contain
    /// it, so that it stays small. The service keeps each revision that its tasks still use.
    pub spec_version: u64,
    /// The number of the job run to which the task belongs. Zero if the service is not a job.
    pub job_iteration: u64,
    /// Whether the task replaces a running task in order to rebalance the service. Such a task is
    /// created for a specific node.
    pub is_move: bool,
    /// Whether the scheduler has stopped the task to free resources for a task with a higher
    /// priority.
    pub is_preempted: bool,
    /// The node of the task. `None` until the task is assigned. A task of a global service always
    /// has a node.
    pub node: Option<NodeId>,
    /// The addresses on overlay networks. They are allocated when the task is assigned, and
    /// released as soon as the task has ended.
    pub addresses: Box<[NetworkAddress]>,
    /// The state that the managers want.
    pub desired: DesiredState,
    /// The last stored status.
    pub status: TaskStatus,
    /// Earliest time at which the task may start. Applies only while the desired state is `Ready`.
    pub start_after: Option<Moment>,
    /// The old task that this task replaces. While the new task has the desired state `Ready`, it
    /// must wait for the old task to stop.
    pub replaces: Option<TaskId>,
    /// Restart times of this slot with this spec version, oldest first. Only restarts within the
    /// restart policy's window are kept.
    pub restarts: Vec<Moment>,
    /// The failures of earlier tasks with the same slot and spec version.
    pub failures: SlotFailures,
}

/// Status of a task.
#[derive(Clone, Debug, PartialEq)]
pub struct TaskStatus {
    /// The state.
    pub state: TaskState,
    /// Time of the last change, by the clock of the machine that reported the change.
    pub at: Moment,
    /// One or two words, such as `started`.
    pub message: Box<str>,
    /// The reason why the task is not running. Empty if there is no error.
    pub error: Box<str>,
    /// The cause of the error.
    pub cause: crate::pb::TaskErrorCause,
    /// Exit code of the program.
    pub exit_code: Option<i32>,
    /// Process id on the node.
    pub pid: u32,
    /// Container id on the node.
    pub container_id: Box<str>,
    /// Time when a manager stored this status, by the manager's clock.
    pub applied_at: Moment,
    /// Host-mode ports that the node has assigned.
    pub ports: Vec<PortConfig>,
    /// Time when a manager stored the `Running` state of the task, by the manager's clock. `None`
    /// if the task never ran.
    pub running_since: Option<Moment>,
}

impl TaskStatus {
    /// Returns whether the program has outlasted its grace period.
    #[must_use]
    pub fn is_killed_at_stop(&self) -> bool {
        self.cause == crate::pb::TaskErrorCause::KilledAtStop
    }

    /// Returns a status that contains only a state, a time and a message.
    #[must_use]
    pub fn new(state: TaskState, at: Moment, message: &str) -> Self {
        Self {
            state,
            at,
            message: message.into(),
            error: "".into(),
            cause: crate::pb::TaskErrorCause::Unspecified,
            exit_code: None,
            pid: 0,
            container_id: "".into(),
            applied_at: at,
            ports: Vec::new(),
            running_since: None,
        }
    }

    /// Returns how long the task ran, by the managers' clocks. Zero if it never ran.
    #[must_use]
    pub fn run_time(&self) -> Duration {
        self.running_since.map_or(Duration::ZERO, |since| self.applied_at.since(since))
    }
}

impl Task {
    /// Returns whether the task should run and has not ended.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.desired.is_live() && !self.status.state.is_terminal()
    }

    /// Returns whether the task uses resources on its node. A task uses them from its assignment
    /// until the agent reports that it has ended.
    #[must_use]
    pub fn holds_resources(&self) -> bool {
        self.node.is_some() && self.status.state >= TaskState::Assigned && !self.status.state.is_terminal()
    }
}
