//! The code that both ends of the swarm's API share, but not its server (see `skep_manager::api`).
//! The crate also runs on macOS.
//!
//! - `validate` checks specs against `limits`, without the state of a cluster and without I/O.
//! - `json` converts the swarm's objects to Docker's JSON, and `diff` compares specs in this form.
//! - `channel` names the caller of a call, and `proof` lets a client recognize its swarm.
//! - `link` leads a call to a daemon, and `exit` has the exit codes of commands.
//! - `tunnel` carries a connection between a user and a task.
//!
//! Programs outside Skep use the re-exports of the other crates.

pub mod channel;
pub mod diff;
pub mod edge;
pub mod exit;
pub mod json;
pub mod limits;
pub mod link;
pub mod node_link;
pub mod proof;
pub mod tunnel;
pub mod validate;

/// The commit from which the binary was built. `main` sets it, so that a new commit does not rebuild
/// this crate.
pub static COMMIT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
