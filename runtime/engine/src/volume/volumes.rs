//! Creates, mounts and removes volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use skep_common::kept_volume::KEPT_SERVICE;
use skep_runtime::disk::{SHORT_RESPONSE_TIME, check_responds};
use tokio::sync::watch;

use self::bindings::{BindingsFile, Removal};
pub use self::bindings::{BoundCopy, CoveredMount, DataBindings};
pub use self::covered::CoveredDirectory;
pub use self::fill::is_fill_rest;
pub use self::identity::VolumeIdentity;
pub use self::image_files::{ImageDirectory, ImageFiles};
pub use self::renew::OnChange;
use super::directories::{VolumesDir, file_error};
use super::fingerprint::Fingerprints;
use super::record::{ANONYMOUS, VolumeRecord, check};
use super::{NewVolume, Volume, VolumeError, options};
use crate::event::{EventKind, Events};
use crate::random::random_id;

mod bindings;
mod covered;
mod fill;
mod identity;
mod image_files;
mod kept;
mod mounts;
mod moves;
mod renew;
mod restores;
mod sent_list;

/// The volumes of this machine. Clones share the same state. Every call can block on disk I/O, or
/// on the network if the volume is on a file server.
#[derive(Clone, Debug)]
pub struct Volumes {
    inner: Arc<VolumesInner>,
}

#[derive(Debug)]
struct VolumesInner {
    dir: VolumesDir,
    events: Events,
    /// This mutex is never held during disk I/O. Slow operations on a volume hold the per-volume
    /// lock ([`Volumes::lock`]) instead.
    state: Mutex<VolumesState>,
    /// Wakes the threads that wait for the lock of a volume.
    unlocked: Condvar,
    /// Signals each event of a volume.
    changes: watch::Sender<()>,
    fingerprints: Fingerprints,
    bindings_file: Mutex<BindingsFile>,
}

#[derive(Debug, Default)]
struct VolumesState {
    volumes: BTreeMap<String, StoredVolume>,
    /// Names of the volumes that are locked by an operation in progress.
    locked: BTreeSet<String>,
    /// The volumes whose removal is in progress.
    removing: BTreeMap<String, StoredVolume>,
    /// The volumes whose disk is gone. They keep their users for its return.
    unreachable: BTreeMap<String, StoredVolume>,
    bindings: Arc<DataBindings>,
    has_unstored_bindings: bool,
}

#[derive(Clone, Debug)]
struct StoredVolume {
    record: Arc<VolumeRecord>,
    /// Containers that refer to the volume.
    users: BTreeSet<String>,
    /// Running containers for which the volume is mounted. Always empty for a volume without
    /// options, because such a volume needs no mount.
    mounted_by: BTreeSet<String>,
}

impl From<VolumeRecord> for StoredVolume {
    fn from(record: VolumeRecord) -> Self {
        Self { record: record.into(), users: BTreeSet::new(), mounted_by: BTreeSet::new() }
    }
}

impl StoredVolume {
    /// Returns whether the volume is a plain directory, which needs no mount.
    fn is_plain(&self) -> bool {
        matches!(options::parse(&self.record.options), Ok(None))
    }

    /// Returns whether the volume is a plain directory with a name that a user has chosen.
    fn is_named_directory(&self) -> bool {
        self.is_plain() && !self.record.is_anonymous()
    }
}

/// A lock on one volume name. While the lock is held, no other thread can change the volume. The
/// volume does not need to exist yet.
struct VolumeLock<'a> {
    inner: &'a VolumesInner,
    name: String,
}

impl Drop for VolumeLock<'_> {
    fn drop(&mut self) {
        self.inner.state.lock().locked.remove(&self.name);
        self.inner.unlocked.notify_all();
    }
}

impl Volumes {
    /// Reads the records in `DATA-DIR/volumes`. If the previous daemon has mounted a volume, the
    /// mount is kept until [`Self::unmount_unused`] is called.
    ///
    /// # Errors
    /// If the directory cannot be created or read.
    pub fn open(data_dir: &Path, events: Events) -> Result<Self, VolumeError> {
        let dir = VolumesDir::open(data_dir)?;
        let volumes = dir.read_all()?.into_iter().map(|(name, record)| (name, record.into())).collect();
        let (file, bindings) = BindingsFile::open(data_dir);
        let state = VolumesState { volumes, bindings: bindings.into(), ..VolumesState::default() }.into();
        let (unlocked, changes) = Default::default();
        let (fingerprints, bindings_file) = (Fingerprints::new(data_dir), file.into());
        let inner = VolumesInner { dir, events, state, unlocked, changes, fingerprints, bindings_file };
        let opened = Self { inner: Arc::new(inner) };
        opened.recover_moves();
        opened.complete_fillings();
        Ok(opened)
    }

