//! Decides when this member writes a snapshot, and deletes old files once the snapshot is durable.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use raft::eraftpb::SnapshotMetadata;
use skep_proto::model::SnapshotSettings;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::super::disk::{RaftDir, snapshot};
use super::super::error::RaftError;
use super::super::record::LogRecord;
use super::super::snapshot::LogSinceSnapshot;
use super::driver::MemberState;
use super::io::DriverIo;
use crate::raft::command::{RaftCommand, WrittenSnapshot};
use crate::raft::member::MemberIo;
use crate::store::{SnapshotReader, Store};

/// Delay after a failed snapshot. An immediate new attempt would probably fail too.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(10);

/// Writes the snapshots of this member, one at a time.
#[derive(Debug)]
pub(super) struct SnapshotWriter {
    store: Store,
    /// Channel on which the snapshot thread sends its result to the Raft thread.
    commands: mpsc::Sender<RaftCommand>,
    pub(super) thread: Option<JoinHandle<()>>,
    /// Size of the newest snapshot.
    bytes: u64,
    /// Earliest time for the next snapshot. After a failed snapshot, this time is a few seconds in
    /// the future.
    not_before: Instant,
    /// Whether the newest snapshot, finished or in progress, uses the current data key.
    has_new_key: bool,
}

impl SnapshotWriter {
    /// Creates a writer. `bytes` is the size of the snapshot that was loaded at startup.
    pub(super) fn new(store: Store, commands: mpsc::Sender<RaftCommand>, bytes: u64) -> Self {
        Self { store, commands, thread: None, bytes, not_before: Instant::now(), has_new_key: false }
    }

    /// Starts to write a snapshot in a separate thread, if a snapshot is due or another member
    /// needs one.
    pub(super) fn begin_if_due(&mut self, state: &MemberState, io: &DriverIo) {
        let MemberState::Running(member) = state else { return };
        let (log, applied) = (member.machine().log(), member.applied());
        let since = LogSinceSnapshot {
            entries: applied.0 - log.last_snapshot().index,
            bytes: log.bytes_since_snapshot(),
            files: io.wal.files(),
            snapshot_bytes: self.bytes,
        };
        let wanted = since.is_due(self.snapshot_settings().interval)
            // After this snapshot, no start needs the rules of the earlier level.
            || self.store.read().risen_at > log.last_snapshot().index
            || (log.wants_snapshot() && since.entries > 0)
            || (applied.0 > 0 && self.needs_snapshot_for_new_key(since.entries, io));
        if self.thread.is_some() || !wanted || Instant::now() < self.not_before {
            return;
        }
        let (metadata, state, dir) = (log.snapshot_at(applied), self.store.snapshot(), Arc::clone(&io.dir));
        let commands = self.commands.clone();
        let thread = std::thread::Builder::new().name("skep:snapshot".into());
        let thread = thread.spawn(move || {
            // If the Raft thread has already stopped, this result is not needed. The manager finds
            // the snapshot file when it starts again.
            drop(commands.blocking_send(RaftCommand::SnapshotWritten(write(&dir, &metadata, state))));
        });
        match thread {
            Ok(thread) => (self.thread, self.has_new_key) = (Some(thread), true),
            Err(error) => self.snapshot_failed(&RaftError::Thread(error)),
        }
    }

    fn snapshot_settings(&self) -> SnapshotSettings {
        self.store.read().cluster().map(|cluster| cluster.spec.snapshots).unwrap_or_default()
    }

    /// Handles the result of the snapshot thread.
    ///
    /// # Errors
    /// If the log cannot be written. The member must then become read-only.
    pub(super) fn finish(
        &mut self,
        result: Result<WrittenSnapshot, RaftError>,
        state: &mut MemberState,
        io: &mut DriverIo,
    ) -> Result<(), RaftError> {
        self.thread = None;
        match result {
            Ok(written) => {
                let compacted = self.compact(&written, state, io);
                self.remove_old_keys(io);
                return compacted;
            }
            // A snapshot from another manager has replaced the state. That snapshot is newer than
            // the failed one, so no retry is needed.
            Err(RaftError::SnapshotReplaced(_)) => self.has_new_key = false,
            Err(error) => {
                self.has_new_key = false;
                self.snapshot_failed(&error);
            }
        }
        Ok(())
    }

