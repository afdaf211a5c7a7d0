//! Converts the flags of `run` and `create` to the request that creates a container. Only [`run`]
//! does I/O.
//!
//! [`flags`] defines the flags and translates them to the request. Groups of flags are in
//! [`network`], [`isolation`] and [`resources`]. [`ports`] parses the values of `--publish`. The
//! flags that services have too are in [`crate::flags`]. [`run`] creates the container, and pulls
//! its image if necessary.

pub(super) mod command;
mod flags;
mod isolation;
mod network;
mod ports;
mod resources;
#[cfg(test)]
mod tests;

pub(super) use flags::{CreateFlags, StreamName, environment};
pub(super) use resources::{ResourceFlags, restart_policy};
