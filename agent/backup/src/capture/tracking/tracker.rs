//! The state of one tracked directory, and the steps that a capture takes with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use roaring::RoaringTreemap;

use super::check::CheckPlan;
use super::disk::TracedFilesystem;
use super::held::held_inodes;
use super::index::{FileIndex, TrackerUse};
use super::lapse::{Doubt, Lapse, Tracked, TrackingObstacle};
use super::marks::WriteMarks;
use super::pass::TrackerPass;
use super::pieces::{PieceSink, Spool};
use super::sys::InodeHandle;
use super::trace::DiskTrace;
use super::watch::{EntryName, Touched, TreeWatch};
use crate::capture::CapturedFolder;
use crate::capture::moment::not_frozen;
use crate::capture::pause::PauseLimit;
use crate::capture::scratch::WorkFolder;
use crate::capture::upload::Uploader;
use crate::error::RepoError;
use crate::format::{ContentId, DEPTH_MAX, TreeNodeKind};

pub(in crate::capture) struct Tracker {
    /// No descriptor stays open between two captures, so that the disk can be unmounted.
    pub(super) root: CapturedFolder,
    pub(super) root_inode: u64,
    pub(super) marks: WriteMarks,
    pub(super) watch: Arc<TreeWatch>,
    pub(super) index: FileIndex,
    /// The work for the next pass. An item leaves only when it is done, so a pass can end at any point.
    pub(super) backlog: Touched,
    /// The pieces that the index lacks, by inode.
    pub(super) stale: BTreeMap<u64, RoaringTreemap>,
    /// These inodes have lost a name. They stay until the next snapshot, because a rename has two events.
    pub(super) unlinked: RoaringTreemap,
    /// The pieces that stand for holes in the trees, by length.
    pub(super) zeros: BTreeMap<usize, ContentId>,
    /// The packs of each target after the last snapshot. A target that has one of these sets has the whole index.
    pub(super) saved_in: Vec<BTreeSet<ContentId>>,
    /// The entries for the skipped paths.
    pub(super) skipped: BTreeSet<EntryName>,
    pub(super) checks: CheckPlan,
}

impl Tracker {
    /// Begins to track a directory. The first pass reads all of it.
    pub(super) fn start(
        root: &CapturedFolder,
        work: &WorkFolder,
        consumer: TrackerUse,
        trace_of: impl FnOnce(&TracedFilesystem) -> io::Result<Arc<DiskTrace>>,
    ) -> Tracked<Self> {
        let folder = File::open(&root.path).map_err(|error| RepoError::file("read", &root.path, error))?;
        let filesystem = TracedFilesystem::of(&folder)?;
        let watch = TreeWatch::start().and_then(|watch| {
            watch.add_filesystem(&folder)?;
            watch.add_folder(&folder).map(|()| watch)
        });
        let watch = watch.map_err(TrackingObstacle::of_call("watch its files"))?;
        let (handle, _) = InodeHandle::of(&folder).map_err(TrackingObstacle::of_call("watch its files"))?;
        let trace = trace_of(&filesystem).map_err(TrackingObstacle::of_call("trace its disk"))?;
        let mut tracker = Self {
            root: root.clone(),
            root_inode: handle.number,
            marks: WriteMarks::start(trace, &filesystem, &folder)?,
            watch,
            index: FileIndex::new(work, consumer)?,
            backlog: Touched::default(),
            stale: BTreeMap::new(),
            unlinked: RoaringTreemap::new(),
            zeros: BTreeMap::new(),
            saved_in: Vec::new(),
            skipped: BTreeSet::new(),
            checks: CheckPlan::new(),
        };
        tracker.discover(handle, TreeNodeKind::Dir, 0)?;
        Ok(tracker)
    }

    /// Runs a pass beside the programs. Returns about how long the same work would have paused them.
    pub(in crate::capture) fn catch_up(&mut self, uploader: &mut Uploader) -> Tracked<Duration> {
        let job = uploader.job.clone();
        self.find_open_files()?;
        let (start, mut waited) = (Instant::now(), Duration::ZERO);
        // A first pass over millions of files reads no byte for a long time, and must not count as stalled.
        let check = || job.check().inspect(|()| job.count_file());
        TrackerPass::new(self, &check)?.run(&mut PieceSink::Upload { uploader, waited: &mut waited })?;
        let time = start.elapsed().saturating_sub(waited);
        self.marks.confirm()?;
        Ok(time)
    }

    /// Returns whether the last pass has found the files as they were in the last pause.
    pub(in crate::capture) fn is_unchanged(&self) -> Tracked<bool> {
        Ok(self.is_settled() && self.index.tree(self.root_inode)?.is_some())
    }

    /// Returns whether the last pass has left no name to look at.
    pub(in crate::capture) fn is_settled(&self) -> bool {
        self.backlog.names.is_empty()
    }

    /// Runs a pass while the programs are frozen. It must follow [`Self::catch_up`], which knows the open files.
    pub(in crate::capture) fn record_moment(&mut self, spool: &mut Spool, limit: &PauseLimit<'_>) -> Tracked<()> {
        TrackerPass::new(self, &|| limit.check())?.run(&mut PieceSink::Spool(spool))?;
        if self.is_settled() { Ok(()) } else { Err(not_frozen(&self.root).into()) }
    }

    /// Fails if the passes so far may have missed a write.
    pub(in crate::capture) fn confirm(&mut self) -> Tracked<()> {
        Ok(self.marks.confirm()?)
    }

    /// Opens the directory, if it is still the watched one.
    pub(super) fn open_root(&self) -> Tracked<File> {
        let root = File::open(&self.root.path).map_err(|error| self.failure(self.root_inode, error))?;
        let is_same = root.metadata().is_ok_and(|found| found.ino() == self.root_inode) && self.watch.has_folder(&root);
        if is_same { Ok(root) } else { Err(Doubt::Replaced.into()) }
    }

    /// Replaces the files that were opened by those that still are. Events tell of all later ones.
    pub(super) fn find_open_files(&mut self) -> Tracked<()> {
        self.watch.move_to(&mut self.backlog)?;
        let held = self.open_root()?.metadata().and_then(|root| held_inodes(root.dev()));
        self.backlog.open = held.map_err(|error| RepoError::local("list the open files", error))?;
        let entry = |path: &PathBuf| Some((path.parent()?.metadata().ok()?.ino(), path.file_name()?.as_bytes().into()));
        let skipped = BTreeSet::from_iter(self.root.skipped.iter().filter_map(entry));
        self.backlog.names.extend(skipped.symmetric_difference(&self.skipped).cloned());
        self.skipped = skipped;
        Ok(())
    }

    /// Returns one path of an inode, for people.
    pub(super) fn path_of(&self, inode: u64) -> PathBuf {
        let link = |inode: u64| self.index.links(inode).ok()?.into_iter().next();
        let links = Vec::from_iter(std::iter::successors(link(inode), |(folder, _)| link(*folder)).take(DEPTH_MAX));
        self.root.path.join(PathBuf::from_iter(links.iter().rev().map(|(_, name)| OsStr::from_bytes(name))))
    }

    pub(super) fn failure(&self, inode: u64, error: impl Into<io::Error>) -> Lapse {
        RepoError::file("read", &self.path_of(inode), error).into()
    }
}
