//! Converts the merged tree of a project to the messages of the cluster's API.
//!
//! [`stack`] converts the whole project. Each group of keys has its own module. All modules read
//! the YAML tree through [`crate::field`], which checks the types and refuses keys that were never
//! read. [`foreign`] lists the keys that a swarm does not support.
//!
//! Names and labels are the same as with `docker stack deploy`, so Docker and Skep see the same
//! stacks. This module does not check the rules that apply to every service, such as valid
//! capability names. The managers check them, and [`locate`] finds the line with the problem.

mod backup;
mod build;
mod cache;
mod confine;
mod container;
mod dependencies;
mod deploy;
mod extension;
mod foreign;
mod locate;
mod mounts;
mod networks;
mod objects;
mod paths;
mod ports;
mod pre_start;
mod privileges;
mod resources;
mod routes;
mod stack;
mod volumes_from;

pub use build::{BuildSection, SERVICE_CONTEXT, ServiceBuild};
pub use locate::ServiceCheck;
pub use mounts::ProjectMount;
pub use paths::{LocalFiles, PathFacts};
pub use stack::Stack;
