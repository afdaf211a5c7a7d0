//! Stops the tasks of an idle stack, and starts them again for the next request or command.
//!
//! - **Owns** the list `asleep` in the stack's object. The specs do not change, so the replicas, the
//!   history and the claims on data stay. The orchestrator plans nothing for a listed service.
//! - **Input.** The label `skep.sleep` gives the time. When it has passed, the leader asks the edges for
//!   their last requests. An agent reports a request for a sleeping stack at once.
//! - **Closing.** The first step takes all tasks out of the routes, and stops none. They stop only if the edges
//!   then confirm that no request has arrived meanwhile, so the stop cuts no download.
//! - **Order.** A service stops after the services that depend on it. Waking moves the list to `waiting`,
//!   so the stack's loop starts the services as in a first deploy. Jobs take no part.
//! - **Invariant.** Only a stack that works and could start again sleeps. Anything else wakes it, so sleep
//!   hides no problem.
//! - **Crash and leader change.** A new leader continues a stop or a start, and restarts the idle times.
//! - **Why not each service alone?** A call to a virtual address cannot wake anything.
//!
//! Read next: `plan.rs`, then `../../sleep/rules.rs`.

mod plan;
mod run;

#[cfg(test)]
pub(super) use plan::{SleepClock, SleepStep};
pub(super) use run::run;
