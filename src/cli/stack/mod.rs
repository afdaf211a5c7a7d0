//! `skep stack`: commands for stacks. A stack is a group of services that is defined in Compose
//! files.
//!
//! *Input and output*: [`files`] reads the Compose files of this machine with the crate
//! `skep_compose`. [`deploy`] sends the result to the managers, which compare it with the cluster.
//! So `plan` and `deploy` use the same comparison, and no secret data comes back to the client.
//! The managers also finish or roll back a deploy. [`wait`] only shows their progress.
//!
//! *Code without I/O*: [`plan`] describes a plan, and [`verdict`] interprets the progress.
//!
//! *Where to read next*: [`StackCommand`], then [`deploy`].

mod command;
mod deploy;
mod files;
mod list;
mod plan;
mod remove;
mod verdict;
mod wait;

pub(crate) use command::{StackCommand, run};
