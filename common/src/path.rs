//! Handles paths as plain text, without access to the file system.

/// Returns the normalized absolute path, which has no empty, `.` or `..` components. So different
/// spellings of the same path compare as equal. As in Docker, `..` removes the component before it,
/// even if that is a symbolic link.
#[must_use]
pub fn clean_path(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}
