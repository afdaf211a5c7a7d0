//! Starts and stops the loops that run only on the leader.
//!
//! - **Owns** these loops: dispatcher, membership, allocator, scheduler, orchestrator, stacks,
//!   autoscaler, routes, certificates, backups, moves of volumes, and the rotation of the root certificate.
//!   Only this module and [`crate::run`] import all components.
//! - **Input and output.** This module watches whether this manager is the leader, and runs the
//!   loops during that time.
//! - **Invariants.** A loop runs only while this manager is the leader. All loops of one term end
//!   before the loops of the next term start. Each proposal contains its term and is refused in any
//!   other term. A loop may notice a loss of leadership before this module does, and then ends by
//!   itself. Whenever one loop ends, this module stops all other loops. If this manager is still
//!   the leader, the module restarts all loops.
//! - **Leader change.** Every loop starts from the stored state, so the old leader passes nothing
//!   on to the new one. The old leader deletes the data that existed only in its memory. The agents
//!   report this data again to the new leader.
//! - **Order.** The dispatcher starts first, because agents are already trying to connect to the
//!   new leader. The allocator and the scheduler start before the orchestrator, so that they are
//!   ready when the orchestrator creates the first tasks. All loops stop at the same time. The stop
//!   order does not matter, because no proposal can succeed after the loss of leadership.

pub mod run;
#[cfg(test)]
mod tests;

pub use run::{LeaderContext, lead};
