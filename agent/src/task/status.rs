//! The status messages of a task that users see. If Docker has a message for the same case, Skep
//! uses Docker's message.

use skep_proto::model::TaskState;

use crate::order::Exited;

/// Returns Docker's message for a state. The message describes the last thing that the task did.
pub(crate) fn state_text(state: TaskState) -> &'static str {
    match state {
        TaskState::Ready => "prepared",
        TaskState::Running | TaskState::Failed => "started",
        TaskState::Complete => "finished",
        TaskState::Rejected => "preparing",
        other => other.name(),
    }
}

/// Returns the error text for a program that ended with a failure.
pub(crate) fn exit_reason(exit: &Exited) -> String {
    match &exit.error {
        Some(error) => error.clone(),
        None if exit.oom => format!("task: non-zero exit ({}): it used more memory than its limit", exit.code),
        None => format!("task: non-zero exit ({})", exit.code),
    }
}
