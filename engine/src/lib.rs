//! Manages the containers, images and volumes of one machine for its users.
//!
//! The crate builds on [`skep_runtime`], which stores layers and runs processes. The engine adds
//! the functions that users expect: durable records of containers with names, restart policies and
//! health checks; volumes; images from registries; and events. It knows nothing of clusters. The
//! agent runs tasks with it, and the daemon serves the commands of users with it, so the same rules
//! apply to tasks and to the containers of users.
//!
//! Read next: [`container`] for the life of a container, [`volume`], [`network`], [`image`],
//! [`registry`], and [`event`].

pub mod container;
pub mod event;
pub mod image;
pub mod network;
pub mod registry;
pub mod volume;
