//! Stores what a tracker knows about a directory tree, in a file without a name.
//!
//! For snapshots, each change outdates the entries that lead to it, and drops the trees of their directories.

use std::ops::Range;

use redb::{Key, ReadableTable, Table, TableDefinition, Value};

use super::extents::{Extent, ExtentMap};
use super::lapse::{Lapse, Tracked, TrackingObstacle};
use super::watch::EntryName;
use crate::capture::scratch::{ScratchTables, WorkFolder, names_in};
use crate::capture::upload::piece_bytes;
use crate::format::{ContentId, TreeNode, TreeNodeKind};
use crate::standby::wire::BLOCK_BYTES;

/// The consumer of a tracker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::capture) enum TrackerUse {
    Snapshots,
    /// The index has no trees, and no ids of pieces.
    Standby,
}

impl TrackerUse {
    /// Returns the size of the pieces for a file that ends at this position in its volume.
    pub(super) fn piece_bytes(self, position: u64) -> u32 {
        match self {
            Self::Snapshots => piece_bytes(position),
            Self::Standby => BLOCK_BYTES.try_into().expect("a block is small"),
        }
    }
}

/// The generation of the inode, the size of its pieces, its stamp, the generation of its marks, and its node.
type RecordRow = (u32, u32, u128, u64, &'static [u8]);

const RECORDS: TableDefinition<u64, RecordRow> = TableDefinition::new("records");
const MAPS: TableDefinition<u64, Vec<Extent>> = TableDefinition::new("maps");
/// The id for an inode and the number of a piece. A piece in a hole has none.
const PIECES: TableDefinition<(u64, u64), [u8; 32]> = TableDefinition::new("pieces");
/// The inode for a directory and a name, and the same in reverse.
const NAMES: TableDefinition<(u64, &[u8]), u64> = TableDefinition::new("names");
const LINKS: TableDefinition<(u64, u64, &[u8]), ()> = TableDefinition::new("links");
/// The stored tree of each unchanged directory, with the number and the size of the files below it.
const TREES: TableDefinition<u64, ([u8; 32], u64, u64)> = TableDefinition::new("trees");
/// The entries of each directory at its last tree, and the names for which these do not hold.
const LISTINGS: TableDefinition<u64, &[u8]> = TableDefinition::new("listings");
const UNLISTED: TableDefinition<(u64, &[u8]), ()> = TableDefinition::new("unlisted");

/// An inode as it was last examined.
#[derive(Clone)]
pub(super) struct InodeRecord {
    pub(super) generation: u32,
    pub(super) piece_bytes: u32,
    /// The stamp of its `FileVersion`, or zero if a later change can have the same one.
    pub(super) stamp: u128,
    /// The newest generation of marks that its pieces include.
    pub(super) examined: u64,
    /// The metadata and the size, without a name and pieces.
    pub(super) node: TreeNode,
}

impl InodeRecord {
    pub(super) fn is_file(&self) -> bool {
        self.node.kind == TreeNodeKind::File
    }

    pub(super) fn piece_count(&self) -> u64 {
        self.node.size.div_ceil(self.piece_bytes.into())
    }

    /// Returns the bytes of the file that some pieces cover.
    pub(super) fn bytes_of(&self, pieces: Range<u64>) -> Range<u64> {
        let offset = |number| self.node.size.min(number * u64::from(self.piece_bytes));
        offset(pieces.start)..offset(pieces.end)
    }
}

#[derive(Clone, Copy)]
pub(super) struct StoredTree {
    pub(super) id: ContentId,
    pub(super) files: u64,
    pub(super) bytes: u64,
}

pub(super) struct FileIndex {
    tables: ScratchTables,
    pub(super) consumer: TrackerUse,
    /// The size of all files.
    pub(super) bytes: u64,
}

pub(super) fn broken(error: impl ToString) -> Lapse {
    TrackingObstacle::Call { action: "keep its list of the files", error: error.to_string() }.into()
}

impl FileIndex {
    pub(super) fn new(work: &WorkFolder, consumer: TrackerUse) -> Tracked<Self> {
        Ok(Self { tables: ScratchTables::new(work).map_err(broken)?, consumer, bytes: 0 })
    }

    fn with<K: Key + 'static, V: Value + 'static, T>(
        &self,
        table: TableDefinition<'static, K, V>,
        work: impl FnOnce(&mut Table<'_, K, V>) -> redb::Result<T>,
    ) -> Tracked<T> {
        self.tables.with(table, work).map_err(broken)
    }

    pub(super) fn record(&self, inode: u64) -> Tracked<Option<InodeRecord>> {
        let decode = |(generation, piece_bytes, stamp, examined, json): (_, _, _, _, &[u8])| {
            serde_json::from_slice(json).map(|node| InodeRecord { generation, piece_bytes, stamp, examined, node })
        };
        self.with(RECORDS, |table| Ok(table.get(inode)?.map(|row| decode(row.value()))))?.transpose().map_err(broken)
    }

    pub(super) fn put_record(&mut self, inode: u64, record: &InodeRecord) -> Tracked<()> {
        let json = serde_json::to_vec(&record.node).map_err(broken)?;
        let row = (record.generation, record.piece_bytes, record.stamp, record.examined, &json[..]);
        let is_same =
            self.with(RECORDS, |table| Ok(table.insert(inode, row)?.is_some_and(|old| old.value().4 == json)))?;
        if is_same { Ok(()) } else { self.drop_trees_above(inode) }
    }

    /// Returns the first inode from a number on.
    pub(super) fn next_inode(&self, from: u64) -> Tracked<Option<u64>> {
        self.with(RECORDS, |table| Ok(table.range(from..)?.next().transpose()?.map(|(inode, _)| inode.value())))
    }

    /// Forgets all about an inode but its own names. Returns the inodes that were in it.
    pub(super) fn remove(&mut self, inode: u64) -> Tracked<Vec<u64>> {
        self.bytes = self.bytes.saturating_sub(self.record(inode)?.map_or(0, |record| record.node.size));
        self.drop_trees_above(inode)?;
        let children = self.children(inode)?;
        for (name, _) in &children {
            self.set_name(inode, name, None)?;
        }
        self.truncate(inode, 0)?;
        self.with(RECORDS, |table| table.remove(inode).map(drop))?;
        self.with(MAPS, |table| table.remove(inode).map(drop))?;
        self.put_listing(inode, &[], &[])?;
        self.drop_tree(inode)?;
        Ok(children.into_iter().map(|(_, child)| child).collect())
    }

    pub(super) fn map(&self, inode: u64) -> Tracked<ExtentMap> {
        self.with(MAPS, |table| Ok(ExtentMap(table.get(inode)?.map(|row| row.value()).unwrap_or_default())))
    }

    pub(super) fn put_map(&mut self, inode: u64, map: &ExtentMap) -> Tracked<()> {
        self.with(MAPS, |table| table.insert(inode, &map.0).map(drop))
    }

    /// Calls `visit` with the inode, the number and the id of each stored piece in a range.
    pub(super) fn each_piece(
        &self,
        range: Range<(u64, u64)>,
        mut visit: impl FnMut(u64, u64, ContentId),
    ) -> Tracked<()> {
        self.with(PIECES, |table| {
            table
                .range(range)?
                .try_for_each(|row| row.map(|(key, id)| visit(key.value().0, key.value().1, ContentId(id.value()))))
        })
    }

    pub(super) fn piece(&self, inode: u64, number: u64) -> Tracked<Option<ContentId>> {
        self.with(PIECES, |table| Ok(table.get((inode, number))?.map(|id| ContentId(id.value()))))
    }

    pub(super) fn put_piece(&mut self, inode: u64, number: u64, id: Option<ContentId>) -> Tracked<()> {
        let old = self.with(PIECES, |table| {
            let old = match id {
                Some(id) => table.insert((inode, number), id.0)?,
                None => table.remove((inode, number))?,
            };
            Ok(old.map(|old| ContentId(old.value())))
        })?;
        if old == id { Ok(()) } else { self.drop_trees_above(inode) }
    }

    /// Removes the pieces of a file from a number on.
    pub(super) fn truncate(&mut self, inode: u64, count: u64) -> Tracked<()> {
        self.with(PIECES, |table| table.retain_in((inode, count)..(inode, u64::MAX), |_, _| false))
    }

    /// Returns the entries of a directory, in the order of their names.
    pub(super) fn children(&self, folder: u64) -> Tracked<Vec<(Vec<u8>, u64)>> {
        self.with(NAMES, |table| {
            let rows = table.range(names_in(folder))?;
            rows.map(|row| row.map(|(key, inode)| (key.value().1.to_vec(), inode.value()))).collect()
        })
    }

    /// Returns the names of an inode.
    pub(super) fn links(&self, inode: u64) -> Tracked<Vec<EntryName>> {
        self.with(LINKS, |table| {
            let rows = table.range((inode, 0, &[][..])..(inode + 1, 0, &[][..]))?;
            rows.map(|row| row.map(|(key, _)| (key.value().1, key.value().2.to_vec()))).collect()
        })
    }

    pub(super) fn child(&self, folder: u64, name: &[u8]) -> Tracked<Option<u64>> {
        self.with(NAMES, |table| Ok(table.get((folder, name))?.map(|inode| inode.value())))
    }

    /// Gives a name to an inode or to none. Returns the inode that has lost it.
    pub(super) fn set_name(&mut self, folder: u64, name: &[u8], inode: Option<u64>) -> Tracked<Option<u64>> {
        let old = self.child(folder, name)?;
        if old == inode {
            return Ok(None);
        }
        if let Some(old) = old {
            self.with(NAMES, |table| table.remove((folder, name)).map(drop))?;
            self.with(LINKS, |table| table.remove((old, folder, name)).map(drop))?;
        }
        if let Some(inode) = inode {
            self.with(NAMES, |table| table.insert((folder, name), inode).map(drop))?;
            self.with(LINKS, |table| table.insert((inode, folder, name), ()).map(drop))?;
        }
        self.outdate(folder, name).map(|()| old)
    }

    /// Returns the listing of a directory, and in their order the names that must be looked up.
    pub(super) fn listing(&self, folder: u64) -> Tracked<(Vec<u8>, Vec<Vec<u8>>)> {
        let listing = self.with(LISTINGS, |table| Ok(table.get(folder)?.map(|row| row.value().to_vec())))?;
        let unlisted = self.with(UNLISTED, |table| {
            table.range(names_in(folder))?.map(|row| row.map(|(key, _)| key.value().1.to_vec())).collect()
        })?;
        Ok((listing.unwrap_or_default(), unlisted))
    }

    pub(super) fn put_listing(&mut self, folder: u64, listing: &[u8], unlisted: &[Vec<u8>]) -> Tracked<()> {
        self.with(LISTINGS, |table| {
            if listing.is_empty() { table.remove(folder) } else { table.insert(folder, listing) }.map(drop)
        })?;
        self.with(UNLISTED, |table| {
            table.retain_in(names_in(folder), |_, ()| false)?;
            unlisted.iter().try_for_each(|name| table.insert((folder, &name[..]), ()).map(drop))
        })
    }

    pub(super) fn tree(&self, folder: u64) -> Tracked<Option<StoredTree>> {
        let decode = |(id, files, bytes)| StoredTree { id: ContentId(id), files, bytes };
        self.with(TREES, |table| Ok(table.get(folder)?.map(|row| decode(row.value()))))
    }

    /// Returns each directory that has a tree.
    pub(super) fn trees(&self) -> Tracked<Vec<(u64, ContentId)>> {
        self.with(TREES, |table| {
            table.iter()?.map(|row| row.map(|(folder, tree)| (folder.value(), ContentId(tree.value().0)))).collect()
        })
    }

    pub(super) fn put_tree(&mut self, folder: u64, tree: StoredTree) -> Tracked<()> {
        self.with(TREES, |table| table.insert(folder, (tree.id.0, tree.files, tree.bytes)).map(drop))
    }

    /// Drops the tree of a directory, and those above it. A directory without a tree has none above it.
    pub(super) fn drop_tree(&mut self, folder: u64) -> Tracked<()> {
        let had_tree = self.with(TREES, |table| Ok(table.remove(folder)?.is_some()))?;
        if had_tree { self.drop_trees_above(folder) } else { Ok(()) }
    }

    fn drop_trees_above(&mut self, inode: u64) -> Tracked<()> {
        self.links(inode)?.into_iter().try_for_each(|(folder, name)| self.outdate(folder, &name))
    }

    fn outdate(&mut self, folder: u64, name: &[u8]) -> Tracked<()> {
        if self.consumer == TrackerUse::Standby {
            return Ok(());
        }
        self.with(UNLISTED, |table| table.insert((folder, name), ()).map(drop))?;
        self.drop_tree(folder)
    }
}
