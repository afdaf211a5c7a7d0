//! Knows what a standby has, and turns the findings of a pass into steps.
//!
//! An entry follows its inode, so a rename sends no content. The entries of the standby's listing have no inode yet. The
//! first file with the same name and shape adopts one, and the first commit removes the others.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use redb::{Key, ReadableTable, Table, TableDefinition, Value};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::outbox::Outbox;
use crate::capture::scratch::{ScratchTables, WorkFolder, names_in};
use crate::error::{RepoError, Result};
use crate::format::TreeNode;
use crate::standby::wire::{
    BLOCK_BYTES, EntryId, EntryShape, ListedPart, ROW_BLOCKS, ROW_BYTES, StandbyStep, TOP, attributes, block_hashes,
    padded, take_part,
};

const KEYS: TableDefinition<(u64, u64, u64), EntryId> = TableDefinition::new("keys");
pub(super) const ENTRIES: TableDefinition<EntryId, &[u8]> = TableDefinition::new("entries");
/// The entry for a directory and a name at the last commit, and the same in reverse.
const NAMES: TableDefinition<(EntryId, &[u8]), EntryId> = TableDefinition::new("names");
const LINKS: TableDefinition<(EntryId, EntryId, &[u8]), ()> = TableDefinition::new("links");
/// The names that lead to another entry since then, or to none.
pub(super) const PENDING: TableDefinition<(EntryId, &[u8]), Option<EntryId>> = TableDefinition::new("pending");
const ROWS: TableDefinition<(EntryId, u64), Vec<u64>> = TableDefinition::new("rows");

const BLOCK: u64 = BLOCK_BYTES as u64;

/// An inode of the primary.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::capture) struct SourceKey {
    /// The position of its volume.
    pub(in crate::capture) volume: usize,
    /// Its generation, or its device.
    pub(in crate::capture) scope: u64,
    pub(in crate::capture) inode: u64,
}

