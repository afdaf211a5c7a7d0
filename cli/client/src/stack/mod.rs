//! `skep stack`: commands for stacks. A stack is a group of services that is defined in Compose
//! files.
//!
//! *Input and output*: [`files`] reads the local Compose files with the crate `skep_compose`.
//! [`deploy`] sends the parsed stack to the managers, which compare it with the cluster state.
//! Because the managers do the comparison, it is the same for `plan` and `deploy`, and the client
//! never receives secret data. The managers also finish or roll back a deploy. [`wait`] only shows
//! their progress. Before a deploy, [`builds`] and [`travel`] store its images and files in the
//! cluster, and [`job_inputs`] notices changed files that stay on the node. [`follow`] lets a manager
//! deploy each commit of a branch.
//!
//! *Code without I/O*: [`plan`] describes a plan, and [`verdict`] interprets the progress.
//!
//! *Where to read next*: [`StackCommand`], then [`deploy`].

mod archive;
mod builds;
mod command;
mod deploy;
mod files;
mod follow;
mod job_inputs;
pub(crate) mod list;
mod logs;
mod notices;
mod outside_users;
mod plan;
mod remove;
mod running;
mod travel;
mod verdict;
mod volumes;
mod wait;

pub(crate) use command::{StackCommand, run};
pub(crate) use follow::followers;
