//! Says which files of a service have no value. They get no snapshots, and nothing waits for them.
//!
//! The mark is a label of the service, so a change restarts no task, and Docker's clients can set it.

use super::mount::clean_path;

/// The label for all files that a service writes. `skep.cache.PATH` is for the volume at PATH.
pub const CACHE_LABEL: &str = "skep.cache";

/// Returns the label for the volume at a path of the container.
#[must_use]
pub fn cache_label(path: &str) -> String {
    format!("{CACHE_LABEL}.{}", clean_path(path))
}
