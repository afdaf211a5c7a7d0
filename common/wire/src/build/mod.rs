//! The client's half of a build, and the messages that both halves use.
//!
//! `list.rs` lists a context with the rules of [`pattern`], and `files.rs` transfers it with the calls
//! of [`rpc`] and [`session`]. `skep_docker::build` and `skep_builder` are the daemon's half.

pub mod expand;
mod files;
mod folder;
mod links;
mod list;
mod native;
pub mod pattern;
pub mod rpc;
pub mod session;
mod text;
mod xattrs;

pub use self::files::{FolderReceiver, recorded_folder, send_files};
pub use self::folder::{ChangeStamp, ClientFolder, FileChunk, FolderEntry, FolderEntryKind, FolderQuery};
pub use self::links::follow_links;
pub use self::list::list_folder;
pub use self::native::{
    BuildOutput, BuildReport, CANCELLED, ClientDockerfile, NativeBuild, OWN_BASES, PUSHED, StoredFiles,
};
pub use self::text::{decode, quoted};
pub use self::xattrs::{keeps_xattr, read_xattrs};
