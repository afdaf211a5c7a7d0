//! Reads stored data back, and finds the snapshots that damage has made incomplete.

use std::collections::{BTreeMap, BTreeSet};

use super::files::{CONFIG, ConfigState, Section};
use super::inventory::{Inventory, PackNotes};
use super::reader::BlobReader;
use super::writer::PackWriter;
use super::{RepoFiles, SnapshotFile};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::{BlobKind, ContentId};

/// A check begins this often if a prune of another program keeps moving the data. Then it reports damage.
const ATTEMPTS_MAX: usize = 3;

/// An error only counts further snapshots.
const NAMED_MAX: usize = 10;

/// The share of the data that a check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckOptions {
    /// Any counter. Checks with `parts` consecutive values read each pack once.
    pub part: u32,
    /// The number of shares. With 1, the check reads all data.
    pub parts: u32,
    /// Whether to note damaged packs in the target, so that the next snapshot stores their data again.
    pub record_damage: bool,
}

impl CheckOptions {
    fn includes(self, pack: ContentId) -> bool {
        let parts = self.parts.max(1);
        u32::from_be_bytes(pack.0.as_chunks().0[0]) % parts == self.part % parts
    }
}

/// The work of a check that has found no damage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckSummary {
    /// The number of snapshots.
    pub snapshots: u64,
    /// The size of the packs that were read completely.
    pub bytes_read: u64,
}

/// The findings of one pass over a repository.
struct Inspection {
    inventory: Inventory,
    reader: BlobReader,
    notes: PackNotes,
    summary: CheckSummary,
    /// The positions of the verified blobs.
    complete: BTreeSet<usize>,
    /// The packs that snapshots need, and that no index lists.
    unindexed: BTreeSet<ContentId>,
    /// The snapshots that have lost data, each with a cause.
    broken: BTreeMap<ContentId, RepoError>,
    /// A damage that no earlier check has recorded.
    finding: Option<RepoError>,
}

pub(super) fn check(files: &RepoFiles, options: CheckOptions) -> Result<CheckSummary> {
    let mut inspected = Inspection::run(files, options);
    for _ in 1..ATTEMPTS_MAX {
        let may_be_moved = match &inspected {
            Ok(it) => it.verdict().is_some() && files.ids(Section::Index)? != it.inventory.index_files,
            Err(error) => error.kind() == RepoErrorKind::NotFound,
        };
        if !may_be_moved {
            break;
        }
        inspected = Inspection::run(files, options);
    }
    let inspection = inspected?;
    let recorded = if options.record_damage { inspection.record(files) } else { Ok(()) };
    if inspection.broken.is_empty() {
        files.refuse_changed_password()?;
    }
    match (inspection.verdict(), recorded) {
        (None, recorded) => recorded.map(|()| inspection.summary),
        (Some(damage), Ok(())) => Err(damage),
        // Callers rely on the record when they get the kind `Damaged`.
        (Some(damage), Err(error)) => Err(RepoError::new(RepoErrorKind::Refused, format!("{damage}; also, {error}"))),
    }
}

impl Inspection {
    fn run(files: &RepoFiles, options: CheckOptions) -> Result<Self> {
        // The snapshots come first, so that the index has their data even beside a writer.
        let snapshots = files.load_all::<SnapshotFile>(Section::Snapshots)?;
        let mut inventory = Inventory::load(files)?;
        inventory.searches = true;
        let mut this = Self {
            reader: BlobReader::new(files, &inventory)?,
            notes: inventory.notes.clone(),
            inventory,
            summary: CheckSummary { snapshots: snapshots.len() as u64, ..CheckSummary::default() },
            complete: BTreeSet::new(),
            unindexed: BTreeSet::new(),
            broken: BTreeMap::new(),
            finding: None,
        };
        this.read_packs(files, options)?;
        for (id, snapshot) in snapshots {
            let tree = snapshot.map(|it| it.tree).ok_or_else(|| RepoError::damaged(files.name(Section::Snapshots, id)));
            let mut walk =
                TreeCheck { reader: &this.reader, complete: &mut this.complete, unindexed: &mut this.unindexed };
            match tree.and_then(|tree| walk.verify(tree, 0)) {
                Err(error) if error.is_loss() => drop(this.broken.insert(id, error)),
                verified => verified?,
            }
        }
        if !this.unindexed.is_empty() || !this.reader.faults.damaged_files.is_empty() {
            this.finding = Some(RepoError::lost(format_args!("a file in {}/{}", files.path(), Section::Index)));
        }
        if files.config()? != ConfigState::Intact {
            this.finding = Some(RepoError::lost(format_args!("{}/{CONFIG}", files.path())));
        }
        if !files.has_key_file()? {
            this.finding = Some(RepoError::lost(format_args!("the key file of {}", files.path())));
        }
        Ok(this)
    }

