//! The checks and reports that the components which answer users share.
//!
//! All files are pure. They read the state, and return changes, errors or reports.
//!
//! Files: [`lookup`] finds objects by name, and [`error`] has the errors of requests. [`data`],
//! [`network`], [`confine`], [`rollout`] and [`single_writer`] check changes of services, and
//! `node_removal` checks the removal of a node.
//! [`service_progress`] and `handover_verdict` report how far a change has come. `handover` and
//! `room` serve moves and restores. `login` and `owner` serve stacks.

pub mod confine;
pub mod data;
pub mod error;
pub mod handover;
mod handover_verdict;
pub mod login;
pub mod lookup;
pub mod network;
pub mod node_removal;
pub mod owner;
pub mod rollout;
mod room;
pub mod service_progress;
pub mod single_writer;

pub use error::ApiError;
pub use handover::Handover;
pub use handover_verdict::HandoverJudge;
pub use room::{FreeDisks, check_room, check_slots};