    /// Creates a volume. If a volume with the same name, driver and options exists, returns that
    /// volume. If the request has no options, the options are not compared.
    ///
    /// # Errors
    /// If a value is invalid, or if the volume exists with other options.
    pub fn create(&self, mut request: NewVolume) -> Result<Volume, VolumeError> {
        if request.name.is_empty() {
            request.name = random_id();
            request.labels.insert(ANONYMOUS.to_owned(), String::new());
        }
        check(&request)?;
        let name = request.name.clone();
        let _lock = self.lock(&name);
        if let Some(existing) = self.stored(&name) {
            return if existing.record.fits(&request) {
                self.inner.dir.repair(&name, &existing.record)?;
                Ok(self.describe(&name, &existing))
            } else {
                Err(VolumeError::Exists { name })
            };
        }
        self.check_not_arriving(&name)?;
        options::parse(&request.options)
            .map_err(|reason| VolumeError::InvalidOptions { name: name.clone(), reason })?;
        let record = VolumeRecord::for_empty(request, now_s());
        self.inner.dir.create(&name, &record)?;
        let created = StoredVolume::from(record);
        self.inner.state.lock().volumes.insert(name.clone(), created.clone());
        self.publish("create", &name, &created);
        Ok(self.describe(&name, &created))
    }

    /// Returns a volume.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`].
    pub fn get(&self, name: &str) -> Result<Volume, VolumeError> {
        self.existing(name).map(|volume| self.describe(name, &volume))
    }

