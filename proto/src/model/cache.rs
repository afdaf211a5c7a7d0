//! Says which files of a service have no value. They get no snapshots, and nothing waits for them.
//!
//! The mark is a label of the service, so a change restarts no task, and Docker's clients can set it.

use std::collections::BTreeMap;

use super::mount::clean_path;

/// The label for all files that a service writes. `skep.cache.PATH` is for the volume at PATH.
pub const CACHE_LABEL: &str = "skep.cache";

/// Returns the label for the volume at a path of the container.
#[must_use]
pub fn cache_label(path: &str) -> String {
    format!("{CACHE_LABEL}.{}", clean_path(path))
}

/// Returns whether the files that a service writes at a path have no value. The label of the path comes first.
#[must_use]
pub fn is_cache(labels: &BTreeMap<String, String>, path: &str) -> bool {
    labels.get(&cache_label(path)).or_else(|| labels.get(CACHE_LABEL)).is_some_and(|value| value == "true")
}

/// Returns whether none of the files that a service writes has a value.
#[must_use]
pub fn has_only_caches(labels: &BTreeMap<String, String>) -> bool {
    let mut of_paths = labels.iter().filter(|(key, _)| key.starts_with(&cache_label("/")));
    labels.get(CACHE_LABEL).is_some_and(|value| value == "true") && of_paths.all(|(_, value)| value == "true")
}
