//! Creates the raft directory for a new epoch, from the directory of a lost cluster or from a
//! backup. The new directory contains the whole state and one voter with a new Raft id. The index
//! and the term of the new epoch are higher than all earlier ones.
//!
//! The new directory is created beside the old directory, and then replaces it in one step. So
//! after a crash, either the old or the new directory is complete. The old directory is kept as
//! `NAME.before` until the next replacement, or until the node leaves the cluster.
#![expect(clippy::disallowed_methods, reason = "driver: owns the raft directory")]

use std::fs;
use std::path::{Path, PathBuf};

use raft::eraftpb::{ConfState, Entry, EntryType, SnapshotMetadata};
use raft::storage::{GetEntriesContext, Storage};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use skep_common::disk::if_exists;

use super::super::error::RaftError;
use super::super::log::{Log, new_cluster_base};
use super::{RaftDir, RaftHome, StartMode, read_member, snapshot, sync_dir, wal};
use crate::feature::check_level;
use crate::store::{State, Store, Transaction, codec};

/// Gap between the last known log index and the first index of the new epoch. An index must never
/// be reused, because agents compare indexes to find the newer version of an object. The lost
/// managers may have used indexes that this manager never saw, so the new epoch skips this many
/// indexes. The gap is enough for 50 days at 1,000 changes per second.
const INDEX_GAP: u64 = 1 << 32;

/// The state from which a new epoch starts.
#[derive(Debug)]
pub struct RecoveredState {
    store: Store,
    term: u64,
    /// Keeps the source directory locked.
    _dir: Option<RaftDir>,
}

impl RecoveredState {
    /// Reads the whole state of a member: the snapshot and all later log entries. This includes
    /// entries that are not marked as committed, because the lost managers may have committed them
    /// and reported success to a client. Does not change the state on disk.
    ///
    /// # Errors
    /// If the directory is in use, empty or damaged, or if it was written by a newer version of
    /// Skep.
    ///
    /// # Panics
    /// This cannot happen, because a recovered log has every entry after its snapshot.
    pub fn read(home: &RaftHome) -> Result<Self, RaftError> {
        let path = &home.dir;
        let dir = RaftDir::open(path, StartMode::Resume, home.node_key.as_ref())?;
        let loaded = snapshot::read_newest(&dir)?;
        let recovered = wal::RecoveredLog::read(&dir, loaded.is_some())?;
        let base = match &loaded {
            Some(loaded) => loaded.metadata.clone(),
            None if dir.member.is_founder => new_cluster_base(dir.member.raft_id),
            None => SnapshotMetadata::default(),
        };
        let index = base.index;
        let log = Log::recover(base, recovered.records);
        let log = log.map_err(|index| RaftError::Gap { dir: path.clone(), index })?;
        let (store, _) = Store::new();
        if let Some(loaded) = loaded {
            store.install(loaded.state);
        }
        let entries = log.entries(index + 1, log.last() + 1, None, GetEntriesContext::empty(false));
        let entries = entries.expect("a recovered log has every entry after its snapshot");
        entries.iter().for_each(|entry| replay(&store, entry));
        let levels = store.levels();
        check_level(levels.current.unwrap_or_default(), levels.newest).map_err(RaftError::Level)?;
        Ok(Self { store, term: log.hard_state().term, _dir: Some(dir) })
    }

    /// Starts the new epoch from the given state, for example from a backup.
    #[must_use]
    pub fn from_state(state: State) -> Self {
        let (store, _) = Store::new();
        store.install(state);
        Self { store, term: 0, _dir: None }
    }

    /// Creates the new directory and archives the old one. The callback `first` receives the state
    /// and the new Raft id, and returns the new epoch's first change. After an error, the old
    /// directory is unchanged.
    ///
    /// # Errors
    /// If a file operation fails, or `first` returns `None`.
    pub fn create_dir(
        self,
        home: &RaftHome,
        first: impl FnOnce(&State, u64) -> Option<Transaction>,
    ) -> Result<(), RaftError> {
        let new_dir = sibling(&home.dir, "new");
        remove(&new_dir)?;
        let written = self.write(home, &new_dir, first);
        written.and_then(|()| replace_dir(&new_dir, &home.dir)).inspect_err(|_| drop(fs::remove_dir_all(&new_dir)))
    }

