//! Handles paths as plain text, without access to the file system.

/// Converts `path` to an absolute path that contains no `.` or `..`. A relative path is relative to
/// `folder`.
#[must_use]
pub fn absolute(folder: &str, path: &str) -> String {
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

/// Formats a path for messages. A path inside `folder` becomes relative to `folder`.
pub(super) fn shown<'a>(folder: &str, path: &'a str) -> &'a str {
    path.strip_prefix(folder.trim_end_matches('/')).and_then(|rest| rest.strip_prefix('/')).unwrap_or(path)
}
