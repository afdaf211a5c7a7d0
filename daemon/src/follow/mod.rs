//! Looks at the branches that stacks follow, and deploys their commits.
//!
//! - **Input and output.** [`run`] reports the heads of the branches to the leader, and starts a [`step`] for each
//!   order. It keeps looking meanwhile, and ends the steps that the leader calls outdated.
//!   The leader decides everything (`manager/platform/src/follow`).
//! - **A deploy is the ordinary command,** in a container without a network ([`workspace`]). The command reads
//!   each path and variable that a Compose file names, so it sees only the commit and its env files.
//! - **Invariant.** The container has no credential. Git runs outside of it ([`repository`]), and its [`socket`] adds the
//!   API token and the logins for registries to each call.
//! - **Invariant.** All output of the command passes the [`log`], which hides the values of the stored variables.
//! - **Crash.** The next daemon removes the container and the files, and its first look continues the deploy.
//!   The fetched commits and the last [`log`] of each stack stay.
//! - **New settings** are tried before the leader stores them ([`update`]).

mod log;
mod repository;
mod run;
mod socket;
mod step;
mod update;
mod workspace;

pub(crate) use run::{lacks_git, start};
pub(crate) use update::update_follower;
