//! `skep service`: commands for the services of the swarm.
//!
//! *Input and output*: A command converts Docker's flags to calls of the daemon's Control service.
//! Then it converts the replies to Docker's tables.
//!
//! [`create`] and [`update`] convert the flags to a checked spec. Both use [`settings`]. [`list`]
//! and [`tasks`] convert the daemon's entries to rows. These conversions do no I/O and have unit
//! tests. The `run` function of each file only calls the daemon, waits and prints.
//!
//! *Where to read next*: [`ServiceCommand`], [`create`], then [`edit`] for the changes of an
//! update, then [`crate::wait`].

mod autoscale_flags;
mod command;
pub(crate) mod conflict;
pub(crate) mod create;
pub(crate) mod edit;
pub(crate) mod history;
pub(crate) mod job;
pub(crate) mod list;
pub(crate) mod logs;
mod network;
mod option_lists;
mod options;
mod paused_scale;
mod placement;
pub(crate) mod prefix;
pub(crate) mod pretty;
mod pretty_container;
pub(crate) mod pretty_placement;
pub(crate) mod rebalance;
mod rebind;
pub(crate) mod registry;
mod restart;
mod resume;
mod rollback;
mod rollout_flags;
pub(crate) mod scale;
pub(crate) mod settings;
pub(crate) mod tasks;
pub(crate) mod update;

pub use command::get;
pub(crate) use command::{ServiceCommand, created, id, name, required, run};
