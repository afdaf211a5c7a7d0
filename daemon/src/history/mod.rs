//! Feeds the history of this node (`skep-history`), and lets it answer the leader.
//!
//! The timeline has a bad minute if more than 5% of a service's requests got 5xx, or if more than a
//! tenth waited 2.5 seconds. Equal failures of tasks on a node are one event while they are at most
//! ten minutes apart. The answers of a maintenance page are no failed requests.
//!
//! [`node`] has the options, the periodic work and the answers. On a manager, [`diary`] stores the facts
//! of the state, and [`problems`] the beginning and the end of each problem.

mod diary;
mod node;
mod problems;

pub(crate) use node::{HistoryFeed, HistoryOptions, start};
