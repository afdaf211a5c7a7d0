//! Disk and network I/O of the running member.

use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{Message, SnapshotMetadata};
use tokio::time::Instant;

use super::super::disk::{RaftDir, snapshot, wal};
use super::super::error::RaftError;
use super::super::member::MemberIo;
use super::super::net::PeerStreams;
use super::super::record::LogRecord;
use crate::raft::command::ReceivedSnapshot;
use crate::store::State;

/// Log files, snapshots and streams to other members.
#[derive(Debug)]
pub(super) struct DriverIo {
    pub(super) dir: Arc<RaftDir>,
    pub(super) wal: wal::Wal,
    peers: Option<PeerStreams>,
    /// A received snapshot, held here until the member handles the Raft message that announces it.
    received: Option<Box<ReceivedSnapshot>>,
    /// Index and size of a newly installed snapshot. The Raft thread takes this value after the
    /// round.
    pub(super) installed: Option<(u64, u64)>,
    /// Duration of the slowest write in this round.
    pub(super) slowest: Duration,
}

impl DriverIo {
    pub(super) fn new(dir: Arc<RaftDir>, wal: wal::Wal, peers: Option<PeerStreams>) -> Self {
        Self { dir, wal, peers, received: None, installed: None, slowest: Duration::ZERO }
    }

    /// Continues the log in a new file.
    pub(super) fn start_new_log_file(&mut self) -> Result<(), RaftError> {
        self.wal.start_new_file(&self.dir)
    }

    /// Stores a received snapshot. Call this just before the member handles the snapshot's message.
    pub(super) fn set_received(&mut self, received: Box<ReceivedSnapshot>) {
        self.received = Some(received);
    }

    /// Deletes the file of the received snapshot if the member has not installed it.
    pub(super) fn discard_received(&mut self) {
        if let Some(received) = self.received.take() {
            snapshot::discard(&received.path);
        }
    }
}

impl MemberIo for DriverIo {
    fn send(&mut self, messages: Vec<Message>) {
        if let Some(peers) = &mut self.peers {
            peers.send(messages, &self.dir);
        }
    }

    fn save(&mut self, record: &LogRecord) -> Result<(), RaftError> {
        let started = Instant::now();
        let result = self.wal.append(&self.dir, record);
        self.slowest = self.slowest.max(started.elapsed());
        result
    }

    fn install(&mut self, metadata: &SnapshotMetadata) -> Result<State, RaftError> {
        let received = self.received.take();
        let received = received.expect("a member installs a snapshot only together with its message");
        snapshot::adopt(&self.dir, &received.path, metadata.index)?;
        self.installed = Some((metadata.index, received.bytes));
        Ok(*received.state)
    }
}
