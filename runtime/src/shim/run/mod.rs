//! Runs the processes that belong to a container: the fork server, the shim, and the container's
//! init process.
//!
//! The files are best read in the order in which their code runs. `fork_server.rs` comes first,
//! then `process.rs` with the start of the shim. After the clone of the init process, the shim runs
//! `supervise.rs`, and the init process runs `init.rs`. The shim uses `output.rs` for the output
//! streams, `log.rs` for the log, and `exec.rs` for programs that `docker exec` starts.
//! `options.rs` contains the steps that only containers with special options need.
#![expect(clippy::disallowed_methods, reason = "driver: owns the container's process, its clock and its files")]

mod exec;
mod fork_server;
mod init;
mod log;
mod options;
mod output;
mod process;
mod supervise;
mod watchdog;

pub use process::main;
pub(crate) use process::process_id;