impl SourceKey {
    fn row(self) -> (u64, u64, u64) {
        (self.volume as u64, self.scope, self.inode)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct MirrorEntry {
    pub(super) key: Option<SourceKey>,
    pub(super) shape: EntryShape,
    #[serde(with = "serde_bytes")]
    pub(super) attributes: Vec<u8>,
    pub(super) size: u64,
    /// The stamp of the `FileVersion` that the mirror has, if a comparison may trust it.
    pub(super) stamp: Option<u128>,
}

pub(in crate::capture) struct Mirror {
    tables: ScratchTables,
    pub(super) outbox: Outbox,
    /// Whether a change has ended halfway.
    pub(super) is_broken: Cell<bool>,
    /// The entries that the standby has got since the last commit.
    pub(super) created: Range<EntryId>,
    /// The entries with other content or attributes than at the last commit.
    pub(super) touched: RoaringTreemap,
    /// The blocks that the audit has found changed, and that no pass has read since. Each has the number of commits.
    pub(super) suspects: BTreeMap<(EntryId, u64), u32>,
    /// The size of all files.
    pub(super) bytes: u64,
}

impl Mirror {
    /// Reads the listing of the standby.
    pub(super) fn load(work: &WorkFolder, outbox: Outbox) -> Result<Self> {
        let (is_broken, touched, suspects) = Default::default();
        let (tables, created) = (ScratchTables::new(work)?, TOP + 1..TOP + 1);
        let mut mirror = Self { tables, outbox, is_broken, created, touched, suspects, bytes: 0 };
        loop {
            mirror.outbox.push(&StandbyStep::List);
            let page = mirror.outbox.send()?;
            let mut rest = &page[..];
            while !rest.is_empty() {
                match take_part(&mut rest).map_err(|error| RepoError::local("read the list of the standby", error))? {
                    ListedPart::Entry { entry, shape, attributes, size } => {
                        mirror.put(entry, &MirrorEntry { key: None, shape, attributes, size, stamp: None })?;
                        (mirror.created, mirror.bytes) = (entry + 1..entry + 1, mirror.bytes.saturating_add(size));
                    }
                    ListedPart::Name { folder, name, entry } => {
                        mirror.commit_name(folder, &name, Some(entry))?;
                        mirror.set_name(folder, &name, Some(entry), None)?;
                    }
                    ListedPart::Row { entry, row, hashes } => mirror.put_row(entry, row, &hashes)?,
                    ListedPart::End => return Ok(mirror),
                }
            }
        }
    }

    pub(super) fn with<K: Key + 'static, V: Value + 'static, T>(
        &self,
        table: TableDefinition<'static, K, V>,
        work: impl FnOnce(&mut Table<'_, K, V>) -> redb::Result<T>,
    ) -> Result<T> {
        self.tables.with(table, work).inspect_err(|_| self.is_broken.set(true))
    }

    pub(in crate::capture) fn is_paused(&self) -> bool {
        self.outbox.pause.is_some()
    }

    pub(super) fn has_changes(&self) -> Result<bool> {
        Ok(!self.touched.is_empty() || self.with(PENDING, |table| Ok(table.first()?.is_some()))?)
    }

    pub(in crate::capture) fn find(&self, key: SourceKey) -> Result<Option<EntryId>> {
        self.with(KEYS, |table| Ok(table.get(key.row())?.map(|entry| entry.value())))
    }

    pub(super) fn get(&self, entry: EntryId) -> Result<Option<MirrorEntry>> {
        let decode = |bytes: &[u8]| postcard::from_bytes(bytes).expect("the mirror has written this entry");
        self.with(ENTRIES, |table| Ok(table.get(entry)?.map(|row| decode(row.value()))))
    }

    pub(super) fn existing(&self, entry: EntryId) -> Result<MirrorEntry> {
        self.get(entry)?.ok_or_else(|| {
            self.is_broken.set(true);
            RepoError::invalid("the list of the standby lacks a file")
        })
    }

    pub(super) fn put(&mut self, entry: EntryId, value: &MirrorEntry) -> Result<()> {
        let bytes = postcard::to_vec(value).expect("an entry can be written to memory");
        self.with(ENTRIES, |table| table.insert(entry, &bytes[..]).map(drop))
    }

    /// Notes that a name leads to an inode, and returns its entry.
    pub(in crate::capture) fn link(
        &mut self,
        (folder, name): (EntryId, &[u8]),
        key: SourceKey,
        shape: EntryShape,
    ) -> Result<EntryId> {
        self.outbox.make_room()?;
        let stored = self.committed(folder, name)?;
        let entry = match self.find(key)? {
            Some(known) if self.existing(known)?.shape == shape => known,
            _ => self.bind(key, shape, stored)?,
        };
        self.set_name(folder, name, stored, Some(entry)).map(|()| entry)
    }

    fn bind(&mut self, key: SourceKey, shape: EntryShape, stored: Option<EntryId>) -> Result<EntryId> {
        let earlier = stored.map(|entry| self.existing(entry).map(|value| (entry, value))).transpose()?;
        let (entry, value) = earlier.filter(|(_, it)| it.key.is_none() && it.shape == shape).unwrap_or_else(|| {
            let entry = self.created.end;
            self.created.end += 1;
            self.outbox.push(&StandbyStep::Create { entry, shape: shape.clone() });
            (entry, MirrorEntry { key: None, shape, attributes: Vec::new(), size: 0, stamp: None })
        });
        self.put(entry, &MirrorEntry { key: Some(key), ..value })?;
        self.with(KEYS, |table| table.insert(key.row(), entry).map(|_| entry))
    }

    /// Notes that a name does not exist.
    pub(in crate::capture) fn unlink(&mut self, folder: EntryId, name: &[u8]) -> Result<()> {
        self.set_name(folder, name, self.committed(folder, name)?, None)
    }

    /// Notes that a directory has only these names.
    pub(super) fn retain(&mut self, folder: EntryId, names: &BTreeSet<Vec<u8>>) -> Result<()> {
        let mut known = Vec::from_iter(self.children(folder)?.into_iter().map(|(name, _)| name));
        self.with(PENDING, |table| {
            table.range(names_in(folder))?.try_for_each(|row| row.map(|(key, _)| known.push(key.value().1.into())))
        })?;
        known.iter().filter(|name| !names.contains(*name)).try_for_each(|name| self.unlink(folder, name))
    }

    fn set_name(&mut self, folder: EntryId, name: &[u8], stored: Option<EntryId>, new: Option<EntryId>) -> Result<()> {
        self.with(PENDING, |table| {
            if new == stored { table.remove((folder, name)) } else { table.insert((folder, name), new) }.map(drop)
        })
    }

    /// Notes the attributes of an entry, and the size of a file. After another size, its last block must follow.
    pub(in crate::capture) fn describe(&mut self, entry: EntryId, node: TreeNode, size: u64) -> Result<()> {
        let (earlier, attributes) = (self.existing(entry)?, attributes(node, size));
        if attributes == earlier.attributes {
            return Ok(());
        }
        self.clear(entry, size..earlier.size.next_multiple_of(BLOCK))?;
        self.touched.insert(entry);
        self.bytes = self.bytes.saturating_sub(earlier.size).saturating_add(size);
        self.put(entry, &MirrorEntry { attributes, size, ..earlier })
    }

    /// Notes the content of a file from the start of a block on. Only the end of the file may be inside a block.
    pub(in crate::capture) fn write(&mut self, entry: EntryId, mut offset: u64, mut bytes: &[u8]) -> Result<()> {
        self.outbox.make_room()?;
        self.outbox.job.count_bytes(bytes.len() as u64);
        while !bytes.is_empty() {
            let first = usize::try_from(offset % ROW_BYTES / BLOCK).unwrap_or_default();
            let (part, rest) = bytes.split_at(bytes.len().min((ROW_BLOCKS - first) * BLOCK_BYTES));
            self.write_row(entry, (offset / ROW_BYTES, first), part)?;
            (offset, bytes) = (offset + part.len() as u64, rest);
        }
        Ok(())
    }

    fn write_row(&mut self, entry: EntryId, (row, first): (u64, usize), bytes: &[u8]) -> Result<()> {
        let (new, mut hashes) = (block_hashes(self.outbox.call.session, bytes), self.row(entry, row)?);
        let block = |position: usize| row * ROW_BLOCKS as u64 + (first + position) as u64;
        self.acquit(entry, block(0)..block(new.len()));
        hashes.resize(hashes.len().max(first + new.len()), 0);
        let changed = Vec::from_iter((0..new.len()).filter(|at| new[*at] != hashes[first + at]));
        if changed.is_empty() {
            return Ok(());
        }
        for run in changed.chunk_by(|at, next| at + 1 == *next) {
            let bytes = padded(&bytes[run[0] * BLOCK_BYTES..bytes.len().min((run[0] + run.len()) * BLOCK_BYTES)]);
            self.outbox.push(&StandbyStep::Write { entry, offset: block(run[0]) * BLOCK, bytes: &bytes });
        }
        hashes[first..first + new.len()].copy_from_slice(&new);
        self.touched.insert(entry);
        self.put_row(entry, row, &hashes)
    }

    /// Notes that the whole blocks in a range of a file have only zeros.
    pub(in crate::capture) fn clear(&mut self, entry: EntryId, bytes: Range<u64>) -> Result<()> {
        let blocks = bytes.start.div_ceil(BLOCK)..bytes.end / BLOCK;
        if blocks.is_empty() {
            return Ok(());
        }
        self.acquit(entry, blocks.clone());
        let rows = (entry, bytes.start / ROW_BYTES)..(entry, bytes.end.div_ceil(ROW_BYTES));
        let stored: Vec<u64> =
            self.with(ROWS, |table| table.range(rows)?.map(|row| row.map(|(key, _)| key.value().1)).collect())?;
        let mut had_data = false;
        for row in stored {
            let mut hashes = self.row(entry, row)?;
            let inside = (row * ROW_BLOCKS as u64..).zip(&mut hashes).filter(|(block, _)| blocks.contains(block));
            if inside.map(|(_, hash)| std::mem::take(hash)).max().is_some_and(|hash| hash != 0) {
                had_data = true;
                self.put_row(entry, row, &hashes)?;
            }
        }
        if had_data {
            let (offset, length) = (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
            self.outbox.push(&StandbyStep::Clear { entry, offset, length });
            self.touched.insert(entry);
        }
        Ok(())
    }

    fn acquit(&mut self, entry: EntryId, blocks: Range<u64>) {
        self.suspects.extract_if((entry, blocks.start)..(entry, blocks.end), |_, _| true).for_each(drop);
    }

    pub(super) fn row(&self, entry: EntryId, row: u64) -> Result<Vec<u64>> {
        self.with(ROWS, |table| Ok(table.get((entry, row))?.map(|hashes| hashes.value()).unwrap_or_default()))
    }

    fn put_row(&mut self, entry: EntryId, row: u64, hashes: &Vec<u64>) -> Result<()> {
        let is_empty = hashes.iter().all(|hash| *hash == 0);
        self.with(ROWS, |table| {
            if is_empty { table.remove((entry, row)) } else { table.insert((entry, row), hashes) }.map(drop)
        })
    }

    /// Returns the entry that a name had at the last commit.
    pub(super) fn committed(&self, folder: EntryId, name: &[u8]) -> Result<Option<EntryId>> {
        self.with(NAMES, |table| Ok(table.get((folder, name))?.map(|entry| entry.value())))
    }

    pub(super) fn children(&self, folder: EntryId) -> Result<Vec<(Vec<u8>, EntryId)>> {
        self.with(NAMES, |table| {
            let rows = table.range(names_in(folder))?;
            rows.map(|row| row.map(|(key, entry)| (key.value().1.to_vec(), entry.value()))).collect()
        })
    }

    /// Returns the first committed names of an entry, each with its directory.
    pub(super) fn links(&self, entry: EntryId, count: usize) -> Result<Vec<(EntryId, Vec<u8>)>> {
        self.with(LINKS, |table| {
            let rows = table.range((entry, 0, &[][..])..(entry + 1, 0, &[][..]))?.take(count);
            rows.map(|row| row.map(|(key, _)| (key.value().1, key.value().2.to_vec()))).collect()
        })
    }

    /// Changes a committed name, and returns the entry that has lost it.
    pub(super) fn commit_name(
        &mut self,
        folder: EntryId,
        name: &[u8],
        new: Option<EntryId>,
    ) -> Result<Option<EntryId>> {
        let old = self.with(NAMES, |table| {
            let old = match new {
                Some(entry) => table.insert((folder, name), entry)?,
                None => table.remove((folder, name))?,
            };
            Ok(old.map(|entry| entry.value()))
        })?;
        self.with(LINKS, |table| {
            old.map_or(Ok(()), |entry| table.remove((entry, folder, name)).map(drop))?;
            new.map_or(Ok(()), |entry| table.insert((entry, folder, name), ()).map(drop))
        })?;
        Ok(old)
    }

    /// Forgets all about an entry but its names.
    pub(super) fn forget(&mut self, entry: EntryId, value: &MirrorEntry) -> Result<()> {
        if let Some(key) = value.key
            && self.find(key)? == Some(entry)
        {
            self.with(KEYS, |table| table.remove(key.row()).map(drop))?;
        }
        self.acquit(entry, 0..u64::MAX);
        self.touched.remove(entry);
        self.bytes = self.bytes.saturating_sub(value.size);
        self.with(ROWS, |table| table.retain_in((entry, 0)..(entry, u64::MAX), |_, _| false))?;
        self.with(ENTRIES, |table| table.remove(entry).map(drop))
    }
}
