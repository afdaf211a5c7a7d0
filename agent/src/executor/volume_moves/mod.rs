//! Does this node's part in moves of volumes, and tells the managers the sizes of its volumes.
//!
//! - **Input and output.** The assignments have the unfinished moves with their phases. The node
//!   compares them with its jobs and its disk, and reports its progress.
//! - **Owns** one job for each move that is being checked or copied. The engine stores the marks and
//!   the incoming copies.
//! - **Invariants.** The source marks its volumes before it reads them, and removes the marks only if
//!   the managers say that the move has failed. The target never discards a complete copy of a move
//!   that may still be committed. No mark or copy is changed while a cancelled job still runs.
//! - **Leader change.** Jobs outlive the session, so a long copy continues.
//! - **Crash.** The other node loses its connection and reports a failure, unless the copy was
//!   complete. The next daemon gets the orders again, and cleans up or finishes the move.
//!
//! Read next: [`orders`] for the loop, [`job`] for the copy, and `../peer.rs` for the connection.
//! [`requests`] measures, removes and restores volumes for the users of a manager.

mod job;
mod orders;
pub mod requests;

pub use job::MoveShortcut;
pub(super) use orders::VolumeMover;
