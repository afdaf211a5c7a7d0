//! Puts a restored copy in the place of a volume, and keeps the replaced copy under another name.
//! Every step can be repeated, and survives a power loss.
//!
//! The caller writes the files to `.restoring/COPY`. The record there shows that they are complete.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use skep_common::kept_volume::UNOWNED;

use super::{Volumes, now_s};
use crate::volume::directories::{DATA, RECORD, file_error, mount_points, sync_directory};
use crate::volume::record::{VolumeRecord, check};
use crate::volume::{NewVolume, VolumeError};

const RESTORING: &str = ".restoring";

/// In the folder of a copy: a link to its files, if they are outside the data directory.
const OUTSIDE: &str = "outside";

/// The label with the name of the copy from which a volume was installed.
const RESTORED: &str = "skep.restored";

impl Volumes {
    /// Returns a folder for the temporary files of snapshots, on the filesystem of the volumes.
    #[must_use]
    pub fn snapshot_dir(&self) -> PathBuf {
        self.inner.dir.volume(".snapshots")
    }

    /// Returns the folder for the standbys of other machines' volumes, on the filesystem of the volumes.
    #[must_use]
    pub fn standby_dir(&self) -> PathBuf {
        self.inner.dir.volume(".standbys")
    }

    /// Returns the path of the directory of a copy.
    #[must_use]
    pub fn restored_files(&self, copy: &str) -> PathBuf {
        self.restoring(copy).join(DATA)
    }

    /// Returns the path at which the caller creates the directory of a copy, or `None` if the copy is
    /// complete. Discards an incomplete one.
    ///
    /// # Errors
    /// If the name of the copy is invalid, or if its folder cannot be created.
    pub fn begin_restore(&self, copy: &str) -> Result<Option<PathBuf>, VolumeError> {
        check_name(copy)?;
        let dir = self.restoring(copy);
        if dir.join(RECORD).exists() {
            return Ok(None);
        }
        self.discard_copy(copy)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(file_error("create", &dir))?;
        Ok(Some(dir.join(DATA)))
    }

