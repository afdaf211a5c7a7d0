//! Finds the packs of a repository, and decides which of them can be trusted.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::RepoFiles;
use super::files::Section;
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::format::{ContentId, IndexFile, IndexedPack, JsonTime};
use crate::job::parallel;

/// The number of index files that are in memory at the same time.
const INDEX_BATCH: usize = 4;

/// The findings of earlier prunes and checks. Their loss only delays work.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PackNotes {
    /// The packs that should be removed or repacked, and since when.
    pub(super) marked: BTreeMap<ContentId, JsonTime>,
    pub(super) damaged: BTreeSet<ContentId>,
    pub(super) trim: Option<TrimMark>,
}

/// The time of the last trim, and the size of the packs above which the next one is due.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct TrimMark {
    pub(super) at: JsonTime,
    pub(super) next_above_bytes: u64,
}

pub(super) struct Inventory {
    pub(super) index_files: Vec<ContentId>,
    /// The packs that the target lists, with their sizes.
    pub(super) stored: BTreeMap<ContentId, u64>,
    archived: BTreeSet<ContentId>,
    pub(super) notes: PackNotes,
    /// Whether to read the packs that no index lists, because an index file may have vanished.
    pub(super) searches: bool,
    note_files: Vec<ContentId>,
}

/// The faults of an index that a prune repairs.
#[derive(Default)]
pub(super) struct IndexFaults {
    pub(super) damaged_files: Vec<ContentId>,
    pub(super) has_duplicates: bool,
}

impl Inventory {
    pub(super) fn load(files: &RepoFiles) -> Result<Self> {
        // In this order, the list has all packs of the index, even beside a writer.
        let index_files = files.ids(Section::Index)?;
        let (stored, archived) = files.list_whole(Section::Data)?;
        let found = files.load_all::<PackNotes>(Section::Notes)?;
        let mut notes = PackNotes::default();
        for file in found.values().flatten() {
            notes.marked.extend(&file.marked);
            notes.damaged.extend(&file.damaged);
            notes.trim = notes.trim.max(file.trim);
        }
        Ok(Self { index_files, stored, archived, notes, searches: false, note_files: found.into_keys().collect() })
    }

    /// Returns whether a pack exists with the right size, is not archived, and has no known damage.
    pub(super) fn is_sound(&self, pack: &IndexedPack) -> bool {
        self.stored.get(&pack.id) == Some(&pack.size())
            && !self.archived.contains(&pack.id)
            && !self.notes.damaged.contains(&pack.id)
    }

    /// Describes a pack that is not sound.
    pub(super) fn fault(&self, files: &RepoFiles, pack: ContentId) -> RepoError {
        let name = files.name(Section::Data, pack);
        if self.archived.contains(&pack) { RepoError::archived(&name) } else { RepoError::lost(name) }
    }

    /// Calls `visit` once for each pack of the index.
    pub(super) fn each_indexed_pack(
        &self,
        files: &RepoFiles,
        visit: &mut dyn FnMut(IndexedPack) -> Result<()>,
    ) -> Result<IndexFaults> {
        let mut faults = IndexFaults::default();
        let mut seen = BTreeSet::new();
        let load = |id: &ContentId| (*id, files.load::<IndexFile>(Section::Index, *id));
        for (id, index) in self.index_files.chunks(INDEX_BATCH).flat_map(|ids| parallel(ids, INDEX_BATCH, load)) {
            let Some(index) = unless(RepoErrorKind::Damaged, index)? else {
                files.note_damage(RepoError::damaged(files.name(Section::Index, id)));
                faults.damaged_files.push(id);
                continue;
            };
            for pack in index.packs {
                if seen.insert(pack.id) {
                    visit(pack)?;
                } else {
                    faults.has_duplicates = true;
                }
            }
        }
        Ok(faults)
    }

    /// Like [`Self::each_indexed_pack`]. In a search, or if an index file is damaged, also visits the other
    /// intact packs. `visit` learns whether the index lists the pack.
    pub(super) fn each_pack(
        &self,
        files: &RepoFiles,
        visit: &mut dyn FnMut(IndexedPack, bool) -> Result<()>,
    ) -> Result<IndexFaults> {
        let mut seen = BTreeSet::new();
        let faults = self.each_indexed_pack(files, &mut |pack| {
            seen.insert(pack.id);
            visit(pack, true)
        })?;
        if self.searches || !faults.damaged_files.is_empty() {
            for &id in self.stored.keys().filter(|id| !seen.contains(id)) {
                self.header(files, id)?.map_or(Ok(()), |pack| visit(pack, false))?;
            }
        }
        Ok(faults)
    }

    /// Returns the list of a pack's blobs from the pack itself, if that is intact.
    pub(super) fn header(&self, files: &RepoFiles, id: ContentId) -> Result<Option<IndexedPack>> {
        let bytes = files.verified_pack(id, self.stored.get(&id).copied().unwrap_or(0))?;
        Ok(bytes.and_then(|bytes| IndexedPack::from_header(id, &bytes, files.key())))
    }

    /// Replaces the stored notes, if they differ.
    pub(super) fn save_notes(&self, files: &RepoFiles, notes: &PackNotes) -> Result<()> {
        if *notes == self.notes {
            return Ok(());
        }
        files.save(Section::Notes, notes)?;
        files.delete(Section::Notes, &self.note_files)
    }
}
