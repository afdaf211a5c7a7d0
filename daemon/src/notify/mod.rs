//! Posts the beginning and the end of each problem to the webhook of the swarm.
//!
//! - **Input and output.** The daemon of the leader reads the list of `skep problems`. [`tracker`]
//!   turns lasting differences into events, [`message`] writes them for a chat, and [`run`] posts them.
//! - **Leader change.** The announced problems and the undelivered events are in Raft. An event is
//!   stored before its post, and removed after it. So only an event that the receiver refuses is lost,
//!   and a post is repeated only if its answer was lost. Each event has an id by which a program can tell.
//! - **No leader.** Nothing can be stored then. So each manager announces this from its memory.
//! - **Why not a loop of the manager?** The rules of problems are a client of the public API, which
//!   applies the rights of each caller.
//!
//! An event is dropped if the receiver refuses it twice with a status 4xx, but accepts a notice
//! that a message is missing. The statuses 408 and 429 are no refusals.

mod kills;
mod message;
mod run;
mod tracker;

pub(crate) use run::{examine, start};
pub(crate) use tracker::ProblemTracker;
