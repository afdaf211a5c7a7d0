//! A Raft member whose disk is simulated in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType, SnapshotMetadata};
use skep_proto::model::{FeatureLevel, Seed};
use skep_proto::pb::SnapshotChunk;
use tokio::sync::oneshot;

use super::disk::{CrashPoint, MemoryDisk, rebuild_state};
use crate::feature::ManagerLevels;
use crate::group::{ChangeError, Group, Leadership, MemberChange};
use crate::raft::error::RaftError;
use crate::raft::log::Log;
use crate::raft::machine::RaftMachine;
use crate::raft::member::{LocalMember, MemberIo};
use crate::raft::record::LogRecord;
use crate::raft::timing::SlowWriteCounter;
use crate::raft::timing::config;
use crate::store::{Proposal, ProposeError, State, Store};

/// Ticks per heartbeat, as on a real member.
const HEARTBEAT_TICKS: usize = 5;
/// Heartbeats per election timeout.
const ELECTION_HEARTBEATS: usize = 10;

/// A message between two members. If the message announces a snapshot, the packet also carries the
/// snapshot's data.
#[derive(Clone, Debug)]
pub struct RaftPacket {
    /// Raft id of the sender.
    pub from: u64,
    /// Raft id of the receiver.
    pub to: u64,
    /// Feature levels of the sender. The receiver checks them at the beginning of each stream and
    /// each snapshot.
    pub levels: ManagerLevels,
    message: Vec<u8>,
    snapshot: Option<Vec<SnapshotChunk>>,
}

impl RaftPacket {
    /// Returns whether the message includes a snapshot. If so, the caller must call
    /// [`MemoryMember::snapshot_sent`] to tell the sender whether the snapshot arrived.
    #[must_use]
    pub fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Returns whether the message contains entries.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        Message::parse_from_bytes(&self.message).is_ok_and(|message| !message.entries.is_empty())
    }

    /// Returns whether the message is a vote for its receiver.
    #[must_use]
    pub fn is_vote(&self) -> bool {
        self.ballot().is_some_and(|(_, candidate)| candidate == self.to)
    }

    /// Returns the sender's vote as (term, candidate), or `None` if the message contains no vote. A
    /// vote request counts as a vote for the sender itself.
    #[must_use]
    pub fn ballot(&self) -> Option<(u64, u64)> {
        let message = Message::parse_from_bytes(&self.message).ok()?;
        match message.get_msg_type() {
            MessageType::MsgRequestVoteResponse if !message.reject => Some((message.term, self.to)),
            MessageType::MsgRequestVote => Some((message.term, self.from)),
            _ => None,
        }
    }

    /// Returns the encoded message, for logs and hashes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.message
    }
}

/// The reason why a member has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// A write has failed.
    WriteFailed,
    /// This version of skep is too old for a log entry or a snapshot. The member has applied all
    /// earlier entries.
    TooOld,
}

/// A Raft member for tests. Call [`MemoryMember::drive`] after each input.
#[derive(Debug)]
pub struct MemoryMember {
    member: LocalMember,
    store: Store,
    disk: MemoryDisk,
    /// The newest feature level that this member supports.
    newest_level: FeatureLevel,
    /// The newest feature level that each connected member has reported.
    peer_levels: BTreeMap<u64, FeatureLevel>,
    slow_writes: SlowWriteCounter,
    stopped: Option<StopReason>,
}

struct MemoryIo<'a> {
    disk: &'a mut MemoryDisk,
    levels: ManagerLevels,
    out: Vec<RaftPacket>,
    received_snapshot: Option<Vec<SnapshotChunk>>,
    crash: Option<CrashPoint>,
    saves: usize,
}

impl MemoryMember {
    /// Starts a member from its disk, and loads the state into the store.
    ///
    /// # Panics
    /// If the disk contains no valid log.
    #[must_use]
    pub fn start(disk: MemoryDisk, store: Store, seed: Seed) -> Self {
        let (log, state) = disk.recover();
        let base = (log.last_snapshot().index, log.last_snapshot().term);
        if let Some(state) = state {
            store.install(state);
        }
        let machine = machine(disk.raft_id, log, base.0, seed);
        let member = LocalMember::new(disk.raft_id, machine, store.clone(), base);
        let (newest_level, peer_levels) = (store.levels().newest, BTreeMap::new());
        Self { member, store, disk, newest_level, peer_levels, slow_writes: SlowWriteCounter::default(), stopped: None }
    }

