//! Reads a consistent view of the state while the store continues to change.

use skep_proto::pb::SnapshotChunk;

use super::super::chunk::{CHUNK_POSITIONS, HeadChunks, tasks};
use super::super::freeze::FrozenId;
use super::StoreView;

/// Iterates over the chunks of the state at one Raft index. When the reader is dropped, the frozen
/// state is released.
#[derive(Debug)]
pub struct SnapshotReader {
    store: StoreView,
    id: FrozenId,
    index: u64,
    head: HeadChunks,
    /// The next position in the task table, or `None` at the end.
    next: Option<usize>,
}

/// Error: a snapshot from another manager replaced the whole state before the reader had finished.
/// The chunks that were read are incomplete and must not be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("read the whole state: a snapshot from another manager has replaced it")]
pub struct SnapshotReplaced;

impl SnapshotReader {
    /// Creates a reader with a point-in-time view of the current state.
    pub(super) fn new(store: &StoreView) -> Self {
        let mut state = store.inner.state.write();
        let (id, index, head) = (state.freeze(), state.index(), HeadChunks::new(&state));
        Self { store: store.clone(), id, index, head, next: Some(0) }
    }

    /// Returns the Raft index of the last applied entry.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }
}

/// Yields an error if the store's state is replaced during the iteration. If the iterator simply
/// ended, the caller would treat the partial snapshot as complete.
impl Iterator for SnapshotReader {
    type Item = Result<SnapshotChunk, SnapshotReplaced>;

    /// Returns the next chunk. Other readers of the store are not blocked. Writers wait at most as
    /// long as it takes to copy 512 tasks.
    fn next(&mut self) -> Option<Self::Item> {
        if let Some(chunk) = self.head.next() {
            return Some(Ok(chunk));
        }
        let from = self.next?;
        let state = self.store.read();
        let Some((some, next)) = state.frozen_tasks(&self.id, from, CHUNK_POSITIONS) else {
            self.next = None;
            return Some(Err(SnapshotReplaced));
        };
        let chunk = tasks(&some);
        drop(state);
        self.next = next;
        Some(Ok(chunk))
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        let frozen = self.store.inner.state.write().thaw(&self.id);
        // Drop the data only after the lock is released. Dropping can take a while, because the
        // data can contain a copy of every task that changed during the snapshot.
        drop(frozen);
    }
}
