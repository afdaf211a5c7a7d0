//! The orchestrator: it turns services into tasks on nodes. It builds and runs without the code for stacks, routes,
//! backups and git. It reads their stored records only where these bind a task.
//!
//! Each loop of the leader waits for a change, reads the state and proposes transactions:
//! - [`orchestrator`] creates and removes tasks.
//! - [`autoscaler`] chooses the number of replicas, based on the load.
//! - [`allocator`] assigns published ports.
//! - [`scheduler`] assigns tasks to nodes.
//! - [`dispatcher`] sends each agent its tasks, and receives its reports.
//! - [`membership`] changes the Raft group, and [`ca`] issues the certificates of nodes.
//!
//! [`forward`] sends a request to the leader, and [`requests`] turns it into changes. [`access`] gives nodes the
//! secrets of their tasks, and connects users with tasks.
//!
//! These components do not import each other. They share the rules in [`data`], [`fit`], [`balance`], [`siblings`],
//! [`late_crashes`], [`spare_images`], [`successors`], [`updates`] and [`waits`]. Most of those are methods of the state, in traits that a user must import. `apply` cannot
//! call them, so a mend there needs no feature level. [`platform`] has all questions to the crate above.

// The shared fixtures name this crate as the others do.
#[cfg(test)]
extern crate self as skep_manager_swarm;

pub mod access;
pub mod allocator;
pub mod autoscaler;
pub mod balance;
pub mod ca;
pub mod data;
pub mod dispatcher;
pub mod fit;
pub mod forward;
pub mod late_crashes;
pub mod membership;
pub mod orchestrator;
pub mod platform;
pub mod requests;
pub mod scheduler;
pub mod siblings;
pub mod spare_images;
mod status;
pub mod successors;
pub mod updates;
pub mod waits;

#[cfg(test)]
#[path = "../../fixture/mod.rs"]
mod fixture;
#[cfg(test)]
#[path = "../../fixture/claims.rs"]
mod fixture_claims;
#[cfg(test)]
mod tests;
