//! The file that describes a snapshot.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::RepoFiles;
use super::files::Section;
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::format::{ContentId, JsonTime};

/// A stored snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The id. The same moment has another id in each repository.
    pub id: ContentId,
    /// The moment of the data, by the clock of its machine.
    pub time: SystemTime,
    /// The machine that had the data.
    pub hostname: String,
    /// The caller's tags.
    pub tags: Vec<String>,
    /// The number of entries that are no directories.
    pub files: u64,
    /// The size of all files.
    pub bytes: u64,
    /// The size of the packs that the snapshot has added to the target.
    pub added_bytes: u64,
}

/// The snapshots of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotList {
    /// The readable snapshots, by time. A wrong clock makes this order wrong.
    pub snapshots: Vec<SnapshotInfo>,
    /// The snapshots whose description cannot be read.
    pub damaged: Vec<ContentId>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotFile {
    pub(crate) time: JsonTime,
    pub(crate) tree: ContentId,
    pub(crate) paths: Vec<String>,
    #[serde(default)]
    pub(crate) hostname: String,
    #[serde(default)]
    pub(crate) tags: Vec<String>,
    #[serde(default)]
    pub(crate) summary: SnapshotTotals,
    /// The snapshots that existed before. A prune uses them to notice an incomplete list.
    #[serde(default, rename = "skep_earlier")]
    pub(crate) earlier: Vec<ContentId>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SnapshotTotals {
    #[serde(rename = "total_files_processed")]
    pub(crate) files: u64,
    #[serde(rename = "total_bytes_processed")]
    pub(crate) bytes: u64,
    #[serde(rename = "data_added_packed")]
    pub(crate) added_bytes: u64,
}

impl SnapshotFile {
    pub(crate) fn load(files: &RepoFiles, id: ContentId) -> Result<Self> {
        let missing = || RepoError::new(RepoErrorKind::NotFound, format!("the target has no snapshot {}", id.short()));
        unless(RepoErrorKind::NotFound, files.load(Section::Snapshots, id))?.ok_or_else(missing)
    }

    pub(super) fn into_info(self, id: ContentId) -> SnapshotInfo {
        let SnapshotTotals { files, bytes, added_bytes } = self.summary;
        SnapshotInfo {
            id,
            time: self.time.to_system(),
            hostname: self.hostname,
            tags: self.tags,
            files,
            bytes,
            added_bytes,
        }
    }
}

pub(super) fn list(files: &RepoFiles) -> Result<SnapshotList> {
    let mut list = SnapshotList::default();
    for (id, snapshot) in files.load_all::<SnapshotFile>(Section::Snapshots)? {
        match snapshot {
            Some(snapshot) => list.snapshots.push(snapshot.into_info(id)),
            None => list.damaged.push(id),
        }
    }
    list.snapshots.sort_by_key(|snapshot| snapshot.time);
    Ok(list)
}
