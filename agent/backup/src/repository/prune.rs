//! Removes the data that no snapshot uses.
//!
//! A prune first reads every tree of every snapshot, and any doubt ends it. It marks the packs that are
//! unused or wasteful. A later prune removes those that still are, after it has copied their used blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::files::Section;
use super::inventory::{Inventory, PackNotes};
use super::lock::{LockMode, RepoLock};
use super::reader::{BlobReader, PackFacts};
use super::trim::PackUse;
use super::writer::{INDEX_BLOBS, PackWriter};
use super::{RepoFiles, SnapshotFile};
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::format::{Blob, BlobKind, ContentId, IndexedPack, JsonTime};

/// A pack is repacked if a smaller share of it is used.
const USED_PERCENT_MIN: u64 = 70;
const SMALL_PACK_BYTES: u64 = 256 << 10;
/// More small packs, or more small index files, are merged.
const SMALL_FILES_MAX: usize = 32;

/// The result of a prune.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// The number of packs that were removed.
    pub deleted_packs: u64,
    /// The size of the removed packs, less that of the new ones.
    pub freed_bytes: u64,
    /// The size of all packs afterwards.
    pub stored_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Waste {
    Whole,
    Part,
}

pub(super) struct Pruner<'a> {
    files: &'a RepoFiles,
    lock: RepoLock,
    inventory: Inventory,
    reader: BlobReader,
    /// For each of the reader's places: whether a snapshot needs it.
    used: Vec<bool>,
    pub(super) notes: PackNotes,
    deleted: BTreeSet<ContentId>,
    added_packs: Vec<ContentId>,
    added_bytes: u64,
}

pub(super) fn prune(files: &RepoFiles, expected: &[ContentId], grace: Duration) -> Result<PruneReport> {
    Pruner::open(files, expected)?.run(grace)
}

/// Returns the trees of all snapshots. Fails if the target may have hidden one.
pub(super) fn all_top_trees(files: &RepoFiles, expected: &[ContentId]) -> Result<Vec<ContentId>> {
    let refuse = |fault: String| {
        RepoError::new(RepoErrorKind::Damaged, format!("nothing was pruned in {}, because {fault}", files.path()))
    };
    let unlisted = |id: &ContentId| refuse(format!("the target does not list the snapshot {}", id.short()));
    let mut snapshots = BTreeMap::new();
    for id in files.ids(Section::Snapshots)? {
        let snapshot = unless(RepoErrorKind::Damaged, SnapshotFile::load(files, id))?;
        let damaged = || refuse(format!("the file {}/{id} is damaged; remove it", Section::Snapshots));
        snapshots.insert(id, snapshot.ok_or_else(damaged)?);
    }
    if let Some(id) = expected.iter().find(|id| !snapshots.contains_key(id)) {
        return Err(unlisted(id));
    }
    if snapshots.is_empty() {
        return Err(refuse("the target lists no snapshot".into()));
    }
    // No other snapshot names the newest one as earlier. This does not depend on a clock.
    let older: BTreeSet<_> = snapshots.values().flat_map(|snapshot| &snapshot.earlier).collect();
    let newest = snapshots.iter().filter(|(id, _)| !older.contains(id));
    for id in newest.flat_map(|(_, snapshot)| &snapshot.earlier).filter(|id| !snapshots.contains_key(id)) {
        if unless(RepoErrorKind::NotFound, files.get(Section::Snapshots, *id, None))?.is_some() {
            return Err(unlisted(id));
        }
    }
    Ok(snapshots.values().map(|snapshot| snapshot.tree).collect())
}

/// Marks the blobs of a tree. Returns the stored size of those that had no mark yet.
pub(super) fn mark_used(reader: &BlobReader, tree: ContentId, depth: usize, used: &mut [bool]) -> Result<u64> {
    let position = reader.find(BlobKind::Tree, tree)?;
    if std::mem::replace(&mut used[position], true) {
        return Ok(0);
    }
    let mut bytes = u64::from(reader.places[position].length);
    reader.each_node(tree, depth, &mut |node| {
        for &id in node.pieces() {
            let position = reader.find(BlobKind::Data, id)?;
            if !std::mem::replace(&mut used[position], true) {
                bytes += u64::from(reader.places[position].length);
            }
        }
        if let Some(subtree) = node.subtree {
            bytes += mark_used(reader, subtree, depth + 1, used)?;
        }
        Ok(())
    })?;
    Ok(bytes)
}

