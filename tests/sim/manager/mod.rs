//! A simulated manager: the real store, Raft member, leader's loops and dispatcher sessions.
//!
//! [`process`] starts, crashes and wakes a manager. [`term`] holds the state that exists only on
//! the leader. The other files replace the product's async code: [`loops`], [`autoscaler`],
//! [`stacks`] and [`membership`] run the leader's loops, [`admission`] accepts the streams of the
//! agents, and [`dispatch`] serves these streams.

mod admission;
mod autoscaler;
mod dispatch;
mod loops;
mod membership;
mod process;
mod stacks;
mod term;

pub(crate) use process::{ManagerDaemon, SimManager};
pub(crate) use term::TermId;
