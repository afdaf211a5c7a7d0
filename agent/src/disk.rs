//! The agent's files: the task list, the manager addresses, and the cluster epoch. A damaged task
//! list prevents the agent from starting. The other files are optional.
//!
//! To replace a file, the agent writes a new file in the same directory, syncs the new file, and
//! renames it. So after a power failure, the file has either the complete old content or the
//! complete new content.
#![expect(clippy::disallowed_methods, reason = "driver: owns the agent's files")]

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use skep_common::disk::{file_error, if_exists};
use skep_proto::disk::{allocate, create_private_dir, replace, sync_parent, wipe};
use skep_proto::model::{ClusterEpoch, NodeRole};

use crate::error::AgentError;
use crate::record;
use crate::vault::Vault;
use crate::vault::disk::list_key::{self, ListKey};
use crate::vault::disk::random;
use crate::worker::TaskList;

const LIST_FILE: &str = "tasks";
const MANAGERS_FILE: &str = "managers.json";

/// The epoch file keeps its old name for compatibility with existing nodes.
const EPOCH_FILE: &str = "era";

/// Maximum size of a file that the agent reads. A list of 100,000 tasks needs a tenth of this size.
const FILE_LEN_MAX: u64 = 256 << 20;

/// Minimum free disk space in bytes to start a task. The files of a new container need this space
/// before its program writes anything.
const ROOM_MIN: u64 = 128 << 10;

/// The disk counts as almost full below this many free bytes. When the disk fills up, a manager on
/// this node frees the disk space that it has reserved. The disk must still count as almost full
/// afterwards, so this threshold is much higher than [`ROOM_MIN`].
const AVAILABLE_MIN: u64 = 32 << 20;

/// The directory with the agent's files.
#[derive(Clone, Debug)]
pub struct Files {
    dir: PathBuf,
    /// Encrypts the task list.
    key: ListKey,
    encoder: Arc<Mutex<record::ListEncoder>>,
}

impl Files {
    /// Creates the directory `DATA/agent` and the encryption key for the task list. Only root can
    /// read the directory.
    ///
    /// # Errors
    /// If the directory or the key cannot be created or used.
    pub fn open(vault: &Vault, role: NodeRole) -> Result<Self, AgentError> {
        let dir = vault.data_dir().join("agent");
        create_private_dir(&dir).map_err(file_error::<AgentError>("write", &dir))?;
        let key = list_key::load_or_create(vault, role == NodeRole::Manager)?;
        Ok(Self { dir, key, encoder: Arc::default() })
    }

