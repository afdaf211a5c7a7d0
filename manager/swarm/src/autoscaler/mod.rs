//! Chooses the number of replicas of each autoscaled service, based on the load of the service's
//! tasks.
//!
//! - **Owns** the replica count of each autoscaled service. The orchestrator creates and removes
//!   the tasks.
//! - **Input and output.** The loop works in rounds. Each round reads the agents' measurements,
//!   proposes new replica counts, and requests measurements for the next round. Requests and
//!   answers pass through the leader's in-memory state. Agents measure only on request, so a
//!   cluster without autoscaled services has no extra work.
//! - **Invariants.** The replica count stays between its minimum and maximum. It grows only if two
//!   rounds in a row need more replicas. It shrinks only if every round in the quiet period (the
//!   scale-down delay) needs fewer replicas. A task without a measurement never causes a change.
//! - **Crash and leader change.** Measurements exist only in the memory of the leader. A new leader
//!   keeps the number of replicas, and begins the quiet period again.
//! - **Why is the quiet period counted in rounds, not in time?** A clock that jumps forward would
//!   end the period early.
//! - **Why does scaling not create a new spec version?** Frequent scaling would push the real
//!   versions out of the history. Each new version would also reset the restart counters and resume
//!   a paused update.
//!
//! **Read next**: [`load`] computes how many replicas one round needs, and [`plan`] decides when to
//! scale.

mod load;
mod plan;
mod run;
#[cfg(test)]
mod tests;

pub use plan::{Autoscaler, PERIOD, ScalePlan};
pub use run::run;
