//! Stores the steps of a move to another machine. The caller copies the files, and knows which
//! machine has the current copy. Every step can be repeated, and survives a power loss.
//!
//! **The sender** marks a volume as leaving, and later as old. No container can mount a volume with a
//! mark. The mark is a short symbolic link, because a full disk must not prevent a move.
//!
//! **The receiver** builds the copy in `.incoming/NAME`, which reserves the name. The link
//! [`MOVE`] there names the move, and the record is written when the copy is complete. To install the
//! copy, the receiver first points the link to [`COMMITTED`]. So the next daemon can finish the
//! installation before a container creates an empty volume of that name.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_runtime::files::{FilesError, TransferMeter, receive_tree};

use super::{StoredVolume, Volumes, now_s};
use crate::volume::directories::{DATA, RECORD, file_error, mount_points, sync_directory};
use crate::volume::record::{VolumeRecord, check};
use crate::volume::{MoveMark, NewVolume, VolumeError};

const INCOMING: &str = ".incoming";
const MARK: &str = "mark";
const MOVE: &str = "move";
const COMMITTED: &str = "committed";

/// The target in the mark of an old copy whose move has an unknown result. It may be the only copy.
const UNKNOWN: &str = "(unknown)";

/// Disk space that must stay free after a copy, so that the machine can still start containers.
const SPARE_BYTES: u64 = 16 << 20;

impl Volumes {
    /// Returns the record with which the receiver creates its copy. `machine` identifies this machine.
    ///
    /// # Errors
    /// If the volume is missing or old, or if it is or contains a mount.
    pub fn record_to_send(&self, name: &str, machine: &str) -> Result<Vec<u8>, VolumeError> {
        let volume = self.existing(name)?;
        if matches!(volume.record.mark, Some(MoveMark::Old { .. })) {
            return Err(immovable(name, "this node has only an old copy"));
        }
        self.check_no_placeholder(name)?;
        if !volume.is_plain() {
            return Err(immovable(name, "its options mount a device or a path, which must be copied by hand"));
        }
        if let Some(path) = mount_points(&self.inner.dir.volume(name))?.pop() {
            return Err(immovable(name, &format!("a filesystem is mounted at {}; unmount it first", path.display())));
        }
        Ok(volume.record.for_copy(machine, self.identity(name).ok().flatten()))
    }

