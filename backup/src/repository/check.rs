//! Reads stored data back, and finds the snapshots that damage has made incomplete.

use std::collections::BTreeSet;

use super::files::Section;
use super::inventory::Inventory;
use super::{BlobReader, RepoFiles, SnapshotFile};
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::format::{BlobKind, ContentId};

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
    /// The number of packs that were read completely.
    pub packs_read: u64,
    /// The size of these packs.
    pub bytes_read: u64,
}

pub(super) fn check(files: &RepoFiles, options: CheckOptions) -> Result<CheckSummary> {
    // The snapshots come first, so that the index has their data even beside a writer.
    let snapshots = files.load_all::<SnapshotFile>(Section::Snapshots)?;
    let inventory = Inventory::load(files)?;
    let mut reader = BlobReader::new(files, &inventory)?;
    let mut summary = CheckSummary { snapshots: snapshots.len() as u64, ..CheckSummary::default() };
    let mut notes = inventory.notes.clone();
    let mut finding = reader.faults.damaged_file.map(|id| files.name(Section::Index, id));
    // Packs of trees are always read, because one damaged tree hides many files.
    for pack in reader.packs.iter_mut().filter(|pack| !pack.is_sound || pack.has_trees || options.includes(pack.id)) {
        pack.is_sound = unless(RepoErrorKind::NotFound, files.verified_pack(pack.id, pack.size))?.flatten().is_some();
        if pack.is_sound {
            notes.damaged.remove(&pack.id);
            summary.packs_read += 1;
            summary.bytes_read += pack.size;
        } else if notes.damaged.insert(pack.id) {
            finding = Some(files.name(Section::Data, pack.id));
        }
    }
    let recorded = if options.record_damage { inventory.save_notes(files, &notes) } else { Ok(()) };
    let mut complete = BTreeSet::new();
    let mut broken = Vec::new();
    for (id, snapshot) in snapshots {
        match snapshot.map(|snapshot| verify_tree(&reader, snapshot.tree, 0, &mut complete)) {
            Some(Ok(())) => {}
            Some(Err(error)) if !error.is_loss() => return Err(error),
            _ => broken.push(id.short()),
        }
    }
    if broken.is_empty() {
        files.refuse_changed_password()?;
    }
    if !files.has_key_file()? {
        finding = Some(format!("the key file of {}", files.path()));
    }
    match describe(files.path(), &broken, finding) {
        Some(message) => Err(RepoError::new(RepoErrorKind::Damaged, message)),
        None => recorded.map(|()| summary),
    }
}

/// Fails unless all blobs below a tree can be read. `complete` has the positions of verified blobs.
fn verify_tree(reader: &BlobReader<'_>, tree: ContentId, depth: usize, complete: &mut BTreeSet<usize>) -> Result<()> {
    let position = reader.find(BlobKind::Tree, tree)?;
    if complete.contains(&position) {
        return Ok(());
    }
    reader.each_node(tree, depth, &mut |node| {
        for &id in node.pieces() {
            let position = reader.find(BlobKind::Data, id)?;
            if !reader.pack(&reader.places[position]).is_sound && !complete.contains(&position) {
                reader.piece(id)?;
                complete.insert(position);
            }
        }
        node.subtree.map_or(Ok(()), |subtree| verify_tree(reader, subtree, depth + 1, complete))
    })?;
    complete.insert(position);
    Ok(())
}

fn describe(path: &str, broken: &[String], finding: Option<String>) -> Option<String> {
    let advice = "check the target's disks, and take a new snapshot";
    if broken.is_empty() {
        return finding.map(|name| format!("{name} is damaged in the target, but no snapshot has lost data; {advice}"));
    }
    let (named, others) = broken.split_at(broken.len().min(NAMED_MAX));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "{path} is damaged in the target, so these snapshots cannot be restored: {}{more}; {advice}",
        named.join(", ")
    ))
}
