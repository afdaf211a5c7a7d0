//! Handles paths as plain text, without access to the file system.

/// Returns `path` as an absolute path without `.` and `..`. A relative path starts at `folder`.
pub(super) fn absolute(folder: &str, path: &str) -> String {
    let start = if path.starts_with('/') { "" } else { folder };
    let mut parts = Vec::new();
    for part in start.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Returns the folder of an absolute path.
pub(super) fn parent(path: &str) -> String {
    absolute(path, "..")
}

/// Returns a path as messages show it: relative to `folder` if it is below this folder.
pub(super) fn shown<'a>(folder: &str, path: &'a str) -> &'a str {
    path.strip_prefix(folder.trim_end_matches('/')).and_then(|rest| rest.strip_prefix('/')).unwrap_or(path)
}
