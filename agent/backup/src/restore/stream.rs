//! Walks a snapshot, and gives its entries and their content to a sink.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::mem::take;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::{ContentId, ROOT_NAME, TreeNode, TreeNodeKind};
use crate::job::Job;
use crate::repository::{ReplicaReader, Repository, each_entry};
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

    /// Returns whether the sink goes on without the entries that are lost.
    fn accepts_loss(&self) -> bool {
        false
    }

    /// Takes back a file that has begun, in place of its `end`. Only a sink that accepts loss gets this call.
    fn discard(&mut self, _: &RestoredEntry) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

pub(super) struct SnapshotReader {
    pub(super) blobs: ReplicaReader,
    job: Job,
    id: ContentId,
    tree: ContentId,
}

impl SnapshotReader {
    pub(super) fn open(places: Vec<(Repository, Option<ContentId>)>, job: Job) -> Result<Self> {
        let blobs = ReplicaReader::new(places, job.clone());
        let (id, tree) = blobs.snapshot()?;
        Ok(Self { blobs, job, id, tree })
    }

    /// Returns the entry at a path below the root, if it has this kind. `None` stands for each kind.
    pub(super) fn find(&self, path: &str, kind: Option<TreeNodeKind>) -> Result<TreeNode> {
        let missing =
            || RepoError::new(RepoErrorKind::NotFound, format!("the snapshot {} lacks /{path}", self.id.short()));
        let mut tree = Some(self.tree);
        let mut found = None;
        for name in [ROOT_NAME].into_iter().chain(path.split('/')).filter(|name| !name.is_empty()) {
            found = None;
            self.each_node(tree.take().ok_or_else(missing)?, 0, &mut |node| {
                if node.name == name.as_bytes() {
                    tree = node.subtree;
                    found = Some(node);
                }
                Ok(())
            })?;
        }
        found.filter(|node| kind.is_none_or(|kind| node.kind == kind)).ok_or_else(missing)
    }

    pub(super) fn root(&self) -> Result<TreeNode> {
        self.find("", Some(TreeNodeKind::Dir))
    }

    fn each_node(&self, id: ContentId, depth: usize, visit: &mut dyn FnMut(TreeNode) -> Result<()>) -> Result<()> {
        each_entry(id, self.blobs.tree(id)?, depth, visit)
    }

