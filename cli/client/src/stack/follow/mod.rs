//! Stacks that follow a branch.
//!
//! - **On the user's machine,** [`command`] has `stack follow` and `stack unfollow`. It sends the [`settings`],
//!   and [`wait`] shows the deploy. [`env`] changes single variables. [`lists`] describes followers for other commands.
//! - **On a manager,** the follower runs `stack deploy`. [`inside`] has all that differs from a user's deploy.

mod command;
mod env;
mod inside;
mod lists;
mod settings;
mod wait;

pub(super) use command::{FollowFlags, UnfollowFlags, follow, unfollow};
pub(super) use env::{EnvCommand, env};
pub(super) use inside::FollowedDeploy;
pub(crate) use lists::followers;
pub(super) use lists::{fields, rows, summary};
