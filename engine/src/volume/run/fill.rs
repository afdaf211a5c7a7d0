//! Fills new volumes with the files of an image.
//!
//! The files are first copied to a separate directory, [`INCOMPLETE`]. When all files are on the
//! disk, this directory is renamed to [`COMPLETE`], and its entries are moved to the volume. After
//! a crash, the daemon removes an incomplete copy, and moves the entries of a complete copy to the
//! volume. So a volume never keeps only a part of the files. A running container can use the volume
//! during the copy.
#![expect(clippy::disallowed_methods, reason = "driver: copies files")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs, syncfs};
use skep_runtime::disk::remove_tree;
use skep_runtime::files::{FilesError, copy_from_image, move_content};

use super::{StoredVolume, Volumes};
use crate::volume::VolumeError;
use crate::volume::disk::{file_error, sync_directory};

const INCOMPLETE: &str = ".skep-incomplete";
const COMPLETE: &str = ".skep-complete";

impl Volumes {
    /// Copies the image's directory `path` into an empty volume, with the directory's owner and
    /// mode. `layers` are the image's layer directories, lowest first. Returns false without
    /// copying if the volume contains files, the volume is read-only, or the image has no such
    /// directory.
    ///
    /// # Errors
    /// If the volume does not exist, or if a file cannot be copied. The volume is then still empty.
    pub fn fill(&self, name: &str, layers: &[PathBuf], path: &str) -> Result<bool, VolumeError> {
        // A volume with options must be mounted while it is filled.
        let user = format!("fill {name}");
        let data = self.mount(name, &user)?;
        let filled = {
            let _lock = self.lock(name);
            self.fill_directory(name, &data, layers, path)
        };
        self.unmount(&user);
        filled
    }

    fn fill_directory(&self, name: &str, data: &Path, layers: &[PathBuf], path: &str) -> Result<bool, VolumeError> {
        let staging = self.staging(name, data)?;
        let failed = |source: FilesError| VolumeError::Fill { name: name.to_owned(), source };
        let is_read_only = statvfs(data).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY));
        if is_read_only || fs::read_dir(data).map_err(file_error("list", data))?.next().is_some() {
            return Ok(false);
        }
        let new = staging.join(INCOMPLETE);
        fs::create_dir(&new).map_err(file_error("create", &new))?;
        let copied = copy_from_image(layers, path, &new).map_err(failed);
        if !matches!(copied, Ok(true)) {
            remove_tree(&new).map_err(file_error("remove", &new))?;
            return copied;
        }
        if fs::read_dir(&new).map_err(file_error("list", &new))?.next().is_some() {
            sync_files(&new)?;
        }
        let complete = staging.join(COMPLETE);
        fs::rename(&new, &complete).map_err(file_error("rename", &new))?;
        sync_directory(&staging)?;
        self.complete_filling(name, data)?;
        Ok(true)
    }

    /// Returns the staging directory, which holds the copied files until the copy is complete. It
    /// must be on the volume's filesystem, so that a rename can move the files into the volume. If
    /// the volume is a plain directory, the staging directory is outside the volume's data, so
    /// containers cannot see it.
    fn staging(&self, name: &str, data: &Path) -> Result<PathBuf, VolumeError> {
        Ok(if self.existing(name)?.is_plain() { self.inner.dir.volume(name) } else { data.to_owned() })
    }

    /// Finishes the [`Self::fill`] calls that a daemon crash interrupted. Skips volumes with mount
    /// options, which [`Self::mount`] handles later.
    pub(super) fn complete_fillings(&self) {
        for name in self.names(StoredVolume::is_plain) {
            if let Err(error) = self.complete_filling(&name, &self.inner.dir.data(&name)) {
                tracing::warn!(volume = name, %error, source = ?std::error::Error::source(&error), "a new volume does not have all files of its image yet; the next start tries again");
            }
        }
    }

    /// Moves the files of a complete copy to the volume. Removes an incomplete copy.
    pub(super) fn complete_filling(&self, name: &str, data: &Path) -> Result<(), VolumeError> {
        let staging = self.staging(name, data)?;
        let complete = staging.join(COMPLETE);
        // Do not follow symbolic links. If the staging directory is inside the volume, a container
        // could have put a link at this path.
        if fs::symlink_metadata(&complete).is_ok_and(|found| found.is_dir()) {
            move_content(&complete, data).map_err(|source| VolumeError::Fill { name: name.to_owned(), source })?;
        }
        // Skip directories that do not exist. On a read-only volume, the attempt to remove them
        // would fail with a "read-only" error instead of "not found".
        for rest in [complete, staging.join(INCOMPLETE)].iter().filter(|rest| fs::symlink_metadata(rest).is_ok()) {
            remove_tree(rest).map_err(file_error("remove", rest))?;
        }
        Ok(())
    }
}

/// Syncs the whole filesystem that contains `dir`. This is faster than syncing each file.
fn sync_files(dir: &Path) -> Result<(), VolumeError> {
    let synced = File::open(dir).and_then(|dir| Ok(syncfs(&dir)?));
    synced.map_err(file_error("sync", dir))
}