    /// Keeps containers from mounting a volume, and users from removing it, until the move ends.
    /// Running containers are not affected.
    ///
    /// # Errors
    /// If the volume is missing or old, or if the mark cannot be stored.
    pub fn mark_leaving(&self, name: &str, move_id: &str) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        match self.existing(name)?.record.mark {
            Some(MoveMark::Old { .. }) => Err(immovable(name, "this node has only an old copy")),
            _ => self.set_mark(name, Some(MoveMark::Leaving { move_id: move_id.to_owned() })),
        }
    }

    /// Marks a volume as an old copy. Does nothing if the volume is missing.
    ///
    /// # Errors
    /// If the mark cannot be stored.
    pub fn mark_old(&self, name: &str, moved_to: &str) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        self.stored(name).map_or(Ok(()), |_| self.set_mark(name, Some(MoveMark::old(moved_to))))
    }

    /// Removes the mark of a volume, so that containers can use it again. An old copy gets a new id,
    /// because it differs from the current copy from now on.
    ///
    /// # Errors
    /// If the volume is missing, or if a move is about to replace it.
    pub fn restore(&self, name: &str) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        let is_old = self.get(name)?.is_old();
        self.check_not_arriving(name)?;
        if is_old {
            self.fork(name)?;
        }
        self.set_mark(name, None)
    }

    /// Checks that a copy with this record may take the name. It may only replace an old copy of the
    /// same volume.
    ///
    /// # Errors
    /// If the name or the record is invalid, or if another volume has the name.
    pub fn check_arrival(&self, name: &str, record: &[u8], machine: &str) -> Result<(), VolumeError> {
        check(&NewVolume { name: name.to_owned(), ..NewVolume::default() })?;
        let record = VolumeRecord::parse(record).filter(|record| record.options.is_empty());
        let record = record.ok_or_else(|| immovable(name, "its record is from a newer version; upgrade this node"))?;
        let is_free = match self.stored(name) {
            Some(there) => there.record.is_old_copy_of(&record, machine, self.own_identity(name, &there)),
            None => !self.inner.dir.volume(name).exists(),
        };
        let taken = "this node has a different volume of that name; remove it there if you do not need it";
        if is_free { Ok(()) } else { Err(immovable(name, taken)) }
    }

    /// Returns how many bytes a move may bring to this machine.
    ///
    /// # Errors
    /// If the filesystem does not answer.
    pub fn room_bytes(&self) -> Result<u64, VolumeError> {
        let root = self.inner.dir.volume("");
        let disk = rustix::fs::statvfs(&root).map_err(|error| file_error("measure", &root)(error.into()))?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(SPARE_BYTES))
    }

    /// Reserves the name for a move, and discards an earlier attempt. Returns the path at which the
    /// caller creates the directory with the files.
    ///
    /// # Errors
    /// See [`Self::check_arrival`]. Also if the directory cannot be created.
    pub fn begin_arrival(
        &self,
        name: &str,
        record: &[u8],
        machine: &str,
        move_id: &str,
    ) -> Result<PathBuf, VolumeError> {
        let _lock = self.lock(name);
        self.check_arrival(name, record, machine)?;
        self.discard_incoming(name)?;
        let dir = self.incoming(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(file_error("create", &dir))?;
        set_link(&dir, MOVE, move_id)?;
        Ok(dir.join(DATA))
    }

    /// Records that the files of a copy are verified and synced.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn complete_arrival(&self, name: &str, record: &[u8]) -> Result<(), VolumeError> {
        let path = self.incoming(name).join(RECORD);
        let pinned = VolumeRecord::parse(record).and_then(|mut record| {
            let fingerprint = self.fingerprints().of_directory(&self.incoming(name).join(DATA)).ok();
            record.identity.as_mut()?.fingerprint = fingerprint;
            Some(record.to_bytes())
        });
        skep_common::disk::replace(&path, pinned.as_deref().unwrap_or(record), 0o644, true)
            .map_err(file_error("write", &path))?;
        self.sync_parents()
    }

    /// Returns whether a move has brought a complete copy that is not installed yet.
    #[must_use]
    pub fn has_arrived(&self, name: &str, move_id: &str) -> bool {
        let dir = self.incoming(name);
        read_link(&dir, MOVE).is_some_and(|id| id == move_id || id == COMMITTED) && dir.join(RECORD).exists()
    }

    /// Makes a complete copy the volume of that name, in place of an old copy. Does nothing if the
    /// copy is already installed.
    ///
    /// # Errors
    /// If a directory cannot be renamed. The call can be repeated.
    pub fn install(&self, name: &str, move_id: &str) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        if !self.has_arrived(name, move_id) {
            return Ok(());
        }
        let (from, to) = (self.incoming(name), self.inner.dir.volume(name));
        let path = from.join(RECORD);
        let record = VolumeRecord::parse(&fs::read(&path).map_err(file_error("read", &path))?);
        let mut record = record.ok_or_else(|| VolumeError::Damaged { name: name.to_owned(), path: from.clone() })?;
        record.mark = read_link(&from, MARK).map(|text| MoveMark::parse(&text));
        set_link(&from, MOVE, COMMITTED)?;
        self.inner.dir.discard(name, false)?;
        fs::rename(&from, &to).map_err(file_error("rename", &from))?;
        self.announce_copy(name, record);
        self.sync_parents()
    }

    /// Announces a copy that has taken the place of a volume. Ended containers keep their reservations.
    pub(super) fn announce_copy(&self, name: &str, record: VolumeRecord) {
        let volume = {
            let mut state = self.inner.state.lock();
            let volume = state.volumes.entry(name.to_owned()).or_insert_with(|| record.clone().into());
            volume.record = Arc::new(record);
            volume.clone()
        };
        self.publish("create", name, &volume);
    }

    /// Like [`Self::install`], and returns whether this machine has the volume then. If not, the copy
    /// is installed when its disk returns.
    ///
    /// # Errors
    /// See [`Self::install`].
    pub fn install_or_await(&self, name: &str, move_id: &str) -> Result<bool, VolumeError> {
        self.install(name, move_id)?;
        let is_here = self.get(name).is_ok_and(|volume| !volume.is_old());
        if !is_here {
            self.edit_bindings(|bindings| drop(bindings.missed_moves.insert(name.to_owned(), move_id.to_owned())));
            self.store_bindings();
        }
        Ok(is_here)
    }

    /// Installs the copies of committed moves whose disk has returned.
    pub(super) fn install_missed(&self) -> Result<(), VolumeError> {
        for (name, move_id) in self.bindings().missed_moves.iter().filter(|(name, id)| self.has_arrived(name, id)) {
            self.install(name, move_id)?;
            self.edit_bindings(|bindings| drop(bindings.missed_moves.remove(name)));
        }
        Ok(())
    }

    /// Creates a volume from the output of [`skep_runtime::files::send_tree`], which has about
    /// `size_bytes`. The volume appears when the copy is verified and synced, and `stream` has ended
    /// without an error. So the sender can still cancel the import after its last byte. The volume
    /// replaces an empty placeholder.
    ///
    /// # Errors
    /// If the name is invalid or taken, or if the copy fails. No volume is created then.
    pub fn import(
        &self,
        name: &str,
        labels: BTreeMap<String, String>,
        size_bytes: u64,
        stream: &mut dyn Read,
    ) -> Result<(), VolumeError> {
        let request = NewVolume { name: name.to_owned(), labels, ..NewVolume::default() };
        check(&request)?;
        let lock = self.lock(name);
        let is_empty = || fs::read_dir(self.inner.dir.data(name)).is_ok_and(|mut files| files.next().is_none());
        let placeholder = self.stored(name).filter(|it| it.record.is_placeholder() && it.is_plain() && is_empty());
        // Services may already wait for the data of the placeholder.
        let identity = placeholder.as_ref().and_then(|volume| self.own_identity(name, volume));
        let record = VolumeRecord::new(request, now_s()).with_identity(identity).to_bytes();
        if placeholder.is_none() {
            self.check_arrival(name, &record, "")?;
        }
        self.check_not_arriving(name)?;
        if size_bytes > self.room_bytes()? {
            return Err(immovable(name, "the disk of the daemon's data directory has too little free space"));
        }
        if let Err(error) = self.receive(name, stream).and_then(|()| self.complete_arrival(name, &record)) {
            self.discard_incoming(name)?;
            return Err(error);
        }
        drop(lock);
        self.install(name, COMMITTED)
    }

    /// Builds the copy of an import. It needs no decision of the managers, so only its record is missing.
    fn receive(&self, name: &str, stream: &mut dyn Read) -> Result<(), VolumeError> {
        let (dir, meter) = (self.incoming(name), TransferMeter::default());
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(file_error("create", &dir))?;
        set_link(&dir, MOVE, COMMITTED)?;
        let failed = |source: FilesError| VolumeError::Import { name: name.to_owned(), source };
        let tree = receive_tree(&dir.join(DATA), stream, &meter).map_err(failed)?;
        io::copy(stream, &mut io::sink()).map_err(file_error("receive", &dir))?;
        tree.verify(&meter).map_err(failed)
    }

    /// Keeps the complete copies of moves that the managers do not know, as old copies that no prune removes. After a
    /// restore of the managers, this includes leaving volumes, because another machine may have newer files.
    ///
    /// # Errors
    /// If a mark cannot be stored. The call can be repeated.
    pub fn keep_unknown_moves(&self, is_known: &dyn Fn(&str) -> bool, is_restored: bool) -> Result<(), VolumeError> {
        self.install_missed()?;
        let may_have_left = |volume: &StoredVolume| {
            is_restored && matches!(&volume.record.mark, Some(MoveMark::Leaving { move_id }) if !is_known(move_id))
        };
        self.names(may_have_left).iter().try_for_each(|name| self.mark_old(name, UNKNOWN))?;
        for name in self.incoming_names() {
            let dir = self.incoming(&name);
            let unknown = read_link(&dir, MOVE).filter(|id| id != COMMITTED && !is_known(id));
            if let Some(id) = unknown.filter(|id| self.has_arrived(&name, id)) {
                set_link(&dir, MARK, &MoveMark::old(UNKNOWN).to_text())?;
                self.install(&name, &id)?;
            }
        }
        Ok(())
    }

    /// Undoes the steps of all moves except those for which `is_open` returns true: removes the marks
    /// of leaving volumes, and discards incoming copies.
    ///
    /// # Errors
    /// If a file cannot be removed. The call can be repeated.
    pub fn abandon_moves(&self, is_open: &dyn Fn(&str) -> bool) -> Result<(), VolumeError> {
        self.install_missed()?;
        let is_left = |volume: &StoredVolume| matches!(&volume.record.mark, Some(MoveMark::Leaving { move_id }) if !is_open(move_id));
        for name in self.names(is_left) {
            let _lock = self.lock(&name);
            if self.stored(&name).is_some_and(|volume| is_left(&volume)) {
                self.set_mark(&name, None)?;
            }
        }
        for name in self.incoming_names() {
            let _lock = self.lock(&name);
            if read_link(&self.incoming(&name), MOVE).is_none_or(|id| id != COMMITTED && !is_open(&id)) {
                self.discard_incoming(&name)?;
            }
        }
        Ok(())
    }

    /// Reads the marks, finishes interrupted installations, and discards incomplete copies.
    pub(super) fn recover_moves(&self) {
        for name in self.names(|_| true) {
            self.remember_mark(&name, self.read_mark(&name));
        }
        for name in self.incoming_names() {
            let is_complete = self.incoming(&name).join(RECORD).exists();
            let recovered = if is_complete { self.install(&name, COMMITTED) } else { self.discard_incoming(&name) };
            if let Err(error) = recovered {
                tracing::warn!(volume = name, %error, source = ?std::error::Error::source(&error), "an interrupted move of a volume cannot be cleaned up");
            }
        }
    }

    /// Refuses a volume that is old or leaving.
    pub(super) fn check_unmarked(&self, name: &str) -> Result<(), VolumeError> {
        match self.existing(name)?.record.mark.clone() {
            Some(MoveMark::Old { moved_to }) => Err(VolumeError::Old { name: name.to_owned(), moved_to }),
            _ => self.check_not_leaving(name),
        }
    }

    pub(super) fn check_no_placeholder(&self, name: &str) -> Result<(), VolumeError> {
        let is_placeholder = self.existing(name)?.record.is_placeholder();
        if is_placeholder { Err(VolumeError::Placeholder { name: name.to_owned() }) } else { Ok(()) }
    }

    pub(super) fn check_not_leaving(&self, name: &str) -> Result<(), VolumeError> {
        match self.existing(name)?.record.mark {
            Some(MoveMark::Leaving { .. }) => Err(VolumeError::Leaving { name: name.to_owned() }),
            _ => Ok(()),
        }
    }

    pub(super) fn check_not_arriving(&self, name: &str) -> Result<(), VolumeError> {
        let path = self.incoming(name);
        if path.exists() { Err(VolumeError::Arriving { name: name.to_owned(), path }) } else { Ok(()) }
    }

    /// Stores a mark. The caller must hold the lock of the volume.
    fn set_mark(&self, name: &str, mark: Option<MoveMark>) -> Result<(), VolumeError> {
        let (volume, dir) = (self.existing(name)?, self.inner.dir.volume(name));
        match &mark {
            _ if volume.record.mark == mark => return Ok(()),
            Some(mark) => set_link(&dir, MARK, &mark.to_text())?,
            None if read_link(&dir, MARK).is_none() => {}
            None => fs::remove_file(dir.join(MARK)).map_err(file_error("remove the mark in", &dir))?,
        }
        sync_directory(&dir)?;
        self.remember_mark(name, mark);
        self.publish("update", name, &volume);
        Ok(())
    }

    pub(super) fn read_mark(&self, name: &str) -> Option<MoveMark> {
        read_link(&self.inner.dir.volume(name), MARK).map(|text| MoveMark::parse(&text))
    }

    fn remember_mark(&self, name: &str, mark: Option<MoveMark>) {
        if let Some(volume) = self.inner.state.lock().volumes.get_mut(name) {
            Arc::make_mut(&mut volume.record).mark = mark;
        }
    }

    fn incoming(&self, name: &str) -> PathBuf {
        self.inner.dir.volume(INCOMING).join(name)
    }

    fn incoming_names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.inner.dir.volume(INCOMING)).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    fn discard_incoming(&self, name: &str) -> Result<(), VolumeError> {
        self.inner.dir.discard(&format!("{INCOMING}/{name}"), false)
    }

    fn sync_parents(&self) -> Result<(), VolumeError> {
        sync_directory(&self.inner.dir.volume(INCOMING)).and_then(|()| sync_directory(&self.inner.dir.volume("")))
    }
}

/// Returns whether a volume is a copy of a move with an unknown result.
pub(super) fn is_undecided(volume: &StoredVolume) -> bool {
    volume.record.mark == Some(MoveMark::old(UNKNOWN))
}

fn immovable(name: &str, reason: &str) -> VolumeError {
    VolumeError::Immovable { name: name.to_owned(), reason: reason.to_owned() }
}

fn read_link(dir: &Path, name: &str) -> Option<String> {
    Some(fs::read_link(dir.join(name)).ok()?.to_string_lossy().into_owned())
}

/// Creates or replaces a symbolic link in one step, and syncs it.
fn set_link(dir: &Path, name: &str, text: &str) -> Result<(), VolumeError> {
    let (new, path) = (dir.join(format!("{name}.new")), dir.join(name));
    // The link exists only after a crash. If it cannot be removed, the next call fails.
    let _ = fs::remove_file(&new);
    symlink(text, &new).and_then(|()| fs::rename(&new, &path)).map_err(file_error("write", &path))?;
    sync_directory(dir)
}

#[cfg(test)]
mod tests;
