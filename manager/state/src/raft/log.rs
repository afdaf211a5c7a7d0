//! The Raft log in memory, from which the raft crate reads. This log contains only entries that are
//! already on disk. Some entries from before the last snapshot also stay in memory.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::storage::{GetEntriesContext, RaftState, Storage};
use raft::{Error, StorageError};

use super::record::LogRecord;

/// Maximum total size in bytes of the old entries that stay in memory after a snapshot. A member
/// that is slightly behind can catch up from these entries. A member that needs even older entries
/// receives the snapshot.
const TRAILING_BYTES_MAX: u64 = 8 << 20;

/// The part of the Raft log that is kept in memory. All these entries are also on disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    hard_state: HardState,
    /// The members of the Raft group, as of the last applied entry.
    members: ConfState,
    /// Metadata of the last durable snapshot.
    snapshot: SnapshotMetadata,
    /// Index and term of the entry just before `entries[0]`.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    bytes: u64,
    /// Size in bytes of the entries after the snapshot.
    bytes_since_snapshot: u64,
    /// Whether another member needs a snapshot that does not exist yet.
    snapshot_wanted: Cell<bool>,
}

impl Log {
    /// Creates an empty log whose first entry will follow `snapshot`. For a new cluster, `snapshot`
    /// is the result of [`new_cluster_base`].
    pub(super) fn new(snapshot: SnapshotMetadata) -> Self {
        let hard_state = HardState { commit: snapshot.index, term: snapshot.term, ..HardState::default() };
        let (base, members) = ((snapshot.index, snapshot.term), snapshot.get_conf_state().clone());
        Self { hard_state, members, snapshot, base, ..Self::default() }
    }

    /// Rebuilds the log from the records on disk. `base` is the last snapshot, and the records come
    /// after it.
    ///
    /// # Errors
    /// If entries are missing. The error is the index of the last entry before the gap.
    pub(super) fn recover(base: SnapshotMetadata, records: Vec<LogRecord>) -> Result<Self, u64> {
        let mut log = Self::new(base);
        for record in records {
            log.set_hard_state(record.hard_state);
            if !log.append(record.entries) {
                return Err(log.last());
            }
        }
        if log.hard_state.commit <= log.last() { Ok(log) } else { Err(log.last()) }
    }

    /// Returns the metadata of the last durable snapshot.
    pub(super) fn last_snapshot(&self) -> &SnapshotMetadata {
        &self.snapshot
    }

