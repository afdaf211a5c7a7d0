//! The rules for releases and for sleep that several components ask. Like `data`, they read the state,
//! and `apply` never calls them. So a mend here needs no feature level.
//!
//! - `trials.rs` says which releases requests judge, and whether they may go on. `routes/judge` makes the findings.
//! - `traffic.rs` has the requests of the last hour, and says which routes keep failing.
//! - `significance.rs` compares two shares of failures.
//! - `orders.rs` has the moves and backup jobs of a node.
//! - `reach.rs` says which services a change can affect.
//! - `symptoms.rs` finds the tasks that keep crashing, and the release after which a fault began.
//! - `siblings.rs` finds the services that are members of one cluster.
//! - `sleep.rs` says which stacks may sleep. `stack/sleep` decides when.
//! - `spare_images.rs` says which node keeps a second copy of a private image.
//! - `step_data.rs` says for which snapshots a migration waits. `backups/safety.rs` orders them.
//!
//! **Leader change.** The findings and the requests are only in the leader's memory. A new leader collects them again.

mod orders;
mod paths;
mod reach;
mod siblings;
mod significance;
mod sleep;
mod spare_images;
mod step_data;
mod symptoms;
mod traffic;
mod trials;

pub use orders::volume_orders;
pub(crate) use orders::{job_for_node, transfer_address};
pub(crate) use reach::{all_dependencies, dependents, shares_source};
pub(crate) use siblings::siblings;
pub(crate) use significance::{RequestCounts, fisher};
pub(crate) use sleep::sleep_time;
pub(crate) use spare_images::uses_digest;
pub(crate) use step_data::SNAPSHOT_WAIT_MAX;
pub(crate) use traffic::{TrafficHistory, path_key};
#[cfg(test)]
pub(crate) use trials::Trial;
pub(crate) use trials::{
    Finding, Findings, ReleaseGate, TrialStage, TrialWait, fallback_spec, is_unfinished, program_number,
    release_version, runs_earlier_program, spec_in_force,
};