    /// Restarts the member from its durable log after a failed write, in the same way as the Raft
    /// thread. The state in the store stays unchanged. All waiting proposers get an error.
    ///
    /// # Panics
    /// If the log is invalid.
    pub fn restart_from_log(&mut self, seed: Seed) {
        let (applied, log) = (self.member.applied(), self.member.machine().log().clone());
        let machine = machine(self.disk.raft_id, log, applied.0, seed);
        let new = LocalMember::new(self.disk.raft_id, machine, self.store.clone(), applied);
        self.stopped = None;
        let before = std::mem::replace(&mut self.member, new);
        drop(before.into_log(&ProposeError::ReadOnly("the disk is full".to_owned())));
    }

    /// Stops the member as in a crash, and returns its disk.
    #[must_use]
    pub fn into_disk(self) -> MemoryDisk {
        self.disk
    }

    /// Returns the Raft id of this member.
    #[must_use]
    pub fn raft_id(&self) -> u64 {
        self.disk.raft_id
    }

    /// Advances the time by one tick, which is a fifth of the heartbeat interval.
    pub fn tick(&mut self) {
        self.member.machine_mut().tick();
    }

    /// Stores the newest feature level that another member supports. `None` means that the
    /// connection to that member is broken.
    pub fn set_newest_level(&mut self, id: u64, level: Option<FeatureLevel>) {
        match level {
            Some(level) => self.peer_levels.insert(id, level),
            None => self.peer_levels.remove(&id),
        };
    }

    /// Handles a message from another member. Returns the messages to send.
    ///
    /// # Panics
    /// If the message cannot be decoded.
    pub fn step(&mut self, packet: RaftPacket) -> Vec<RaftPacket> {
        if self.stopped.is_some() {
            return Vec::new();
        }
        let message = Message::parse_from_bytes(&packet.message).expect("a member wrote it");
        self.member.machine_mut().step(message);
        // Process a snapshot immediately, because its data is available only together with this
        // packet.
        let driven = packet.snapshot.map(|chunks| self.drive_with(Some(chunks), None));
        driven.map(|(out, _)| out).unwrap_or_default()
    }

    /// Handles a broken connection to a member.
    pub fn peer_disconnected(&mut self, id: u64) {
        self.member.machine_mut().peer_disconnected(id);
    }

    /// Reports that messages to a member were dropped.
    pub fn peer_unreachable(&mut self, id: u64) {
        self.member.machine_mut().peer_unreachable(id);
    }

    /// Reports whether a snapshot reached a member.
    pub fn snapshot_sent(&mut self, id: u64, arrived: bool) {
        self.member.machine_mut().snapshot_sent(id, arrived);
    }

    /// Accepts a proposal from the store's queue.
    pub fn propose(&mut self, proposal: Proposal) {
        self.member.propose(proposal);
    }

    /// Starts a membership change.
    pub fn change(&mut self, change: MemberChange) -> oneshot::Receiver<Result<(), ChangeError>> {
        let (reply, answer) = oneshot::channel();
        self.member.change_group(change, reply);
        answer
    }

    /// Transfers leadership to the member with this Raft id. `None` means the most up-to-date
    /// member.
    pub fn transfer(&mut self, to: Option<u64>) {
        let machine = self.member.machine_mut();
        if let Some(to) = to.or_else(|| machine.successor()).filter(|_| machine.leads()) {
            machine.transfer(to);
        }
    }

    /// Records the duration of a write (`took`), so that a leader with a slow disk can transfer
    /// leadership. `tick` is the duration of one tick.
    pub fn record_write_time(&mut self, took: Duration, tick: Duration, now: Duration) {
        let election = tick * u32::try_from(HEARTBEAT_TICKS * ELECTION_HEARTBEATS).unwrap_or(u32::MAX);
        if self.member.machine().leads() && self.slow_writes.must_hand_over(took, election, now) {
            self.transfer(None);
        }
    }

    /// Starts an election, as after an election timeout. Does nothing if this member is not a voter
    /// or is already the leader.
    pub fn campaign(&mut self) {
        let has_vote = self.member.group().voters().any(|voter| voter.id == self.disk.raft_id);
        if has_vote && !self.member.machine().leads() {
            drop(self.member.machine_mut().campaign());
        }
    }

    /// Returns the term of the entry at this index, or `None` if the entry is no longer in the log.
    #[must_use]
    pub fn term_of(&self, index: u64) -> Option<u64> {
        raft::storage::Storage::term(self.member.machine().log(), index).ok()
    }