    /// Returns the Raft hard state: the current term, this member's vote, and the commit index.
    pub(super) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Returns the index of the last entry.
    pub(super) fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Returns the size in bytes of all entries after the snapshot.
    pub(super) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Sets the Raft hard state: the current term, this member's vote, and the commit index. The
    /// commit index never decreases.
    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        let commit = hard_state.commit.max(self.hard_state.commit);
        self.hard_state = HardState { commit, ..hard_state };
    }

    /// Sets the members after a change of the group was applied.
    pub(super) fn set_members(&mut self, members: ConfState) {
        self.members = members;
    }

    /// Appends durable entries. If the log already has an entry with the same index, that entry and
    /// all later entries are replaced. Returns `false` if there is a gap between the log and a new
    /// entry.
    #[must_use]
    pub(super) fn append(&mut self, entries: Vec<Entry>) -> bool {
        entries.into_iter().all(|entry| self.push(entry))
    }

    /// Appends one entry. Ignores the entry if the snapshot at the start of this log already
    /// contains it. Also ignores the entry if its term is lower than the snapshot's term. Such an
    /// entry is stale: it was written before a snapshot from another member replaced the log.
    fn push(&mut self, entry: Entry) -> bool {
        if entry.index <= self.base.0 || entry.term < self.base.1 {
            return true;
        }
        while self.last() >= entry.index {
            let removed = self.entries.pop_back().expect("the log contains all entries after the base");
            self.subtract_size(&removed);
        }
        let is_next = self.last() + 1 == entry.index;
        if is_next {
            self.bytes += size(&entry);
            self.bytes_since_snapshot += if entry.index > self.snapshot.index { size(&entry) } else { 0 };
            self.entries.push_back(entry);
        }
        is_next
    }

    fn subtract_size(&mut self, removed: &Entry) {
        self.bytes -= size(removed);
        self.bytes_since_snapshot -= if removed.index > self.snapshot.index { size(removed) } else { 0 };
    }

    /// Returns the metadata of a snapshot that contains all entries up to this one.
    pub(super) fn snapshot_at(&self, (index, term): (u64, u64)) -> SnapshotMetadata {
        let mut metadata = SnapshotMetadata { index, term, ..SnapshotMetadata::default() };
        metadata.set_conf_state(self.members.clone());
        metadata
    }

    /// Stores the metadata of a new durable snapshot and drops the entries that it covers, except
    /// for at most `kept` of the newest ones.
    pub(super) fn compact(&mut self, snapshot: SnapshotMetadata, kept: u64) {
        let covered = self.entries.iter().take_while(|entry| entry.index <= snapshot.index);
        self.bytes_since_snapshot -= covered.filter(|entry| entry.index > self.snapshot.index).map(size).sum::<u64>();
        self.snapshot = snapshot;
        self.snapshot_wanted.set(false);
        let mut trailing = (self.snapshot.index - self.base.0, self.bytes - self.bytes_since_snapshot);
        while trailing.0 > kept || trailing.1 > TRAILING_BYTES_MAX {
            let Some(removed) = self.entries.pop_front() else { return };
            trailing = (trailing.0 - 1, trailing.1 - size(&removed));
            self.bytes -= size(&removed);
            self.base = (removed.index, removed.term);
        }
    }

    /// Replaces the whole log with a snapshot from another member.
    pub(super) fn reset_to(&mut self, snapshot: SnapshotMetadata) {
        let HardState { term, vote, .. } = self.hard_state;
        *self = Self::new(snapshot);
        self.hard_state = HardState { term, vote, ..self.hard_state.clone() };
    }

    /// Returns whether another member needs a snapshot that does not exist yet.
    pub(super) fn wants_snapshot(&self) -> bool {
        self.snapshot_wanted.get()
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.0 + 1)?).ok()
    }
}

fn size(entry: &Entry) -> u64 {
    entry.data.len() as u64
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let first = self.position(low).ok_or(Error::Store(StorageError::Compacted))?;
        let count = usize::try_from(high.saturating_sub(low)).unwrap_or(usize::MAX);
        let max_size = max_size.into();
        // Copy only the entries that fit into one message, because a member that is far behind asks
        // for megabytes.
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += size(entry) + 1;
            first || max_size.is_none_or(|max| bytes <= max)
        };
        let entries = self.entries.range(first.min(self.entries.len())..).take(count).take_while(fits);
        let mut entries: Vec<Entry> = entries.cloned().collect();
        raft::util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.0 {
            return Ok(self.base.1);
        }
        if index == self.snapshot.index {
            return Ok(self.snapshot.term);
        }
        let position = self.position(index).ok_or(Error::Store(StorageError::Compacted))?;
        self.entries.get(position).map(|entry| entry.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the metadata of the last durable snapshot. The content of the snapshot is copied
    /// from file to file, not through the raft crate. If the last snapshot is too old or does not
    /// list the receiver as a member, the receiver must wait for a new snapshot.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let members = self.snapshot.get_conf_state();
        let includes_receiver = members.voters.contains(&to) || members.learners.contains(&to);
        if self.snapshot.index < request_index.max(FIRST_INDEX + 1) || !includes_receiver {
            self.snapshot_wanted.set(true);
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        snapshot.set_metadata(self.snapshot.clone());
        Ok(snapshot)
    }
}

/// The log of a new cluster starts after this index. The entry at this index is missing on purpose,
/// so that every new member must first receive a snapshot. A new member needs the snapshot to learn
/// that the cluster's first manager is a member, because no log entry adds that manager.
const FIRST_INDEX: u64 = 1;

