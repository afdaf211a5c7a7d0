//! Keeps the files of an archive from replacing each other on a file system that ignores case, as
//! that of macOS does.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The paths of the unpacked files, by their spelling in lower case.
#[derive(Debug, Default)]
pub(crate) struct UnpackedPaths(HashMap<String, PathBuf>);

impl UnpackedPaths {
    /// Records the path of a file before it is unpacked.
    ///
    /// # Errors
    /// If the file would replace an earlier one with another spelling.
    pub(crate) fn add(&mut self, path: &Path) -> io::Result<()> {
        self.add_with(path, |path| path.symlink_metadata().ok().map(|file| (file.dev(), file.ino())))
    }

    fn add_with<T: PartialEq>(&mut self, path: &Path, file_at: impl Fn(&Path) -> Option<T>) -> io::Result<()> {
        let earlier = self.0.entry(path.to_string_lossy().to_lowercase()).or_insert_with(|| path.to_owned()).as_path();
        if earlier != path && file_at(path).is_some_and(|file| file_at(earlier) == Some(file)) {
            return Err(io::Error::other(format!(
                "{} would replace {}, because this file system ignores case; write a tar archive instead",
                path.display(),
                earlier.display()
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_refused_only_if_it_would_replace_another_spelling() {
        for (first, second, ignores_case, is_refused) in [
            ("src/Makefile", "src/makefile", true, true),
            ("Lib/a", "lib/a", true, true),
            ("\u{c4}", "\u{e4}", true, true),
            ("Lib/a", "lib/b", true, false),
            ("a", "a", true, false),
            ("src/Makefile", "src/makefile", false, false),
        ] {
            let file_at =
                |path: &Path| path.to_str().map(|it| if ignores_case { it.to_lowercase() } else { it.to_owned() });
            let mut paths = UnpackedPaths::default();
            paths.add_with(Path::new(first), file_at).unwrap();
            assert_eq!(paths.add_with(Path::new(second), file_at).is_err(), is_refused, "{first} {second}");
        }
    }
}
