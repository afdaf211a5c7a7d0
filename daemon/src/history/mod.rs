//! Feeds the history of this node (`skep-history`), and lets it answer the leader.
//!
//! [`node`] has the options, the periodic work and the answers. On a manager, [`diary`] stores the facts
//! of the state, and [`problems`] the beginning and the end of each problem.

mod diary;
mod node;
mod problems;

pub(crate) use node::{HistoryFeed, HistoryOptions, start};
