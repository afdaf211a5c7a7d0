//! A simulated executor whose containers exist only in memory. Performance tests of the managers
//! use this executor to run thousands of agents in one process. Other tests use it if they do not
//! need real containers.
//!
//! The simulation follows the contract of [`Executor`](crate::sys::Executor) exactly. A running
//! task needs only one map entry. To simulate a restart of a daemon, drop the agent and start
//! another one with the same [`SimExecutor`].
//!
//! All code is in [`run`].

pub mod run;

pub use run::{SimConfig, SimExecutor};
