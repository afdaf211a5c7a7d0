//! Handles paths as plain text, without access to the file system.

/// Converts `path` to an absolute path that contains no `.` or `..`. A relative path is relative to
/// `folder`.
#[must_use]
pub fn absolute(folder: &str, path: &str) -> String {
    let start = if path.starts_with('/') { "" } else { folder };
    skep_common::path::clean_path(&format!("{start}/{path}"))
}

/// Returns the folder of an absolute path.
pub(super) fn parent(path: &str) -> String {
    absolute(path, "..")
}

/// Formats a path for messages. A path inside `folder` becomes relative to `folder`, unless that is the root.
pub(super) fn shown<'a>(folder: &str, path: &'a str) -> &'a str {
    let folder = Some(folder.trim_end_matches('/')).filter(|it| !it.is_empty());
    folder.and_then(|it| path.strip_prefix(it)?.strip_prefix('/')).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_shown_relative_to_any_folder_but_the_root() {
        for (folder, expected) in
            [("/app", "a.yaml"), ("/app/", "a.yaml"), ("/ap", "/app/a.yaml"), ("/", "/app/a.yaml")]
        {
            assert_eq!(shown(folder, "/app/a.yaml"), expected);
        }
    }
}
