//! API endpoints for the swarm.
//!
//! Each function translates a request into gRPC calls on the daemon's own socket, just like the
//! `skep` command. So this module does not need to duplicate the managers' rules. If this node is a
//! follower, the daemon forwards the calls to the leader as usual.
//!
//! **Invariant**: each HTTP call has its own connection to the socket. On a shared connection, a
//! few clients that stop reading their logs would fill the flow control window and block all other
//! calls.
//!
//! **Images.** If the registry fails but a node has built or loaded the image, the `docker` command
//! gets the image id in place of a digest. For other clients, `GET /distribution/NAME/json` only
//! asks the registry.
//!
//! **Deleted tasks** can be inspected for a minute after `docker service logs` has printed their
//! first line.
//!
//! Read next: `daemon.rs` for the connection, and `model/swarm` for the JSON.

pub(super) mod changes;
pub(super) mod cluster;
mod daemon;
pub(super) mod image;
pub(super) mod network;
pub(super) mod node;
pub(super) mod object;
pub(super) mod ready;
pub(super) mod service;
pub(super) mod stack;
pub(super) mod task;
mod trial;
