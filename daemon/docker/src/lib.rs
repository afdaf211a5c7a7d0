//! The Docker Engine HTTP API, version 1.51, so that unmodified Docker clients work with Skep.
//!
//! This crate only translates between Docker's clients and [`skep_engine`]. The engine manages
//! containers, images, volumes and events, and contains all their logic. This crate has the names,
//! messages and JSON formats that Docker's clients expect. Calls about the swarm become gRPC calls
//! to the managers. The `skep` command prints swarm objects in the same JSON format
//! ([`skep_api::json`]).
//!
//! **Input**: a connection that the caller has accepted, on a unix socket or over TLS with client
//! certificates ([`DockerApi::serve`]). A client can control the whole machine, so the caller must
//! protect the socket. A [`LimitedClient`] gets only the swarm part (`endpoint/rights.rs`).
//! **Output**: calls of the engine, and answers to the client.
//!
//! **Folders**
//! - `request` parses the parts of a request, without I/O: version, path, query, filters and JSON.
//! - `model` has the JSON bodies of requests and responses.
//! - `call` has the input and the output of a handler: bodies, streams and hijacked connections.
//! - `endpoint` has one function for each call, and the table of all paths.
//! - [`build`] has the protocols of builds.
//! - `server` serves the connections, and passes each request to its endpoint.
//! - `status.rs` is the only place that chooses HTTP statuses and messages for errors of the
//!   engine.
//!
//! **Invariants**
//! - If a client disconnects, its streams end at once, but a change that is in progress continues.
//! - Request bodies have a maximum size. Archives are the exception, because they are streamed.
//! - An unsupported request gets an error. The API never pretends that it has succeeded.
//!
//! Read next: `endpoint/mod.rs` for the paths, and `server/mod.rs` for the life of a request.

pub mod build;
mod call;
mod endpoint;
mod error;
mod model;
mod node;
mod request;
mod server;
mod status;
#[cfg(test)]
mod tests;

pub use call::{ApiConfig, ChannelSource, ClientStream, DockerSession, LimitedClient, RestrictedClient};
pub use node::{DaemonSettings, ManagerAddress, NodeInfo, SwarmState, SwarmStatus};
pub use server::DockerApi;
pub use skep_api::channel::{CallMetadata, DaemonChannel};
