//! Carries out the calls for containers.
//!
//! - `containers.rs` has the public calls. `engine.rs` has the state that all calls share.
//! - `create.rs`, `start.rs`, `stop.rs`, `change.rs` and `remove.rs` change containers. `follow.rs`
//!   waits for the exit of each run, and applies the restart policies. `open.rs` continues the work
//!   of the previous daemon.
//! - `checks.rs` runs health checks. `execs.rs` does the work of `docker exec`: it runs additional
//!   programs in containers.
//! - `networks.rs` connects containers to networks, and `cluster_networks.rs` to overlay networks.
//! - `container.rs` defines a container in memory, and `disk.rs` stores its record.
//! - `machine.rs` connects the containers to the runtime, the images and the volumes.
//! - `files.rs` reads and writes the files of containers. `access.rs` finds these files, and
//!   `transfer.rs` keeps slow clients from blocking a container.

mod access;
mod change;
mod checks;
mod cluster_networks;
mod container;
mod containers;
mod create;
mod disk;
mod engine;
mod execs;
mod files;
mod follow;
mod machine;
mod networks;
mod open;
mod remove;
mod start;
mod stop;
mod supervision;
#[cfg(test)]
mod tests;
mod transfer;

pub use access::FoundFiles;
pub use change::UpdateRequest;
pub use cluster_networks::ClusterNetworks;
pub use containers::{Containers, ContainersConfig, RemoveRequest, StopRequest, WaitCondition};
pub use files::{CommitRequest, WriteFilesOptions};

use engine::blocking;
pub(crate) use engine::random_id;