/// Returns the snapshot metadata with which the log of a new cluster starts. The cluster's first
/// manager is the only voter.
pub(super) fn new_cluster_base(id: u64) -> SnapshotMetadata {
    let mut base = SnapshotMetadata { index: FIRST_INDEX, term: 1, ..SnapshotMetadata::default() };
    base.set_conf_state(ConfState { voters: vec![id], ..ConfState::default() });
    base
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Entry::default() }
    }

    #[test]
    fn conflicting_entry_replaces_the_end_of_the_log() {
        let mut log = Log::new(new_cluster_base(1));
        assert!(log.append(vec![entry(2, 1), entry(3, 1), entry(4, 1)]));
        assert!(log.append(vec![entry(3, 2)]));
        assert_eq!((log.last(), log.term(3).unwrap(), log.bytes_since_snapshot()), (3, 2, 20));
        assert!(!log.append(vec![entry(5, 2)]), "a gap is detected");
    }

    #[test]
    fn error_says_where_entries_are_missing_in_the_raft_log() {
        let record = |commit, entries| {
            let hard_state = HardState { commit, term: 1, ..HardState::default() };
            LogRecord { hard_state, entries }
        };
        let first = || record(2, vec![entry(2, 1), entry(3, 1)]);
        let cases = [
            (vec![record(0, vec![entry(3, 1)])], Err(1), "the first entry"),
            (vec![first(), record(3, vec![entry(6, 1), entry(7, 1)])], Err(3), "two entries in the middle"),
            (vec![first(), record(5, vec![entry(4, 1)])], Err(4), "a committed entry at the end"),
            (vec![first(), record(4, vec![entry(4, 1)])], Ok(4), "nothing"),
        ];
        for (records, expected, missing) in cases {
            let recovered = Log::recover(new_cluster_base(1), records);
            assert_eq!(recovered.map(|log| log.last()), expected, "{missing} is missing");
        }
    }

    #[test]
    fn compaction_keeps_some_entries_older_than_the_snapshot() {
        let mut log = Log::new(new_cluster_base(1));
        let last = 1_200 + 11;
        assert!(log.append((2..=last).map(|index| entry(index, 1)).collect()));
        log.compact(log.snapshot_at((last - 5, 1)), 1_200);
        assert_eq!((log.first_index().unwrap(), log.last(), log.bytes_since_snapshot()), (7, last, 50));
        assert_eq!(log.term(6).unwrap(), 1);
        assert_eq!(log.entries(7, 10, None, GetEntriesContext::empty(false)).unwrap().len(), 3);
        assert_eq!(log.entries(7, 100, 35, GetEntriesContext::empty(false)).unwrap().len(), 2);
        assert!(log.append(vec![entry(2, 1), entry(last + 1, 1)]), "entries before the base are ignored");
        assert_eq!(log.snapshot(0, 1).unwrap().get_metadata().index, last - 5);
        log.compact(log.snapshot_at((last, 1)), 1_200);
        assert_eq!(log.bytes_since_snapshot(), 10);
    }

    #[test]
    fn new_snapshot_is_requested_if_the_current_one_is_too_old_to_send() {
        let mut log = Log::new(new_cluster_base(1));
        assert!(log.append(vec![entry(2, 1)]));
        assert!(log.snapshot(0, 1).is_err() && log.wants_snapshot());
        log.compact(log.snapshot_at((2, 1)), 1_200);
        assert!(!log.wants_snapshot() && log.snapshot(0, 1).is_ok());
        assert!(log.snapshot(0, 2).is_err() && log.wants_snapshot(), "the snapshot is older than member 2");
    }

    #[test]
    fn restart_does_not_restore_replaced_log_entries() {
        let mut log = Log::new(new_cluster_base(1));
        assert!(log.append(vec![entry(2, 1), entry(3, 1)]));
        log.reset_to(SnapshotMetadata { index: 9, term: 4, ..SnapshotMetadata::default() });
        assert_eq!((log.last(), log.bytes_since_snapshot(), log.hard_state().commit), (9, 0, 9));
        assert!(log.append(vec![entry(10, 2), entry(11, 3)]), "a start reads these entries from old files");
        assert_eq!(log.last(), 9);
        assert!(log.append(vec![entry(10, 4)]));
        assert_eq!(log.last(), 10);
    }
}
