//! Moves local volumes between nodes, and lists and removes the volumes of the cluster.
//!
//! - **Owns** the moves, which are stored in the status of their target. The nodes copy the bytes.
//! - **Phases.** A move waits for earlier moves of its nodes. Then both nodes check it, while the
//!   users still run. The users stop, and their successors wait in the scheduler. The target reports a
//!   verified copy, and the leader commits the move. The users start when the target has installed its
//!   copy.
//! - **Invariants.** The source has the current copy until the commit, and the target after it. The
//!   commit is one change, which also rebinds the slots and corrects the inventories of both nodes
//!   (`state/src/store/rule/volume_move.rs`). A move never fails after its commit. All volumes of a user move
//!   together.
//! - **Restores** take the same steps, so they share the handover in `requests`.
//! - **Crash and leader change.** Every step follows from the stored state, and the nodes repeat their
//!   reports to the next leader.
//! - **Removals** are requests to a node, and are not stored. The node must answer while the user
//!   waits, because a stored order could delete data much later.
//! - **Why is a move stored with its target?** It must last as long as the target has a copy that is
//!   not installed, even if an operator removes the source.
//! - **Time limits.** A move fails after a minute of silence on its connection, or five minutes
//!   without progress. The command fails if a user has an error 90 seconds after the data has
//!   arrived.
//!
//! Read next: [`start`] for the refusals, then [`advance`] for the phases.

mod advance;
mod error;
mod listing;
mod removal;
mod run;
mod service;
mod start;
#[cfg(test)]
mod tests;

pub use advance::{advance, after_report};
pub use error::MoveError;
pub(crate) use error::VolumeRequestError;
pub use run::run;
pub use service::VolumeAgentService;
pub use service::VolumeService;
pub use start::start;

pub use crate::answers::volume_orders;
pub(crate) use skep_manager_swarm::requests::{Handover, HandoverJudge, check_room};
