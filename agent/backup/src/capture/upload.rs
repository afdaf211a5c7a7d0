//! Cuts the content of one volume into pieces, builds its trees, and gives both to all its targets.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::mem::take;

use super::catalog::{FileContent, QuickHasher};
use super::direct::AlignedBuffer;
use super::walk::{FilePart, each_part, fill};
use crate::error::{RepoError, Result};
use crate::format::{
    Blob, BlobKey, BlobKind, ContentId, DEPTH_MAX, JsonTime, ROOT_NAME, TreeBuilder, TreeNode, TreeNodeKind,
};
use crate::job::{Job, parallel};
use crate::repository::{SnapshotFile, SnapshotInfo, SnapshotTotals, SnapshotWriter};

pub(super) const SMALL_PIECE_BYTES: u32 = 64 << 10;
pub(super) const LARGE_PIECE_BYTES: u32 = 1 << 20;
/// The files beyond this many bytes of a volume get large pieces, to limit the memory of the index.
const SMALL_PIECES_UP_TO: u64 = 64 << 30;
/// The bytes that are read at once, and shared among the threads.
pub(super) const BATCH_BYTES: usize = 4 << 20;
const THREAD_BYTES_MIN: usize = 512 << 10;
const THREADS_MAX: usize = 4;

/// Returns the size of the pieces for a file that ends at this position in its volume.
pub(super) fn piece_bytes(position: u64) -> u32 {
    if position <= SMALL_PIECES_UP_TO { SMALL_PIECE_BYTES } else { LARGE_PIECE_BYTES }
}

pub(super) fn too_deep() -> RepoError {
    RepoError::invalid(format!("a snapshot cannot hold more than {DEPTH_MAX} levels of directories"))
}

pub(super) struct Uploader {
    /// The writer for each target, or the error with which it dropped out.
    targets: Vec<Result<SnapshotWriter>>,
    pub(super) job: Job,
    /// Present while the content is meant for a catalog.
    pub(super) hasher: Option<QuickHasher>,
    /// The bytes that the last pass has read from files.
    pub(super) read_bytes: u64,
    threads: usize,
    buffer: AlignedBuffer,
    /// The directories that lead to the current entry.
    open: Vec<(TreeNode, TreeBuilder)>,
    totals: SnapshotTotals,
    top_tree: Option<ContentId>,
}

