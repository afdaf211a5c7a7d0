//! Implements the functions of [`Runtime`].
//!
//! - `runtime.rs` contains the public functions. They run blocking work on separate threads.
//! - `create.rs` creates containers. `end.rs` signals, stops and removes containers. `watch.rs`
//!   waits for their exit. `throttle.rs` limits concurrent creations.
//! - `environment.rs` computes the options for the shim. `devices.rs` finds the devices of a
//!   container.
//! - `adopt.rs` adopts the containers of the previous daemon, and cleans up partly created
//!   containers.
//! - `purge.rs` removes everything that the runtime has created on the machine.
//! - `error.rs` defines the errors. They wrap those of all other components.
//! - `registry.rs` stores the containers of this daemon.
//! - `fork_server.rs` starts shims. `shim_connection.rs` sends requests to a shim.
//! - `backend.rs` provides images and network. `host_setup.rs` prepares directories, device rules
//!   and name servers.
//! - `endpoints.rs` connects containers to networks. `names.rs` registers containers with the DNS
//!   server, and `name_files.rs` updates files such as `/etc/hosts`.
//! - `live.rs` contains the public functions that act on a running container. `streams.rs` connects
//!   clients to the streams of a container, and starts exec programs.
//! - `limits.rs` limits, pauses and resumes containers. `usage.rs` reads their resource usage and
//!   their processes. `hold.rs` suspends them for a limited time.
//! - `confinement.rs` chooses the AppArmor profile and the SELinux labels. `id_ranges.rs` chooses
//!   the user ids of confined containers.
//! - `steps.rs` contains functions for callers that stop and remove a container step by step.
//!   `halt.rs` stops all containers without a daemon.
//! - `trial.rs` runs one container without a daemon, to examine the machine.
//! - `log_stream.rs` sends the log of a container to a reader. `log_config.rs` checks the options
//!   for this log. `kept_logs.rs` keeps it after a reboot.

pub(crate) mod adopt;
pub(crate) mod backend;
mod build_step;
pub(crate) mod confinement;
pub(crate) mod create;
pub(crate) mod devices;
pub(crate) mod end;
pub(crate) mod endpoints;
pub(crate) mod environment;
pub mod error;
pub(crate) mod fork_server;
mod halt;
mod hold;
pub(crate) mod host_setup;
mod id_ranges;
pub(crate) mod json_log_dir;
mod kept_logs;
pub(crate) mod limits;
pub(crate) mod live;
pub(crate) mod log_config;
pub(crate) mod log_stream;
pub(crate) mod name_files;
pub(crate) mod names;
pub(crate) mod purge;
mod reaction;
pub(crate) mod registry;
pub(crate) mod runtime;
pub(crate) mod shim_connection;
pub(crate) mod steps;
pub(crate) mod streams;
pub(crate) mod sys;
pub(crate) mod throttle;
mod trial;
pub(crate) mod usage;
pub(crate) mod watch;

pub use error::RuntimeError;
pub use halt::{HaltTimes, halt};
pub use hold::{Hold, HoldError};
pub use log_stream::read_logs;
pub use runtime::Runtime;
pub use throttle::Throttle;
pub use trial::{TrialError, run_trial};

pub use crate::shim::state::HALTED;
