//! The logs that are not sealed yet. Each container has a folder with its state, and a hard link to each log file.
//!
//! The links are numbered without holes, unless the shim has removed a file before it was linked. A link stays
//! as long as its original, so that no file is linked twice.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use prost::Message;
use skep_proto::model::history::MS_NS;
use skep_proto::pb;
use skep_runtime::logs::{codec, paths_in_order};

use crate::records::{read_chunk, records};
use crate::segments::{create_dir, entries, unix_ms};

pub(crate) const STATE_FORMAT: u32 = 1;
const STATE_FILE: &str = "state";

/// The log of one container.
#[derive(Debug)]
pub(crate) struct LiveLog {
    pub dir: PathBuf,
    pub source: pb::LineSource,
    pub run: u64,
    /// The folders of the log files, the one with older lines first.
    originals: Mutex<Vec<PathBuf>>,
    /// The position. The lock also protects the links.
    pub state: Mutex<pb::FollowedLog>,
}

/// A link to a log file.
pub(crate) struct LinkedFile {
    pub number: u64,
    pub path: PathBuf,
    pub is_json: bool,
    pub metadata: Metadata,
}

impl LinkedFile {
    /// Returns whether the shim or the runtime has removed the file.
    pub(crate) fn is_orphan(&self) -> bool {
        self.metadata.nlink() == 1
    }

    /// Returns the time of the last write.
    pub(crate) fn end_ns(&self) -> u64 {
        self.metadata.modified().map_or(0, unix_ms) * MS_NS
    }

    /// Returns the time before which the lines of the file's predecessors were written.
    pub(crate) fn start_ns(&self) -> u64 {
        let chunk = File::open(&self.path).and_then(|opened| read_chunk(&opened, self.is_json, 0)).unwrap_or_default();
        let first = records(&chunk.records).next().map(|record| record.time_ns);
        first.unwrap_or_else(|| self.end_ns())
    }

    /// Returns the offset of the first record that is neither sealed nor purged.
    pub(crate) fn unread_from(&self, state: &pb::FollowedLog) -> u64 {
        let length = self.metadata.len();
        // An operator who truncates a file removes its beginning. A power loss removes only its end.
        if self.number != state.file || (length < state.offset && self.start_ns() > state.last_ns) {
            return 0;
        }
        state.offset.min(length)
    }
}

impl LiveLog {
    pub(crate) fn new(dir: PathBuf, data_dir: &Path, state: pb::FollowedLog) -> Self {
        let originals = Mutex::new(state.folders.iter().map(|folder| data_dir.join(folder)).collect());
        Self { dir, source: state.source.clone().unwrap_or_default(), run: state.run, originals, state: state.into() }
    }

    /// Reads the state in a folder. Returns `None` if it is damaged or has a later format.
    pub(crate) fn load(dir: &Path, data_dir: &Path) -> Option<Self> {
        let state = pb::FollowedLog::decode(&fs::read(dir.join(STATE_FILE)).ok()?[..]).ok()?;
        (state.format == STATE_FORMAT).then(|| Self::new(dir.to_owned(), data_dir, state))
    }

    /// Stores the state. A state that a power loss has emptied would repeat the sealed and the purged lines.
    pub(crate) fn save(&self, state: &pb::FollowedLog, is_synced: bool) -> io::Result<()> {
        create_dir(&self.dir)?;
        skep_common::disk::replace(&self.dir.join(STATE_FILE), &state.encode_to_vec(), 0o600, is_synced)
    }

    /// Adds the new ones among these folders. A container that is created after a reboot has a further one.
    pub(crate) fn add_folders(&self, folders: &[PathBuf]) {
        let mut originals = self.originals.lock();
        for folder in folders {
            if !originals.contains(folder) {
                originals.push(folder.clone());
            }
        }
    }

    pub(crate) fn folders(&self) -> Vec<PathBuf> {
        self.originals.lock().clone()
    }

    /// Returns whether the container was removed.
    pub(crate) fn has_ended(&self) -> bool {
        !self.folders().iter().any(|dir| dir.exists())
    }

    /// Returns the links, oldest first.
    pub(crate) fn files(&self) -> Vec<LinkedFile> {
        let linked = |path: PathBuf| {
            let number = path.file_stem()?.to_str()?.parse().ok()?;
            Some(LinkedFile { number, is_json: path.extension()? == "json", metadata: path.metadata().ok()?, path })
        };
        let mut files: Vec<_> = entries(&self.dir).filter_map(linked).collect();
        files.sort_by_key(|file| file.number);
        files
    }

    /// Links the new files of the container, and returns all links.
    pub(crate) fn link(&self, state: &pb::FollowedLog) -> io::Result<Vec<LinkedFile>> {
        let files = self.files();
        let mut known: Vec<u64> = files.iter().map(|file| file.metadata.ino()).collect();
        let mut last = files.last().map_or(state.file.saturating_sub(1), |file| file.number);
        let originals: Vec<_> = self.folders().iter().flat_map(|dir| paths_in_order(dir)).collect();
        // Files of JSON have no numbers. One may be missing if the shim has replaced several.
        let mut has_hole = originals.len() > 1 && files.last().is_some_and(LinkedFile::is_orphan);
        for (original, is_json) in originals {
            let Some(inode) = original.metadata().ok().map(|it| it.ino()).filter(|it| !known.contains(it)) else {
                continue;
            };
            // No line of this file is sealed yet, so the start or removal of a task need not cause a sync.
            if known.is_empty() {
                self.save(state, false)?;
            }
            let own_number = original.file_name().and_then(|name| codec::file_number(name.to_str()?)).unwrap_or(0);
            let number = own_number.max(last + 1 + u64::from(is_json && std::mem::take(&mut has_hole)));
            let link = self.dir.join(format!("{number}.{}", if is_json { "json" } else { "log" }));
            match fs::hard_link(&original, &link) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                linked => linked?,
            }
            // A rotation has renamed the files meanwhile. The next call finds them in their order.
            if link.metadata()?.ino() != inode {
                fs::remove_file(link)?;
                break;
            }
            known.push(inode);
            last = number;
        }
        Ok(if known.len() == files.len() { files } else { self.files() })
    }
}