    /// Reads the task list. Returns an empty list if there is no file.
    ///
    /// # Errors
    /// If the file cannot be read or is damaged.
    pub fn read_list(&self) -> Result<TaskList, AgentError> {
        let path = self.dir.join(LIST_FILE);
        match read_bounded(&path) {
            Ok(bytes) => record::decode(&bytes, &self.key).map_err(|source| AgentError::Corrupt { path, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(TaskList::default()),
            Err(source) => Err(file_error("read", &path)(source)),
        }
    }

    /// Replaces the task list. When this function returns, the list is on disk.
    ///
    /// # Errors
    /// If the disk is full or broken. After an error, the old list is still there.
    pub(crate) fn write_list(&self, list: &record::EncodedList) -> Result<(), AgentError> {
        let path = self.dir.join(LIST_FILE);
        let bytes = self.encoder.lock().encode(list, &self.key, &random());
        exchange(&path, &bytes).map_err(file_error::<AgentError>("write", &path))
    }

    /// Returns an error if the disk has too little space to start a new task. Writing the task list
    /// does not detect a full disk, because the list's file is preallocated.
    ///
    /// # Errors
    /// If the disk is full.
    pub fn check_room(&self) -> Result<(), AgentError> {
        let room = rustix::fs::statvfs(&self.dir)
            .map_or(u64::MAX, |disk| usable_blocks(disk.f_bfree, disk.f_bavail).saturating_mul(disk.f_frsize));
        let full = || file_error("write", &self.dir)(io::Error::from(Errno::NOSPC));
        if room < ROOM_MIN { Err(full()) } else { Ok(()) }
    }

    /// Returns whether the disk is almost full. Blocks that are reserved for root do not count as
    /// available.
    #[must_use]
    pub fn is_almost_full(&self) -> bool {
        rustix::fs::statvfs(&self.dir).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < AVAILABLE_MIN)
    }

    /// Reads the addresses of the managers. A damaged file counts as empty, because the addresses
    /// only speed up the search for a manager.
    #[must_use]
    pub(crate) fn read_managers(&self) -> Vec<String> {
        let bytes = read_bounded(&self.dir.join(MANAGERS_FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Replaces the addresses of the managers.
    ///
    /// # Errors
    /// If the disk is full or broken. After an error, the old list is still there.
    ///
    /// # Panics
    /// Never: a list of strings is always valid JSON.
    pub(crate) fn write_managers(&self, managers: &[String]) -> Result<(), AgentError> {
        let path = self.dir.join(MANAGERS_FILE);
        let text = serde_json::to_vec_pretty(managers).expect("a list of strings is always valid JSON");
        replace(&path, &text, 0o600).map_err(file_error::<AgentError>("write", &path))
    }

    /// Reads the latest known cluster epoch. A damaged file is treated as missing, because the
    /// agent gets the epoch again when it connects to a manager.
    #[must_use]
    pub(crate) fn read_epoch(&self) -> ClusterEpoch {
        let bytes = read_bounded(&self.dir.join(EPOCH_FILE)).unwrap_or_default();
        let number = String::from_utf8(bytes).ok().and_then(|text| text.trim_end().parse().ok());
        number.map(ClusterEpoch).unwrap_or_default()
    }

    /// Replaces the stored epoch of the cluster.
    ///
    /// # Errors
    /// If the disk is full or broken. After an error, the old epoch is still there.
    pub(crate) fn write_epoch(&self, epoch: ClusterEpoch) -> Result<(), AgentError> {
        let path = self.dir.join(EPOCH_FILE);
        replace(&path, format!("{}\n", epoch.0).as_bytes(), 0o600).map_err(file_error::<AgentError>("write", &path))
    }

    /// Removes all files of the agent after the node has left the cluster.
    ///
    /// # Errors
    /// If the directory cannot be removed.
    pub fn remove(&self) -> Result<(), AgentError> {
        fs::remove_dir_all(&self.dir).map_err(file_error("write", &self.dir))
    }
}

/// Reads a file of at most [`FILE_LEN_MAX`] bytes.
///
/// # Errors
/// If the file cannot be read or is too large.
pub(crate) fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let length = fs::metadata(path)?.len();
    if length > FILE_LEN_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has {length} bytes")));
    }
    fs::read(path)
}

/// Minimum size in bytes of a file that [`exchange`] writes. About 60 tasks fit in it.
const ALLOCATED_MIN: u64 = 64 << 10;

/// Replaces a file like [`replace`], but needs no new disk space unless the content has grown a
/// lot. The function keeps two preallocated files, and swaps their names at each write. So a file
/// can be longer than its content.
///
/// Because the files are preallocated, the agent can record the end of a task even on a full disk.
/// The agent must record the end before the task's disk space can be freed.
///
/// # Errors
/// If a system call fails. The old content is then still there.
fn exchange(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let spare = path.with_extension("spare");
    let file = allocated(&spare, bytes.len() as u64)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    let is_exchanged = rustix::fs::renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE).is_ok();
    if !is_exchanged {
        // Swapping the names fails on the first write, when there is no old file, and on file
        // systems that do not support it. Fall back to a plain rename.
        fs::rename(&spare, path)?;
        drop(allocated(&spare, bytes.len() as u64));
    }
    sync_parent(path)
}

/// Opens a file and makes sure that the file has space for `bytes` bytes. If the file is too small,
/// tries to preallocate at least twice as many bytes as needed.
fn allocated(path: &Path, bytes: u64) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let there = file.metadata()?.len();
    if there < bytes.max(ALLOCATED_MIN) {
        let wanted = (bytes * 2).next_power_of_two().max(ALLOCATED_MIN);
        let allocated = allocate(&file, wanted);
        if there < bytes {
            allocated?;
        }
    }
    Ok(file)
}

