//! The state of a swarm, and the Raft log that keeps it equal on all managers. It decides nothing by itself.
//!
//! - [`store`]: the tables, the changes, and `apply`, whose rules are frozen for each feature level. It also has the
//!   tables of stacks, routes and backups, because a stored log must always lead to the same state.
//! - [`raft`]: writes the transactions to disk, and replicates them.
//! - [`net`]: the listener on the manager's TCP port, and the links through which the leader calls nodes.
//!
//! The other files serve all crates of the manager:
//! - [`caller`]: the caller of a request, and its permissions.
//! - [`status`]: the gRPC codes of errors.
//! - [`group`]: the members of the Raft group.
//! - [`feature`]: feature levels. They let managers of two versions work together.
//! - [`limits`] and [`rate_limit`]: limits on input from outside, and on how often a caller may cause work.
//! - [`proof`] and [`root_key`]: let a manager prove that it holds the state.
//! - [`sys`]: the clock and random numbers, for the files that do I/O.

// The shared fixtures name this crate as the others do.
#[cfg(test)]
extern crate self as skep_manager_state;

pub mod caller;
pub mod feature;
pub mod group;
pub mod limits;
pub mod net;
pub mod proof;
pub mod raft;
pub mod rate_limit;
pub mod root_key;
pub mod status;
pub mod store;
pub mod sys;

#[cfg(test)]
#[path = "../../fixture/mod.rs"]
mod fixture;
