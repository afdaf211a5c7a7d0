//! Manages the containers, images and volumes of one machine for its users.
//!
//! The crate builds on [`skep_runtime`], which stores layers and runs processes. The engine adds
//! the features that users expect: durable records of containers with names, restart policies and
//! health checks; volumes; images from registries; and events. The engine does not know about
//! clusters. The agent uses the engine for tasks, and the daemon uses the engine for the commands
//! of users. So the same rules apply to all containers.
//!
//! Read next: [`container`] for the life of a container, [`volume`], [`network`], [`image`],
//! and [`event`].

mod bodies;
pub mod container;
pub mod event;
pub mod image;
pub mod network;
mod random;
pub mod volume;

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time in Unix nanoseconds.
#[must_use]
pub fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
