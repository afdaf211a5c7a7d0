//! Fills new volumes with the files of an image.
//!
//! The files are first copied to a separate directory, whose name begins with [`INCOMPLETE`]. When
//! all files are on the disk, this directory is renamed to [`COMPLETE`], and its entries are moved to
//! the volume. Each mount completes an interrupted move. So a volume never keeps only a part of the
//! files. A running container can use the volume during the copy.
//!
//! **Several nodes** can fill one shared directory at the same time. They use no lock, because many
//! file servers have none, and because a node can die with it. Each node makes its own copy, and
//! exactly one copy gets the name [`COMPLETE`]:
//! - A node creates the directory of its copy before it checks that the volume is empty.
//! - A node discards all other copies before it moves an entry of the complete one.
//!
//! So a second copy is either discarded, or its node sees the files of the first one. The nodes whose
//! copies have lost help with the move, so each container starts with all files.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs, syncfs};
use skep_runtime::disk::remove_tree;
use skep_runtime::files::{FilesError, copy_from_image, move_content};

use super::mounts::is_mounted;
use super::{StoredVolume, Volumes};
use crate::random::random_id;
use crate::volume::VolumeError;
use crate::volume::directories::{file_error, sync_directory};

/// Prefix of the name of a copy in progress. Older versions use it as the whole name.
const INCOMPLETE: &str = ".skep-incomplete";
const COMPLETE: &str = ".skep-complete";
/// Prefix of the name of a copy that is being deleted.
pub(super) const DISCARDED: &str = ".skep-discarded";

/// Maximum number of entries that are searched for copies, so that a large volume mounts fast. A
/// directory that is being filled has only one entry for each node.
const ENTRIES_MAX: usize = 4096;

/// Maximum number of copies that one call makes. A copy is repeated only if it has lost against the
/// copy of an empty directory. At the limit, the call fails.
const COPIES_MAX: usize = 8;

/// Maximum number of attempts to delete a discarded copy, in which other nodes may still write or
/// delete. After that, the next mount deletes the rest.
const REMOVALS_MAX: usize = 100;

