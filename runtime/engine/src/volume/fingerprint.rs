//! Derives the id of a directory, without writing to it.
//!
//! The id is a hash of this machine's salt, the inode number and the birth time. So it survives a
//! reboot and a restore of the files in place, while a copy, a new directory of the same name and a
//! bare mount point all have another id. Device numbers are left out, because a reboot can change them.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustix::fs::{AtFlags, CWD, StatxFlags, stat, statfs, statx};
use rustix::io::Errno;

use crate::random::random_id;

const SALT_FILE: &str = "engine/data-salt";

/// The filesystems that invent inode numbers at each mount: FAT and exFAT. *Source:* linux/magic.h.
const UNSTABLE_INODES: [i128; 2] = [0x4d44, 0x2011_bab0];

/// Returns the id for a list of values. Ids are stored, so this function must never change.
#[must_use]
pub fn data_id(parts: &[&[u8]]) -> NonZeroU64 {
    let mut hash = Context::new(&SHA256);
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    let first = hash.finish().as_ref().first_chunk().copied().unwrap_or_default();
    NonZeroU64::new(u64::from_le_bytes(first)).unwrap_or(NonZeroU64::MIN)
}

/// Creates ids that no other machine has.
#[derive(Debug)]
pub struct Fingerprints {
    file: PathBuf,
    salt: Mutex<Option<Vec<u8>>>,
}

impl Fingerprints {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self { file: data_dir.join(SALT_FILE), salt: Mutex::default() }
    }

    /// Returns the id of a directory.
    ///
    /// # Errors
    /// If the directory is missing or cannot be read, or if the salt cannot be stored.
    pub fn of_directory(&self, dir: &Path) -> io::Result<NonZeroU64> {
        let (inode, born_s, born_ns) = match statx(CWD, dir, AtFlags::empty(), StatxFlags::INO | StatxFlags::BTIME) {
            Ok(found) if found.stx_mask & StatxFlags::BTIME.bits() == 0 => (found.stx_ino, 0, 0),
            Ok(found) => (found.stx_ino, found.stx_btime.tv_sec, found.stx_btime.tv_nsec),
            Err(Errno::NOSYS) => (stat(dir)?.st_ino, 0, 0),
            Err(error) => return Err(error.into()),
        };
        let inode = if UNSTABLE_INODES.contains(&statfs(dir)?.f_type.into()) { 0 } else { inode };
        Ok(data_id(&[&self.salt()?, &inode.to_le_bytes(), &born_s.to_le_bytes(), &born_ns.to_le_bytes()]))
    }

    /// Returns an id that depends only on a path and on this machine.
    ///
    /// # Errors
    /// If the salt cannot be stored.
    pub fn of_location(&self, path: &Path) -> io::Result<NonZeroU64> {
        Ok(data_id(&[&self.salt()?, path.as_os_str().as_encoded_bytes()]))
    }

    /// Returns the salt, and stores one at the first call. The error is never "not found", which
    /// would mean a missing directory to the callers.
    fn salt(&self) -> io::Result<Vec<u8>> {
        let mut salt = self.salt.lock();
        if let Some(known) = &*salt {
            return Ok(known.clone());
        }
        let stored = match fs::read(&self.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let new = random_id().into_bytes();
                store(&self.file, &new).map(|()| new)
            }
            read => read,
        };
        Ok(salt.insert(stored.map_err(io::Error::other)?).clone())
    }
}

/// Replaces a private file durably, and creates its directory if necessary.
pub(super) fn store(file: &Path, content: &[u8]) -> io::Result<()> {
    if let Some(dir) = file.parent().filter(|dir| !dir.exists()) {
        fs::create_dir_all(dir)?;
        skep_common::disk::sync_parent(dir)?;
    }
    skep_common::disk::replace(file, content, 0o600, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_of_ids_never_changes() {
        assert_eq!(data_id(&[b"a", b"b"]).get(), 10_458_366_462_693_632_719);
    }

    #[test]
    fn directory_keeps_its_id_only_in_place_and_on_its_machine() {
        let [machine, other, root] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let dir = root.path().join("db");
        let id = |machine: &tempfile::TempDir| Fingerprints::new(machine.path()).of_directory(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        let first = id(&machine);
        fs::write(dir.join("restored"), "x").unwrap();
        assert_eq!(id(&machine), first, "with other files, and after a restart");
        assert_ne!(id(&other), first, "on another machine");
        fs::rename(&dir, root.path().join("away")).and_then(|()| fs::create_dir(&dir)).unwrap();
        assert_ne!(id(&machine), first, "a new directory of the same name");
    }
}