    fn write(
        &self,
        home: &RaftHome,
        new_dir: &Path,
        first: impl FnOnce(&State, u64) -> Option<Transaction>,
    ) -> Result<(), RaftError> {
        let dir = RaftDir::open(new_dir, StartMode::Join, home.node_key.as_ref())?;
        let voter = dir.member.raft_id;
        let unknown_node = || RaftError::UnknownNode { path: home.dir.clone() };
        let transaction = first(&self.store.read(), voter).ok_or_else(unknown_node)?;
        let index = self.store.read().index().saturating_add(INDEX_GAP);
        self.store
            .apply(index, vec![transaction])
            .into_iter()
            .try_for_each(|result| result.map(drop))
            .map_err(|_| unknown_node())?;
        let mut metadata = SnapshotMetadata { index, term: self.term + 1, ..SnapshotMetadata::default() };
        metadata.set_conf_state(ConfState { voters: vec![voter], ..ConfState::default() });
        snapshot::write(&dir, &metadata, self.store.snapshot()).map(drop)
    }
}

/// Applies an entry in the same way as a running member. Ignores transactions that cannot be read.
fn replay(store: &Store, entry: &Entry) {
    let holds_changes = entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
    let transactions = if holds_changes { codec::decode(&entry.data).unwrap_or_default() } else { Vec::new() };
    let known: Vec<Transaction> = transactions.into_iter().flatten().collect();
    store.apply(entry.index, known);
}

/// Moves the new directory to `path`, and archives the previous directory.
fn replace_dir(new_dir: &Path, path: &Path) -> Result<(), RaftError> {
    let parent = path.parent().unwrap_or(Path::new("."));
    if !path.exists() {
        fs::rename(new_dir, path).map_err(RaftError::file("rename", new_dir))?;
        return sync_dir(parent);
    }
    let before = sibling(path, "before");
    remove(&before)?;
    match renameat_with(CWD, new_dir, CWD, path, RenameFlags::EXCHANGE) {
        // The swap succeeded, so a failed rename is harmless: the old directory then stays at
        // `NAME.new`.
        Ok(()) => drop(fs::rename(new_dir, &before)),
        // Some file systems cannot exchange two names atomically. If a crash happens between the
        // next two steps, both directories still exist, but neither is at `path`.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fs::rename(path, &before).map_err(RaftError::file("rename", path))?;
            fs::rename(new_dir, path).map_err(RaftError::file("rename", new_dir))?;
        }
        Err(error) => return Err(RaftError::file("rename", new_dir)(error.into())),
    }
    sync_dir(parent)
}

/// Renames a raft directory to `NAME.before`. The caller does this when its node is no longer a
/// member of the group.
///
/// # Errors
/// If a file operation fails.
pub fn archive_dir(path: &Path) -> Result<(), RaftError> {
    let before = sibling(path, "before");
    remove(&before)?;
    fs::rename(path, &before).map_err(RaftError::file("rename", path))?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Returns whether there is an archived raft directory that can be restored.
#[must_use]
pub fn has_archive(path: &Path) -> bool {
    read_member(&sibling(path, "before")).is_ok_and(|member| member.is_some())
}

/// Moves the archived raft directory `NAME.before` back to `path`. First deletes the directory that
/// an unfinished join has left at `path`.
///
/// # Errors
/// If a file operation fails.
pub fn restore_archive(path: &Path) -> Result<(), RaftError> {
    let before = sibling(path, "before");
    remove(path)?;
    fs::rename(&before, path).map_err(RaftError::file("rename", &before))?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Returns the paths `NAME.new` and `NAME.before` for the raft directory `NAME`.
#[must_use]
pub fn sibling_dirs(path: &Path) -> [PathBuf; 2] {
    [sibling(path, "new"), sibling(path, "before")]
}

fn sibling(path: &Path, word: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".");
    name.push(word);
    path.with_file_name(name)
}

fn remove(dir: &Path) -> Result<(), RaftError> {
    if_exists(fs::remove_dir_all(dir)).map(drop).map_err(RaftError::file("remove", dir))
}

#[cfg(test)]
mod tests;
