//! Builds the state machine when the manager starts. The Raft log, the heartbeat interval and the
//! election timeout are read from the files on disk. This module also forwards the raft crate's log
//! messages to `tracing`.

use raft::eraftpb::SnapshotMetadata;
use raft::storage::{GetEntriesContext, Storage};
use skep_proto::model::Seed;
use slog::{Drain, Level, Never, OwnedKVList, Record};

use super::super::disk::snapshot::LoadedSnapshot;
use super::super::disk::{RaftDir, wal};
use super::super::error::RaftError;
use super::super::log::{Log, new_cluster_base};
use super::super::machine::RaftMachine;
use super::super::timing::config;
use super::RaftOptions;
use crate::store::{Change, Store, codec};
use crate::sys;

/// Number of ticks between two heartbeats. Election timeouts are counted in ticks. Short ticks make
/// it unlikely that two members start an election in the same tick.
pub(super) const TICKS_PER_HEARTBEAT: u32 = 5;

pub(super) fn install(store: &Store, loaded: LoadedSnapshot) -> u64 {
    store.install(loaded.state);
    loaded.bytes
}

/// Builds the log from the recovered files.
pub(super) fn recovered_log(
    dir: &RaftDir,
    loaded: Option<&LoadedSnapshot>,
    recovered: &mut wal::RecoveredLog,
) -> Result<Log, RaftError> {
    let base = match loaded {
        Some(loaded) => loaded.metadata.clone(),
        None if dir.member.is_founder => new_cluster_base(dir.member.raft_id),
        None => SnapshotMetadata::default(),
    };
    let log = Log::recover(base, std::mem::take(&mut recovered.records));
    let log = log.map_err(|index| RaftError::Gap { dir: dir.path().to_owned(), index })?;
    // An empty log means that an earlier join was interrupted before this member received any
    // state. The member cannot know whether the group accepted that join, so it must join again.
    if dir.is_resumed && log.last() == 0 {
        return Err(RaftError::Empty { path: dir.path().to_owned() });
    }
    Ok(log)
}

/// Number of initial log entries that [`cluster_options`] searches for the cluster settings. If
/// there is no snapshot yet, the settings are always among these entries.
const BOOTSTRAP_ENTRIES_MAX: u64 = 16;

/// Returns the Raft timing from the cluster's settings, if this member knows them.
pub(super) fn cluster_options(loaded: Option<&LoadedSnapshot>, log: &Log) -> Option<RaftOptions> {
    if let Some(cluster) = loaded.and_then(|loaded| loaded.state.cluster()) {
        return Some(cluster.spec.raft.into());
    }
    let first = log.last_snapshot().index + 1;
    let end = (log.last() + 1).min(first + BOOTSTRAP_ENTRIES_MAX);
    let entries = log.entries(first, end, None, GetEntriesContext::empty(false)).unwrap_or_default();
    let changes = entries.iter().flat_map(|entry| codec::decode(&entry.data).unwrap_or_default()).flatten();
    changes.flat_map(|transaction| transaction.changes).find_map(|change| match change {
        Change::PutCluster(cluster) => Some(cluster.spec.raft.into()),
        _ => None,
    })
}

pub(super) fn machine(
    raft_id: u64,
    options: RaftOptions,
    log: Log,
    applied: u64,
    logger: &slog::Logger,
) -> Result<RaftMachine, RaftError> {
    let seed = Seed::new(sys::random_bits());
    let heartbeats = options.election.as_millis() / options.heartbeat.as_millis().max(1);
    let heartbeats = usize::try_from(heartbeats).unwrap_or(1 << 20).max(2);
    let config = config(raft_id, TICKS_PER_HEARTBEAT as usize, heartbeats);
    let machine = RaftMachine::new(&config, log, applied, seed, logger);
    machine.map_err(|source| RaftError::Machine { action: "start", source })
}

/// Passes the log lines of the raft crate to `tracing`. Lines at the level `info` are lowered to
/// `debug`, because operators do not need them.
#[derive(Debug)]
pub(super) struct TracingDrain;

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), Never> {
        let line = record.msg();
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "skep::raft", "{line}"),
            Level::Warning => tracing::warn!(target: "skep::raft", "{line}"),
            Level::Info => tracing::debug!(target: "skep::raft", "{line}"),
            Level::Debug | Level::Trace => tracing::trace!(target: "skep::raft", "{line}"),
        }
        Ok(())
    }
}

/// Returns the logger for the raft crate.
pub(super) fn logger() -> slog::Logger {
    slog::Logger::root(TracingDrain, slog::o!())
}
