//! Measures the cache and removes entries, on request or when the disk is almost full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use skep_image::{Digest, Reclaimable};
use skep_runtime::files::size_bytes;

use super::{BuildCache, CacheEntry};
use crate::error::Result;

/// After this time, a prune goes on while its files are still being deleted.
const DELETE_TIME_MAX: Duration = Duration::from_secs(10);

/// An instruction of an earlier stage keeps this many results, because other stacks may have it too.
const RESULTS_KEPT: usize = 5;

/// The content of a cache entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CacheKind {
    /// The result of a step.
    Step,
    /// Files that a client has sent.
    Context,
    /// The folder of a `RUN --mount=type=cache`.
    Mount,
}

impl CacheKind {
    /// Returns the number of entries above which the least recently used one is removed.
    pub(super) fn entries_max(self) -> usize {
        match self {
            Self::Step | Self::Mount => 5000,
            Self::Context => 256,
        }
    }
}

/// Describes a cache entry.
#[derive(Clone, Debug)]
pub struct CacheRecord {
    /// The id.
    pub id: String,
    /// The content.
    pub kind: CacheKind,
    /// The instruction, the context or the mount.
    pub description: String,
    /// The size of the files.
    pub size_bytes: u64,
    /// Whether a build uses the entry.
    pub is_in_use: bool,
    /// Whether an image has the same layer, so that the removal does not free its space.
    pub is_shared: bool,
    /// The time of creation since 1970.
    pub created_s: u64,
    /// The time of the last use since 1970.
    pub last_used_s: u64,
    /// The number of uses.
    pub usage_count: u64,
}

impl BuildCache {
    /// Describes all entries with their keys, least recently used first.
    pub(crate) fn records(&self) -> Vec<(Digest, CacheRecord)> {
        let of_images: BTreeSet<_> = self.images.list().into_iter().flat_map(|image| image.layers).collect();
        let seconds = |time_ns: i64| (time_ns / 1_000_000_000).unsigned_abs();
        let describe = |entry: Arc<CacheEntry>| {
            let usage = entry.usage.lock().clone();
            let folder_bytes = entry.folder.as_ref().map_or(0, |folder| size_bytes(&folder.path).unwrap_or(0));
            let record = CacheRecord {
                id: entry.header.key.hex()[..25].to_owned(),
                kind: entry.header.kind,
                description: entry.header.description.clone(),
                size_bytes: folder_bytes + entry.layer.as_ref().map_or(0, |layer| layer.size_bytes),
                // The cache and this function have one reference each.
                is_in_use: Arc::strong_count(&entry) > 2,
                is_shared: entry.layer.as_ref().is_some_and(|layer| of_images.contains(&layer.path)),
                created_s: seconds(entry.header.created_ns),
                last_used_s: seconds(usage.last_ns),
                usage_count: usage.count,
            };
            (entry.header.key.clone(), record)
        };
        self.find(|_| true).into_iter().rev().map(describe).collect()
    }

    /// Removes selected entries until the cache has at most `keep_bytes`. 0 removes all of them.
    pub(crate) fn prune(&self, keep_bytes: u64, select: &dyn Fn(&CacheRecord) -> bool) -> Result<Vec<CacheRecord>> {
        let records = self.records();
        let total_bytes: u64 = records.iter().map(|(_, record)| record.size_bytes).sum();
        let wanted_bytes = if keep_bytes == 0 { u64::MAX } else { total_bytes.saturating_sub(keep_bytes) };
        self.remove(records.into_iter().filter(|(_, record)| select(record)), wanted_bytes)
    }

    fn remove(
        &self,
        candidates: impl Iterator<Item = (Digest, CacheRecord)>,
        mut wanted_bytes: u64,
    ) -> Result<Vec<CacheRecord>> {
        let had_failures = self.failures.lock().drain(..).count() > 0;
        let mut removed = Vec::new();
        for (key, record) in candidates.filter(|(_, record)| !record.is_in_use) {
            if wanted_bytes == 0 {
                break;
            }
            // A build that has just begun to use the entry keeps the files until it ends.
            let Some(entry) = self.entries.lock().remove(&key) else { continue };
            entry.set_kept(false);
            wanted_bytes = wanted_bytes.saturating_sub(record.size_bytes);
            removed.push(record);
        }
        if had_failures || !removed.is_empty() || self.needs_sync() {
            // On a full disk, the new index needs the space of the removed folders.
            let start = Instant::now();
            while self.remover.is_busy() && start.elapsed() < DELETE_TIME_MAX {
                std::thread::sleep(Duration::from_millis(5));
            }
            self.needs_sync.store(true, Ordering::Relaxed);
            self.save()?;
        }
        Ok(removed)
    }
}

