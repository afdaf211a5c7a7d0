//! The state machine of one task. It has no I/O: its actions depend only on the desired state, the
//! executed steps and their results.
//!
//! The state machine handles one [`TaskInput`] at a time and returns [`TaskEffect`]s. After every
//! input it chooses the next step again. The choice depends on the observed state, the desired
//! state and the step in progress. So no special code is needed for a repeated assignment, a daemon
//! restart, or a change that arrives during a step.
//!
//! - At most one step (prepare, start, stop, remove) is in progress. If a stop is requested during
//!   a step, the task stops after this step has ended.
//! - The observed state only moves forward; the code panics otherwise. The desired state also only
//!   moves forward, so an assignment with an older generation is ignored.
//! - A container is removed only after the task has stopped and the managers no longer need the
//!   task. Until then, the container's log can be read.
//! - The start step lasts until the task is ready, so RUNNING means healthy.
//! - A task runs only once. A restart creates a new task.
//!
//! [`message`] contains the inputs and effects, [`machine`] contains the decisions, and [`status`]
//! contains the status messages for users.

pub mod machine;
pub mod message;
pub mod status;

pub use machine::{RETRY_DELAY, STOP_RETRY_DELAY_MAX, TRIES_MAX, TaskMachine};
pub use message::{TaskEffect, TaskInput};

#[cfg(test)]
mod tests;