/// Returns whether an entry of a volume is an unfinished or discarded copy of the image's files, and so no data.
#[must_use]
pub fn is_fill_rest(name: &OsStr) -> bool {
    [INCOMPLETE, DISCARDED].iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

/// The entries of a directory that is being filled.
#[derive(Default)]
struct FillListing {
    /// Copies that are in progress or were interrupted.
    copies: Vec<PathBuf>,
    /// Discarded copies, and the copy of an older version.
    unwanted: Vec<PathBuf>,
    /// Whether there are other entries. A complete copy counts.
    has_files: bool,
}

impl FillListing {
    fn read(dir: &Path) -> Result<Self, VolumeError> {
        let mut listing = Self::default();
        for entry in fs::read_dir(dir).map_err(file_error("list", dir))?.take(ENTRIES_MAX) {
            let entry = entry.map_err(file_error("list", dir))?;
            match entry.file_name().to_string_lossy() {
                name if name == INCOMPLETE || name.starts_with(DISCARDED) => listing.unwanted.push(entry.path()),
                name if name.starts_with(INCOMPLETE) => listing.copies.push(entry.path()),
                _ => listing.has_files = true,
            }
        }
        Ok(listing)
    }
}

impl Volumes {
    /// Copies the image's directory `path` into an empty volume, with the directory's owner and
    /// mode. `layers` are the image's layer directories, lowest first. Returns false if the volume
    /// contains files or another node has filled it, if the volume is read-only, or if the image has
    /// no such directory.
    ///
    /// # Errors
    /// If the volume does not exist, or if a file cannot be copied. The volume is then still empty.
    pub fn fill(&self, name: &str, layers: &[PathBuf], path: &str) -> Result<bool, VolumeError> {
        // A volume with options must be mounted while it is filled.
        let user = format!("fill {}", random_id());
        let filled = self.mount(name, &user).and_then(|data| {
            let _lock = self.lock(name);
            self.fill_directory(name, &data, layers, path)
        });
        self.unmount(&user);
        filled
    }

    fn fill_directory(&self, name: &str, data: &Path, layers: &[PathBuf], path: &str) -> Result<bool, VolumeError> {
        if is_read_only(data) {
            return Ok(false);
        }
        let mut filled = Ok(false);
        for _ in 0..COPIES_MAX {
            if FillListing::read(data)?.has_files {
                filled = Ok(false);
                break;
            }
            let copy = self.staging(name, data)?.join(format!("{INCOMPLETE}-{}", random_id()));
            fs::create_dir(&copy).map_err(file_error("create", &copy))?;
            filled = copy_if_empty(name, data, (layers, path), &copy);
            let has_lost = filled.is_err() && (is_missing(&copy) || FillListing::read(data)?.has_files);
            discard(&copy)?;
            if !has_lost {
                break;
            }
        }
        self.complete_filling(name, data)?;
        filled
    }

    /// Returns the staging directory, which holds the copied files until the copy is complete. It
    /// must be on the volume's filesystem, so that a rename can move the files into the volume. If
    /// nothing is mounted at the volume, the staging directory is outside the volume's data, so
    /// containers cannot see it.
    pub(super) fn staging(&self, name: &str, data: &Path) -> Result<PathBuf, VolumeError> {
        Ok(if is_mounted(data)? { data.to_owned() } else { self.inner.dir.volume(name) })
    }

    /// Finishes the [`Self::fill`] calls that a daemon crash interrupted. Skips mounted volumes,
    /// because they can hang. [`Self::mount`] handles them later.
    pub(super) fn complete_fillings(&self) {
        for name in self.names(StoredVolume::is_plain) {
            let (volume, data) = (self.inner.dir.volume(&name), self.inner.dir.data(&name));
            if volume.join(COMPLETE).exists() && is_mounted(&data).unwrap_or(true) {
                continue;
            }
            if let Err(error) = complete(&name, &volume, &data) {
                tracing::warn!(volume = name, %error, source = ?std::error::Error::source(&error), "a new volume does not have all files of its image yet; the next start tries again");
            }
        }
    }

    /// Moves the files of a complete copy to the volume. Removes the copies that are of no use.
    pub(super) fn complete_filling(&self, name: &str, data: &Path) -> Result<(), VolumeError> {
        if is_read_only(data) { Ok(()) } else { complete(name, &self.staging(name, data)?, data) }
    }
}

/// Copies the directory `path` of an image to `copy`, and renames it to [`COMPLETE`]. Returns false
/// if the volume has files, or if the image has no such directory.
fn copy_if_empty(
    name: &str,
    data: &Path,
    (layers, path): (&[PathBuf], &str),
    copy: &Path,
) -> Result<bool, VolumeError> {
    if FillListing::read(data)?.has_files || !copy_from_image(layers, path, copy).map_err(fill_error(name))? {
        return Ok(false);
    }
    if fs::read_dir(copy).map_err(file_error("list", copy))?.next().is_some() {
        sync_files(copy)?;
    }
    fs::rename(copy, copy.with_file_name(COMPLETE)).map_err(file_error("rename", copy))?;
    copy.parent().map_or(Ok(()), sync_directory)?;
    Ok(true)
}

fn complete(name: &str, staging: &Path, data: &Path) -> Result<(), VolumeError> {
    let complete = staging.join(COMPLETE);
    // Look for the complete copy before the listing, so that the listing has all its competitors.
    // NFS can cache that a name is missing, but forgets this when the directory is opened.
    drop(File::open(staging));
    let found = fs::symlink_metadata(&complete);
    let FillListing { copies, unwanted, has_files } = match FillListing::read(staging) {
        // Containers can use a share that root may not read.
        Err(_) if found.is_err() => return Ok(()),
        listing => listing?,
    };
    // In an empty volume, a copy may be in progress on another node.
    let has_lost = has_files || found.is_ok();
    unwanted.iter().chain(copies.iter().filter(|_| has_lost)).try_for_each(|copy| discard(copy))?;
    let Ok(found) = found else { return Ok(()) };
    // Do not follow symbolic links. If the staging directory is inside the volume, a container could
    // have put a link at this path.
    let moved = if found.is_dir() { move_content(&complete, data).map_err(fill_error(name)) } else { Ok(()) };
    // If the copy is gone, another node has finished the move.
    if moved.is_err() && !is_missing(&complete) {
        return moved;
    }
    discard(&complete)?;
    // Help the other nodes with the copies that they have discarded, so that no container sees them.
    FillListing::read(staging)?.unwanted.iter().try_for_each(|copy| discard(copy))
}

/// Deletes a copy, if it exists. The copy is renamed first, so that its node cannot publish a part.
fn discard(copy: &Path) -> Result<(), VolumeError> {
    let mut discarded = copy.to_owned();
    if !copy.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DISCARDED)) {
        discarded.set_file_name(format!("{DISCARDED}-{}", random_id()));
        match fs::rename(copy, &discarded) {
            Err(_) if is_missing(copy) => return Ok(()),
            renamed => renamed.map_err(file_error("remove", copy))?,
        }
    }
    if !(0..REMOVALS_MAX).any(|_| remove_tree(&discarded).is_ok() || is_missing(&discarded)) {
        tracing::warn!(path = %discarded.display(), "an unused copy of an image's files is left; the next mount tries again");
    }
    Ok(())
}

/// Returns whether a path is certainly gone. Lists its directory, because NFS and FUSE answer other
/// calls from a cache.
fn is_missing(path: &Path) -> bool {
    let Some(Ok(mut entries)) = path.parent().map(fs::read_dir) else { return false };
    entries.all(|entry| entry.is_ok_and(|entry| entry.path() != path))
}

fn is_read_only(data: &Path) -> bool {
    statvfs(data).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
}

pub(super) fn fill_error(name: &str) -> impl FnOnce(FilesError) -> VolumeError {
    move |source| VolumeError::Fill { name: name.to_owned(), source }
}

/// Syncs the whole filesystem that contains `dir`. This is faster than syncing each file.
fn sync_files(dir: &Path) -> Result<(), VolumeError> {
    let synced = File::open(dir).and_then(|dir| Ok(syncfs(&dir)?));
    synced.map_err(file_error("sync", dir))
}
