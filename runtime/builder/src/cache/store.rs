//! The entries of the cache, and their index on the disk.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_common::disk::BackgroundRemover;
use skep_image::{Digest, DraftImage, HeldLayer, ImageStore};
use tokio::sync::{Notify, RwLock};

use super::{CacheKind, Folder, Recipe};
use crate::error::Result;

/// The number of failed steps in whose state a user can open a shell. The oldest is dropped.
const FAILURES_MAX: usize = 4;

/// The cache of one daemon.
#[derive(Debug)]
pub(crate) struct BuildCache {
    pub(crate) images: ImageStore,
    /// Is notified when the index is out of date.
    pub(crate) changed: Notify,
    root: PathBuf,
    pub(super) remover: Arc<BackgroundRemover>,
    pub(super) entries: Mutex<BTreeMap<Digest, Arc<CacheEntry>>>,
    pub(super) failures: Mutex<VecDeque<Arc<DraftImage>>>,
    /// Whether entries were added or removed since the last sync.
    pub(super) needs_sync: AtomicBool,
    saving: Mutex<()>,
    locks: Mutex<BTreeMap<Digest, Weak<RwLock<()>>>>,
}

/// An entry. It is in use while a build has a reference to it.
#[derive(Debug)]
pub(crate) struct CacheEntry {
    pub(crate) header: EntryHeader,
    pub(crate) layer: Option<Arc<HeldLayer>>,
    pub(crate) folder: Option<Folder>,
    pub(crate) usage: Mutex<EntryUsage>,
}

/// The constant data of an entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EntryHeader {
    pub(crate) key: Digest,
    pub(crate) kind: CacheKind,
    pub(crate) description: String,
    pub(crate) created_ns: i64,
    pub(crate) recipe: Option<Recipe>,
    /// The digests of the variables in the text of a step. Only their effect is part of the key.
    #[serde(default)]
    pub(crate) variables: BTreeMap<String, Digest>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EntryUsage {
    pub(super) last_ns: i64,
    pub(super) count: u64,
    /// A second key of a step, which names the source stages instead of hashing their files.
    pub(crate) shortcut: Option<Digest>,
}

/// An entry in `index.json`.
#[derive(Serialize, Deserialize)]
struct IndexRow {
    header: EntryHeader,
    layer: Option<Digest>,
    folder: Option<String>,
    usage: EntryUsage,
}

impl EntryHeader {
    pub(crate) fn new(key: Digest, kind: CacheKind, description: &str) -> Self {
        Self {
            key,
            kind,
            description: description.chars().take(200).collect(),
            created_ns: now_ns(),
            recipe: None,
            variables: BTreeMap::new(),
        }
    }
}

impl CacheEntry {
    /// Returns a path in the folder of the entry, or an empty path if it has no folder.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.as_ref().map(|folder| folder.path.join(name)).unwrap_or_default()
    }

    pub(super) fn set_kept(&self, is_kept: bool) {
        self.folder.iter().for_each(|folder| folder.set_kept(is_kept));
    }
}

impl BuildCache {
    /// Opens the cache. An index that cannot be read counts as empty.
    pub(crate) fn open(root: &Path, images: ImageStore) -> Arc<Self> {
        let remover = Arc::new(BackgroundRemover::start());
        let found = fs::read_dir(root.join("files")).into_iter().flatten().flatten();
        let found = found.map(|entry| Folder::existing(entry.path(), &remover));
        let mut folders: BTreeMap<_, _> = found.map(|folder| (folder.name(), folder)).collect();
        let index = fs::read(root.join("index.json")).unwrap_or_default();
        let mut entries = BTreeMap::new();
        for row in serde_json::from_slice::<Vec<IndexRow>>(&index).unwrap_or_default() {
            let layer = row.layer.as_ref().and_then(|layer| images.hold_layer(layer)).map(Arc::new);
            let folder = row.folder.as_ref().and_then(|name| folders.remove(name));
            if layer.is_some() == row.layer.is_some() && folder.is_some() == row.folder.is_some() {
                let entry = CacheEntry { header: row.header, layer, folder, usage: row.usage.into() };
                entry.set_kept(true);
                entries.insert(entry.header.key.clone(), Arc::new(entry));
            }
        }
        let cache = Arc::new(Self {
            images,
            changed: Notify::new(),
            root: root.to_owned(),
            remover,
            entries: entries.into(),
            failures: Mutex::default(),
            needs_sync: AtomicBool::new(false),
            saving: Mutex::default(),
            locks: Mutex::default(),
        });
        cache.images.share_disk_with(Arc::<Self>::downgrade(&cache));
        cache
    }