    fn read_packs(&mut self, files: &RepoFiles, options: CheckOptions) -> Result<()> {
        // Packs of trees are always read, because one damaged tree hides many files.
        for pack in self.reader.packs.iter_mut().filter(|it| !it.is_sound || it.has_trees || options.includes(it.id)) {
            let read = files.pack(pack.id, pack.size);
            pack.is_sound = read.is_ok();
            match read {
                Ok(_) => {
                    self.notes.damaged.remove(&pack.id);
                    self.summary.bytes_read += pack.size;
                }
                Err(error) if !error.is_loss() => return Err(error),
                Err(error) if self.notes.damaged.insert(pack.id) => self.finding = Some(error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Notes the damaged packs for the next writer, and repairs the index.
    fn record(&self, files: &RepoFiles) -> Result<()> {
        self.inventory.save_notes(files, &self.notes)?;
        if !self.unindexed.is_empty() {
            let mut writer = PackWriter::new(files.clone());
            for &id in &self.unindexed {
                self.inventory.header(files, id)?.map_or(Ok(()), |pack| writer.add_to_index(pack))?;
            }
            writer.finish()?;
        }
        // While a snapshot lacks data, an index file that cannot be read today may still help.
        if self.broken.is_empty() { files.delete(Section::Index, &self.reader.faults.damaged_files) } else { Ok(()) }
    }

    fn verdict(&self) -> Option<RepoError> {
        let advice = "check the target, and take a new snapshot";
        let message = if let Some(cause) = self.broken.values().next() {
            let named: Vec<String> = self.broken.keys().take(NAMED_MAX).map(|id| id.short()).collect();
            let others = self.broken.len() - named.len();
            let more = if others == 0 { String::new() } else { format!(" and {others} more") };
            format!("{cause}; these snapshots cannot be restored: {}{more}; {advice}", named.join(", "))
        } else {
            format!("{}; no snapshot has lost data; {advice}", self.finding.as_ref()?)
        };
        Some(RepoError::new(RepoErrorKind::Damaged, message))
    }
}

struct TreeCheck<'a> {
    reader: &'a BlobReader,
    complete: &'a mut BTreeSet<usize>,
    unindexed: &'a mut BTreeSet<ContentId>,
}

impl TreeCheck<'_> {
    /// Fails unless all blobs below a tree can be read.
    fn verify(&mut self, tree: ContentId, depth: usize) -> Result<()> {
        let reader = self.reader;
        let position = self.find(BlobKind::Tree, tree)?;
        if self.complete.contains(&position) {
            return Ok(());
        }
        reader.each_node(tree, depth, &mut |node| {
            for &id in node.pieces() {
                let position = self.find(BlobKind::Data, id)?;
                if !reader.pack(&reader.places[position]).is_sound && !self.complete.contains(&position) {
                    reader.piece(id)?;
                    self.complete.insert(position);
                }
            }
            node.subtree.map_or(Ok(()), |subtree| self.verify(subtree, depth + 1))
        })?;
        self.complete.insert(position);
        Ok(())
    }

    fn find(&mut self, kind: BlobKind, id: ContentId) -> Result<usize> {
        let position = self.reader.find(kind, id)?;
        let pack = self.reader.pack(&self.reader.places[position]);
        if !pack.is_indexed {
            self.unindexed.insert(pack.id);
        }
        Ok(position)
    }
}
