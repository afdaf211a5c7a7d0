//! The data of simulated nodes, and the operator of the workload with databases.
//!
//! - **Real code:** the claims of slots, the phases of moves, the choices of users, and the check of a
//!   node before it starts a task.
//! - **Simulated:** the volumes and paths ([`disk`]), and the part of the nodes in a move ([`moves`]).
//!
//! A database is a program that appends rows to its copy. The [`operator`] changes databases and
//! machines, and sometimes returns the managers to an older state ([`restore`]). `check/data.rs` compares
//! the rows on the disks with the acknowledged ones.

mod disk;
mod moves;
mod operator;
mod restore;

pub(crate) use disk::{CopyState, DataCopy, DataDisk, TaskData};
pub(crate) use operator::{DataRequest, SEEN_LABEL, changes, database, is_database, random_request};
pub(crate) use restore::Backup;
