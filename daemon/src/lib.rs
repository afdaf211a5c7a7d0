//! The daemon: one process for each node. It contains the container runtime. In a swarm, the daemon
//! also runs an agent. On a manager node, it also runs a manager.
//!
//! - **Owns** the data directory, the run directory with the local socket, and `swarm.json`. Both
//!   directories are locked, so a second daemon cannot use them. `swarm.json` says whether this
//!   machine is part of a swarm. The daemon writes this file before it starts to work in a new
//!   role.
//! - **Input and output**: The daemon gets calls on the local socket ([`grpc`]), SIGTERM and
//!   SIGINT. It runs containers through the runtime.
//! - **Startup order**: The daemon locks its directories. It starts the runtime, which takes over
//!   the containers of the previous daemon. Then it opens the local socket, and starts the node in
//!   its swarm. The socket opens before the node starts, so that `skep info` can show a start
//!   error.
//! - **Shutdown order**: The agent reports the shutdown. The manager transfers its leadership to
//!   another manager and writes its files. Then the socket closes. The containers continue to run,
//!   because each has its own shim. The keeper answers their DNS queries, holds the Docker socket,
//!   and reports to the managers.
//! - **Crash**: All important data is on disk. The next start reads the containers, the Raft log,
//!   the agent's task list and `swarm.json`, exactly like any other start.
//!
//! [`docker`] serves the Docker API. [`membership`] implements `swarm init`, `join` and `leave`.
//! [`data_dir`] stores the settings of the swarm. [`lifecycle`] starts and stops everything.
//! [`config`] completes the flags from a file. [`check`] examines the machine.
//! [`remote`] serves clients with a token over TLS.

pub(crate) mod address;
mod audit;
mod backups;
pub mod check;
pub mod config;
mod container_logs;
pub mod data_dir;
mod deadline;
pub(crate) mod docker;
mod docker_link;
mod follow;
pub(crate) mod gate;
pub(crate) mod grpc;
mod history;
mod leader_contact;
pub mod lifecycle;
mod machine_network;
pub(crate) mod membership;
pub(crate) mod metrics;
mod notify;
pub mod options;
mod origin;
mod registry;
pub mod remote;
mod rescue;
mod socket;
mod socket_group;
pub(crate) mod swarm_events;
mod sys;
mod systemd;
mod task_sockets;
mod telemetry;
mod threads;

pub use skep_api::COMMIT;
pub use skep_api::edge::edge_part_name;
pub use skep_image::registry::use_builtin_name_lookup;
pub use sys::Allocator;

/// First argument that starts the shim of a container. A shim must stay small and single-threaded.
/// So `main` checks for this word before it touches the command line parser or the async runtime.
pub const SHIM_WORD: &str = "shim";

/// First argument that starts the keeper of a node.
pub const KEEPER_WORD: &str = "keeper";
