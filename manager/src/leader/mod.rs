//! Starts and stops the loops that only the leader runs.
//!
//! - **Owns** these loops: dispatcher, membership, allocator, scheduler, orchestrator, stacks,
//!   autoscaler and the rotation of the root certificate.
//!   Only this module and [`crate::run`] import all components.
//! - **Input and output.** This module watches whether this manager leads. While it leads, this
//!   module runs the loops.
//! - **Invariants.** A loop runs only while this manager leads. All loops of one term end before
//!   the loops of the next term start, so the loops of two terms never plan at the same time. Each
//!   proposal names its term and is refused in any other term. A loop ends by itself if it is the
//!   first to notice the loss of leadership. This module then stops all other loops, and restarts
//!   them if this manager still leads.
//! - **Leader change.** Every loop starts from the stored state, so the old leader passes nothing
//!   on to the new one. The old leader deletes the data that only it had in memory. The agents
//!   report this data again to the new leader.
//! - **Order.** The dispatcher starts first, because agents already try to connect to the new
//!   leader. The allocator and the scheduler start before the orchestrator, so that they are ready
//!   when it creates the first tasks. All loops stop at the same time. Their order does not matter,
//!   because no proposal can succeed after the loss of leadership.

pub mod run;
#[cfg(test)]
#[cfg(feature = "trials")]
mod tests;

pub use run::{LeaderContext, lead};
