//! The raft directory: the files `member` and `key`, and the directories `wal/` and `snap/`.
#![expect(clippy::disallowed_methods, reason = "driver: owns the raft directory")]

pub(super) mod key;
pub(super) mod new_epoch;
mod reserve;
pub(super) mod snapshot;
pub(super) mod wal;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ring::rand::{SecureRandom, SystemRandom};
use skep_common::disk::if_exists;
use skep_proto::seal::NodeKey;

use super::error::RaftError;
use super::seal::{DataKeys, KEY_LEN};
use crate::sys;

/// Location of the raft directory, and the node key that encrypts the directory's data key.
#[derive(Clone, Debug)]
pub struct RaftHome {
    /// The raft directory.
    pub dir: PathBuf,
    /// The node key if autolock is on, or `None` if autolock is off.
    pub node_key: Option<NodeKey>,
}

impl From<&Path> for RaftHome {
    /// Uses `dir` as the raft directory, with an unencrypted data key.
    fn from(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), node_key: None }
    }
}

/// How a Raft member starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The member starts as the first member of a new cluster.
    Create,
    /// The member joins an existing cluster, which will send it the state.
    Join,
    /// The member continues with the state that is already stored in the directory.
    Resume,
}

/// Content of the file `member`. It is written once, before any other state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberIdentity {
    /// Random Raft id of this member. If the cluster is restored from a backup, the member gets a
    /// new id, so no id is used twice.
    pub(super) raft_id: u64,
    /// Whether this member has created its cluster.
    pub(super) is_founder: bool,
}

/// The raft directory. This process holds its lock.
#[derive(Debug)]
pub(super) struct RaftDir {
    path: PathBuf,
    pub(super) member: MemberIdentity,
    key_ring: Mutex<KeyRing>,
    /// Whether this directory was opened with [`StartMode::Resume`]. If so, the directory must
    /// already contain a state.
    pub(super) is_resumed: bool,
    /// Keeps the directory locked.
    _lock: DirLock,
    #[cfg(test)]
    pub(super) hook: Option<FileCallHook>,
}

/// A function that runs before each [`RaftDir::call`]. A test uses it to pause or fail the call.
#[cfg(test)]
pub(super) struct FileCallHook(pub(super) Box<dyn Fn() -> io::Result<()> + Send + Sync>);

#[cfg(test)]
impl std::fmt::Debug for FileCallHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FileCallHook")
    }
}

/// The data keys, and the node key that encrypts the data keys in the key file.
#[derive(Debug)]
struct KeyRing {
    keys: Arc<DataKeys>,
    node_key: Option<NodeKey>,
}

impl RaftDir {
    /// Opens or creates the directory and its data key. If a node key is given, a newly created
    /// data key is encrypted with the node key.
    pub(super) fn open(path: &Path, mode: StartMode, node_key: Option<&NodeKey>) -> Result<Self, RaftError> {
        if mode == StartMode::Resume && read_member(path)?.is_none() {
            return Err(RaftError::Empty { path: path.to_owned() });
        }
        for dir in [path.to_owned(), path.join("wal"), path.join("snap")] {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(RaftError::file("create", &dir))?;
        }
        let lock = lock(&path.join("lock"))?;
        let key_ring = Mutex::new(KeyRing { keys: Arc::new(key::open(path, node_key)?), node_key: node_key.cloned() });
        let member = read_member(path)?.map_or_else(|| create_member(path, mode), Ok)?;
        let dir = Self {
            path: path.to_owned(),
            member,
            key_ring,
            is_resumed: mode == StartMode::Resume,
            _lock: lock,
            #[cfg(test)]
            hook: None,
        };
        snapshot::delete_unfinished(&dir)?;
        Ok(dir)
    }

    /// Runs one file operation that is part of writing a snapshot or of the cleanup afterwards.
    /// Adds `action` and `path` to any error.
    fn call<T>(&self, action: &'static str, path: &Path, call: impl FnOnce() -> io::Result<T>) -> Result<T, RaftError> {
        #[cfg(test)]
        if let Some(FileCallHook(hook)) = &self.hook {
            hook().map_err(RaftError::file(action, path))?;
        }
        call().map_err(RaftError::file(action, path))
    }

    /// Deletes a file. A missing file is not an error.
    fn delete(&self, path: &Path) -> Result<(), RaftError> {
        self.call("delete", path, || if_exists(fs::remove_file(path)).map(drop))
    }

    /// Like [`sync_dir`], but runs through [`Self::call`].
    fn sync(&self, dir: &Path) -> Result<(), RaftError> {
        self.call("sync", dir, || File::open(dir)?.sync_all())
    }

    /// Returns the path of the directory.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the current data keys.
    pub(super) fn keys(&self) -> Arc<DataKeys> {
        Arc::clone(&self.key_ring.lock().keys)
    }

