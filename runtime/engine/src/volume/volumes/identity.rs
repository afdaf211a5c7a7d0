//! Finds out which data a volume holds. The answers come from the disk, because the filesystem of the
//! volumes can be mounted or lost while the daemon runs.

use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroU64;

use skep_runtime::disk::{SHORT_RESPONSE_TIME, check_responds};

use super::{StoredVolume, Volumes};
use crate::random::random;
use crate::volume::directories::file_error;
use crate::volume::fingerprint::{Fingerprints, data_id};
use crate::volume::record::{CarriedIdentity, VolumeRecord};
use crate::volume::{VolumeError, options};

/// Identifies the data of a volume on all machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeIdentity {
    /// A move carries the id along. Any other copy has another id.
    pub id: NonZeroU64,
    /// Each move raises this counter.
    pub generation: u32,
}

impl Volumes {
    /// Returns the source of the ids of this machine's directories.
    #[must_use]
    pub fn fingerprints(&self) -> &Fingerprints {
        &self.inner.fingerprints
    }

    /// Returns the identity of a volume, or `None` if its directory is missing. The call can hang on a
    /// dead file server.
    ///
    /// # Errors
    /// If the volume does not exist, or if its directory cannot be read.
    pub fn identity(&self, name: &str) -> Result<Option<VolumeIdentity>, VolumeError> {
        let identity = self.read_identity(name, &self.existing(name)?);
        // A removal may have taken the directory away meanwhile.
        self.existing(name).and(identity)
    }

    /// Reads the records again if another filesystem has appeared at the directory of the volumes.
    pub fn follow_disk(&self) {
        if !self.inner.dir.is_replaced() {
            return;
        }
        tracing::warn!(path = %self.inner.dir.volume("").display(), "the directory of the volumes was mounted or unmounted; reading it again");
        let names: BTreeSet<String> = self.names(|_| true).into_iter().chain(self.inner.dir.names()).collect();
        for name in names {
            let _lock = self.lock(&name);
            let record =
                self.inner.dir.read(&name).map(|record| VolumeRecord::with_mark(record, self.read_mark(&name)));
            let mut state = self.inner.state.lock();
            let known = [state.volumes.remove(&name), state.unreachable.remove(&name)];
            let known = known.into_iter().flatten().reduce(|mut first, second| {
                first.users.extend(second.users);
                first
            });
            match (record, known) {
                (Some(record), Some(known)) => {
                    state.volumes.insert(name, StoredVolume { record: record.into(), ..known })
                }
                (Some(record), None) => state.volumes.insert(name, record.into()),
                (None, Some(known)) => state.unreachable.insert(name, known),
                (None, None) => None,
            };
        }
        if let Err(error) = self.install_missed() {
            tracing::warn!(%error, "a moved volume cannot be installed");
        }
        self.inner.changes.send_replace(());
    }

    fn read_identity(&self, name: &str, volume: &StoredVolume) -> Result<Option<VolumeIdentity>, VolumeError> {
        // The files of a device are visible only while a container uses them.
        let dir = if volume.is_plain() { self.inner.dir.data(name) } else { self.inner.dir.volume(name) };
        let fingerprint = match self.inner.fingerprints.of_directory(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(file_error("identify", &dir))?,
        };
        let carried = volume.record.identity.filter(|it| it.fingerprint.is_none_or(|stored| stored == fingerprint));
        // Without birth times, a new volume can get the fingerprint of a removed one.
        let id = data_id(&[&fingerprint.get().to_le_bytes(), &volume.record.created_s.to_le_bytes()]);
        let own = VolumeIdentity { id, generation: 0 };
        Ok(Some(carried.map_or(own, |it| VolumeIdentity { id: it.id, generation: it.generation })))
    }

    /// Returns the identity of the files that belong to a volume, or `None` if it is unknown. The
    /// files of a bind mount stay when the volume goes, so they do not count.
    pub(super) fn own_identity(&self, name: &str, volume: &StoredVolume) -> Option<VolumeIdentity> {
        match options::parse(&volume.record.options).ok()? {
            Some(source) if source.is_bind() => return None,
            Some(_) => {}
            None => check_responds(&self.inner.dir.data(name), SHORT_RESPONSE_TIME).ok()?,
        }
        self.read_identity(name, volume).ok().flatten()
    }

    /// Gives a volume a new id. The caller must hold the lock of the volume.
    pub(super) fn fork(&self, name: &str) -> Result<(), VolumeError> {
        let mut record = VolumeRecord::clone(&self.existing(name)?.record);
        let fingerprint = self.inner.fingerprints.of_directory(&self.inner.dir.data(name)).ok();
        record.identity = Some(CarriedIdentity { id: data_id(&[&random::<16>()]), generation: 0, fingerprint });
        self.replace_record(name, record)
    }
}
