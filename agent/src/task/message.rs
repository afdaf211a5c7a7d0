//! Inputs and effects of the state machine of a task.

use skep_proto::model::{DesiredState, Moment};

use crate::order::{Exited, Fault, Recovered, Started};

/// An event that a task must handle.
#[derive(Clone, Debug, PartialEq)]
pub enum TaskInput {
    /// The desired state and the generation of the assignment.
    Desired(DesiredState, u64),
    /// The managers no longer know the task, so it must be stopped and removed. If the value is
    /// `true`, the program is killed without a grace period.
    Forget(bool),
    /// The task cannot be prepared. The string says why.
    Refused(String),
    /// Result of a prepare step.
    Prepared(Result<(), Fault>),
    /// Result of a start step.
    Started(Result<Started, Fault>),
    /// The result of a start step: the program ended before it was ready.
    EndedAtStart(Exited),
    /// The program has ended.
    Exited(Exited),
    /// Result of a stop step, with the exit information if the program ever ran.
    Stopped(Result<Option<Exited>, Fault>),
    /// Result of a remove step.
    Removed(Result<(), Fault>),
    /// The container's state after a restart of the daemon. `None` if there is no container.
    Recovered(Option<Recovered>),
    /// Whether the task may start now. This input is sent only to tasks that have a disconnect
    /// timeout. Other tasks may always start.
    StartAllowed(bool),
    /// The node was disconnected for too long, so the task must stop, even if the node has
    /// reconnected since. The text is the explanation for the user.
    Disconnected(String),
    /// A timer of the task has expired.
    Tick,
}

/// An action for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskEffect {
    /// Fetch the image and create the container.
    Prepare,
    /// Stop waiting for the image or for the first health check, because the task is no longer
    /// wanted. The step then ends with an error, unless it is already complete.
    CancelStep,
    /// Start the program.
    Start,
    /// Wait for the end of the program.
    Wait,
    /// Stop the program. If the value is `true`, kill it immediately.
    Stop(bool),
    /// Remove the container.
    Remove,
    /// Report the new status to the managers.
    Report,
    /// Write the task to disk. If the value is `true`, the status is reported only after the write
    /// has succeeded.
    Persist(bool),
    /// Send [`TaskInput::Tick`] at this time.
    WakeAt(Moment),
    /// The task has been removed completely.
    Forgotten,
}