/// Replaces a file like [`replace`], and overwrites the old content. Without the overwrite, the old
/// content would stay on the device until its blocks are reused.
///
/// # Errors
/// If a system call fails. The new content may already be there.
pub(crate) fn replace_and_wipe(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let before = if_exists(OpenOptions::new().write(true).open(path))?;
    replace(path, bytes, mode)?;
    before.map_or(Ok(()), |before| wipe(&before))
}

/// Returns how many disk blocks the root user can still use. `available` is too low, because it
/// excludes the blocks that are reserved for root. `free` is too high on ext4, because it includes
/// up to 4,096 blocks that even root cannot use.
fn usable_blocks(free: u64, available: u64) -> u64 {
    available.max(free.saturating_sub(4_096))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_ext4_disk_has_no_usable_blocks() {
        assert_eq!([usable_blocks(4_096, 0), usable_blocks(1_310, 0)], [0, 0]);
        assert_eq!([usable_blocks(5_000, 0), usable_blocks(100, 100)], [904, 100]);
    }

    #[test]
    fn error_message_for_a_damaged_task_list_says_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(&Vault::at(dir.path()), NodeRole::Worker).unwrap();
        assert_eq!(files.read_list().unwrap(), TaskList::default());
        files.write_list(&record::EncodedList::default()).unwrap();
        assert_eq!(files.read_list().unwrap(), TaskList::default());
        fs::write(dir.path().join("agent/tasks"), b"garbage").unwrap();
        let text = skep_proto::chain::chain(&files.read_list().unwrap_err()).to_string();
        assert!(text.contains("move the file away") && text.contains("does not know its format"), "{text}");
    }

    #[test]
    fn rewriting_the_task_list_reuses_its_disk_blocks() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tasks");
        let files =
            |name: &str| fs::metadata(path.with_extension(name)).map(|file| (file.ino(), file.blocks())).unwrap();
        exchange(&path, b"first").unwrap();
        let (first, second) = (files(""), files("spare"));
        assert!(first.1 > 0 && second.1 > 0, "both have blocks");
        exchange(&path, b"second").unwrap();
        assert_eq!((files(""), files("spare")), (second, first), "the two files were exchanged");
        assert!(fs::read(&path).unwrap().starts_with(b"second\0"));
        exchange(&path, &[7; 100_000]).unwrap();
        assert!(fs::read(&path).unwrap().starts_with(&[7; 100_000]));
    }

    #[test]
    fn epoch_and_manager_addresses_are_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(&Vault::at(dir.path()), NodeRole::Worker).unwrap();
        assert!(files.read_managers().is_empty());
        files.write_managers(&["a:1".to_owned()]).unwrap();
        assert_eq!(files.read_managers(), ["a:1"]);
        fs::write(dir.path().join("agent/managers.json"), b"[").unwrap();
        assert!(files.read_managers().is_empty());
        assert_eq!(files.read_epoch(), ClusterEpoch(0));
        files.write_epoch(ClusterEpoch(7)).unwrap();
        assert_eq!(files.read_epoch(), ClusterEpoch(7));
    }

    #[test]
    fn old_content_of_a_replaced_file_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("key"), dir.path().join("link"));
        replace_and_wipe(&path, b"first", 0o600).unwrap();
        fs::hard_link(&path, &link).unwrap();
        replace_and_wipe(&path, b"second", 0o600).unwrap();
        assert_eq!((fs::read(&path).unwrap(), fs::read(&link).unwrap()), (b"second".to_vec(), vec![0; 5]));
    }

    #[test]
    fn agent_files_are_readable_only_by_their_owner() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(&Vault::at(dir.path()), NodeRole::Worker).unwrap();
        files.write_list(&record::EncodedList::default()).unwrap();
        let mode = |path: &str| fs::metadata(dir.path().join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("agent"), mode("agent/tasks")), (0o700, 0o600));
    }
}
