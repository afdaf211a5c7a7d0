//! Replaces files atomically, and removes directory trees.

#[cfg(target_os = "linux")]
mod remove;
#[cfg(target_os = "linux")]
mod temporary;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

#[cfg(target_os = "linux")]
pub use self::remove::{remove_tree, remove_tree_at};
#[cfg(target_os = "linux")]
pub use self::temporary::{BackgroundRemover, TempPath};

/// Replaces the content of a file atomically. `mode` contains the permissions of the new file.
///
/// If `is_synced` is true, the file has either the complete old content or the complete new content
/// after a power loss. The order matters: sync the content, rename the file, then sync its
/// directory.
///
/// # Errors
/// If a system call fails.
pub fn replace(path: &Path, content: &[u8], mode: u32, is_synced: bool) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
    file.write_all(content)?;
    if is_synced {
        file.sync_all()?;
    }
    fs::rename(&temporary, path)?;
    if is_synced { sync_parent(path) } else { Ok(()) }
}

/// Syncs the file's parent directory, so that a newly created or renamed file keeps its name after
/// a crash.
///
/// # Errors
/// If a system call fails.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Turns the error for a missing file into `None`.
///
/// # Errors
/// All other errors remain.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A failed operation on a file or a directory.
#[derive(Debug, thiserror::Error)]
#[error("{action} {}", path.display())]
pub struct FileError {
    /// The operation, such as `read`.
    pub action: &'static str,
    /// The file or directory.
    pub path: std::path::PathBuf,
    /// The cause.
    pub source: io::Error,
}

/// Returns a function that gives the cause of an error its operation and its path.
pub fn file_error<'a, E: From<FileError>>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> E + 'a {
    move |source| FileError { action, path: path.to_owned(), source }.into()
}
