//! Removes the data that no snapshot uses.
//!
//! A prune first reads every tree of every snapshot, and any doubt ends it. It marks the packs that are
//! unused or wasteful. A later prune removes those that still are, after it has copied their used blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::files::Section;
use super::inventory::{Inventory, PackNotes};
use super::lock::{LockMode, RepoLock};
use super::reader::BlobReader;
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
enum Waste {
    Whole,
    Part,
}

struct Pruner<'a> {
    files: &'a RepoFiles,
    lock: RepoLock,
    inventory: Inventory,
    reader: BlobReader,
    /// For each of the reader's places: whether a snapshot needs it.
    used: Vec<bool>,
    notes: PackNotes,
    deleted: BTreeSet<ContentId>,
    added_bytes: u64,
}

pub(super) fn prune(files: &RepoFiles, expected: &[ContentId], grace: Duration) -> Result<PruneReport> {
    let lock = RepoLock::acquire(files, LockMode::Exclusive)?;
    let trees = all_top_trees(files, expected)?;
    let inventory = Inventory::load(files)?;
    let reader = BlobReader::new(files, &inventory)?;
    let mut used = vec![false; reader.places.len()];
    for tree in trees {
        mark_used(&reader, tree, 0, &mut used)?;
    }
    let notes = PackNotes { marked: BTreeMap::new(), damaged: inventory.notes.damaged.clone() };
    Pruner { files, lock, inventory, reader, used, notes, deleted: BTreeSet::new(), added_bytes: 0 }.run(grace)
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

fn mark_used(reader: &BlobReader, tree: ContentId, depth: usize, used: &mut [bool]) -> Result<()> {
    if std::mem::replace(&mut used[reader.find(BlobKind::Tree, tree)?], true) {
        return Ok(());
    }
    reader.each_node(tree, depth, &mut |node| {
        for &id in node.pieces() {
            used[reader.find(BlobKind::Data, id)?] = true;
        }
        node.subtree.map_or(Ok(()), |subtree| mark_used(reader, subtree, depth + 1, used))
    })
}

impl Pruner<'_> {
    fn run(mut self, grace: Duration) -> Result<PruneReport> {
        self.keep_needed_copies()?;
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
        self.files.delete_partial_packs()?;
        let faults = &self.reader.faults;
        let is_scattered = self.inventory.index_files.len() > self.used.len() / INDEX_BLOBS + SMALL_FILES_MAX;
        // Unused packs go first. In a nearly full target, that makes room for the repacking.
        if !unused.is_empty() || is_scattered || faults.has_duplicates || !faults.damaged_files.is_empty() {
            self.remove(unused)?;
        }
        if !wasteful.is_empty() {
            self.remove(wasteful)?;
        }
        self.notes.marked.retain(|id, _| !self.deleted.contains(id));
        self.notes.damaged.retain(|id| !self.deleted.contains(id));
        self.inventory.save_notes(self.files, &self.notes)?;
        let stored = &self.inventory.stored;
        let deleted_bytes: u64 = self.deleted.iter().filter_map(|id| stored.get(id)).sum();
        Ok(PruneReport {
            deleted_packs: self.deleted.len() as u64,
            freed_bytes: deleted_bytes.saturating_sub(self.added_bytes),
            stored_bytes: stored.values().sum::<u64>() - deleted_bytes + self.added_bytes,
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

    /// Returns the packs that should go. These include the packs that no index lists.
    fn waste(&self) -> BTreeMap<ContentId, Waste> {
        let packs = &self.reader.packs;
        let mut used_bytes = vec![0; packs.len()];
        for (place, _) in self.reader.places.iter().zip(&self.used).filter(|(_, is_used)| **is_used) {
            used_bytes[place.pack as usize] += u64::from(place.length);
        }
        let merges = packs.iter().filter(|pack| pack.size < SMALL_PACK_BYTES).count() > SMALL_FILES_MAX;
        let mut waste: BTreeMap<_, _> = self.inventory.stored.keys().map(|id| (*id, Waste::Whole)).collect();
        for (pack, used) in packs.iter().zip(used_bytes) {
            let is_wasteful =
                used * 100 < pack.blob_bytes * USED_PERCENT_MIN || (merges && pack.size < SMALL_PACK_BYTES);
            match used {
                0 => waste.insert(pack.id, Waste::Whole),
                _ if is_wasteful && pack.is_sound => waste.insert(pack.id, Waste::Part),
                _ => waste.remove(&pack.id),
            };
        }
        waste
    }

    /// Writes a new index without these packs, and then removes the old index and the packs.
    fn remove(&mut self, mut packs: BTreeSet<ContentId>) -> Result<()> {
        let mut writer = PackWriter::new(self.files.clone());
        let mut unseen: BTreeSet<_> = self.reader.packs.iter().map(|pack| pack.id).collect();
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
