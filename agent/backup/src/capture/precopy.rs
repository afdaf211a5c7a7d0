//! Uploads the files of a directory while their programs run, and decides whose change time can be trusted.
//!
//! | a change can keep the change time if | answer |
//! |---|---|
//! | a long `write` has set the time, and still copies | the short pause before the pre-copy |
//! | two writes fall into one tick of the clock | a recent change time is not trusted |
//! | a program stores into a mapped page that is dirty | the file is synced before it is read |
//! | the filesystem never cleans pages, or caches times | no change time on it is trusted |

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{FsWord, fstatfs, syncfs};

use super::CapturedFolder;
use super::catalog::{Catalog, CatalogWriter, FileContent, FileVersion};
use super::direct::bypass_cache;
use super::scratch::WorkFolder;
use super::settled::SettledFiles;
use super::upload::{Uploader, piece_bytes};
use super::walk::{FoundEntry, WalkStep, walk};
use crate::error::Result;
use crate::format::JsonTime;

/// ext4, XFS, btrfs, ZFS, F2FS, bcachefs, overlayfs and NFS. *Source:* `statfs(2)`.
const TRUSTED_FILESYSTEMS: [FsWord; 8] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0xca45_1a4e, 0x794c_7630, 0x6969];
/// After this many files, one sync of the whole filesystem is cheaper.
const SINGLE_SYNCS_MAX: usize = 256;

/// The time before which a file must have changed last, for its change time to be trusted.
#[derive(Clone, Copy)]
pub(super) struct Cutoff {
    time: SystemTime,
    taken: Instant,
    margin: Duration,
}

impl Cutoff {
    pub(super) fn before_pause() -> Self {
        Self { time: SystemTime::now(), taken: Instant::now(), margin: Duration::from_secs(2) }
    }

    /// Without a pause, only time ends the writes that are running.
    pub(super) fn live() -> Self {
        Self { margin: Duration::from_secs(60), ..Self::before_pause() }
    }

    /// Returns this cutoff, or the live one if that is later.
    pub(super) fn or_live(self) -> Self {
        let live = Self::live();
        if self.taken.elapsed() + self.margin < live.margin { self } else { live }
    }

    pub(super) fn is_after_change(self, file: &Metadata) -> bool {
        // The clock may have been set back meanwhile.
        let start = self.time.min(SystemTime::now() - self.taken.elapsed());
        JsonTime::from_unix(file.ctime(), file.ctime_nsec()).to_system() + self.margin < start
    }
}

/// Decides in one pass whose change time can be trusted.
pub(super) struct ChangeTimes {
    cutoff: Cutoff,
    /// The number of synced files on each device.
    syncs: BTreeMap<u64, usize>,
}

impl ChangeTimes {
    pub(super) fn new(cutoff: Cutoff) -> Self {
        Self { cutoff, syncs: BTreeMap::new() }
    }

    pub(super) fn is_old(&self, metadata: &Metadata) -> bool {
        self.cutoff.is_after_change(metadata)
    }

    /// Tries to ensure that any change from now on gives the file another change time.
    pub(super) fn shows_next_change(&mut self, file: &File, metadata: &Metadata) -> bool {
        if !self.is_old(metadata) {
            return false;
        }
        let syncs = self.syncs.entry(metadata.dev()).or_default();
        if *syncs > SINGLE_SYNCS_MAX {
            return true;
        }
        let is_synced = fstatfs(file).is_ok_and(|disk| TRUSTED_FILESYSTEMS.contains(&disk.f_type))
            && if *syncs < SINGLE_SYNCS_MAX { file.sync_data().is_ok() } else { syncfs(file).is_ok() };
        *syncs += usize::from(is_synced);
        is_synced
    }
}

pub(super) struct Precopy<'a> {
    uploader: &'a mut Uploader,
    catalog: CatalogWriter<'a>,
    times: ChangeTimes,
    /// The size of the files so far.
    position: u64,
    /// Whether no pause follows.
    is_live: bool,
}

impl<'a> Precopy<'a> {
    pub(super) fn new(uploader: &'a mut Uploader, work: &'a WorkFolder, cutoff: Cutoff) -> Result<Self> {
        let catalog = CatalogWriter::new(work)?;
        uploader.hasher = Some(catalog.hasher);
        Ok(Self { uploader, catalog, times: ChangeTimes::new(cutoff), position: 0, is_live: false })
    }

    /// Uploads the content of all files. The targets then have every piece of the returned catalog.
    pub(super) fn store_content(mut self, root: &CapturedFolder, settled: &mut SettledFiles) -> Result<Catalog> {
        walk(root, &mut |step| match step {
            WalkStep::Entry(entry) if entry.metadata.is_file() => match self.store_file(entry)? {
                (_, Some(record)) => settled.add(FileVersion::of(&entry.metadata), &entry.node()?, record),
                (_, None) => Ok(()),
            },
            _ => Ok(self.uploader.job.check()?),
        })?;
        self.catalog.finish()
    }

    /// Uploads the content and the trees.
    pub(super) fn store_live(mut self, root: &CapturedFolder) -> Result<()> {
        self.is_live = true;
        walk(root, &mut |step| match step {
            WalkStep::Entry(entry) => {
                let mut node = entry.node()?;
                if entry.metadata.is_file() {
                    self.store_file(entry)?.0.move_into(&mut node);
                }
                Ok(self.uploader.add_node(node)?)
            }
            WalkStep::EndOfDirectory => Ok(self.uploader.end_directory()?),
            WalkStep::Vanished | WalkStep::Settled { .. } => Ok(()),
        })?;
        self.catalog.finish().map(drop)
    }

    /// Returns the content, and the offset of its record if the change time of the file can be trusted.
    fn store_file(&mut self, entry: &FoundEntry<'_>) -> io::Result<(FileContent, Option<u64>)> {
        let job = self.uploader.job.clone();
        let progress = |bytes| {
            job.count_bytes(bytes);
            Ok(job.check()?)
        };
        let mut version = FileVersion::of(&entry.metadata);
        self.position = self.position.saturating_add(entry.metadata.len());
        let content = match self.catalog.unchanged(version).filter(|content| self.uploader.has(&content.ids)) {
            Some(content) => progress(content.size).map(|()| content)?,
            None => {
                let file = entry.open()?;
                if !self.times.shows_next_change(&file, &entry.metadata) {
                    version = version.uncertain();
                }
                // The pause reads an uncertain file again, which is quicker from the page cache.
                if version != version.uncertain() || self.is_live {
                    bypass_cache(&file);
                }
                let earlier = self.catalog.earlier(version).unwrap_or_default();
                let earlier = FileContent { piece_bytes: piece_bytes(self.position), ..earlier };
                self.uploader.store_file(&file, &entry.metadata, &earlier, &progress)?
            }
        };
        job.count_file();
        let record = self.catalog.add(version, &content)?;
        Ok((content, (version != version.uncertain()).then_some(record)))
    }
}
