//! Finds, creates and locks the folders of `RUN --mount=type=cache`.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_image::Digest;

use super::mounts::{MOUNTED, StepMounts};
use super::secrets::set_access;
use super::step::ActiveStep;
use crate::cache::{CacheEntry, CacheKind, EntryHeader, digest_of};
use crate::error::Result;
use crate::plan::{CacheSharing, FileSource, MountAccess, RunMount, RunStep};

/// The guard of a read lock or of a write lock.
type MountLock = Box<dyn Send + Sync>;

/// A cache mount that a command uses.
pub(super) struct CacheMount {
    _entry: Arc<CacheEntry>,
    _lock: MountLock,
}

/// A folder that a command asks for, at one or several targets.
struct WantedCache {
    id: String,
    sharing: CacheSharing,
    from: FileSource,
    source: String,
    access: MountAccess,
}

impl ActiveStep {
    pub(super) async fn prepare_cache_mounts(self: &Arc<Self>, run: &RunStep, mounts: &mut StepMounts) -> Result<()> {
        // All steps take their locks in the order of the keys, so they cannot deadlock.
        let mut by_key = BTreeMap::new();
        for mount in run.mounts.clone() {
            let RunMount::Cache { target, id, sharing, from, source, read_only, access } = mount.clone() else {
                continue;
            };
            let (scope, seed) = (self.build.client.cache_scope(), self.mounted_files(vec![mount]).await?);
            let key = digest_of(&(scope, &id, access, &source, seed.digest()));
            let (_, targets) =
                by_key.entry(key).or_insert((WantedCache { id, sharing, from, source, access }, Vec::new()));
            targets.push((target, read_only));
        }
        for (key, (wanted, targets)) in by_key {
            let (key, lock) = self.lock_cache_mount(key, wanted.sharing).await;
            let entry = self.on_thread(move |step| step.open_cache_mount(key, &wanted)).await?;
            for (target, read_only) in targets {
                mounts.add_path(&target, entry.file(MOUNTED), read_only);
            }
            mounts.caches.push(CacheMount { _entry: entry, _lock: lock });
        }
        Ok(())
    }

    /// Returns the key of the folder that the step may use.
    async fn lock_cache_mount(&self, mut key: Digest, sharing: CacheSharing) -> (Digest, MountLock) {
        loop {
            let lock = self.cache().lock_of(&key);
            match sharing {
                CacheSharing::Shared => return (key, Box::new(lock.read_owned().await)),
                CacheSharing::Locked => return (key, Box::new(lock.write_owned().await)),
                CacheSharing::Private => match lock.try_write_owned() {
                    Ok(guard) => return (key, Box::new(guard)),
                    Err(_) => key = digest_of(&key),
                },
            }
        }
    }

    fn open_cache_mount(&self, key: Digest, wanted: &WantedCache) -> Result<Arc<CacheEntry>> {
        let creation = self.cache().lock_of(&digest_of(&("creation", &key)));
        let _creating = creation.blocking_write();
        if let Some(entry) = self.cache().get(&key).filter(|entry| self.accepts(entry)) {
            self.cache().touch(&entry);
            return Ok(entry);
        }
        let is_empty = wanted.from == FileSource::Scratch;
        let folder =
            self.copy_to_folder(&self.select_mounted(&wanted.from, if is_empty { "/" } else { &wanted.source })?)?;
        if is_empty {
            set_access(&folder.path.join(MOUNTED), wanted.access)?;
        }
        let header = EntryHeader::new(key, CacheKind::Mount, &format!("cached mount {}", wanted.id));
        Ok(self.cache().insert(header, None, Some(folder)))
    }
}
