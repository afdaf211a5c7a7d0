//! The times and the message of a task's stop, on which nodes and managers must agree.

use std::time::Duration;

use super::container::STOP_GRACE_DEFAULT;
use super::stack::stack_of;
use super::{Service, TaskSpec};

/// The grace period of a stack's program that handles its stop signal, unless the files set one.
pub const LONG_GRACE: Duration = Duration::from_secs(60);

/// The label of a template that allows [`LONG_GRACE`]. The leader sets it, because the leader must wait that
/// long before it starts a successor.
pub const LONG_GRACE_LABEL: &str = "skep.template.long-grace";

/// The service label that tells a written grace period from the equal default.
pub const WRITTEN_GRACE_LABEL: &str = "skep.stop-grace-written";

impl Service {
    /// Returns the grace period of a task whose program handles its stop signal. A single writer keeps
    /// that of its spec, on which its fence relies.
    #[must_use]
    pub fn longest_grace(&self, task: &TaskSpec) -> Duration {
        let labels = &self.spec.labels;
        let is_default = task.container.stop_grace == STOP_GRACE_DEFAULT && !labels.contains_key(WRITTEN_GRACE_LABEL);
        let is_long = is_default && stack_of(labels).is_some() && !task.is_single_writer();
        if is_long { LONG_GRACE } else { task.container.stop_grace }
    }

    /// Returns whether a new task with this spec gets [`LONG_GRACE`]. It does not if visitors wait for its stop, unless
    /// it is a known database. The leader still waits that long, because the task may be older than its route.
    #[must_use]
    pub fn grants_long_grace(&self, task: &TaskSpec) -> bool {
        let (spec, container) = (&self.spec, &task.container);
        let is_awaited = !spec.routes.is_empty() && spec.mode.is_single() && !spec.update.start_first;
        let is_database = container.mounts.iter().any(|mount| container.has_database_at(&mount.target));
        self.longest_grace(task) > container.stop_grace && (is_database || !is_awaited)
    }
}

/// The error of a killed task begins with these words.
const KILLED: &str = "killed, because it still ran ";

/// Returns how long a running task may take to stop, apart from a few seconds. Its open requests and its
/// hooks share one grace period, and its program gets another one.
#[must_use]
pub fn stop_time_max(grace: Duration) -> Duration {
    grace.saturating_mul(2)
}

/// Returns the error of a task whose program has outlasted its grace period.
#[must_use]
pub fn kill_reason(grace: Duration) -> String {
    format!(
        "{KILLED}{}s after its stop signal; let it exit when its work is done, raise `stop_grace_period` if it needs \
         longer, or add `init: true` if it ignores the signal",
        grace.as_secs_f64()
    )
}

/// Returns whether the error of an exit on this node is a [`kill_reason`]. The managers read the cause of a status.
#[must_use]
pub fn is_kill_reason(error: &str) -> bool {
    error.starts_with(KILLED)
}
