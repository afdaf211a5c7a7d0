//! Manages the user-visible containers of this machine.
//!
//! **Containers and runs.** A container consists of a record and a home directory, which both exist
//! until the container is removed. The record holds the [`ContainerConfig`], the name and the last
//! exit. The home directory holds the writable layer and the logs. A *run* is one execution of the
//! container by [`skep_runtime::Runtime`]. A run has a shim, namespaces, cgroups and an exit code,
//! and uses the container's id. Starting an exited container creates a new run with the same home
//! directory.
//!
//! **Durable containers** survive a reboot. Their records and home directories are in
//! `DATA/engine/containers/ID`. Their runs are removed from the runtime as soon as the exit is
//! recorded.
//!
//! **Transient containers** are the containers of swarm tasks, and containers with `auto_remove`.
//! Their records are in `RUN/engine`, which is empty after a reboot. The runtime gives each one a
//! temporary home directory, so the engine can create these containers without waiting for the
//! disk.
//!
//! A finished run of a transient container stays in the runtime until the container is removed,
//! because removing the run would also delete the temporary home directory. If a user starts the
//! container again, its files move to `DATA/engine/transient/ID`. For a swarm task, the engine
//! creates the run together with the container, so that the later start is fast.
//!
//! **States** (`lifecycle.rs`): created → running ⇄ paused → exited → running …, and finally
//! `Removing`. The state is `Restarting` while a restart policy waits before the next attempt.
//!
//! **Calls** (`containers.rs`). Each container has a lock, so two calls never change it at the
//! same time. A call holds the lock while it starts, signals or removes the container. It releases
//! the lock while it waits for the program to exit, so `kill` can interrupt a slow `stop`. A change
//! continues if its client disconnects. `get` and `list` read data in memory, so they never wait
//! for the disk. No call holds the lock while it waits for a client (`transfer.rs`).
//!
//! **Background tasks.** Each run has a tokio task that waits for the exit. This task records the
//! exit, publishes the events in Docker's order, and asks `policy.rs` whether to restart the
//! container. Another task runs the health checks.
//!
//! **Invariants**
//! - A name belongs to one container.
//! - An acknowledged `create`, `rename`, `update` or `remove` of a durable container survives a
//!   power loss.
//! - After a `stop`, a container does not start again by itself. The only exception, as in Docker:
//!   a reboot starts containers with the policy `always`.
//! - Clients that wait for a container are notified of each exit, even if the container starts
//!   again at once.
//! - Between two `start` events, there is exactly one `die` event.
//! - A damaged record is skipped with a warning. The files of its container stay.
//!
//! **Difference from Docker.** An automatic restart can fail, for example because the container
//! depends on another container that is not running yet. Skep treats the failure as an exit, so the
//! restart policy tries again. Docker does not retry, so the container stays stopped.
//!
//! **Daemon crash**: containers continue to run. The next daemon reads the records, adopts the runs
//! from the runtime, and handles exits that happened meanwhile. It also adopts runs that were
//! started by an older Skep version, although they have no record.
//!
//! **Reboot**: all runs and all transient containers are gone; the runtime keeps only the logs of
//! tasks. Containers that were running get the exit code 255, and the restart policy decides whether
//! they start.
//!
//! Read next: `config.rs` for the configuration of a container, `lifecycle.rs`, `policy.rs` and
//! `health.rs` for the decisions, and `containers.rs` for the calls.
//!
//! - `containers.rs` has the public calls. `engine.rs` has the state that all calls share.
//! - `create.rs`, `start.rs`, `stop.rs`, `change.rs` and `remove.rs` change containers. `follow.rs`
//!   waits for the exit of each run, and applies the restart policies. `open.rs` continues the work
//!   of the previous daemon.
//! - `checks.rs` runs health checks. `exec_programs.rs` does the work of `docker exec`: it runs
//!   additional programs in containers.
//! - `connections.rs` connects containers to networks, and `cluster_networks.rs` to overlay
//!   networks.
//! - `instance.rs` defines a container in memory, and `record_files.rs` stores its record.
//! - `docker_paths.rs` redirects mounts of Docker's socket and data directory.
//! - `machine.rs` connects the containers to the runtime, the images and the volumes.
//! - `files.rs` reads and writes the files of containers. `access.rs` finds these files, and
//!   `transfer.rs` keeps slow clients from blocking a container.

mod access;
mod change;
mod checks;
mod cluster_networks;
mod config;
mod connections;
mod containers;
mod create;
mod defaults;
mod details;
mod docker_paths;
mod early_checks;
mod engine;
mod error;
mod exec_programs;
mod execs;
mod files;
mod follow;
mod halt;
mod health;
mod index;
mod instance;
mod lifecycle;
mod log_driver;
mod machine;
mod mounts;
mod name;
mod networks;
mod open;
mod output_filter;
mod policy;
mod project_volumes;
mod record;
mod record_files;
mod remove;
mod start;
mod stop;
mod supervision;
#[cfg(test)]
mod tests;
mod transfer;

pub use change::UpdateRequest;
pub use cluster_networks::ClusterNetworks;
pub use config::{ContainerConfig, HealthCheck, HealthTest, NewContainer, RestartPolicy, VolumeMount};
pub use containers::{Containers, ContainersConfig, RemoveRequest, StopRequest, WaitCondition};
pub use details::{
    ContainerDetails, ContainerState, ExecDetails, HealthResult, HealthState, HealthStatus, MountKind, MountPoint,
    WaitedExit,
};
pub use docker_paths::BindSource;
pub use error::ContainerError;
pub use files::{CommitRequest, WriteFilesOptions};
pub use halt::halt;
pub use log_driver::{LogChoice, log_fields};
pub use name::generated as generated_name;
pub use networks::dns_names;
pub use output_filter::OutputFilter;
pub use skep_runtime::files::{ChangeKind, PathStat};
