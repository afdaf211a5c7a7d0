//! Says which stacks may sleep, and keeps those awake that requests and commands use. `stack/sleep` puts them to sleep.
//!
//! The uses are only in the leader's memory. A new leader counts the idle time anew.

mod rules;
mod service;

pub use rules::SleepRules;
pub(crate) use rules::sleep_time;
pub(crate) use service::StackUses;
pub use service::StackWaking;
pub use service::{StackUse, StackWaker};