impl Uploader {
    pub(super) fn new(targets: Vec<Result<SnapshotWriter>>, job: Job) -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let totals = SnapshotTotals::default();
        Self {
            targets,
            job,
            hasher: None,
            read_bytes: 0,
            threads,
            buffer: AlignedBuffer::default(),
            open: Vec::new(),
            totals,
            top_tree: None,
        }
    }

    /// Runs one pass over the source, and waits for its uploads. Returns `None` if no target is left.
    pub(super) fn stage<T>(&mut self, pass: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        if !self.has_targets() {
            return Ok(None);
        }
        self.open.clear();
        self.totals = SnapshotTotals::default();
        self.hasher = None;
        self.read_bytes = 0;
        self.buffer = AlignedBuffer::new(BATCH_BYTES);
        let result = pass(self).and_then(|value| self.flush().map(|()| value));
        self.buffer = AlignedBuffer::default();
        if self.has_targets() { result.map(Some) } else { Ok(None) }
    }

    /// Waits for the uploads.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.each_target(SnapshotWriter::flush)
    }

    /// Returns the sound packs of each target that is left.
    pub(super) fn packs(&self) -> impl Iterator<Item = BTreeSet<ContentId>> {
        self.targets.iter().flatten().map(SnapshotWriter::packs)
    }

    pub(super) fn has_targets(&self) -> bool {
        self.targets.iter().any(Result::is_ok)
    }

    /// Fails only if no target is left, which ends the pass.
    fn each_target(&mut self, action: impl Fn(&mut SnapshotWriter) -> Result<()>) -> Result<()> {
        for target in &mut self.targets {
            if let Ok(Err(error)) = target.as_mut().map(&action) {
                *target = Err(error);
            }
        }
        if self.has_targets() { Ok(()) } else { Err(RepoError::cancelled()) }
    }

    /// Returns whether all targets have all these pieces.
    pub(super) fn has(&self, ids: &[ContentId]) -> bool {
        ids.iter().all(|id| self.has_blob(BlobKind::Data, *id))
    }

    pub(super) fn has_blob(&self, kind: BlobKind, id: ContentId) -> bool {
        self.targets.iter().flatten().all(|target| target.has(BlobKey::new(kind, id)))
    }

    /// Uploads the next bytes of a file, and adds them to `content`.
    pub(super) fn append(&mut self, content: &mut FileContent, bytes: &[u8]) -> Result<()> {
        self.append_changed(content, bytes, &FileContent::default())
    }

    /// Like [`Self::append`], but takes the id from `earlier` for each piece whose quick hash is the same there.
    fn append_changed(&mut self, content: &mut FileContent, bytes: &[u8], earlier: &FileContent) -> Result<()> {
        let mut pieces = Vec::new();
        for (number, piece) in (content.ids.len()..).zip(bytes.chunks(content.piece_bytes as usize)) {
            let hash = self.hasher.map(|hasher| hasher.hash(piece));
            let is_same = hash.is_some() && hash.as_ref() == earlier.hashes.get(number);
            pieces.push((piece, earlier.ids.get(number).copied().filter(|id| is_same && self.has(&[*id]))));
            content.hashes.extend(hash);
        }
        let changed = Vec::from_iter(pieces.iter().filter(|(_, id)| id.is_none()).map(|(piece, _)| *piece));
        let mut new_ids = self.store_pieces(&changed)?.into_iter();
        content.ids.extend(pieces.into_iter().filter_map(|(_, id)| id.or_else(|| new_ids.next())));
        content.size += bytes.len() as u64;
        Ok(())
    }

    /// Uploads those of some pieces that a target lacks, and returns the ids of all.
    pub(super) fn store_pieces(&mut self, pieces: &[&[u8]]) -> Result<Vec<ContentId>> {
        self.job.check()?;
        let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        let prepared = parallel(pieces, self.threads.min(bytes / THREAD_BYTES_MIN), |&piece| {
            let id = ContentId::of(piece);
            (id, (!self.has(&[id])).then(|| Blob::new(BlobKind::Data, id, piece)))
        });
        for blob in prepared.iter().filter_map(|(_, blob)| blob.as_ref()) {
            self.each_target(|target| target.add(blob))?;
        }
        Ok(prepared.into_iter().map(|(id, _)| id).collect())
    }

    /// Uploads a file in pieces of the size in `earlier`. `progress` gets the length of each part.
    pub(super) fn store_file(
        &mut self,
        file: &File,
        metadata: &Metadata,
        earlier: &FileContent,
        progress: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<FileContent> {
        let piece_bytes = earlier.piece_bytes;
        let mut content = FileContent { piece_bytes, ..FileContent::default() };
        let mut hole = FileContent { piece_bytes, ..FileContent::default() };
        let mut buffer = take(&mut self.buffer);
        content.size = each_part(file, metadata, &mut buffer, &mut |part| {
            if let FilePart::Data(bytes) = part {
                self.append_changed(&mut content, bytes, earlier)?;
                self.read_bytes += bytes.len() as u64;
                return progress(bytes.len() as u64);
            }
            if hole.size == 0 {
                self.append(&mut hole, &vec![0; BATCH_BYTES])?;
            }
            content.ids.extend(&hole.ids);
            content.hashes.extend(&hole.hashes);
            progress(hole.size)
        })?;
        self.buffer = buffer;
        Ok(content)
    }

    pub(super) fn store_stream(&mut self, input: &mut dyn Read, piece_bytes: u32) -> io::Result<FileContent> {
        let mut content = FileContent { piece_bytes, ..FileContent::default() };
        let mut buffer = take(&mut self.buffer);
        let mut length = BATCH_BYTES;
        while length == BATCH_BYTES {
            length = fill(&mut buffer, |rest, _| input.read(rest))?;
            self.append(&mut content, &buffer[..length])?;
            self.job.count_bytes(length as u64);
        }
        self.buffer = buffer;
        Ok(content)
    }

    /// Adds an entry to the current directory. A directory becomes the current one. The root is the first.
    pub(super) fn add_node(&mut self, node: TreeNode) -> Result<()> {
        if node.kind == TreeNodeKind::Dir {
            self.open.push((node, TreeBuilder::new()));
        } else {
            self.totals.files += 1;
            self.totals.bytes += node.size;
            self.open.last_mut().expect("the root is a directory").1.add(&node);
        }
        self.job.check()
    }

    pub(super) fn end_directory(&mut self) -> Result<()> {
        let (mut node, tree) = self.open.pop().expect("only an open directory ends");
        node.subtree = Some(self.store_tree(tree)?);
        if let Some((_, parent)) = self.open.last_mut() {
            parent.add(&node);
            return Ok(());
        }
        self.set_root(&node, self.totals.files, self.totals.bytes)
    }

    /// Ends the snapshot with its root, whose tree is stored, and the number and the size of its files.
    pub(super) fn set_root(&mut self, root: &TreeNode, files: u64, bytes: u64) -> Result<()> {
        let mut top = TreeBuilder::new();
        top.add(root);
        self.top_tree = Some(self.store_tree(top)?);
        (self.totals.files, self.totals.bytes) = (files, bytes);
        Ok(())
    }

    pub(super) fn store_tree(&mut self, tree: TreeBuilder) -> Result<ContentId> {
        let blob = tree.finish()?;
        self.each_target(|target| target.add(&blob)).map(|()| blob.id)
    }

    /// Writes the snapshot to each target that is left.
    pub(super) fn commit(self, time: JsonTime, hostname: &str, tags: &[String]) -> Vec<Result<SnapshotInfo>> {
        let snapshot = || SnapshotFile {
            time,
            tree: self.top_tree.expect("a volume with a target has passed all stages"),
            paths: vec![format!("/{ROOT_NAME}")],
            hostname: hostname.into(),
            tags: tags.into(),
            summary: self.totals,
            earlier: Vec::new(),
        };
        self.targets.into_iter().map(|target| target?.commit(snapshot())).collect()
    }
}
