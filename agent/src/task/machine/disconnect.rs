//! Handles tasks that must stop when their node was disconnected for too long. Such a task starts
//! only after the `Worker` has allowed the start.

use skep_proto::model::TaskState;

use super::TaskMachine;

impl TaskMachine {
    /// Blocks the task from starting until it receives
    /// [`TaskInput::StartAllowed`](crate::task::TaskInput::StartAllowed).
    pub(crate) fn forbid_start(&mut self) {
        self.start_allowed = false;
    }

    /// Stops the task because its node was disconnected for too long. A task that was not started
    /// yet is not affected and continues to wait.
    pub(super) fn disconnect(&mut self, reason: String) {
        if self.may_run() && self.disconnected.is_none() {
            self.disconnected = Some(reason.into());
            self.retry_at = None;
        }
    }

    /// Returns whether the program may be running.
    #[must_use]
    pub fn may_run(&self) -> bool {
        (TaskState::Starting..=TaskState::Running).contains(&self.state)
    }

    /// Returns whether the task needs a timer for its disconnect timeout: its program may be
    /// running, and the timeout has not fired yet.
    #[must_use]
    pub(crate) fn needs_stop_timer(&self) -> bool {
        self.may_run() && self.disconnected.is_none()
    }

    /// Returns the error text of a stopped task. The text is empty if the managers stopped the
    /// task.
    pub(super) fn stop_reason(&self) -> String {
        self.disconnected.as_deref().filter(|_| self.desired.is_live()).unwrap_or_default().to_owned()
    }
}