impl Reclaimable for BuildCache {
    fn reclaim(&self, wanted_bytes: u64) -> u64 {
        // A step without files frees nothing, but its removal would make all later steps run again.
        let candidates = self.records().into_iter().filter(|(_, record)| !record.is_shared && record.size_bytes > 0);
        let removed = self.remove(candidates, wanted_bytes);
        let removed = removed.inspect_err(|error| tracing::warn!(%error, "the build cache cannot be reduced"));
        let freed_bytes = removed.iter().flatten().map(|record| record.size_bytes).sum();
        if freed_bytes > 0 {
            tracing::info!(freed_bytes, "the disk was almost full; a part of the build cache was removed");
        }
        freed_bytes
    }

    fn forget_builds(&self, layers: &BTreeSet<Digest>, built_at: SystemTime) {
        let built_s = built_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let had_layer = |key: &Digest| {
            self.get(key).is_some_and(|entry| entry.layer.as_ref().is_some_and(|it| layers.contains(&it.diff_id)))
        };
        if let Err(error) = self.remove(remains(self.records(), had_layer, built_s).into_iter(), u64::MAX) {
            tracing::warn!(%error, "the build cache cannot be reduced");
        }
    }
}

/// Returns the entries that only removed builds have needed. `records` begin with the least recently used.
/// No image names a context, or a step of an earlier stage. So these go by the time of their last use,
/// and a step only if its instruction has many newer results.
fn remains(
    records: Vec<(Digest, CacheRecord)>,
    had_layer: impl Fn(&Digest) -> bool,
    built_s: u64,
) -> Vec<(Digest, CacheRecord)> {
    let mut results = BTreeMap::<String, usize>::new();
    let is_remnant = |(key, record): &(Digest, CacheRecord)| {
        let rank = results.entry(record.description.clone()).or_default();
        *rank += 1;
        let is_old = record.last_used_s <= built_s;
        match record.kind {
            CacheKind::Step if record.is_shared || record.size_bytes == 0 => false,
            CacheKind::Step => had_layer(key) || (is_old && *rank > RESULTS_KEPT),
            CacheKind::Context => is_old,
            CacheKind::Mount => false,
        }
    };
    records.into_iter().rev().filter(is_remnant).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use skep_image::{DiskWatermarks, ImageStore};

    use super::*;
    use crate::cache::{EntryHeader, digest_of};

    #[test]
    fn removed_builds_take_only_their_own_steps_out_of_the_cache() {
        // The name, the kind, the instruction, the time of the last use, and whether an image has the layer.
        let old = [
            ("other stack", CacheKind::Step, "RUN make", 1, false),
            ("mount", CacheKind::Mount, "cached mount", 1, false),
            ("old context", CacheKind::Context, "local source", 2, false),
            ("old stage", CacheKind::Step, "RUN npm ci", 3, false),
            ("layer", CacheKind::Step, "COPY . .", 4, false),
            ("shared layer", CacheKind::Step, "COPY . .", 5, true),
            ("new context", CacheKind::Context, "local source", 11, false),
        ];
        let new = [("new stage", CacheKind::Step, "RUN npm ci", 12, false); RESULTS_KEPT + 1];
        let records = old.into_iter().chain(new).map(|(name, kind, instruction, last_used_s, is_shared)| {
            let record = CacheRecord {
                id: name.to_owned(),
                kind,
                description: instruction.to_owned(),
                size_bytes: 1,
                is_in_use: false,
                is_shared,
                created_s: 0,
                last_used_s,
                usage_count: 1,
            };
            (digest_of(&name), record)
        });
        let had_layer = |key: &Digest| [digest_of(&"layer"), digest_of(&"shared layer")].contains(key);
        let gone = remains(records.collect(), had_layer, 10);
        assert_eq!(Vec::from_iter(gone.iter().map(|(_, record)| &record.id)), ["layer", "old stage", "old context"]);
    }

    #[test]
    fn full_disk_removes_the_least_recently_used_entries_that_no_build_uses() {
        let dir = tempfile::tempdir().unwrap();
        let images = ImageStore::open(dir.path(), "/none".as_ref()).unwrap();
        let cache = BuildCache::open(&dir.path().join("builder"), images.clone());
        let add = |name: &str| {
            let folder = cache.new_folder().unwrap();
            fs::write(folder.path.join("file"), [1; 100]).unwrap();
            cache.insert(EntryHeader::new(digest_of(&name), CacheKind::Mount, name), None, Some(folder))
        };
        let left = || cache.records().into_iter().map(|(_, record)| record.description).collect::<Vec<_>>();
        let _busy = add("busy");
        drop([add("old"), add("new")]);
        assert_eq!(cache.reclaim(50), 100);
        images.collect_garbage(DiskWatermarks { high_percent: 100, low_percent: 0 }).unwrap();
        assert_eq!(left(), ["busy", "new"]);
        images.collect_garbage(DiskWatermarks { high_percent: 0, low_percent: 0 }).unwrap();
        assert_eq!(left(), ["busy"]);
    }
}
