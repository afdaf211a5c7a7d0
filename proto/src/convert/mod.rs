//! Converts received messages into validated values, and values into messages. All untrusted input
//! passes through this module before the business logic sees it.
//!
//! `TryFrom<pb::X> for model::X` checks everything that can be checked from the message alone:
//! formats, ranges and known enum values. Checks that need the cluster's state, such as duplicate
//! names and missing nodes, are elsewhere. `From<&model::X> for pb::X` cannot fail. A value that is
//! converted to a message and back is equal to the original.

mod cluster;
mod container;
mod data;
mod error;
mod fields;
mod job;
mod login;
mod mount;
mod network;
mod node;
mod object;
mod placement;
mod rollout;
mod service;
mod spec;
mod task;
mod volume_move;

pub use cluster::raft_timing;
pub use error::ConvertError;
pub use fields::{moment, required};
pub use object::object_kind;
