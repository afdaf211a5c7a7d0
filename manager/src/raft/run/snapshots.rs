//! Decides when this member writes a snapshot, and deletes old files once the snapshot is durable.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::SnapshotMetadata;
use skep_proto::model::SnapshotSettings;
use skep_proto::seal::NodeKey;
use tokio::time::Instant;

use super::super::disk::{RaftDir, snapshot};
use super::super::error::RaftError;
use super::super::record::LogRecord;
use super::super::snapshot::LogSinceSnapshot;
use super::driver::{MemberState, RaftDriver};
use super::{RaftCommand, WrittenSnapshot};
use crate::raft::member::MemberIo;
use crate::store::SnapshotReader;

/// Delay after a failed snapshot. An immediate new attempt would probably fail too.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(10);

impl RaftDriver {
    /// Starts to write a snapshot in a separate thread, if a snapshot is due or another member
    /// needs one.
    pub(super) fn begin_snapshot(&mut self) {
        let MemberState::Running(member) = &self.state else { return };
        let (log, applied) = (member.machine().log(), member.applied());
        let since = LogSinceSnapshot {
            entries: applied.0 - log.last_snapshot().index,
            bytes: log.bytes_since_snapshot(),
            files: self.io.wal.files(),
            snapshot_bytes: self.snapshot_bytes,
        };
        let wanted = since.is_due(self.snapshot_settings().interval)
            || (log.wants_snapshot() && since.entries > 0)
            || (applied.0 > 0 && self.needs_snapshot_for_new_key(since.entries));
        if self.snapshot_thread.is_some() || !wanted || Instant::now() < self.snapshot_after {
            return;
        }
        let (metadata, state, dir) =
            (log.snapshot_at(applied), self.channels.store.snapshot(), Arc::clone(&self.io.dir));
        let commands = self.channels.commands.clone();
        let thread = std::thread::Builder::new().name("skep:snapshot".into());
        let thread = thread.spawn(move || {
            // If the Raft thread has already stopped, this result is not needed. The manager finds
            // the snapshot file when it starts again.
            drop(commands.blocking_send(RaftCommand::SnapshotWritten(write(&dir, &metadata, state))));
        });
        match thread {
            Ok(thread) => (self.snapshot_thread, self.snapshot_has_new_key) = (Some(thread), true),
            Err(error) => self.snapshot_failed(&RaftError::Thread(error)),
        }
    }

    fn snapshot_settings(&self) -> SnapshotSettings {
        self.channels.store.read().cluster().map(|cluster| cluster.spec.snapshots).unwrap_or_default()
    }

    /// Handles the result of the snapshot thread.
    pub(super) fn snapshot_written(&mut self, result: Result<WrittenSnapshot, RaftError>) {
        self.snapshot_thread = None;
        match result {
            Ok(written) => {
                self.compact(&written);
                self.remove_old_keys();
            }
            // A snapshot from another manager has replaced the state. That snapshot is newer than
            // the failed one, so no retry is needed.
            Err(RaftError::SnapshotReplaced(_)) => self.snapshot_has_new_key = false,
            Err(error) => {
                self.snapshot_has_new_key = false;
                self.snapshot_failed(&error);
            }
        }
        self.report();
    }

    /// Returns whether a snapshot is needed to replace the files that use an old data key. One
    /// snapshot is not always enough, because such a file can contain entries that are newer than
    /// the snapshot.
    fn needs_snapshot_for_new_key(&self, entries: u64) -> bool {
        self.io.dir.keys().has_old_keys() && (!self.snapshot_has_new_key || (entries > 0 && self.io.wal.has_old_key()))
    }

    /// If `sealed` is `true`, encrypts the data key with the node key. Otherwise stores the data
    /// key unencrypted. If a new data key replaces the old one, the log continues in a new file.
    ///
    /// # Errors
    /// If a file operation fails. Existing files stay readable, because the old keys are kept.
    pub(super) fn set_key_sealed(&mut self, node_key: &NodeKey, sealed: bool) -> Result<(), RaftError> {
        if !self.io.dir.set_key_sealed(node_key, sealed)? {
            return Ok(());
        }
        tracing::info!("the log's key was stored unencrypted; a new key replaces it");
        self.snapshot_has_new_key = false;
        let result = self.io.wal.start_file_with_new_key(&self.io.dir);
        if let Err(error) = &result {
            self.go_read_only(error);
        }
        self.begin_snapshot();
        result
    }

    /// Removes the old data keys if no file uses them any more.
    fn remove_old_keys(&mut self) {
        let is_needed = !self.snapshot_has_new_key || self.io.wal.has_old_key();
        if is_needed || !self.io.dir.keys().has_old_keys() {
            return;
        }
        match self.io.dir.remove_old_keys() {
            Ok(()) => tracing::info!("all log files use the new key"),
            Err(error) => self.snapshot_failed(&error),
        }
    }

    /// Cleans up after a new snapshot. First drops the old log entries from memory. Then appends a
    /// record to the log on disk, so that the newest file contains this member's Raft term and
    /// vote. Finally deletes the old log files, and then the older snapshots.
    fn compact(&mut self, written: &WrittenSnapshot) {
        let kept = self.snapshot_settings().kept_entries;
        let log = match &mut self.state {
            MemberState::Running(member) => member.machine_mut().log_mut(),
            MemberState::ReadOnly { log, .. } => &mut **log,
        };
        // While this snapshot was being written, the member may have received a newer snapshot.
        if written.index < log.last_snapshot().index {
            return;
        }
        log.compact(written.metadata.clone(), kept);
        self.snapshot_bytes = written.bytes;
        tracing::info!(raft.index = written.index, bytes = written.bytes, "snapshot written");
        let hard_state = log.hard_state().clone();
        let is_running = matches!(self.state, MemberState::Running(_));
        if is_running && let Err(error) = self.io.save(&LogRecord { hard_state, entries: Vec::new() }) {
            return self.go_read_only(&error);
        }
        if is_running {
            self.delete_old_files(written.index);
        }
    }

    /// Deletes the log files and snapshots that were replaced by a durable snapshot.
    pub(super) fn delete_old_files(&mut self, index: u64) {
        let deleted =
            self.io.wal.compact(&self.io.dir, index).and_then(|()| snapshot::delete_older(&self.io.dir, index));
        if let Err(error) = deleted {
            self.snapshot_failed(&error);
        }
    }

    fn snapshot_failed(&mut self, error: &RaftError) {
        self.snapshot_after = Instant::now() + SNAPSHOT_RETRY;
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
#[cfg(feature = "trials")]
mod tests;
