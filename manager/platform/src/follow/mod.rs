//! Decides what the followers of branches deploy and remove. The daemon of one manager does the work.
//!
//! - **Owns** the followers in the store, and one API token for each running step.
//! - **Input and output.** The daemon reports each listing, fetch and result, and gets its next order
//!   (`steps`). Its deploy is an ordinary call with that token, which `deploys` restricts and signs.
//! - **Invariants.** Only a new head, new settings or a user's request causes a deploy. During a pause, only the commit
//!   that runs is deployed. Each branch has at most one step, and its token ends with that step. A preview becomes the follower's in the
//!   transaction that creates it, stops being so with a user's deploy, and nothing else is removed.
//! - **Previews.** Their age counts from the look that saw the commit, or from the commit's date if
//!   the branch is older than the follower. The newest waiting branch gets a free place. A removal
//!   follows only a successful look.
//! - **Crash and leader change.** A listing names the running steps, so it shows an interrupted deploy. The
//!   history of the stack then says whether to wait for it or to repeat it. The daemon sends a new leader its `logs`.
//! - **Why not always the leader's daemon?** A build on another node has no cache, and so replaces all
//!   built services. The follower moves only if its manager is down.
//!
//! Read next: `settings` and `variables` (requests of users), `steps`, then `facts` (what the state says about a stack),
//! `pause` (which commit may be deployed) and `release` (when it waits for the last one).

pub mod deploys;
mod facts;
mod login;
mod logs;
mod news;
mod pause;
mod release;
mod service;
mod settings;
mod steps;
#[cfg(test)]
mod tests;
mod variables;

pub use release::wait_of;
pub use service::FollowService;
pub use settings::merged;

use skep_manager_state::store::ProposeError;

/// A call about followers that failed. Each text completes "failed to".
#[derive(Debug, thiserror::Error)]
pub(crate) enum FollowError {
    #[error("follow a branch: {0}")]
    Invalid(String),
    #[error("find the follower {0}; see `skep stack ls`, or give an address to `skep stack follow`")]
    Missing(String),
    #[error("find the follower {stack}: it is a preview of the follower '{follower}'; name that, or remove the stack")]
    Preview { stack: String, follower: String },
    #[error("follow a branch: {0}")]
    Refused(String),
    #[error("change the variables: {0}")]
    Variables(String),
    #[error("cancel the deploy of {name}: {why}")]
    Cancel { name: String, why: String },
    #[error(transparent)]
    Write(#[from] ProposeError),
}