    /// Stores the data key, encrypted with the node key if `sealed` is `true`, and unencrypted
    /// otherwise. If this call turns encryption on, it also replaces the data key and returns
    /// `true`. The caller must then start a new log file and write a new snapshot.
    pub(super) fn set_key_sealed(&self, node_key: &NodeKey, sealed: bool) -> Result<bool, RaftError> {
        let mut key_ring = self.key_ring.lock();
        let replaced = if sealed { key::replace(&self.path, node_key)? } else { None };
        if !sealed {
            key::set_sealed(&self.path, node_key, false)?;
        }
        key_ring.node_key = Some(node_key.clone());
        let is_new = replaced.is_some();
        key_ring.keys = replaced.map_or_else(|| Arc::clone(&key_ring.keys), Arc::new);
        Ok(is_new)
    }

    /// Removes all data keys except the newest. The caller must check that no file uses the old
    /// keys any more.
    pub(super) fn remove_old_keys(&self) -> Result<(), RaftError> {
        let mut key_ring = self.key_ring.lock();
        key_ring.keys = Arc::new(key::remove_old(&self.path, key_ring.node_key.as_ref())?);
        Ok(())
    }

    /// Returns the error for a file that is undamaged but cannot be decrypted with the data keys.
    fn wrong_key(&self) -> RaftError {
        RaftError::Key { path: self.path.join("key"), why: "it is not the one that wrote the log" }
    }

    /// Returns the directory of the Raft log files.
    pub(super) fn wal(&self) -> PathBuf {
        self.path.join("wal")
    }

    /// Returns the directory of the snapshots.
    pub(super) fn snap(&self) -> PathBuf {
        self.path.join("snap")
    }
}

/// Reads the file `member`. Returns `None` if it does not exist.
fn read_member(dir: &Path) -> Result<Option<MemberIdentity>, RaftError> {
    let path = dir.join("member");
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(RaftError::file("read", &path)(source)),
    };
    let member = text.trim_end().split_once(' ').and_then(|(origin, id)| {
        let is_founder = ["joined", "founded"].iter().position(|word| *word == origin)? == 1;
        Some(MemberIdentity { raft_id: id.parse().ok().filter(|id| *id != 0)?, is_founder })
    });
    member.map(Some).ok_or(RaftError::Member { path })
}

fn create_member(dir: &Path, mode: StartMode) -> Result<MemberIdentity, RaftError> {
    if !list(&dir.join("wal"))?.is_empty() || !list(&dir.join("snap"))?.is_empty() {
        return Err(RaftError::Member { path: dir.join("member") });
    }
    let bits = u64::try_from(sys::random_bits() >> 64).expect("the upper half of 128 bits");
    let member = MemberIdentity { raft_id: bits.max(1), is_founder: mode == StartMode::Create };
    let origin = if member.is_founder { "founded" } else { "joined" };
    write_file(dir, "member", format!("{origin} {}\n", member.raft_id).as_bytes())?;
    Ok(member)
}

/// Lock of a raft directory.
#[derive(Debug)]
pub(super) struct DirLock(File);

impl Drop for DirLock {
    /// Unlocks the file explicitly. Closing it is not enough, because a newly forked child process
    /// may have inherited the file descriptor and would keep the lock.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Maximum time to wait for the lock. A manager that was just stopped keeps the lock while it is
/// still sending a snapshot.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
const LOCK_RETRY: Duration = Duration::from_millis(10);

fn lock(path: &Path) -> Result<DirLock, RaftError> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path);
    let file = file.map_err(RaftError::file("open", path))?;
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(DirLock(file)),
            Err(fs::TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY),
            Err(fs::TryLockError::WouldBlock) => return Err(RaftError::Locked { path: path.to_owned() }),
            Err(fs::TryLockError::Error(source)) => {
                return Err(RaftError::file("lock", path)(source));
            }
        }
    }
}

/// Writes a small file atomically: after a crash it has either the new or the old content.
fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), RaftError> {
    let (path, temporary) = (dir.join(name), dir.join(format!("{name}.tmp")));
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary);
    let mut file = file.map_err(RaftError::file("create", &temporary))?;
    file.write_all(bytes).and_then(|()| file.sync_all()).map_err(RaftError::file("write", &temporary))?;
    fs::rename(&temporary, &path).map_err(RaftError::file("rename", &temporary))?;
    sync_dir(dir)
}

/// Returns random bytes for a key or a salt.
fn random() -> [u8; KEY_LEN] {
    let mut bytes = [0; KEY_LEN];
    SystemRandom::new().fill(&mut bytes).expect("the kernel's random source does not fail once it is up");
    bytes
}

/// Syncs a directory to disk, so that a crash cannot undo the creation, renaming or deletion of its
/// files.
fn sync_dir(dir: &Path) -> Result<(), RaftError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(RaftError::file("sync", dir))
}

/// Returns the names of the files in a directory, in alphabetical order.
fn list(dir: &Path) -> Result<Vec<String>, RaftError> {
    let entries = fs::read_dir(dir).map_err(RaftError::file("list", dir))?;
    let names: Result<Vec<_>, _> = entries.map(|entry| entry.map(|entry| entry.file_name())).collect();
    let names = names.map_err(RaftError::file("list", dir))?;
    let mut names: Vec<String> = names.into_iter().filter_map(|name| name.into_string().ok()).collect();
    names.sort_unstable();
    Ok(names)
}
