//! Reads each blob from the first of several repositories that has it intact.
//!
//! A blob has the same id in each repository. A further repository is opened only when it is needed, so a
//! silent one delays nothing. A loss counts as damage only if the index has not changed meanwhile, because
//! readers take no lock, and a prune moves blobs.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use super::files::Section;
use super::inventory::Inventory;
use super::reader::{BlobReader, PackedTree};
use super::{RepoFiles, Repository, SnapshotFile};
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::format::ContentId;
use crate::job::Job;

/// One read loads the index at most this often. Then the blob counts as lost in that repository.
const LOADS_MAX: usize = 5;
/// The assumed size of a piece that no open repository knows.
const UNKNOWN_PIECE_BYTES: u64 = 256 << 10;

/// Verified pieces of files.
pub(crate) type Pieces<'a> = HashMap<ContentId, Cow<'a, [u8]>>;

pub(crate) struct ReplicaReader {
    job: Job,
    replicas: Vec<Replica>,
}

struct Replica {
    repository: Repository,
    snapshot: Option<ContentId>,
    /// Empty until the first use. After an error, the repository is not asked again.
    index: RefCell<Option<Result<Rc<LoadedIndex>>>>,
}

struct LoadedIndex {
    reader: BlobReader,
    index_files: Vec<ContentId>,
    /// Whether the reader also knows the packs that no index lists.
    has_searched: bool,
}

impl LoadedIndex {
    fn load(files: &RepoFiles, searches: bool) -> Result<Rc<Self>> {
        let load = || {
            let mut inventory = Inventory::load(files)?;
            inventory.searches = searches;
            let reader = BlobReader::new(files, &inventory)?;
            Ok(Rc::new(Self { reader, index_files: inventory.index_files, has_searched: searches }))
        };
        let mut loaded: Result<_> = load();
        // A prune can remove an index file after it was listed.
        for _ in 1..LOADS_MAX {
            if loaded.as_ref().is_err_and(|error| error.kind() == RepoErrorKind::NotFound) {
                loaded = load();
            }
        }
        loaded
    }
}

impl Replica {
    fn index(&self, job: &Job) -> Result<Rc<LoadedIndex>> {
        let load = || LoadedIndex::load(&RepoFiles::open(self.repository.clone(), job.clone())?, false);
        self.index.borrow_mut().get_or_insert_with(load).clone()
    }

    /// Runs `read`. Fails with the kind `Damaged` if the repository works, but lacks the data.
    fn attempt<T>(&self, job: &Job, read: &mut dyn FnMut(&BlobReader) -> Result<T>) -> Result<T> {
        let result = self.with_current_index(job, read);
        match &result {
            // A repository without this snapshot need not have its data.
            Err(error) if error.kind() == RepoErrorKind::Damaged && self.snapshot.is_none() => {}
            Err(error) if error.kind() == RepoErrorKind::Damaged => self.repository.note_damage(error.clone()),
            Err(error) => drop(self.index.replace(Some(Err(error.clone())))),
            Ok(_) => {}
        }
        result
    }

    fn with_current_index<T>(&self, job: &Job, read: &mut dyn FnMut(&BlobReader) -> Result<T>) -> Result<T> {
        let mut index = self.index(job)?;
        let mut result = read(&index.reader);
        for _ in 0..LOADS_MAX {
            let Some(loss) = result.as_ref().err().filter(|error| error.is_loss()).cloned() else { break };
            let files = index.reader.files.clone();
            let is_moved = files.ids(Section::Index)? != index.index_files;
            if index.has_searched && !is_moved {
                break;
            }
            // The data of a snapshot that a user has removed meanwhile is rightly gone.
            self.snapshot.map(|id| SnapshotFile::load(&files, id)).transpose()?;
            index = LoadedIndex::load(&files, !is_moved)?;
            self.index.replace(Some(Ok(index.clone())));
            result = read(&index.reader);
            if result.is_ok() && index.reader.packs.iter().any(|pack| !pack.is_indexed) {
                files.note_damage(loss);
            }
        }
        result
    }
}

impl ReplicaReader {
    pub(crate) fn new(places: Vec<(Repository, Option<ContentId>)>, job: Job) -> Self {
        let replica = |(repository, snapshot)| Replica { repository, snapshot, index: RefCell::default() };
        Self { job, replicas: places.into_iter().map(replica).collect() }
    }

    /// Returns the first success, or else the failure of the first replica.
    fn first<T>(&self, mut read: impl FnMut(&Replica) -> Option<Result<T>>) -> Result<T> {
        let mut failure = None;
        for result in self.replicas.iter().filter_map(&mut read) {
            match result {
                Ok(found) => return Ok(found),
                Err(error) => failure = failure.or(Some(error)),
            }
            self.job.check()?;
        }
        Err(failure.unwrap_or_else(|| RepoError::invalid("no target has the snapshot")))
    }

    /// Returns the id of the snapshot and that of its top tree.
    pub(crate) fn snapshot(&self) -> Result<(ContentId, ContentId)> {
        self.first(|replica| {
            let id = replica.snapshot?;
            let loaded = replica.attempt(&self.job, &mut |reader| SnapshotFile::load(&reader.files, id));
            Some(loaded.map(|snapshot| (id, snapshot.tree)))
        })
    }

    pub(crate) fn tree(&self, id: ContentId) -> Result<PackedTree> {
        self.first(|replica| Some(replica.attempt(&self.job, &mut |reader| reader.tree(id))))
    }

    /// Returns the intact ones of these pieces, and the reason for the loss of the others.
    pub(crate) fn pieces<'b>(
        &self,
        ids: &[ContentId],
        buffer: &'b mut Vec<u8>,
    ) -> Result<(Pieces<'b>, Option<RepoError>)> {
        let mut found = Pieces::new();
        let mut buffer = Some(buffer);
        let mut read = |reader: &BlobReader| {
            let wanted: Vec<ContentId> = ids.iter().filter(|id| !found.contains_key(*id)).copied().collect();
            match buffer.take() {
                Some(buffer) => reader.pieces(&wanted, buffer, &mut |id, piece| drop(found.insert(id, piece.into()))),
                None => reader.pieces(&wanted, &mut Vec::new(), &mut |id, piece| {
                    found.insert(id, piece.to_vec().into());
                }),
            }
        };
        match self.first(|replica| Some(replica.attempt(&self.job, &mut read))) {
            Err(error) if error.kind() == RepoErrorKind::Damaged => Ok((found, Some(error))),
            result => result.map(|()| (found, None)),
        }
    }

    /// Returns about how much memory a piece needs.
    pub(crate) fn piece_bytes(&self, id: ContentId) -> u64 {
        let known = |replica: &Replica| replica.index.borrow().as_ref()?.as_ref().ok()?.reader.piece_bytes(id).ok();
        self.replicas.iter().find_map(known).unwrap_or(UNKNOWN_PIECE_BYTES)
    }

    /// Returns the failure of a repository that was needed, and could not be read.
    pub(crate) fn outage(&self) -> Option<RepoError> {
        let failure = |replica: &Replica| replica.index.borrow().clone()?.err().filter(|error| !error.is_loss());
        self.replicas.iter().find_map(failure)
    }
}
