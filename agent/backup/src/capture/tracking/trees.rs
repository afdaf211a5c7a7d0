//! Compares the index with the targets, and builds the trees of the changed directories from it.

use std::mem::take;

use super::index::{InodeRecord, StoredTree, broken};
use super::lapse::{Doubt, Tracked};
use super::listing::{self, ListedEntry, ListingWriter};
use super::pieces::Spool;
use super::tracker::Tracker;
use crate::capture::upload::{Uploader, too_deep};
use crate::format::{BlobKind, ContentId, DEPTH_MAX, ROOT_NAME, TreeBuilder, TreeNode, TreeNodeKind};

/// A file with more pieces stays out of the listings, which are in memory as a whole.
const LISTED_PIECES_MAX: usize = 64;

/// A directory on its way to its next tree and its next listing.
struct FolderDraft {
    tree: TreeBuilder,
    listing: ListingWriter,
    unlisted: Vec<Vec<u8>>,
    files: u64,
    bytes: u64,
}

impl FolderDraft {
    fn count(&mut self, (files, bytes): (u64, u64)) {
        (self.files, self.bytes) = (self.files + files, self.bytes + bytes);
    }

    fn add_listed(&mut self, entry: &ListedEntry) -> Tracked<()> {
        self.count(entry.totals);
        self.tree.add_json(&entry.json);
        self.listing.add(entry).map_err(broken)
    }

    fn add_node(&mut self, node: TreeNode, totals: (u64, u64)) -> Tracked<()> {
        if node.content.as_ref().is_none_or(|ids| ids.len() <= LISTED_PIECES_MAX) {
            let json = serde_json::to_vec(&node).map_err(broken)?;
            return self.add_listed(&ListedEntry { name: node.name, totals, json });
        }
        self.count(totals);
        self.tree.add(&node);
        self.unlisted.push(node.name);
        Ok(())
    }
}

impl Tracker {
    /// Marks all pieces and trees as stale that one of the targets lacks.
    pub(in crate::capture) fn note_missing(&mut self, uploader: &mut Uploader) -> Tracked<()> {
        // A capture that fails may add pieces to the index that no target has.
        let saved_in = take(&mut self.saved_in);
        if uploader.packs().all(|packs| saved_in.iter().any(|saved| saved.is_subset(&packs))) {
            return Ok(());
        }
        self.index.each_piece((0, 0)..(u64::MAX, 0), |inode, number, id| {
            if !uploader.has_blob(BlobKind::Data, id) {
                self.stale.entry(inode).or_default().insert(number);
            }
        })?;
        for (folder, id) in self.index.trees()? {
            if !uploader.has_blob(BlobKind::Tree, id) {
                self.index.drop_tree(folder)?;
            }
        }
        for (&length, &id) in &self.zeros {
            if !uploader.has_blob(BlobKind::Data, id) {
                uploader.store_pieces(&[&vec![0; length]])?;
            }
        }
        Ok(())
    }

    /// Uploads the rest of a pause, and the trees of its moment.
    pub(in crate::capture) fn store_moment(&mut self, spool: Spool, uploader: &mut Uploader) -> Tracked<()> {
        self.store_spool(spool, uploader)?;
        self.forget_unlinked()?;
        let (mut root, tree) = self.node(self.root_inode, 1, uploader)?;
        root.name = ROOT_NAME.into();
        uploader.set_root(&root, tree.0, tree.1)?;
        uploader.flush()?;
        self.saved_in = uploader.packs().collect();
        self.marks.note_snapshot();
        Ok(())
    }

    /// Returns the node of an inode with its content, and the number and the size of the files that it stands for.
    fn node(&mut self, inode: u64, depth: usize, uploader: &mut Uploader) -> Tracked<(TreeNode, (u64, u64))> {
        uploader.job.check()?;
        let mut record = self.index.record(inode)?.ok_or(Doubt::LostNames)?;
        let mut totals = (1, record.node.size);
        if record.node.kind == TreeNodeKind::Dir {
            let tree = self.tree(inode, depth, uploader)?;
            (record.node.subtree, totals) = (Some(tree.id), (tree.files, tree.bytes));
        } else if record.is_file() {
            record.node.content = Some(self.content(inode, &record, uploader)?);
        }
        Ok((record.node, totals))
    }

    fn tree(&mut self, folder: u64, depth: usize, uploader: &mut Uploader) -> Tracked<StoredTree> {
        if depth > DEPTH_MAX {
            return Err(too_deep().into());
        }
        if let Some(tree) = self.index.tree(folder)? {
            return Ok(tree);
        }
        let (earlier, unlisted) = self.index.listing(folder)?;
        let listing = ListingWriter::new().map_err(broken)?;
        let mut draft = FolderDraft { tree: TreeBuilder::new(), listing, unlisted: Vec::new(), files: 0, bytes: 0 };
        let mut entries = listing::entries(&earlier).map_err(broken)?.peekable();
        for name in unlisted {
            while let Some(entry) = entries.next_if(|next| next.as_ref().is_ok_and(|next| next.name <= name)) {
                entry.map_err(broken).and_then(|it| if it.name == name { Ok(()) } else { draft.add_listed(&it) })?;
            }
            if let Some(inode) = self.index.child(folder, &name)? {
                let (mut node, totals) = self.node(inode, depth + 1, uploader)?;
                node.name = name;
                draft.add_node(node, totals)?;
            }
        }
        entries.try_for_each(|entry| draft.add_listed(&entry.map_err(broken)?))?;
        let FolderDraft { tree, listing, unlisted, files, bytes } = draft;
        let tree = StoredTree { id: uploader.store_tree(tree)?, files, bytes };
        self.index.put_listing(folder, &listing.finish().map_err(broken)?, &unlisted)?;
        self.index.put_tree(folder, tree).map(|()| tree)
    }

    fn content(&mut self, inode: u64, record: &InodeRecord, uploader: &mut Uploader) -> Tracked<Vec<ContentId>> {
        let mut stored = Vec::new();
        self.index.each_piece((inode, 0)..(inode, u64::MAX), |_, number, id| stored.push((number, id)))?;
        let (mut stored, mut ids) = (stored.into_iter().peekable(), Vec::new());
        for number in 0..record.piece_count() {
            ids.push(match stored.next_if(|(next, _)| *next == number) {
                Some((_, id)) => id,
                None => self.zero_piece(record.bytes_of(number..number + 1).count(), uploader)?,
            });
        }
        Ok(ids)
    }

    fn zero_piece(&mut self, length: usize, uploader: &mut Uploader) -> Tracked<ContentId> {
        if let Some(id) = self.zeros.get(&length) {
            return Ok(*id);
        }
        let id = uploader.store_pieces(&[&vec![0; length]])?[0];
        Ok(*self.zeros.entry(length).or_insert(id))
    }
}