    /// Returns the regular files below a directory.
    pub(super) fn list(&self, directory: &TreeNode, prefix: &str, depth: usize) -> Result<Vec<StoredObject>> {
        let mut files = Vec::new();
        self.each_node(directory.subtree.ok_or_else(|| self.damaged())?, depth, &mut |node| {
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

    /// Gives `root` and all that is below it to `sink`. If `only` has paths, gives only these, with their
    /// parents and their children. Returns the lost paths. That of a directory ends with a slash.
    pub(super) fn send(
        &self,
        root: TreeNode,
        only: &[PathBuf],
        sink: &mut dyn RestoreSink,
    ) -> Result<BTreeSet<PathBuf>> {
        let mut stream = EntryStream {
            reader: self,
            sink,
            steps: Vec::new(),
            bytes: 0,
            buffer: Vec::new(),
            open: Vec::new(),
            linked: BTreeMap::new(),
            only,
            lost: BTreeSet::new(),
        };
        stream.add(root, ".".into(), 1)?;
        stream.deliver()?;
        Ok(stream.lost)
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
    reader: &'a SnapshotReader,
    sink: &'a mut dyn RestoreSink,
    steps: Vec<RestoreStep>,
    /// The memory that `steps` will need.
    bytes: u64,
    buffer: Vec<u8>,
    /// The entries that the sink has begun, and how many bytes it has got for each. A lost file has none.
    open: Vec<(RestoredEntry, Option<u64>)>,
    /// The first path of each file that has several names.
    linked: BTreeMap<ContentId, Box<Path>>,
    only: &'a [PathBuf],
    lost: BTreeSet<PathBuf>,
}

impl EntryStream<'_> {
    fn add(&mut self, mut node: TreeNode, path: PathBuf, depth: usize) -> Result<()> {
        let is_wanted =
            self.only.is_empty() || self.only.iter().any(|it| it.starts_with(&path) || path.starts_with(it));
        if node.kind == TreeNodeKind::Socket || !is_wanted {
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
            let bytes = if previous.replace(id) == Some(id) { 0 } else { reader.blobs.piece_bytes(id) };
            self.push(RestoreStep::Piece(id), bytes)?;
        }
        if let Some(subtree) = subtree {
            let id = subtree.ok_or_else(|| reader.damaged())?;
            match reader.blobs.tree(id) {
                Ok(tree) => each_entry(id, tree, depth, &mut |child| {
                    let path = path.join(OsStr::from_bytes(&child.name));
                    self.add(child, path, depth + 1)
                })?,
                // Without the root, no file is intact.
                Err(error) if error.kind() == RepoErrorKind::Damaged && depth > 1 => {
                    self.lose(path.join(""), &error)?
                }
                Err(error) => return Err(error),
            }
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

    /// Notes a lost entry, or fails if the sink needs all entries.
    fn lose(&mut self, path: PathBuf, cause: &RepoError) -> Result<()> {
        if !self.sink.accepts_loss() {
            let message = format!("{} is lost: {cause}", path.display());
            return Err(if path == Path::new(".") { cause.clone() } else { RepoError::new(cause.kind(), message) });
        }
        self.lost.insert(path);
        Ok(())
    }

    fn deliver(&mut self) -> Result<()> {
        let reader = self.reader;
        let ids = self.steps.iter().filter_map(|step| if let RestoreStep::Piece(id) = step { Some(*id) } else { None });
        let mut buffer = take(&mut self.buffer);
        let (pieces, loss) = reader.blobs.pieces(&Vec::from_iter(ids), &mut buffer)?;
        let loss = loss.unwrap_or_else(|| reader.damaged());
        self.bytes = 0;
        for step in take(&mut self.steps) {
            reader.job.check()?;
            match step {
                RestoreStep::Begin(entry) => self.begin(*entry)?,
                RestoreStep::Piece(id) => self.write(pieces.get(&id).map(AsRef::as_ref).ok_or(&loss))?,
                RestoreStep::End => self.end()?,
            }
        }
        drop(pieces);
        self.buffer = buffer;
        Ok(())
    }

    fn begin(&mut self, entry: RestoredEntry) -> Result<()> {
        if entry.original.as_ref().is_some_and(|original| self.lost.contains(original)) {
            self.lost.insert(entry.path.clone());
            self.open.push((entry, None));
        } else {
            self.sink.begin(&entry).map_err(|error| failed(&entry, error))?;
            self.open.push((entry, Some(0)));
        }
        Ok(())
    }

    fn write(&mut self, piece: Result<&[u8], &RepoError>) -> Result<()> {
        let (entry, progress) = self.open.last_mut().expect("a piece follows the begin of its file");
        let Some(written) = progress.take() else { return Ok(()) };
        match piece {
            Ok(piece) if piece.len() as u64 > entry.node.size - written => Err(self.reader.damaged()),
            Ok(piece) => {
                *progress = Some(written + piece.len() as u64);
                self.reader.job.count_bytes(piece.len() as u64);
                self.sink.write(piece, written).map_err(|error| failed(entry, error))
            }
            Err(cause) => {
                if self.sink.accepts_loss() {
                    self.sink.discard(entry).map_err(|error| failed(entry, error))?;
                }
                let path = entry.path.clone();
                self.lose(path, cause)
            }
        }
    }

    fn end(&mut self) -> Result<()> {
        let (entry, progress) = self.open.pop().expect("an end follows its begin");
        let Some(written) = progress else { return Ok(()) };
        if written != entry.node.size {
            return Err(self.reader.damaged());
        }
        if entry.node.kind != TreeNodeKind::Dir {
            self.reader.job.count_file();
        }
        self.sink.end(&entry).map_err(|error| failed(&entry, error))
    }
}

fn failed(entry: &RestoredEntry, error: io::Error) -> RepoError {
    RepoError::file("write", &entry.path, error)
}
