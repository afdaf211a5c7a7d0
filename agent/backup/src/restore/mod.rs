//! Returns the files of a snapshot: as a directory, as a tar archive, or one by one.
//!
//! `stream` walks the trees and fetches the pieces ahead. It gives verified entries and content to a
//! sink, in the order of their paths. Nothing here writes to the target. Start reading in `api`.

mod api;
mod archive;
mod directory;
pub(crate) mod special;
mod stream;

pub use self::api::{LostFiles, Replicas};
