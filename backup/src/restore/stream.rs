//! Walks a snapshot, and gives its entries and their content to a sink.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::{ContentId, ROOT_NAME, TreeNode, TreeNodeKind};
use crate::job::Job;
use crate::repository::{BlobReader, RepoFiles, SnapshotFile};
use crate::storage::StoredObject;

/// The pieces for this many bytes of waiting work are fetched together.
const WINDOW_BYTES: u64 = 12 << 20;
/// About the memory of one waiting step.
const STEP_BYTES: u64 = 512;

pub(super) struct RestoredEntry {
    /// The path. The root is `.`, and all other paths start with `./`.
    pub(super) path: PathBuf,
    pub(super) node: TreeNode,
    /// An earlier name of the same file. Such an entry has no content.
    pub(super) original: Option<PathBuf>,
}

impl RestoredEntry {
    pub(super) fn is_root(&self) -> bool {
        self.path.as_os_str() == "."
    }
}

/// Gets the content of a file, or the entries of a directory, between their `begin` and `end`.
pub(super) trait RestoreSink {
    fn begin(&mut self, entry: &RestoredEntry) -> io::Result<()>;
    fn write(&mut self, piece: &[u8], offset: u64) -> io::Result<()>;
    fn end(&mut self, entry: &RestoredEntry) -> io::Result<()>;
}

pub(super) struct SnapshotReader<'a> {
    blobs: BlobReader<'a>,
    job: &'a Job,
    id: ContentId,
    tree: ContentId,
}

impl<'a> SnapshotReader<'a> {
    pub(super) fn open(files: &'a RepoFiles, id: ContentId) -> Result<Self> {
        let tree = SnapshotFile::load(files, id)?.tree;
        Ok(Self { blobs: BlobReader::open(files)?, job: &files.job, id, tree })
    }

    /// Returns the entry at a path below the root.
    pub(super) fn find(&self, path: &str, kind: TreeNodeKind) -> Result<TreeNode> {
        let path = format!("/{ROOT_NAME}/{path}");
        let missing =
            || RepoError::new(RepoErrorKind::NotFound, format!("the snapshot {} lacks {path}", self.id.short()));
        let mut tree = Some(self.tree);
        let mut found = None;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            found = None;
            self.blobs.each_node(tree.take().ok_or_else(missing)?, 0, &mut |node| {
                if node.name == name.as_bytes() {
                    tree = node.subtree;
                    found = Some(node);
                }
                Ok(())
            })?;
        }
        found.filter(|node| node.kind == kind).ok_or_else(missing)
    }

    /// Returns the regular files below a directory.
    pub(super) fn list(&self, directory: &TreeNode, prefix: &str, depth: usize) -> Result<Vec<StoredObject>> {
        let mut files = Vec::new();
        self.blobs.each_node(directory.subtree.ok_or_else(|| self.damaged())?, depth, &mut |node| {
            let name = format!("{prefix}{}", String::from_utf8_lossy(&node.name));
            match node.kind {
                TreeNodeKind::File => files.push(StoredObject { name, size: node.size }),
                TreeNodeKind::Dir => files.extend(self.list(&node, &format!("{name}/"), depth + 1)?),
                _ => {}
            }
            Ok(())
        })?;
        Ok(files)
    }

    /// Gives `root` and all that is below it to `sink`.
    pub(super) fn send(&self, root: TreeNode, sink: &mut dyn RestoreSink) -> Result<()> {
        let mut stream = EntryStream {
            reader: self,
            sink,
            steps: Vec::new(),
            bytes: 0,
            buffer: Vec::new(),
            open: Vec::new(),
            linked: BTreeMap::new(),
        };
        stream.add(root, ".".into(), 1)?;
        stream.deliver()
    }

    fn damaged(&self) -> RepoError {
        RepoError::damaged(format_args!("the snapshot {}", self.id.short()))
    }
}

enum RestoreStep {
    Begin(Box<RestoredEntry>),
    Piece(ContentId),
    End,
}

