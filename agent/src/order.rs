//! Values that the agent's state machines exchange with an [`Executor`](crate::sys::Executor).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::stop::{LONG_GRACE, LONG_GRACE_LABEL};
use skep_proto::model::{NodeId, PortConfig, ServiceId, TaskId, TaskSpec};
use skep_proto::pb::TaskErrorCause;

/// The data that is shared by all tasks with the same service and spec version. The data is stored
/// only once.
#[derive(Clone, Debug, PartialEq)]
pub struct Template {
    /// The service of the tasks.
    pub service: ServiceId,
    /// Spec version of the service.
    pub spec_version: u64,
    /// Name of the service.
    pub service_name: String,
    /// Labels of the service.
    pub service_labels: BTreeMap<String, String>,
    /// Specification of each task.
    pub spec: TaskSpec,
    /// The published ports, with the port numbers that the managers allocated.
    pub ports: Vec<PortConfig>,
}

impl Template {
    /// Returns the key of the template. Tasks refer to the template by this key.
    #[must_use]
    pub fn key(&self) -> TemplateKey {
        (self.service, self.spec_version)
    }

    /// Returns the grace period for a program that handles its stop signal, if the leader allows a longer one.
    pub(crate) fn long_grace(&self) -> Option<Duration> {
        self.service_labels.contains_key(LONG_GRACE_LABEL).then_some(LONG_GRACE)
    }
}

/// Key of a template: service and spec version.
pub type TemplateKey = (ServiceId, u64);

/// A request to create the container of a task.
#[derive(Clone, Debug, PartialEq)]
pub struct TaskOrder {
    /// The task.
    pub task: TaskId,
    /// Slot in the service, from 1. Zero for a global service.
    pub slot: u32,
    /// This node.
    pub node: NodeId,
    /// The template of the task.
    pub template: Arc<Template>,
    /// The earlier task whose hostname this one keeps, if the managers know of one.
    pub named_after: Option<TaskId>,
}

impl TaskOrder {
    /// Returns the task's name in Docker's format: `service.slot.task`, or `service.node.task` for
    /// a global service.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.{}.{}", self.template.service_name, self.slot_text(), self.task)
    }

    /// Returns the slot as text: its number, or the node's id for a global service.
    #[must_use]
    pub(crate) fn slot_text(&self) -> String {
        if self.slot == 0 { self.node.to_string() } else { self.slot.to_string() }
    }
}

/// Information about a started program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Started {
    /// Process id in the host's namespace.
    pub pid: u32,
    /// Id of the container.
    pub container_id: String,
    /// Host-mode ports whose numbers this node has chosen. All other ports are in the template.
    pub ports: Vec<PortConfig>,
}

/// Information about a program that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exited {
    /// Exit code, or 128 plus the number of the signal.
    pub code: i32,
    /// Whether the kernel killed the program for the lack of memory.
    pub oom: bool,
    /// If the program has no real exit code, this field explains why.
    pub error: Option<String>,
}

impl Exited {
    /// Sets the cause of a kill for the lack of memory. Other exits stay as they are.
    pub(crate) fn killed_because(self, cause: &str) -> Self {
        let text = (self.oom && self.code != 0).then(|| format!("task: non-zero exit ({}): {cause}", self.code));
        Self { error: self.error.or(text), ..self }
    }

    /// Returns whether a shutdown of the machine has stopped the program. The task has then neither
    /// completed nor failed, and gets a successor with any restart policy.
    pub(crate) fn is_halted(&self) -> bool {
        self.error.as_deref() == Some(skep_runtime::lifecycle::HALTED)
    }

    /// Returns whether the program has outlasted its grace period.
    pub(crate) fn is_killed_at_stop(&self) -> bool {
        self.error.as_deref().is_some_and(skep_proto::model::stop::is_kill_reason)
    }
}

/// State of a task's container after a restart of the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recovered {
    /// The container exists, but was never started.
    Created,
    /// The program is running, but it may not have passed its hooks and its health check yet.
    Starting(Started),
    /// The program is running.
    Running(Started),
    /// The program has ended while the daemon was not running.
    Exited(Exited),
    /// A reboot has removed the container. Only its log is left.
    OnlyLog,
}

/// Classifies a failed step. The agent retries a step only after a temporary failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The task itself is invalid. It would fail on every node.
    Task,
    /// The node has a problem. The task may succeed on another node.
    Node,
    /// The problem is temporary. The same step may succeed a moment later.
    Temporary,
}

/// A failed step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Kind of failure.
    pub kind: FaultKind,
    /// The error message that the user sees in the status of the task.
    pub reason: String,
}

/// The beginning of the reason if a task must not start on the data that the node has.
pub(crate) const DATA_REFUSED: &str = "the data check failed";

/// The beginning of the reason if the node lacks the data that a service has had there.
pub(crate) const DATA_MISSING: &str = "the data check failed: service";

/// Returns the cause of a task's error for the managers. Errors reach the agent as text, also from the runtime's files.
pub(crate) fn cause_of(error: &str) -> TaskErrorCause {
    if skep_proto::model::stop::is_kill_reason(error) {
        TaskErrorCause::KilledAtStop
    } else if error.starts_with(DATA_MISSING) {
        TaskErrorCause::DataMissing
    } else {
        TaskErrorCause::Unspecified
    }
}

impl Fault {
    /// Returns whether the node has refused the task's data, so that no program of the task has run.
    pub(crate) fn is_refused_data(&self) -> bool {
        self.reason.starts_with(DATA_REFUSED)
    }
}
