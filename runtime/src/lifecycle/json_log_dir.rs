//! Keeps `DATA/containers/ID` for the JSON log of a container that has a home directory.
//!
//! Such a log must outlive the run, like the home directory. But it cannot be in the home directory,
//! because collectors mount only `DATA/containers`. So the directory of the log has a link to the
//! home directory, and the runtime does not remove it while the target of this link exists.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use crate::logs::directory::{FileFormat, log_files};

const HOME_LINK: &str = "home";

/// Creates `dir` for the log of the container with this `home`, unless it exists.
pub(super) fn create(data_dir: &Path, dir: &Path, home: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if !is_in_use(dir) {
        // A relative link stays valid if an operator moves the data directory.
        let target = home.strip_prefix(data_dir).map_or_else(|_| home.to_owned(), |rest| Path::new("../..").join(rest));
        let _ = fs::remove_file(dir.join(HOME_LINK));
        symlink(target, dir.join(HOME_LINK))?;
    }
    // The caller can make a home directory from the temporary directory of the first run.
    for file in log_files(home).into_iter().filter(|file| file.format == FileFormat::Json) {
        fs::rename(&file.path, dir.join(file.path.file_name().unwrap_or_default()))?;
    }
    Ok(())
}

/// Returns whether `dir` holds the log of a home directory that still exists.
pub(super) fn is_in_use(dir: &Path) -> bool {
    dir.join(HOME_LINK).exists()
}