    /// Returns whether a snapshot is needed to replace files that are encrypted with an old data
    /// key. One snapshot is not always enough. A log file with the old key can contain entries that
    /// are newer than the snapshot, and only a later snapshot allows that file to be deleted.
    fn needs_snapshot_for_new_key(&self, entries: u64, io: &DriverIo) -> bool {
        io.dir.keys().has_old_keys() && (!self.has_new_key || (entries > 0 && io.wal.has_old_key()))
    }

    /// Records that a new data key has replaced the old one, so that a new snapshot is needed.
    pub(super) fn key_changed(&mut self) {
        self.has_new_key = false;
    }

    /// Records a snapshot that another member has sent, and deletes the files that it replaces.
    pub(super) fn installed(&mut self, index: u64, bytes: u64, io: &mut DriverIo) {
        self.bytes = bytes;
        self.delete_old_files(index, io);
    }

    /// Removes the old data keys if no file uses them any more.
    fn remove_old_keys(&mut self, io: &DriverIo) {
        let is_needed = !self.has_new_key || io.wal.has_old_key();
        if is_needed || !io.dir.keys().has_old_keys() {
            return;
        }
        match io.dir.remove_old_keys() {
            Ok(()) => tracing::info!("all log files use the new key"),
            Err(error) => self.snapshot_failed(&error),
        }
    }

    /// Cleans up after a new snapshot. First drops the old log entries from memory. Then appends a
    /// record to the log on disk, so that the newest file contains this member's Raft term and
    /// vote. Finally deletes the old log files, and then the older snapshots.
    fn compact(
        &mut self,
        written: &WrittenSnapshot,
        state: &mut MemberState,
        io: &mut DriverIo,
    ) -> Result<(), RaftError> {
        let kept = self.snapshot_settings().kept_entries;
        let log = match state {
            MemberState::Running(member) => member.machine_mut().log_mut(),
            MemberState::ReadOnly { log, .. } => &mut **log,
        };
        // Skip the compaction if the member received a newer snapshot while this one was being
        // written.
        if written.index < log.last_snapshot().index {
            return Ok(());
        }
        log.compact(written.metadata.clone(), kept);
        self.bytes = written.bytes;
        tracing::info!(raft.index = written.index, bytes = written.bytes, "snapshot written");
        let hard_state = log.hard_state().clone();
        if let MemberState::Running(_) = state {
            io.save(&LogRecord { hard_state, entries: Vec::new() })?;
            self.delete_old_files(written.index, io);
        }
        Ok(())
    }

    /// Deletes the log files and snapshots that were replaced by a durable snapshot.
    fn delete_old_files(&mut self, index: u64, io: &mut DriverIo) {
        let deleted = io.wal.compact(&io.dir, index).and_then(|()| snapshot::delete_older(&io.dir, index));
        if let Err(error) = deleted {
            self.snapshot_failed(&error);
        }
    }

    fn snapshot_failed(&mut self, error: &RaftError) {
        self.not_before = Instant::now() + SNAPSHOT_RETRY;
        let error = skep_proto::chain::chain(error).to_string();
        tracing::warn!(%error, "failed to write a snapshot or to delete old files; trying again later");
    }
}

/// Writes a snapshot. Converts a panic into an error, because the Raft thread waits for this result
/// before it starts another snapshot.
fn write(dir: &RaftDir, metadata: &SnapshotMetadata, state: SnapshotReader) -> Result<WrittenSnapshot, RaftError> {
    let writing = AssertUnwindSafe(|| snapshot::write(dir, metadata, state));
    let bytes = std::panic::catch_unwind(writing).unwrap_or(Err(RaftError::Panicked))?;
    Ok(WrittenSnapshot { metadata: metadata.clone(), index: metadata.index, bytes })
}

#[cfg(test)]
mod tests;
