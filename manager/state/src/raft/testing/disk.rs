//! Simulates the disk of a member in memory.

use raft::eraftpb::SnapshotMetadata;
use skep_proto::model::FeatureLevel;
use skep_proto::pb::SnapshotChunk;

use super::torn_write::{read_after_bit_flip, read_after_crash};
use crate::raft::log::{Log, new_cluster_base};
use crate::raft::record::LogRecord;
use crate::store::{State, StateBuilder, Store};

/// Describes a simulated crash: which write is interrupted, and how much of that write reaches the
/// disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashPoint {
    /// Number of the write that the crash interrupts, starting with 0.
    pub at_save: usize,
    /// How much of the interrupted write reaches the disk. That write was never acknowledged.
    pub torn_write: TornWrite,
}

/// The part of an unsynced record that remains on disk after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TornWrite {
    /// No part of the record reached the disk.
    Nothing,
    /// The whole record remains.
    All,
    /// Only some sectors of the record remain. Sector `n` remains if bit `n % 64` is set.
    Sectors(u64),
    /// The whole record remains, but one bit is flipped. The value selects the bit, modulo the
    /// record's length in bits.
    BitFlipped(u64),
}

/// The result of starting a member after a bit in a synced record was flipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BitFlipOutcome {
    /// The member detects the damage and refuses to start.
    Detected,
    /// The member starts with an incomplete log.
    Undetected,
}

/// Number of records at the end of the log that are encoded in the real file format, so that tests
/// can corrupt their bytes. A simulated crash interrupts the write of the last record.
const TAIL: usize = 3;

/// Durable data of one member. It survives a crash of the member.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    pub(super) raft_id: u64,
    is_founder: bool,
    records: Vec<LogRecord>,
    snapshot: Option<(SnapshotMetadata, Vec<SnapshotChunk>)>,
}

impl MemoryDisk {
    /// Creates an empty disk for the first member of a cluster.
    #[must_use]
    pub fn new_founder(raft_id: u64) -> Self {
        Self { raft_id, is_founder: true, records: Vec::new(), snapshot: None }
    }

    /// Creates an empty disk for a member that joins a cluster.
    #[must_use]
    pub fn new_joiner(raft_id: u64) -> Self {
        Self { is_founder: false, ..Self::new_founder(raft_id) }
    }

    /// Creates the disk of the only member of a cluster that is restored with this state.
    ///
    /// # Panics
    /// Never, because no other thread has the store.
    #[must_use]
    pub fn new_restored(raft_id: u64, state: State, term: u64) -> Self {
        let metadata = SnapshotMetadata { index: state.index(), term, ..new_cluster_base(raft_id) };
        let (store, _) = Store::with_newest_level(state.feature_level());
        store.install(state);
        let chunks = store.snapshot().collect::<Result<_, _>>().expect("no snapshot is installed meanwhile");
        Self { snapshot: Some((metadata, chunks)), ..Self::new_joiner(raft_id) }
    }

    /// Returns the number of stored records.
    #[must_use]
    pub fn records(&self) -> usize {
        self.records.len()
    }

    /// Returns the feature level of the snapshot, or the first level if there is no snapshot.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        let chunks = self.snapshot.iter().flat_map(|(_, chunks)| chunks);
        let level = chunks.filter_map(|chunk| chunk.cluster.as_ref()).map(|cluster| cluster.feature_level).next();
        level.map(FeatureLevel).unwrap_or_default()
    }

    /// Copies the log, flips a bit in a synced record of the copy, and reads the copy in the same
    /// way as a starting member. Returns `None` if the member still finds all records.
    #[must_use]
    pub fn start_after_bit_flip(&self, bit: u64) -> Option<BitFlipOutcome> {
        let last = &self.records[self.records.len().saturating_sub(TAIL)..];
        match read_after_bit_flip(last, bit) {
            Some(read) if read == last => None,
            Some(_) => Some(BitFlipOutcome::Undetected),
            None => (last.len() == TAIL).then_some(BitFlipOutcome::Detected),
        }
    }

    pub(super) fn save(&mut self, record: &LogRecord) {
        self.records.push(record.clone());
    }

    /// Stores the part of a record that remains after a crash.
    pub(super) fn tear(&mut self, record: &LogRecord, torn_write: TornWrite) {
        self.save(record);
        let tail = self.records.split_off(self.records.len().saturating_sub(TAIL));
        self.records.extend(read_after_crash(&tail, torn_write));
    }

    /// Stores a snapshot and removes the records that the snapshot replaces. The last record stays,
    /// because it contains this member's Raft term and vote.
    pub(super) fn keep(&mut self, metadata: SnapshotMetadata, chunks: Vec<SnapshotChunk>) {
        let covered = self.records.iter().take_while(|record| record.last_index() <= metadata.index).count();
        let last = self.records.last().map(|record| LogRecord { entries: Vec::new(), ..record.clone() });
        self.records.drain(..covered);
        self.records.extend(last.filter(|_| self.records.is_empty()));
        self.snapshot = Some((metadata, chunks));
    }

    pub(super) fn chunks(&self) -> Vec<SnapshotChunk> {
        self.snapshot.as_ref().map(|(_, chunks)| chunks.clone()).unwrap_or_default()
    }

    /// Reads the disk in the same way as a starting member. Returns the log, and the state from the
    /// snapshot.
    pub(super) fn recover(&self) -> (Log, Option<State>) {
        let nothing = || if self.is_founder { new_cluster_base(self.raft_id) } else { SnapshotMetadata::default() };
        let base = self.snapshot.as_ref().map_or_else(nothing, |(metadata, _)| metadata.clone());
        let state = self.snapshot.as_ref().map(|(metadata, chunks)| rebuild_state(chunks.clone(), metadata.index));
        let log = Log::recover(base, self.records.clone());
        (log.expect("the records are consecutive, because each was durable before the next"), state)
    }
}

pub(super) fn rebuild_state(chunks: Vec<SnapshotChunk>, index: u64) -> State {
    let mut rebuild = StateBuilder::default();
    for chunk in chunks {
        rebuild.add(chunk).expect("a member's own snapshot can be read");
    }
    rebuild.finish(index)
}
