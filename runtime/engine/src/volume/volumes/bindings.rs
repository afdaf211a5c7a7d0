//! Remembers which volumes and paths of this machine hold the data of services, and which volumes
//! users have deleted. Both lists are stored, so they hold while the managers are away. The list of
//! the managers can come late or never, so a volume also names its writer in its own record.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::{StoredVolume, Volumes};
use crate::volume::fingerprint::store;
use crate::volume::record::VolumeRecord;
use crate::volume::{MoveMark, Volume, VolumeError};

const FILE: &str = "engine/bound-data.json";

/// Maximum number of deleted volumes that are remembered. The oldest is forgotten first.
const DELETED_MAX: usize = 1_024;

/// For some ids of data, an epoch and a Raft index of the managers.
type CopyEvents = BTreeMap<NonZeroU64, (u64, u64)>;

/// Binds a service to a volume or path of this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoundCopy {
    /// The name of a volume, or an absolute path.
    pub source: String,
    /// Name of the service, in lower case.
    pub service: String,
    /// The id of the data. Without an id, the next task may take whatever this machine has.
    pub id: Option<NonZeroU64>,
    /// Whether the data has files.
    pub is_filled: bool,
    /// Whether the service still exists, and still mounts the source.
    pub is_in_use: bool,
}

/// The bound data and the deleted volumes of this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataBindings {
    /// The bound data.
    pub copies: Vec<BoundCopy>,
    /// The ids of the volumes that users have removed while no service used them, oldest first.
    pub deleted: Vec<NonZeroU64>,
    /// The ids of the data that applications have emptied during a shutdown of the machine. An id stays
    /// for as long as a binding expects files in it.
    pub emptied: Vec<NonZeroU64>,
    /// The last copies that users have given up, on any node.
    pub given_up: CopyEvents,
    /// The copies that are bound only because the managers have returned to an older state.
    pub stale: Vec<NonZeroU64>,
    /// The id of the last committed move of each volume whose copy was on a missing disk.
    pub missed_moves: BTreeMap<String, String>,
    /// For each replica that may have data here, the id of the task whose hostname it has had last.
    pub named_after: BTreeMap<String, String>,
    /// The mounts of tasks that cover files of their images or projects.
    pub covered: Vec<CoveredMount>,
}

/// A mount that covers files of an image or a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoveredMount {
    /// The id of the task.
    pub task: String,
    /// The path in its container.
    pub target: String,
    /// A newer file that the volume hides, relative to `target`.
    pub newer: Option<String>,
    /// A file whose change by a task keeps all old files in the volume.
    pub changed: Option<String>,
}

/// The way in which a user removes a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Prune,
    ByName,
    Forced,
}

impl DataBindings {
    /// Remembers more copies that users have given up, and finds the stale ones among `restored`.
    pub fn add_given_up(&mut self, given_up: CopyEvents, restored: &CopyEvents) {
        let mut all: Vec<_> = std::mem::take(&mut self.given_up).into_iter().chain(given_up).collect();
        all.sort_by_key(|(_, at)| *at);
        self.given_up.extend(all.split_off(all.len().saturating_sub(DELETED_MAX)));
        let stale = restored.iter().filter(|(id, bound)| self.given_up.get(id).is_some_and(|at| at > bound));
        self.stale = stale.map(|(id, _)| *id).collect();
    }

    /// Forgets that these bound copies were given up, unless their binding is one of the `restored` ones.
    pub fn forget_given_up(&mut self, bound: impl Iterator<Item = u64>, restored: &CopyEvents) {
        for id in bound.filter_map(NonZeroU64::new).filter(|id| !restored.contains_key(id)) {
            self.given_up.remove(&id);
        }
    }

    /// Checks that no service needs a volume. Returns whether the removal ends the claims on the
    /// volume, so that a service of the same name starts anew.
    pub(super) fn allow(&self, name: &str, volume: &StoredVolume, removal: Removal) -> Result<bool, VolumeError> {
        if matches!(volume.record.mark, Some(MoveMark::Old { .. })) {
            return Ok(false);
        }
        // A user removes a placeholder in order to start its service without the data.
        let needs_it = |copy: &&BoundCopy| copy.is_in_use && !volume.record.is_placeholder();
        let bound = self.copies.iter().filter(|copy| copy.source == name);
        let mut services: Vec<String> =
            bound.filter(|copy| removal == Removal::Prune || needs_it(copy)).map(|copy| copy.service.clone()).collect();
        services.sort();
        services.dedup();
        match removal {
            _ if services.is_empty() => Ok(removal != Removal::Prune && !volume.record.is_anonymous()),
            Removal::Forced => Ok(false),
            Removal::Prune | Removal::ByName => Err(VolumeError::Bound { name: name.to_owned(), services }),
        }
    }

    pub(super) fn add_deleted(&mut self, id: NonZeroU64) {
        self.deleted.push(id);
        self.deleted.drain(..self.deleted.len().saturating_sub(DELETED_MAX));
    }
}

/// The file of the [`DataBindings`].
#[derive(Debug)]
pub(super) struct BindingsFile {
    path: PathBuf,
    /// Whether the last write has failed.
    has_failed: bool,
}

