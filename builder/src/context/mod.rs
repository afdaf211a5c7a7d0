//! Brings the files of a context to the daemon.
//!
//! The client lists a folder (`list.rs`), and the daemon fetches the files that it lacks
//! (`receive.rs`). Their content goes into one file for each transfer, a *pack* (`pack.rs`), because
//! creating thousands of small files is slow. Only the list stays in memory.

mod list;
mod pack;
mod receive;

pub(crate) use list::entries_of;
pub use list::list_folder;
pub use receive::folder_archive;
pub(crate) use receive::{ContextFiles, read_upload, receive_folder};