    /// Records that the caller writes the files of a begun copy to another place. They go with the copy.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn place_restore(&self, copy: &str, place: &Path) -> Result<(), VolumeError> {
        let link = self.restoring(copy).join(OUTSIDE);
        std::os::unix::fs::symlink(place, &link).map_err(file_error("create", &link))
    }

    /// Returns the labels of a copy, if it is complete and not yet a volume.
    #[must_use]
    pub fn restored_labels(&self, copy: &str) -> Option<BTreeMap<String, String>> {
        self.inner.dir.read(&format!("{RESTORING}/{copy}")).map(|record| record.labels)
    }

    /// Records that the files of a copy are verified and synced.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn complete_restore(&self, copy: &str, mut labels: BTreeMap<String, String>) -> Result<(), VolumeError> {
        labels.insert(RESTORED.to_owned(), copy.to_owned());
        let record = VolumeRecord::new(NewVolume { labels, ..NewVolume::default() }, now_s());
        let path = self.restoring(copy).join(RECORD);
        skep_common::disk::replace(&path, &record.to_bytes(), 0o644, true).map_err(file_error("write", &path))?;
        sync_directory(&self.restoring("")).and_then(|()| sync_directory(&self.inner.dir.volume("")))
    }

    /// Gives a restored copy without an owner the labels of its first mount that has any.
    pub(crate) fn give_owner(&self, name: &str, labels: &BTreeMap<String, String>) -> Result<(), VolumeError> {
        let unowned = || self.stored(name).filter(|it| !labels.is_empty() && it.record.labels.contains_key(UNOWNED));
        if unowned().is_none() {
            return Ok(());
        }
        let _lock = self.lock(name);
        let Some(volume) = unowned() else { return Ok(()) };
        let mut record = VolumeRecord::clone(&volume.record);
        record.labels.remove(UNOWNED);
        record.labels.extend(labels.clone());
        self.replace_record(name, record)
    }

    /// Returns whether a copy is complete, and not yet installed.
    #[must_use]
    pub fn has_restored_copy(&self, copy: &str) -> bool {
        self.restoring(copy).join(RECORD).exists()
    }

    /// Returns whether a copy has become the volume `name`.
    #[must_use]
    pub fn is_restored_from(&self, name: &str, copy: &str) -> bool {
        self.stored(name).is_some_and(|it| it.record.labels.get(RESTORED).is_some_and(|label| label == copy))
    }

    /// Checks that a restored copy can take a name.
    ///
    /// # Errors
    /// If the name is invalid, or if its volume is being moved or contains a mount.
    pub fn check_replaceable(&self, name: &str) -> Result<(), VolumeError> {
        check_name(name)?;
        self.check_not_arriving(name)?;
        let Some(volume) = self.stored(name) else { return Ok(()) };
        if !volume.is_plain() {
            return Err(VolumeError::Exists { name: name.to_owned() });
        }
        match mount_points(&self.inner.dir.volume(name))?.pop() {
            Some(path) => Err(VolumeError::Mounted { name: name.to_owned(), path }),
            None => self.check_not_leaving(name),
        }
    }

    /// Makes a complete copy the volume `name`. A volume that has this name gets the name `kept`. No
    /// container may run on it.
    ///
    /// # Errors
    /// If the copy is missing, or if the volume cannot be replaced.
    pub fn install_restore(&self, copy: &str, name: &str, kept: &str) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        let former = self.stored(name);
        if self.is_restored_from(name, copy) {
            return sync_directory(&self.inner.dir.volume(""));
        }
        check_name(kept)?;
        self.check_replaceable(name)?;
        let from = self.restoring(copy);
        let to = self.inner.dir.volume(name);
        let record = self.inner.dir.read(&format!("{RESTORING}/{copy}"));
        let record = record.ok_or_else(|| VolumeError::Damaged { name: name.to_owned(), path: from.clone() })?;
        if to.exists() {
            fs::rename(&to, self.inner.dir.volume(kept)).map_err(file_error("rename", &to))?;
            if let Some(former) = former {
                self.inner.state.lock().volumes.insert(kept.to_owned(), VolumeRecord::clone(&former.record).into());
                self.publish("create", kept, &former);
            }
        }
        fs::rename(&from, &to).map_err(file_error("rename", &from))?;
        self.announce_copy(name, record);
        sync_directory(&self.inner.dir.volume(""))
    }

    /// Discards the copies for which `is_open` returns false.
    ///
    /// # Errors
    /// If a copy cannot be removed. The call can be repeated.
    pub fn abandon_restores(&self, is_open: &dyn Fn(&str) -> bool) -> Result<(), VolumeError> {
        let entries = fs::read_dir(self.restoring("")).into_iter().flatten().flatten();
        let copies = entries.filter_map(|entry| entry.file_name().into_string().ok());
        copies.filter(|it| !is_open(it)).try_for_each(|it| self.discard_copy(&it))
    }

    fn discard_copy(&self, copy: &str) -> Result<(), VolumeError> {
        if let Some(place) = fs::read_link(self.restoring(copy).join(OUTSIDE)).ok().filter(|it| it.exists()) {
            fs::remove_dir_all(&place).map_err(file_error("remove", &place))?;
        }
        self.inner.dir.discard(&format!("{RESTORING}/{copy}"), false)
    }

    fn restoring(&self, copy: &str) -> PathBuf {
        self.inner.dir.volume(RESTORING).join(copy)
    }
}

fn check_name(name: &str) -> Result<(), VolumeError> {
    check(&NewVolume { name: name.to_owned(), ..NewVolume::default() })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::event::Events;

    #[test]
    fn prune_keeps_a_restored_volume_that_no_task_has_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(dir.path(), Events::default()).unwrap();
        let data = volumes.begin_restore("job").unwrap().unwrap();
        fs::create_dir(&data).unwrap();
        fs::write(data.join("rows"), "1").unwrap();
        volumes.complete_restore("job", BTreeMap::new()).unwrap();
        volumes.install_restore("job", "db", "kept").unwrap();
        assert_matches!(volumes.prune_one("db"), Err(VolumeError::Bound { .. }));
    }

    #[test]
    fn restore_keeps_the_replaced_copy_after_a_crash_at_each_rename() {
        for renames in 0..=2 {
            let dir = tempfile::tempdir().unwrap();
            let open = || Volumes::open(dir.path(), Events::default()).unwrap();
            let volumes = open();
            let old = volumes.create(NewVolume { name: "db".to_owned(), ..NewVolume::default() }).unwrap();
            fs::write(old.path.join("rows"), "old").unwrap();
            let data = volumes.begin_restore("job").unwrap().unwrap();
            fs::create_dir(&data).unwrap();
            fs::write(data.join("rows"), "new").unwrap();
            volumes.complete_restore("job", BTreeMap::new()).unwrap();
            for (from, to) in &[("db", "kept"), (".restoring/job", "db")][..renames] {
                fs::rename(volumes.inner.dir.volume(from), volumes.inner.dir.volume(to)).unwrap();
            }

            let volumes = open();
            volumes.install_restore("job", "db", "kept").unwrap();
            let rows = |name| fs::read_to_string(volumes.get(name).unwrap().path.join("rows")).unwrap();
            assert_eq!(["db", "kept"].map(rows), ["new", "old"]);
        }
    }
}
