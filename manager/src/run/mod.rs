//! Starts, runs and stops a manager.
//!
//! - **Owns** the parts that the other components share: the store, Raft, the TCP port with its
//!   gRPC services, and the leader's loops. Only this component and [`crate::leader`] use all other
//!   components directly.
//! - **Input and output.** The component gets the state directory, the listen address and the
//!   identity of the node. It returns a [`Manager`], which the daemon keeps and closes.
//! - **Order.** Raft starts first, because the gRPC services need the cluster state. The port is
//!   opened next, so that a port conflict is found before the cluster is created. The first
//!   transaction of a new cluster comes last. Shutdown uses the reverse order: Raft stops last, so
//!   that it can still store the final proposals of the gRPC services and the leader's loops.
//! - **Crash.** After a crash, the Raft log contains either the whole new cluster or nothing. If
//!   the creation of the cluster was interrupted, the next attempt removes the incomplete files.
//!
//! Files: `manager` (the manager itself), `config` (its settings), `server` (the port and the
//! leader's loops), `services` (routes calls to gRPC services), `manager_client` (calls to other
//! managers, for example to join or leave), `membership_check` (detects this manager's removal),
//! `recovery` (rebuilds a cluster from one manager's state or from a backup), `leader_watch`
//! (publishes the leader and the reachable members).

pub mod config;
pub mod error;
mod leader_watch;
pub mod manager;
mod manager_client;
mod membership_check;
mod recovery;
pub mod server;
mod services;
#[cfg(test)]
mod tests;

pub use config::{ClusterSummary, ManagerConfig, NewCluster};
pub use error::ManagerError;
pub use manager::Manager;
pub use recovery::RestoreConfig;
pub use server::{ManagerServer, ServerContext};
pub use services::LocalApi;