    /// Creates a folder, which is temporary until an entry gets it.
    pub(crate) fn new_folder(&self) -> io::Result<Folder> {
        let parent = self.root.join("files");
        DirBuilder::new().recursive(true).mode(0o700).create(&parent)?;
        let path = parent.join(uuid::Uuid::new_v4().simple().to_string());
        fs::create_dir(&path)?;
        Ok(Folder::existing(path, &self.remover))
    }

    pub(crate) fn get(&self, key: &Digest) -> Option<Arc<CacheEntry>> {
        self.entries.lock().get(key).cloned()
    }

    /// Returns the selected entries, most recently used first.
    pub(crate) fn find(&self, select: impl Fn(&CacheEntry) -> bool) -> Vec<Arc<CacheEntry>> {
        let mut found: Vec<_> = self.entries.lock().values().filter(|entry| select(entry)).cloned().collect();
        found.sort_by_cached_key(|entry| Reverse(entry.usage.lock().last_ns));
        found
    }

    /// Records a use of an entry.
    pub(crate) fn touch(&self, entry: &CacheEntry) {
        let mut usage = entry.usage.lock();
        (usage.last_ns, usage.count) = (now_ns(), usage.count + 1);
        self.changed.notify_one();
    }

    /// Adds an entry, or replaces the entry with the same key.
    pub(crate) fn insert(
        &self,
        header: EntryHeader,
        layer: Option<HeldLayer>,
        folder: Option<Folder>,
    ) -> Arc<CacheEntry> {
        let (key, kind) = (header.key.clone(), header.kind);
        let entry = Arc::new(CacheEntry { header, layer: layer.map(Arc::new), folder, usage: Mutex::default() });
        entry.set_kept(true);
        self.touch(&entry);
        let mut entries = self.entries.lock();
        let mut removed = entries.insert(key, Arc::clone(&entry));
        let same_kind = || entries.values().filter(|entry| entry.header.kind == kind);
        if removed.is_none() && same_kind().count() > kind.entries_max() {
            let oldest = same_kind().min_by_key(|entry| entry.usage.lock().last_ns).map(|old| old.header.key.clone());
            removed = oldest.and_then(|key| entries.remove(&key));
        }
        self.needs_sync.store(true, Ordering::Relaxed);
        drop(entries);
        removed.iter().for_each(|old| old.set_kept(false));
        entry
    }

    /// Returns the lock that all builds use for a key.
    pub(crate) fn lock_of(&self, key: &Digest) -> Arc<RwLock<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key.clone(), Arc::downgrade(&lock));
        lock
    }

    /// Keeps the state of a failed step, so that a user can start a container from it.
    pub(crate) fn keep_failure(&self, state: DraftImage) {
        let state = Arc::new(state);
        self.images.offer_draft(&state);
        let mut failures = self.failures.lock();
        failures.push_front(state);
        failures.truncate(FAILURES_MAX);
        self.needs_sync.store(true, Ordering::Relaxed);
    }

    /// Returns whether a crash would lose entries.
    pub(crate) fn needs_sync(&self) -> bool {
        self.needs_sync.load(Ordering::Relaxed)
    }

    /// Writes the index.
    pub(crate) fn save(&self) -> Result<()> {
        let _saving = self.saving.lock();
        let row = |entry: &Arc<CacheEntry>| IndexRow {
            header: entry.header.clone(),
            layer: entry.layer.as_ref().map(|layer| layer.diff_id.clone()),
            folder: entry.folder.as_ref().map(Folder::name),
            usage: entry.usage.lock().clone(),
        };
        let (rows, needs_sync): (Vec<_>, _) = {
            let entries = self.entries.lock();
            (entries.values().map(row).collect(), self.needs_sync.swap(false, Ordering::Relaxed))
        };
        self.write_index(&rows, needs_sync).inspect_err(|_| self.needs_sync.store(true, Ordering::Relaxed))
    }

    fn write_index(&self, rows: &[IndexRow], needs_sync: bool) -> Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.root)?;
        if needs_sync {
            self.images.keep_layers(rows.iter().filter_map(|row| row.layer.clone()).collect())?;
            if !self.images.shares_filesystem(&self.root) {
                rustix::fs::syncfs(File::open(&self.root)?).map_err(io::Error::from)?;
            }
        }
        let text = serde_json::to_vec(rows).expect("the index can be written as JSON");
        Ok(skep_common::disk::replace(&self.root.join("index.json"), &text, 0o600, true)?)
    }
}

pub(crate) fn now_ns() -> i64 {
    jiff::Timestamp::now().as_nanosecond().try_into().unwrap_or(i64::MAX)
}
