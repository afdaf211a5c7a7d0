//! Small functions that both the cluster and the container runtime need. These two parts of Skep
//! must not depend on each other, so the functions have their own crate.

pub mod disk;
pub mod label;
pub mod name;
