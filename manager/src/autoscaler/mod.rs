//! Chooses the number of replicas of autoscaled services from the load of their tasks.
//!
//! - **Owns** the number of replicas of the services that have autoscale settings. The orchestrator
//!   creates and removes the tasks.
//! - **Input and output.** The loop works in rounds. Each round reads the answers of the agents to
//!   the previous round, proposes new numbers, and asks again. The questions and answers pass
//!   through the leader state of the store. Agents measure nothing unless they are asked, so a
//!   cluster without autoscaled services has no extra work.
//! - **Invariants.** The number of replicas stays within its bounds. It grows only after two rounds
//!   in a row have asked for it. It shrinks only after every round of the quiet period has asked
//!   for it. A task without a measurement never causes a change.
//! - **Crash and leader change.** Measurements exist only in the memory of the leader. A new leader
//!   keeps the number of replicas, and begins the quiet period again.
//! - **Why does the quiet period count rounds?** A clock that jumps forward would end it early.
//! - **Why is a new number not a new spec version?** A busy service would lose its history, and
//!   each change would reset the restart counters and resume a paused update.
//!
//! **Read next**: [`load`] computes the need of one round, and [`plan`] decides when to follow it.

mod load;
mod plan;
mod run;
#[cfg(test)]
mod tests;

pub use plan::{Autoscaler, PERIOD, ScalePlan};
pub use run::run;
