//! Converts the flags of `run` and `create` to the request that creates a container. Only [`run`]
//! does I/O.
//!
//! [`flags`] defines the flags and translates them to the request. Groups of flags are in
//! [`network`], [`isolation`], [`health`] and [`resources`]. [`ports`] and [`mounts`] parse the
//! values of `--publish`, `--volume` and `--mount`. [`run`] creates the container, and pulls its
//! image if necessary.

pub(super) mod command;
mod flags;
mod health;
mod isolation;
mod mounts;
mod network;
mod ports;
mod resources;
#[cfg(test)]
mod tests;

pub(super) use flags::{CreateFlags, StreamName, environment};
pub(crate) use health::HealthFlags;
pub(crate) use isolation::{device, ulimit};
pub(crate) use mounts::mount;
pub(crate) use resources::parse_swap;
pub(super) use resources::{ResourceFlags, restart_policy};