struct EntryStream<'a> {
    reader: &'a SnapshotReader<'a>,
    sink: &'a mut dyn RestoreSink,
    steps: Vec<RestoreStep>,
    /// The memory that `steps` will need.
    bytes: u64,
    buffer: Vec<u8>,
    /// The entries that the sink has begun, and how many bytes it has got for each.
    open: Vec<(RestoredEntry, u64)>,
    /// The first path of each file that has several names.
    linked: BTreeMap<ContentId, Box<Path>>,
}

impl EntryStream<'_> {
    fn add(&mut self, mut node: TreeNode, path: PathBuf, depth: usize) -> Result<()> {
        if node.kind == TreeNodeKind::Socket {
            return Ok(());
        }
        let reader = self.reader;
        let original = self.original(&node, &path);
        if node.kind != TreeNodeKind::File || original.is_some() {
            node.content = None;
            node.size = 0;
        }
        let pieces = node.content.take().unwrap_or_default();
        let subtree = (node.kind == TreeNodeKind::Dir).then_some(node.subtree);
        let bytes = path.as_os_str().len() + node.xattrs.iter().map(|xattr| xattr.value().len()).sum::<usize>();
        self.push(RestoreStep::Begin(Box::new(RestoredEntry { path: path.clone(), node, original })), bytes as u64)?;
        let mut previous = None;
        for id in pieces {
            // The pieces of a hole are all the same, and are fetched once.
            let bytes = if previous.replace(id) == Some(id) { 0 } else { reader.blobs.piece_bytes(id)? };
            self.push(RestoreStep::Piece(id), bytes)?;
        }
        if let Some(subtree) = subtree {
            reader.blobs.each_node(subtree.ok_or_else(|| reader.damaged())?, depth, &mut |child| {
                let path = path.join(OsStr::from_bytes(&child.name));
                self.add(child, path, depth + 1)
            })?;
        }
        self.push(RestoreStep::End, 0)
    }

    fn original(&mut self, node: &TreeNode, path: &Path) -> Option<PathBuf> {
        if node.kind != TreeNodeKind::File || node.links < 2 {
            return None;
        }
        // The content counts too: without a pause, two files can have had the same inode in turn.
        let mut identity = [node.device_id.to_le_bytes(), node.inode.to_le_bytes()].concat();
        identity.extend(node.pieces().iter().flat_map(|id| id.0));
        let first = self.linked.entry(ContentId::of(&identity)).or_insert_with(|| path.into());
        (**first != *path).then(|| first.to_path_buf())
    }

    fn push(&mut self, step: RestoreStep, bytes: u64) -> Result<()> {
        self.steps.push(step);
        self.bytes += bytes + STEP_BYTES;
        if self.bytes >= WINDOW_BYTES { self.deliver() } else { Ok(()) }
    }

    fn deliver(&mut self) -> Result<()> {
        let job = self.reader.job;
        let ids = self.steps.iter().filter_map(|step| if let RestoreStep::Piece(id) = step { Some(*id) } else { None });
        let pieces = self.reader.blobs.pieces(ids, &mut self.buffer)?;
        let failed = |entry: &RestoredEntry, error| RepoError::file("write", &entry.path, error);
        self.bytes = 0;
        for step in self.steps.drain(..) {
            job.check()?;
            match step {
                RestoreStep::Begin(entry) => {
                    self.sink.begin(&entry).map_err(|error| failed(&entry, error))?;
                    self.open.push((*entry, 0));
                }
                RestoreStep::Piece(id) => {
                    let (entry, written) = self.open.last_mut().expect("a piece follows the begin of its file");
                    let piece = pieces[&id];
                    if piece.len() as u64 > entry.node.size - *written {
                        return Err(self.reader.damaged());
                    }
                    self.sink.write(piece, *written).map_err(|error| failed(entry, error))?;
                    *written += piece.len() as u64;
                    job.count_bytes(piece.len() as u64);
                }
                RestoreStep::End => {
                    let (entry, written) = self.open.pop().expect("an end follows its begin");
                    if written != entry.node.size {
                        return Err(self.reader.damaged());
                    }
                    self.sink.end(&entry).map_err(|error| failed(&entry, error))?;
                    if entry.node.kind != TreeNodeKind::Dir {
                        job.count_file();
                    }
                }
            }
        }
        Ok(())
    }
}
