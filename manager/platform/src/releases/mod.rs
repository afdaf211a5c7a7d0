//! The rules for releases that several components ask. They only read the state, so a mend here needs no feature level.
//!
//! - `trials.rs` says which releases requests judge, and whether they may go on. `routes/judge` makes the findings.
//! - `traffic.rs` has the requests of the last hour, and says which routes keep failing.
//! - `significance.rs` compares two shares of failures.
//! - `reach.rs` says which services a change can affect.
//! - `symptoms.rs` finds the tasks that keep crashing, and the release after which a fault began.
//! - `steps.rs` finds the jobs of a deploy that restored data has missed.
//!
//! **Leader change.** The findings and the requests are only in the leader's memory. A new leader collects them again.

mod paths;
mod reach;
mod rollback;
mod significance;
pub(crate) mod steps;
mod symptoms;
mod traffic;
mod trials;

pub(crate) use reach::{all_dependencies, dependents, shares_source};
pub(crate) use rollback::{can_keep_replicas, changed_data};
pub use rollback::{checked_rollback, version_before_release};
pub(crate) use significance::{RequestCounts, fisher};
pub use symptoms::Symptoms;
pub use traffic::{TrafficHistory, path_key};
#[cfg(test)]
pub(crate) use trials::Trial;
pub(crate) use trials::Trials;
pub use trials::{Finding, Findings, TrialWait, program_number, release_version, runs_earlier_program};
