//! Brings the files of a context to the daemon.
//!
//! The client lists a folder ([`crate::list_folder`]), and the daemon fetches the files that it lacks
//! (`receive.rs`). Their content goes into one file for each transfer, a *pack* (`pack.rs`), because
//! creating thousands of small files is slow. Only the list stays in memory.

mod entries;
mod pack;
mod receive;

pub(crate) use entries::entries_of;
pub use receive::folder_archive;
pub(crate) use receive::{ContextFiles, read_upload, receive_folder};
