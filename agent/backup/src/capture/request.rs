//! The input and the result of a capture.

use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::Trackers;
use crate::error::Result;
use crate::repository::{Repository, SnapshotInfo};

type Content = Box<dyn Read + Send>;

/// Stops all programs that write to the directories of a capture.
#[async_trait]
pub trait Pause: Send + Sync {
    /// Returns the longest time for which the writers may be frozen.
    fn limit(&self) -> Duration;
    /// Waits until no other pause has these writers. The turn ends with [`Self::thaw`].
    async fn take_turn(&self) {}
    /// Waits until all writers are frozen, for at most `limit` from now. It must fail with
    /// [`crate::RepoErrorKind::PauseExpired`] if that time passes first.
    async fn freeze(&self, limit: Duration) -> Result<()>;
    /// Lets the writers run. It follows every `freeze`, also a failed one. It must fail with
    /// [`crate::RepoErrorKind::PauseExpired`] if a writer may have run in between.
    async fn thaw(&self) -> Result<()>;
    /// Returns the length of the pause in the last snapshot of these directories. It is zero if none is known, or
    /// if a later pause was too long.
    fn last_fitting(&self) -> Duration {
        Duration::ZERO
    }
}

/// The origin of a snapshot's files.
pub enum CaptureSource {
    /// A directory and all that is below it.
    Directory(CapturedFolder),
    /// A tar archive that stands for a directory.
    Tar {
        /// The archive. It is read to its end, and must fail there if its producer has failed.
        stream: Content,
        /// The directory. It gives owners and modes to the folders that the archive lacks.
        volume: PathBuf,
        /// The relative path at which the archive is unpacked. Files outside it are read from `volume`.
        below: PathBuf,
    },
    /// Single files. Their content never reaches the local disk.
    Files(Vec<NamedFile>),
}

/// A file whose content comes from a stream.
pub struct NamedFile {
    /// The path in the snapshot.
    pub name: String,
    /// Whether this name always has the same content. Such a file is not opened if all targets have it.
    pub immutable: bool,
    /// Opens the content. It may block.
    pub open: Box<dyn FnOnce() -> io::Result<Content> + Send>,
}

impl NamedFile {
    /// Returns a file with this content.
    pub fn bytes(name: String, data: Vec<u8>) -> Self {
        Self { name, immutable: false, open: Box::new(|| Ok(Box::new(Cursor::new(data)))) }
    }

    /// Returns an immutable file with the content of `path`.
    pub fn blob(name: String, path: PathBuf) -> Self {
        Self { name, immutable: true, open: Box::new(|| Ok(Box::new(File::open(path)?))) }
    }
}

/// A source, and the repositories that get a snapshot of it.
#[derive(Debug)]
pub struct CaptureVolume {
    /// The files.
    pub source: CaptureSource,
    /// The repositories. Missing ones are created.
    pub repositories: Vec<Repository>,
    /// The tags of the snapshots.
    pub tags: Vec<String>,
    /// A folder for this volume alone, outside it. Clones need both on one filesystem. The folder keeps a
    /// cache between runs, without which all files are read again.
    pub work: PathBuf,
}

/// The volumes of one moment.
pub struct CaptureRequest {
    /// The volumes.
    pub volumes: Vec<CaptureVolume>,
    /// Stops the writers of the directories. Without it, each file is stored as it is read.
    pub pause: Option<Arc<dyn Pause>>,
    /// Track the writes to large directories. Without them, the pause compares all changed files.
    pub trackers: Option<Trackers>,
    /// The name of this machine in the snapshots.
    pub hostname: String,
}

/// The result of a capture whose sources did not fail.
#[derive(Clone, Debug)]
pub struct CaptureReport {
    /// The result for each volume and each of its repositories, in the order of the request.
    pub snapshots: Vec<Vec<Result<SnapshotInfo>>>,
    /// The length of the longest pause.
    pub pause: Duration,
}

impl fmt::Debug for CaptureSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => f.debug_tuple("Directory").field(path).finish(),
            Self::Tar { volume, .. } => f.debug_tuple("Tar").field(volume).finish_non_exhaustive(),
            Self::Files(files) => f.debug_tuple("Files").field(files).finish(),
        }
    }
}

impl fmt::Debug for NamedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NamedFile").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for CaptureRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaptureRequest").field("volumes", &self.volumes).finish_non_exhaustive()
    }
}

/// A directory without some of the paths below it.
#[derive(Clone, Debug)]
pub struct CapturedFolder {
    /// The directory.
    pub path: PathBuf,
    /// These paths begin with `path`.
    pub skipped: Vec<PathBuf>,
}

impl From<PathBuf> for CapturedFolder {
    fn from(path: PathBuf) -> Self {
        Self { path, skipped: Vec::new() }
    }
}