impl<'a> Pruner<'a> {
    /// Locks the repository, and finds the blobs that its snapshots need.
    pub(super) fn open(files: &'a RepoFiles, expected: &[ContentId]) -> Result<Self> {
        let lock = RepoLock::acquire(files, LockMode::Exclusive)?;
        let trees = all_top_trees(files, expected)?;
        let inventory = Inventory::load(files)?;
        let reader = BlobReader::new(files, &inventory)?;
        let mut used = vec![false; reader.places.len()];
        for tree in trees {
            mark_used(&reader, tree, 0, &mut used)?;
        }
        let notes = PackNotes { marked: BTreeMap::new(), ..inventory.notes.clone() };
        let (deleted, added_packs) = Default::default();
        let mut pruner = Self { files, lock, inventory, reader, used, notes, deleted, added_packs, added_bytes: 0 };
        pruner.keep_needed_copies()?;
        Ok(pruner)
    }

    fn run(mut self, grace: Duration) -> Result<PruneReport> {
        let now = JsonTime::now();
        let mut unused = BTreeSet::new();
        let mut wasteful = BTreeSet::new();
        for (id, waste) in self.waste() {
            let since = self.inventory.notes.marked.get(&id).map_or(now, |since| now.min(*since));
            self.notes.marked.insert(id, since);
            if now.0.duration_since(since.0).unsigned_abs() >= grace {
                if waste == Waste::Whole { &mut unused } else { &mut wasteful }.insert(id);
            }
        }
        // Unused packs go first. In a nearly full target, that makes room for the repacking.
        self.remove_unused(unused)?;
        if !wasteful.is_empty() {
            self.remove(wasteful)?;
        }
        self.finish()
    }

    /// Removes packs without a used blob, and repairs the index.
    pub(super) fn remove_unused(&mut self, unused: BTreeSet<ContentId>) -> Result<()> {
        self.files.delete_partial_packs()?;
        let faults = &self.reader.faults;
        let is_scattered = self.inventory.index_files.len() > self.used.len() / INDEX_BLOBS + SMALL_FILES_MAX;
        if !unused.is_empty() || is_scattered || faults.has_duplicates || !faults.damaged_files.is_empty() {
            self.remove(unused)?;
        }
        Ok(())
    }

    /// Returns the size of all packs.
    pub(super) fn stored_bytes(&self) -> u64 {
        let left = self.inventory.stored.iter().filter(|(id, _)| !self.deleted.contains(id));
        left.map(|(_, size)| size).sum::<u64>() + self.added_bytes
    }

    /// Stores the notes.
    pub(super) fn finish(mut self) -> Result<PruneReport> {
        self.notes.marked.retain(|id, _| !self.deleted.contains(id));
        self.notes.damaged.retain(|id| !self.deleted.contains(id));
        self.inventory.save_notes(self.files, &self.notes)?;
        let stored_bytes = self.stored_bytes();
        Ok(PruneReport {
            deleted_packs: self.deleted.len() as u64,
            freed_bytes: self.inventory.stored.values().sum::<u64>().saturating_sub(stored_bytes),
            stored_bytes,
        })
    }

    /// Keeps the next copy of a used blob, unless the pack of the better copy proves to be intact.
    fn keep_needed_copies(&mut self) -> Result<()> {
        let mut verified = BTreeSet::new();
        for (position, pair) in self.reader.places.windows(2).enumerate() {
            if !self.used[position] || pair[0].key != pair[1].key {
                continue;
            }
            let pack = self.reader.pack(&pair[0]);
            if pack.is_sound && verified.insert(pack.id) && self.files.verified_pack(pack.id, pack.size)?.is_none() {
                self.notes.damaged.insert(pack.id);
            }
            self.used[position + 1] = !pack.is_sound || self.notes.damaged.contains(&pack.id);
        }
        Ok(())
    }

