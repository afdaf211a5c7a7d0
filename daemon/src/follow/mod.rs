//! Looks at the branches that stacks follow, and deploys their commits.
//!
//! - **Input and output.** [`run`] reports the heads of the branches to the leader, and carries out its
//!   orders. The leader decides everything (`manager/src/follow`).
//! - **A deploy is the ordinary command,** in a container without a network ([`workspace`]). The command reads
//!   each path and variable that a Compose file names, so it sees only the commit and its env files.
//! - **Invariant.** The container has no credential. Git runs outside of it, and its [`socket`] adds the
//!   API token and the logins for registries to each call.
//! - **Crash.** The next daemon removes the container and the files, and its first look continues the deploy.

mod run;
mod socket;
mod workspace;

pub(crate) use run::{lacks_git, start};
