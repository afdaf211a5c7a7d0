//! The agent of a node. The agent keeps a session with the leader, stores the list of the node's
//! tasks on disk, and runs the tasks through an [`Executor`](sys::Executor). The agent makes no
//! decisions about the cluster, and continues to work without managers.
//!
//! An assignment passes through these modules:
//!
//! - [`run`] receives the assignment from the stream, and [`assignment`] validates it.
//! - [`worker`] compares the assignment with the known tasks, and [`task`] chooses the next step of
//!   each task.
//! - [`write_schedule`] decides when the task list is written to [`disk`].
//! - [`run`] executes the step through [`sys`], and [`report`] sends the result to the managers.
//!
//! [`node`] combines these decisions. [`session`] keeps the connection to a manager. [`contact`]
//! records the last confirmed contact with a leader. [`identity`] holds the node's certificate,
//! and [`vault`] encrypts its keys. [`network`] connects the tasks
//! to overlay networks and ingress ports.

pub mod assignment;
pub mod client;
pub mod contact;
pub mod disk;
mod error;
pub mod executor;
pub mod identity;
pub mod keeper;
pub mod network;
pub mod node;
pub mod order;
pub mod record;
pub mod report;
pub mod run;
pub mod session;
pub mod sim;
pub mod sys;
pub mod task;
mod task_container;
pub mod vault;
pub mod worker;
pub mod write_schedule;

pub use error::AgentError;
pub use run::{Agent, AgentConfig, AgentView};
