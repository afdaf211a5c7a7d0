//! Adds packs, index files and snapshots to a repository.

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;

use tokio_util::task::AbortOnDropHandle;

use super::files::Section;
use super::inventory::Inventory;
use super::lock::{LockMode, RepoLock};
use super::{RepoFiles, Repository, SnapshotFile, SnapshotInfo};
use crate::error::{RepoError, Result};
use crate::format::{Blob, BlobKey, BlobKind, ContentId, IndexFile, IndexedBlob, IndexedPack, PackBuilder};
use crate::job::Job;
use crate::storage::put_verified;

/// An index file is stored when it has this many blobs. The run after a crash continues from there.
pub(super) const INDEX_BLOBS: usize = 10_000;
/// A writer waits while this many of its packs are on their way.
const UPLOADS: usize = 2;

/// Collects blobs in packs, and lists a pack in the index when it is stored.
pub(super) struct PackWriter {
    files: RepoFiles,
    data: PackBuilder,
    trees: PackBuilder,
    uploads: VecDeque<AbortOnDropHandle<Result<IndexedPack>>>,
    index: IndexFile,
    index_blobs: usize,
    pub(super) index_files: Vec<ContentId>,
    pub(super) added_packs: Vec<ContentId>,
    pub(super) added_bytes: u64,
}

impl PackWriter {
    pub(super) fn new(files: RepoFiles) -> Self {
        Self {
            files,
            data: PackBuilder::default(),
            trees: PackBuilder::default(),
            uploads: VecDeque::new(),
            index: IndexFile::default(),
            index_blobs: 0,
            index_files: Vec::new(),
            added_packs: Vec::new(),
            added_bytes: 0,
        }
    }

    pub(super) fn add(&mut self, blob: &Blob<'_>) -> Result<()> {
        let builder = if blob.kind == BlobKind::Data { &mut self.data } else { &mut self.trees };
        if builder.add(blob, self.files.key())? {
            let full = take(builder);
            self.upload(full)?;
        }
        Ok(())
    }

    /// Waits until all blobs are stored and indexed.
    fn flush(&mut self) -> Result<()> {
        for builder in [take(&mut self.data), take(&mut self.trees)] {
            if !builder.is_empty() {
                self.upload(builder)?;
            }
        }
        self.wait_for_uploads(0)?;
        self.save_index()
    }

    /// Flushes, and verifies that the target lists the new index. Readers find it only in this way.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.flush()?;
        let listed = self.files.list(Section::Index)?;
        if self.index_files.iter().all(|id| listed.contains_key(id)) {
            return Ok(());
        }
        Err(RepoError::damaged(format_args!("the list of {}/{}", self.files.path(), Section::Index)))
    }

    pub(super) fn add_to_index(&mut self, pack: IndexedPack) -> Result<()> {
        self.index_blobs += pack.blobs.len();
        self.index.packs.push(pack);
        if self.index_blobs >= INDEX_BLOBS { self.save_index() } else { Ok(()) }
    }

    fn upload(&mut self, builder: PackBuilder) -> Result<()> {
        let (pack, bytes) = builder.finish(self.files.key())?;
        self.wait_for_uploads(UPLOADS - 1)?;
        self.added_packs.push(pack.id);
        self.added_bytes += pack.size();
        let files = self.files.clone();
        self.uploads.push_back(AbortOnDropHandle::new(self.files.job.runtime.spawn(async move {
            put_verified(files.storage(), &files.name(Section::Data, pack.id), bytes).await?;
            files.job.count_sent(pack.size());
            Ok(pack)
        })));
        Ok(())
    }

    fn wait_for_uploads(&mut self, remaining: usize) -> Result<()> {
        while self.uploads.len() > remaining
            && let Some(upload) = self.uploads.pop_front()
        {
            let pack = self.files.job.wait(async { upload.await.map_err(|_| RepoError::cancelled())? })?;
            self.add_to_index(pack)?;
        }
        Ok(())
    }

    fn save_index(&mut self) -> Result<()> {
        if !self.index.packs.is_empty() {
            self.index_files.push(self.files.save(Section::Index, &take(&mut self.index))?);
            self.index_blobs = 0;
        }
        Ok(())
    }
}

/// Writes one snapshot, and skips the blobs that the repository has. It must not be used after an error.
pub(crate) struct SnapshotWriter {
    packs: PackWriter,
    /// The blobs in sound packs, sorted.
    existing: Vec<BlobKey>,
    existing_packs: Vec<ContentId>,
    added: BTreeSet<BlobKey>,
    lock: RepoLock,
}

impl SnapshotWriter {
    pub(crate) fn open(repository: Repository, job: Job) -> Result<Self> {
        let files = RepoFiles::create(repository, job)?;
        let lock = RepoLock::acquire(&files, LockMode::Shared)?;
        let inventory = Inventory::load(&files)?;
        let (mut existing, mut existing_packs) = (Vec::new(), Vec::new());
        inventory.each_indexed_pack(&files, &mut |pack| {
            if inventory.is_sound(&pack) {
                existing.extend(pack.blobs.iter().map(IndexedBlob::key));
                existing_packs.push(pack.id);
            } else if !inventory.notes.damaged.contains(&pack.id) {
                files.note_damage(inventory.fault(&files, pack.id));
            }
            Ok(())
        })?;
        existing.sort_unstable();
        Ok(Self { packs: PackWriter::new(files), existing, existing_packs, added: BTreeSet::new(), lock })
    }

    /// Returns the sound packs. After a flush, they have all blobs for which [`Self::has`] is true.
    pub(crate) fn packs(&self) -> BTreeSet<ContentId> {
        self.existing_packs.iter().chain(&self.packs.added_packs).copied().collect()
    }

    pub(crate) fn has(&self, key: BlobKey) -> bool {
        self.existing.binary_search(&key).is_ok() || self.added.contains(&key)
    }

    pub(crate) fn add(&mut self, blob: &Blob<'_>) -> Result<()> {
        let key = BlobKey::new(blob.kind, blob.id);
        if self.existing.binary_search(&key).is_err() && self.added.insert(key) { self.packs.add(blob) } else { Ok(()) }
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        self.packs.flush()
    }

    pub(crate) fn commit(mut self, mut snapshot: SnapshotFile) -> Result<SnapshotInfo> {
        self.packs.finish()?;
        let files = &self.packs.files;
        snapshot.summary.added_bytes = self.packs.added_bytes;
        snapshot.earlier = files.ids(Section::Snapshots)?;
        self.lock.verify()?;
        let id = files.save(Section::Snapshots, &snapshot)?;
        Ok(snapshot.into_info(id))
    }
}
