//! Lets nodes fetch the images of their next tasks, while the old tasks still run.
//!
//! - **Owns** the table of fetches in the leader's memory (`state/src/store/fetches.rs`). Updates, drains, moves and
//!   restores read it before they stop a task, and a deploy fails by it.
//! - **Input and output.** `wants.rs` derives from the state which node needs which images. `run.rs` calls these
//!   nodes, all at once. A call lets its node use the login and the images of the service, but none of its secrets.
//!   The node of a standby also gets the images of its services.
//! - **Failures.** A node gets another try when another node has got the images, because it can copy them from there.
//!   While a failed fetch is still needed, as in a drain, it is repeated from time to time.
//! - **Crash and leader change.** A new leader begins with an empty table, so every stop waits. It asks the nodes again,
//!   and those that have the images answer at once.
//! - **Why no prepared task?** It would need a node, ports and the data, which its predecessor still has.

mod run;
mod wants;

pub use run::run;
pub(crate) use wants::handover_supply;
