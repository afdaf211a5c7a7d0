//! Runs the agent. One loop waits for an event, passes it to the state machine, and executes the
//! resulting actions.
//!
//! All decisions are in [`crate::node`]. This component owns the clock, the stream to the manager,
//! the tokio tasks that execute steps, and the writes of the task list. Every event is a
//! [`driver::DriverEvent`]. The loop handles events one after the other, so decisions never run at the
//! same time. Everything slow (steps, writes, connections) runs outside the loop and returns its
//! result as an event.
//!
//! - **Start:** the agent reads the task list and lists the existing containers. If the task list
//!   or the containers cannot be read, the agent does not start.
//! - **Crash:** the task list shows which tasks were accepted, and the containers show the progress
//!   of these tasks. After the restart, the daemon repeats any step that was interrupted before it
//!   completed.
//! - **Leader change:** the stream closes, the session's state machine finds another manager, and
//!   the agent sends all statuses again. Tasks are not affected.
//! - **Stop:** the agent sends a goodbye message, waits for steps that change containers, and
//!   writes the task list. Containers continue to run. If a container ends later, the next daemon
//!   reads its exit code from the runtime's files.
//!
//! An idle agent has one loop, one stream, the link for the calls of the leader, and a small future for
//! each running task. It wakes up only to send heartbeats, and once a minute to check whether the
//! machine's description has changed.
//!
//! [`agent`] is the handle for the daemon. [`driver`] contains the loop. [`steps`] executes steps,
//! [`link`] holds the stream, [`renew`] renews the certificate, [`storage`] writes the files,
//! [`describe`] reads the description of the machine, and [`clock`] reads the time.

pub mod agent;
pub(crate) mod clock;
pub(crate) mod describe;
pub mod driver;
pub(crate) mod link;
pub(crate) mod renew;
pub(crate) mod steps;
pub(crate) mod storage;
#[cfg(test)]
mod tests;

pub use agent::{Agent, AgentConfig, AgentView};