impl BindingsFile {
    /// Reads the file. A damaged file counts as empty, because the managers send their list again.
    pub(super) fn open(data_dir: &Path) -> (Self, DataBindings) {
        let path = data_dir.join(FILE);
        let stored = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        if let Some(error) = stored.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(path = %path.display(), %error, "the list of the data of services cannot be read");
        }
        (Self { path, has_failed: false }, stored.unwrap_or_default())
    }
}

impl Volumes {
    /// Stores that a service is about to write to a named volume, so that a prune keeps its files. Does
    /// nothing for another name, or for a volume with mount options.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn record_writer(&self, name: &str, service: &str) -> Result<(), VolumeError> {
        let is_new = |it: &StoredVolume| it.record.writer.is_empty() && it.is_named_directory();
        let _lock = self.lock(name);
        let Some(volume) = self.stored(name).filter(is_new) else { return Ok(()) };
        let mut record = VolumeRecord::clone(&volume.record);
        record.writer = service.to_ascii_lowercase();
        self.replace_record(name, record)
    }

    /// Returns whether a service may have left files in the current copy of a volume. A directory that
    /// cannot be read counts as filled.
    pub(super) fn has_files_of_writer(&self, name: &str, volume: &StoredVolume) -> bool {
        let has_files = || match fs::read_dir(self.inner.dir.data(name)) {
            Ok(mut files) => files.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        let is_old_copy = matches!(volume.record.mark, Some(MoveMark::Old { .. }));
        volume.is_named_directory() && volume.record.may_have_writer() && !is_old_copy && has_files()
    }

    /// Returns the bound data and the deleted volumes.
    #[must_use]
    pub fn bindings(&self) -> Arc<DataBindings> {
        Arc::clone(&self.inner.state.lock().bindings)
    }

    /// Returns all volumes, and the bindings of the same moment. A volume stays in this list until its
    /// removal is complete.
    #[must_use]
    pub fn list_with_bindings(&self) -> (Vec<Volume>, Arc<DataBindings>) {
        let state = self.inner.state.lock();
        let volumes = state.volumes.iter().chain(&state.removing).map(|(name, volume)| self.describe(name, volume));
        (volumes.collect(), Arc::clone(&state.bindings))
    }

    /// Replaces the bound data in memory. Does not block. The caller then calls [`Self::store_bindings`].
    /// A prune keeps a volume with files also after its slot has got other data.
    pub fn bind(&self, mut copies: Vec<BoundCopy>) {
        let mut state = self.inner.state.lock();
        let listed: BTreeSet<String> = copies.iter().map(|copy| copy.source.clone()).collect();
        let exists = |name: &String| state.volumes.contains_key(name) || state.unreachable.contains_key(name);
        let left = state.bindings.copies.iter().filter(|old| old.is_filled && !listed.contains(&old.source));
        let left = left.filter(|old| exists(&old.source));
        copies.extend(left.map(|old| BoundCopy { id: None, is_in_use: false, ..old.clone() }));
        if state.bindings.copies != copies {
            let bindings = Arc::make_mut(&mut state.bindings);
            bindings.emptied.retain(|id| copies.iter().any(|copy| copy.is_filled && copy.id == Some(*id)));
            bindings.copies = copies;
            state.has_unstored_bindings = true;
        }
    }

    /// Changes the bindings in memory. Does not block. The caller then calls [`Self::store_bindings`].
    pub fn edit_bindings(&self, edit: impl FnOnce(&mut DataBindings)) {
        let mut state = self.inner.state.lock();
        let before = Arc::clone(&state.bindings);
        edit(Arc::make_mut(&mut state.bindings));
        state.has_unstored_bindings |= state.bindings != before;
    }

    /// Stores that applications have emptied some data.
    pub fn add_emptied(&self, ids: impl Iterator<Item = NonZeroU64>) {
        for id in ids {
            let mut state = self.inner.state.lock();
            Arc::make_mut(&mut state.bindings).emptied.push(id);
            state.has_unstored_bindings = true;
        }
        self.store_bindings();
    }

    /// Ends all bindings, because the machine has left its swarm. A prune still keeps the volumes.
    pub fn unbind(&self) {
        let bindings = self.bindings();
        let volumes = bindings.copies.iter().filter(|copy| !copy.source.starts_with('/'));
        self.bind(volumes.map(|copy| BoundCopy { id: None, is_in_use: false, ..copy.clone() }).collect());
        self.store_bindings();
    }

    /// Returns whether [`Self::store_bindings`] has work to do.
    #[must_use]
    pub fn has_unstored_bindings(&self) -> bool {
        self.inner.state.lock().has_unstored_bindings
    }

    /// Stores the bindings if they have changed. After a failure, they still hold in memory, and the
    /// next call tries again.
    pub fn store_bindings(&self) {
        let mut file = self.inner.bindings_file.lock();
        while std::mem::take(&mut self.inner.state.lock().has_unstored_bindings) {
            let content = serde_json::to_vec(&*self.bindings()).map_err(io::Error::from);
            let stored = content.and_then(|content| store(&file.path, &content));
            let had_failed = std::mem::replace(&mut file.has_failed, stored.is_err());
            if let Err(error) = stored {
                if !had_failed {
                    tracing::warn!(path = %file.path.display(), %error, "the list of the data of services cannot be stored; will try again");
                }
                self.inner.state.lock().has_unstored_bindings = true;
                return;
            }
        }
    }
}