    /// Processes all pending Raft work. Returns the messages to send, and the reason if the member
    /// has stopped. To restart a stopped member, use [`MemoryMember::into_disk`] or
    /// [`MemoryMember::restart_from_log`].
    pub fn drive(&mut self, crash: Option<CrashPoint>) -> (Vec<RaftPacket>, Option<StopReason>) {
        if self.stopped.is_some() { (Vec::new(), self.stopped) } else { self.drive_with(None, crash) }
    }

    fn drive_with(
        &mut self,
        received_snapshot: Option<Vec<SnapshotChunk>>,
        crash: Option<CrashPoint>,
    ) -> (Vec<RaftPacket>, Option<StopReason>) {
        let levels = self.store.levels();
        let mut io = MemoryIo { disk: &mut self.disk, levels, out: Vec::new(), received_snapshot, crash, saves: 0 };
        let driven = self.member.drive(&mut io);
        let out = io.out;
        let reason = |error: RaftError| if error.is_too_old() { StopReason::TooOld } else { StopReason::WriteFailed };
        self.stopped = driven.err().map(reason);
        if self.stopped.is_none() && self.member.machine().log().wants_snapshot() {
            self.snapshot();
        }
        (out, self.stopped)
    }

    /// Writes a snapshot and compacts the log.
    ///
    /// # Panics
    /// If a snapshot from another member replaces the state during the write.
    pub fn snapshot(&mut self) {
        let (applied, log) = (self.member.applied(), self.member.machine().log());
        if applied.0 > log.last_snapshot().index {
            let metadata = log.snapshot_at(applied);
            self.disk.keep(
                metadata.clone(),
                self.store.snapshot().collect::<Result<_, _>>().expect("no snapshot is installed meanwhile"),
            );
            self.member
                .machine_mut()
                .log_mut()
                .compact(metadata, skep_proto::model::SnapshotSettings::default().kept_entries);
        }
    }

    /// Returns this member's view of the leadership.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        self.member.leadership()
    }

    /// Returns whether this member is the only member of its group. Such a member needs no ticks.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.member.machine().is_alone()
    }

    /// Returns this member's view of the group, with the feature levels of all connected members.
    #[must_use]
    pub fn group(&self) -> Group {
        let mut group = self.member.group();
        for member in &mut group.members {
            let own = (member.id == self.disk.raft_id).then_some(self.newest_level);
            member.newest_level = own.or_else(|| self.peer_levels.get(&member.id).copied());
        }
        group
    }

    /// Returns whether this member has detected a loss of acknowledged entries since the last call.
    pub fn take_log_loss(&mut self) -> bool {
        self.member.machine_mut().take_loss().is_some()
    }

    /// Returns the term in which this member is the leader, or `None` if it is not the leader. A
    /// newly elected leader may not have applied all earlier entries yet.
    #[must_use]
    pub fn elected_term(&self) -> Option<u64> {
        let machine = self.member.machine();
        machine.leads().then(|| machine.term())
    }

    /// Returns the index of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.member.applied().0
    }
}

fn machine(raft_id: u64, log: Log, applied: u64, seed: Seed) -> RaftMachine {
    let config = config(raft_id, HEARTBEAT_TICKS, ELECTION_HEARTBEATS);
    let silent = slog::Logger::root(slog::Discard, slog::o!());
    RaftMachine::new(&config, log, applied, seed, &silent).expect("a recovered log is valid")
}

impl MemberIo for MemoryIo<'_> {
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
            let snapshot = snapshot.then(|| self.disk.chunks());
            let bytes = message.write_to_bytes().expect("every field is set");
            let (from, to, levels) = (message.from, message.to, self.levels);
            self.out.push(RaftPacket { from, to, levels, message: bytes, snapshot });
        }
    }

    fn save(&mut self, record: &LogRecord) -> Result<(), RaftError> {
        let crash = self.crash.filter(|crash| crash.at_save == self.saves);
        self.saves += 1;
        match crash {
            Some(crash) => {
                self.disk.tear(record, crash.torn_write);
                Err(RaftError::Thread(std::io::ErrorKind::Interrupted.into()))
            }
            None => {
                self.disk.save(record);
                Ok(())
            }
        }
    }

    fn install(&mut self, metadata: &SnapshotMetadata) -> Result<State, RaftError> {
        let chunks = self.received_snapshot.take().expect("a snapshot arrives together with its message");
        let state = rebuild_state(chunks.clone(), metadata.index);
        self.disk.keep(metadata.clone(), chunks);
        Ok(state)
    }
}
