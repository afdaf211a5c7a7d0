//! Converts a swarm to files, and reports what the files cannot express. Only [`disk`] does I/O.
//!
//! Each stack gets a folder with a Compose file ([`stack`], [`service`], [`mounts`], [`placement`]), and
//! with scripts that stop and start its services in Docker ([`switch`]). A service outside of stacks
//! becomes a stack of its own. [`shared`] writes a script for the objects that belong to no single stack.
//!
//! Read next: [`swarm`], then [`service`].

mod disk;
mod fields;
mod mounts;
mod networks;
mod placement;
mod service;
mod shared;
mod stack;
mod swarm;
mod switch;
mod text;

pub(super) use swarm::Export;