    /// Returns the use of each of the reader's packs.
    fn uses(&self) -> impl Iterator<Item = (&PackFacts, PackUse)> {
        let packs = &self.reader.packs;
        let mut used_bytes = vec![0; packs.len()];
        for (place, _) in self.reader.places.iter().zip(&self.used).filter(|(_, is_used)| **is_used) {
            used_bytes[place.pack as usize] += u64::from(place.length);
        }
        let merges = packs.iter().filter(|pack| pack.size < SMALL_PACK_BYTES).count() > SMALL_FILES_MAX;
        packs.iter().zip(used_bytes).map(move |(pack, used_bytes)| {
            let is_small = merges && pack.size < SMALL_PACK_BYTES;
            (pack, PackUse { id: pack.id, used_bytes, blob_bytes: pack.blob_bytes, is_small })
        })
    }

    /// Returns the packs that could be repacked.
    pub(super) fn partly_used(&self) -> Vec<PackUse> {
        self.uses().filter(|(pack, it)| pack.is_sound && it.used_bytes > 0).map(|(_, it)| it).collect()
    }

    /// Returns the packs that should go. These include the packs that no index lists.
    pub(super) fn waste(&self) -> BTreeMap<ContentId, Waste> {
        let mut waste: BTreeMap<_, _> = self.inventory.stored.keys().map(|id| (*id, Waste::Whole)).collect();
        for (pack, PackUse { used_bytes, is_small, .. }) in self.uses() {
            let is_wasteful = is_small || used_bytes * 100 < pack.blob_bytes * USED_PERCENT_MIN;
            match used_bytes {
                0 => waste.insert(pack.id, Waste::Whole),
                _ if is_wasteful && pack.is_sound => waste.insert(pack.id, Waste::Part),
                _ => waste.remove(&pack.id),
            };
        }
        waste
    }

    /// Writes a new index without these packs, and then removes the old index and the packs.
    pub(super) fn remove(&mut self, mut packs: BTreeSet<ContentId>) -> Result<()> {
        let mut writer = PackWriter::new(self.files.clone());
        let mut unseen: BTreeSet<_> = self.reader.packs.iter().map(|pack| pack.id).collect();
        unseen.extend(&self.added_packs);
        let mut damaged = Vec::new();
        self.inventory.each_pack(self.files, &mut |pack, _| {
            if !unseen.remove(&pack.id) {
                return Ok(());
            }
            if packs.contains(&pack.id) {
                if self.copy_used_blobs(&pack, &mut writer)? {
                    return Ok(());
                }
                packs.remove(&pack.id);
                damaged.push(pack.id);
            }
            writer.add_to_index(pack)
        })?;
        if !unseen.is_subset(&self.deleted) {
            return Err(RepoError::damaged(format_args!("the index of {}", self.files.path())));
        }
        writer.finish()?;
        self.lock.verify()?;
        self.files.delete(Section::Index, &self.inventory.index_files)?;
        self.files.delete(Section::Data, &Vec::from_iter(packs.iter().copied()))?;
        self.inventory.index_files = writer.index_files;
        self.added_packs.extend(writer.added_packs);
        self.added_bytes += writer.added_bytes;
        self.deleted.extend(packs);
        self.notes.damaged.extend(damaged);
        Ok(())
    }

    /// Returns false if the pack is damaged, and must stay for the blobs that can still be read.
    fn copy_used_blobs(&self, pack: &IndexedPack, writer: &mut PackWriter) -> Result<bool> {
        let mut needed = Vec::new();
        for blob in &pack.blobs {
            let first = self.reader.find(blob.kind, blob.id)?;
            let copies = self.reader.places[first..].iter().take_while(|place| place.key == blob.key());
            if copies.zip(&self.used[first..]).any(|(place, is_used)| *is_used && self.reader.pack(place).id == pack.id)
            {
                needed.push(blob);
            }
        }
        if needed.is_empty() {
            return Ok(true);
        }
        let Some(bytes) = self.files.verified_pack(pack.id, pack.size())? else { return Ok(false) };
        for blob in needed {
            let plain = bytes.get(blob.range()).and_then(|sealed| self.files.key().open(sealed.into()));
            let Some(plain) = plain else { return Ok(false) };
            let uncompressed_length = blob.uncompressed_length;
            writer.add(&Blob { kind: blob.kind, id: blob.id, bytes: plain[..].into(), uncompressed_length })?;
        }
        Ok(true)
    }
}