    /// Returns all volumes, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<Volume> {
        let state = self.inner.state.lock();
        state.volumes.iter().map(|(name, volume)| self.describe(name, volume)).collect()
    }

    /// Returns a channel that signals when the result of [`Self::list`] may have other volumes.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.inner.changes.subscribe()
    }

    /// Removes a volume and its files. With `force`, a missing volume is not an error, and the data
    /// of a service is removed too.
    ///
    /// If the volume is a network mount or a bind mount, the mounted files are not deleted, as in
    /// Docker.
    ///
    /// # Errors
    /// If a container refers to the volume, if a service uses it, or if another filesystem is mounted in it.
    pub fn remove(&self, name: &str, force: bool) -> Result<(), VolumeError> {
        match self.discard(name, if force { Removal::Forced } else { Removal::ByName }) {
            Err(VolumeError::NotFound { .. }) if force => Ok(()),
            removed => removed,
        }
    }

    /// Removes a volume for a prune, and returns the number of freed bytes.
    ///
    /// # Errors
    /// Like [`Self::remove`]. Also if the volume may hold the data of a removed service.
    pub fn prune_one(&self, name: &str) -> Result<u64, VolumeError> {
        let volume = self.existing(name)?;
        self.bindings().allow(name, &volume, Removal::Prune)?;
        if self.has_files_of_writer(name, &volume) || moves::is_undecided(&volume) {
            let writer = Some(volume.record.writer.clone()).filter(|writer| !writer.is_empty());
            return Err(VolumeError::Bound { name: name.to_owned(), services: writer.into_iter().collect() });
        }
        if self.has_kept_data(name) {
            let services = volume.record.labels.get(KEPT_SERVICE).cloned().into_iter().collect();
            return Err(VolumeError::Bound { name: name.to_owned(), services });
        }
        let bytes = self.size_bytes(name).unwrap_or(0);
        self.discard(name, Removal::Prune).map(|()| bytes)
    }

    /// Returns the disk usage of a volume in bytes. For a volume with mount options, the result is
    /// 0 while no container uses the volume.
    ///
    /// # Errors
    /// If the volume does not exist or cannot be read.
    pub fn size_bytes(&self, name: &str) -> Result<u64, VolumeError> {
        self.existing(name)?;
        let data = self.inner.dir.data(name);
        check_responds(&data, SHORT_RESPONSE_TIME).map_err(file_error("measure", &data))?;
        skep_runtime::files::size_bytes(&data).map_err(file_error("measure", &data))
    }

    /// Records that a container refers to a volume. The volume cannot be removed until
    /// [`Self::release`] is called for this container.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`].
    pub fn reserve(&self, name: &str, container: &str) -> Result<Volume, VolumeError> {
        let mut state = self.inner.state.lock();
        let volume = state.volumes.get_mut(name).ok_or_else(|| not_found(name))?;
        volume.users.insert(container.to_owned());
        Ok(self.describe(name, volume))
    }

    /// Releases all volumes that a container has reserved.
    pub fn release(&self, container: &str) {
        let VolumesState { volumes, unreachable, .. } = &mut *self.inner.state.lock();
        for volume in volumes.values_mut().chain(unreachable.values_mut()) {
            volume.users.remove(container);
        }
    }

    fn discard(&self, name: &str, removal: Removal) -> Result<(), VolumeError> {
        let _lock = self.lock(name);
        self.check_not_leaving(name)?;
        let (volume, ends_claims) = {
            let mut state = self.inner.state.lock();
            let volume = state.volumes.get(name).ok_or_else(|| not_found(name))?;
            let ends_claims = state.bindings.allow(name, volume, removal)?;
            let users: BTreeSet<String> = volume.users.union(&volume.mounted_by).cloned().collect();
            if !users.is_empty() {
                return Err(VolumeError::InUse { name: name.to_owned(), users: users.into_iter().collect() });
            }
            // Remove the volume from the list before its files are deleted, so that no container
            // can reserve it.
            let volume = state.volumes.remove(name).expect("the volume was found above");
            state.removing.insert(name.to_owned(), volume.clone());
            (volume, ends_claims)
        };
        let deleted = ends_claims.then(|| self.own_identity(name, &volume)).flatten();
        let discarded =
            self.unmount_data(name, &volume).and_then(|()| self.inner.dir.discard(name, volume.record.is_anonymous()));
        let mut state = self.inner.state.lock();
        state.removing.remove(name);
        if let Err(error) = discarded {
            state.volumes.insert(name.to_owned(), volume);
            return Err(error);
        }
        if let Some(identity) = deleted {
            Arc::make_mut(&mut state.bindings).add_deleted(identity.id);
            state.has_unstored_bindings = true;
        }
        drop(state);
        if deleted.is_some() {
            self.store_bindings();
        }
        self.publish("destroy", name, &volume);
        Ok(())
    }

    /// Waits until no other thread has locked the volume, and then locks it.
    fn lock(&self, name: &str) -> VolumeLock<'_> {
        let mut state = self.inner.state.lock();
        while !state.locked.insert(name.to_owned()) {
            self.inner.unlocked.wait(&mut state);
        }
        VolumeLock { inner: &self.inner, name: name.to_owned() }
    }

    fn stored(&self, name: &str) -> Option<StoredVolume> {
        self.inner.state.lock().volumes.get(name).cloned()
    }

    /// Returns the names of the volumes that match the predicate.
    fn names(&self, selects: impl Fn(&StoredVolume) -> bool) -> Vec<String> {
        let state = self.inner.state.lock();
        state.volumes.iter().filter(|(_, volume)| selects(volume)).map(|(name, _)| name.clone()).collect()
    }

    fn existing(&self, name: &str) -> Result<StoredVolume, VolumeError> {
        self.stored(name).ok_or_else(|| not_found(name))
    }

    fn describe(&self, name: &str, volume: &StoredVolume) -> Volume {
        let VolumeRecord { driver, options, labels, created_s, mark, .. } = VolumeRecord::clone(&volume.record);
        let (path, users) = (self.inner.dir.data(name), volume.users.iter().cloned().collect());
        Volume { name: name.to_owned(), driver, options, labels, path, created_s, users, mark }
    }

    fn publish(&self, action: &str, name: &str, volume: &StoredVolume) {
        let attributes = BTreeMap::from([("driver".to_owned(), volume.record.driver.clone())]);
        self.inner.events.publish(EventKind::Volume, action, name, attributes);
        self.inner.changes.send_replace(());
    }
}

fn not_found(name: &str) -> VolumeError {
    VolumeError::NotFound { name: name.to_owned() }
}

fn now_s() -> u64 {
    crate::now_ns() / 1_000_000_000
}

#[cfg(test)]
mod tests;
