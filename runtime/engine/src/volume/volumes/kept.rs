//! Lets an anonymous volume outlive its container, if a program has written to it.
//!
//! Before the first program starts, a label stores a summary of the files that came from the image.
//! The volume has data when its files differ from the summary.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use skep_common::kept_volume::{INITIAL_FILES, LOST_BY, TURN, WRITTEN};

use super::Volumes;
use crate::volume::VolumeError;
use crate::volume::directories::{RECORD, file_error};
use crate::volume::record::VolumeRecord;

impl Volumes {
    /// Keeps the anonymous volumes of a task that a reboot has ended, unless its agent has chosen
    /// among them already. Version 0.1 did not choose.
    pub(crate) fn keep_lost(&self, container: &str, names: &[String]) {
        let has = |name: &str, label: &str| self.stored(name).is_some_and(|it| it.record.labels.contains_key(label));
        let has_chosen = names.iter().any(|name| has(name, TURN));
        for (position, name) in names.iter().enumerate().filter(|_| !has_chosen) {
            let label = (format!("{LOST_BY}{container}"), position.to_string());
            if let Err(error) = self.keep(name, [label].into(), false) {
                tracing::warn!(volume = name, %error, "an anonymous volume cannot be kept; it goes with its task");
            }
        }
    }

    /// Like [`Self::has_kept_data`], but after the first `true`, the volume stays even without files.
    #[must_use]
    pub fn confirm_kept_data(&self, name: &str) -> bool {
        let has_data = self.has_kept_data(name);
        if has_data {
            // On a full disk, the files still keep the volume, and the next call tries again.
            let _ = self.keep(name, [(INITIAL_FILES.to_owned(), WRITTEN.to_owned())].into(), false);
        }
        has_data
    }

    /// Adds labels to a volume, and keeps it when its containers are removed, if it has data then. If
    /// `is_unused`, its present files are no data.
    ///
    /// # Errors
    /// If the volume is missing, or if its record cannot be written.
    pub fn keep(&self, name: &str, labels: BTreeMap<String, String>, is_unused: bool) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        let before = self.existing(name)?.record;
        let mut record = VolumeRecord::clone(&before);
        record.labels.extend(labels);
        record.labels.entry(INITIAL_FILES.to_owned()).or_insert_with(|| {
            let (count, times) =
                is_unused.then(|| summary(&self.inner.dir.data(name), u64::MAX).ok()).flatten().unwrap_or_default();
            format!("{count}:{times}")
        });
        if record == *before { Ok(()) } else { self.replace_record(name, record) }
    }

    /// Returns whether a file of a volume has changed after a time in milliseconds since 1970. Files that
    /// cannot be read count as changed.
    #[must_use]
    pub fn has_changed_since(&self, name: &str, since_ms: u64) -> bool {
        let is_newer = |file: &fs::Metadata| change_ns(file) / 1_000_000 > since_ms.cast_signed();
        find_file(&self.inner.dir.data(name), is_newer).unwrap_or(true)
    }

    /// Stores a changed record. The caller holds the lock of the volume.
    pub(super) fn replace_record(&self, name: &str, record: VolumeRecord) -> Result<(), VolumeError> {
        let path = self.inner.dir.volume(name).join(RECORD);
        skep_common::disk::replace(&path, &record.to_bytes(), 0o644, true).map_err(file_error("write", &path))?;
        if let Some(volume) = self.inner.state.lock().volumes.get_mut(name) {
            volume.record = Arc::new(record);
        }
        self.inner.changes.send_replace(());
        Ok(())
    }

    /// Returns whether [`Self::keep`] was called for a volume, and the volume has data. Files that
    /// cannot be read count as data.
    #[must_use]
    pub fn has_kept_data(&self, name: &str) -> bool {
        let Some(initial) = self.stored(name).and_then(|it| it.record.labels.get(INITIAL_FILES).cloned()) else {
            return false;
        };
        let limit = initial.split(':').next().and_then(|count| count.parse().ok()).unwrap_or(0);
        let is_untouched = |(count, times)| count == 0 || format!("{count}:{times}") == initial;
        initial == WRITTEN || !summary(&self.inner.dir.data(name), limit).is_ok_and(is_untouched)
    }
}

/// Returns the number of files in a tree, and the sum of the times of their last changes. Stops when
/// it has seen more than `limit` files. Directories do not count.
fn summary(root: &Path, limit: u64) -> io::Result<(u64, i64)> {
    let (mut count, mut times) = (0, 0_i64);
    find_file(root, |file| {
        count += 1;
        times = times.wrapping_add(change_ns(file));
        count > limit
    })?;
    Ok((count, times))
}

fn change_ns(file: &fs::Metadata) -> i64 {
    file.ctime().wrapping_mul(1_000_000_000).wrapping_add(file.ctime_nsec())
}

/// Returns whether a file in a tree fits. Directories do not count.
fn find_file(root: &Path, mut fits: impl FnMut(&fs::Metadata) -> bool) -> io::Result<bool> {
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let found = entry.metadata()?;
            if found.is_dir() {
                directories.push(entry.path());
            } else if fits(&found) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Events;
    use crate::volume::NewVolume;

    #[test]
    fn only_files_of_a_program_are_data() {
        let rewrite = |data: &Path| {
            let changed = || fs::metadata(data.join("dir/old")).map(|it| (it.ctime(), it.ctime_nsec())).unwrap();
            let before = changed();
            while changed() == before {
                fs::write(data.join("dir/old"), "2").unwrap();
            }
        };
        type Program<'a> = &'a dyn Fn(&Path);
        let table: [(&str, Program<'_>, bool); 5] = [
            ("nothing", &|_| {}, false),
            ("a directory", &|data| fs::create_dir(data.join("new")).unwrap(), false),
            ("a new file", &|data| fs::write(data.join("dir/new"), "").unwrap(), true),
            ("a changed file", &rewrite, true),
            ("no files left", &|data| fs::remove_file(data.join("dir/old")).unwrap(), false),
        ];
        for (name, program, expected) in table {
            let dir = tempfile::tempdir().unwrap();
            let open = || Volumes::open(dir.path(), Events::default()).unwrap();
            let volume = open().create(NewVolume::default()).unwrap();
            fs::create_dir(volume.path.join("dir")).unwrap();
            fs::write(volume.path.join("dir/old"), "1").unwrap();
            open().keep(&volume.name, BTreeMap::new(), true).unwrap();
            program(&volume.path);
            assert_eq!(open().has_kept_data(&volume.name), expected, "{name}");
        }
    }
}
