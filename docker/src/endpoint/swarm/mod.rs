//! The calls for the swarm.
//!
//! Each function translates a request into gRPC calls on the daemon's own socket, the same calls
//! that the `skep` command makes. So the managers' rules exist once, and a manager that does not
//! lead forwards the calls as usual.
//!
//! **Invariant**: each HTTP call has its own connection to the socket. With a shared connection, a
//! few clients that do not read their logs would use up its flow control window, and all other
//! calls would wait.
//!
//! Read next: `daemon.rs` for the connection, and `model/swarm` for the JSON.

pub(super) mod cluster;
mod daemon;
pub(super) mod network;
pub(super) mod node;
pub(super) mod object;
pub(super) mod ready;
pub(super) mod service;
pub(super) mod task;
