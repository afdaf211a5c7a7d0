//! The Raft state machine. Its input is proposals, ticks and messages. Its output says what to
//! save, send and apply.
//!
//! For each [`MachineOutput`] that [`RaftMachine::next_output`] returns, the caller must do these
//! steps in this order:
//! 1. Send [`MachineOutput::messages`]. These messages come from a leader, which need not wait for
//!    its own disk.
//! 2. Make [`MachineOutput::install`] and then [`MachineOutput::record`] durable. If that fails,
//!    take the log with [`RaftMachine::into_log`] and build a new machine, as after a crash. The
//!    old machine may know entries that the disk does not have.
//! 3. Call [`RaftMachine::output_persisted`] and send the returned messages. These messages
//!    acknowledge the data that was just saved.
//! 4. Apply the committed entries, then call [`RaftMachine::mark_applied`].
//!
//! The raft crate chooses election timeouts at random. This module replaces them with timeouts that
//! are derived from a seed, so that the simulator can repeat a run. Nothing else in the state
//! machine is random.

mod loss;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::eraftpb::{ConfChange, ConfChangeType, Entry, HardState, Message, MessageType, SnapshotMetadata};
use raft::{Config, RawNode, Ready, SnapshotStatus, StateRole};
use skep_proto::model::Seed;

use super::log::Log;
use super::record::LogRecord;
use super::timing;
use crate::group::{MemberChange, MemberView};
pub(super) use loss::LogLoss;

/// Raft state machine of one member.
pub(super) struct RaftMachine {
    raw: RawNode<Log>,
    seed: Seed,
    /// Ticks since the start.
    ticks: u64,
    /// For each other member, the tick at which its last message arrived.
    last_heard: BTreeMap<u64, u64>,
    /// Value of the raft crate's election timer after the previous input. If the timer is now
    /// lower, the crate has reset it and has picked a new random timeout. This module then replaces
    /// the random timeout with one that is derived from the seed.
    last_elapsed: usize,
    /// Acknowledged entries that this member's disk has lost. This field stays set until the leader
    /// has sent these entries again.
    loss: Option<LogLoss>,
    /// A newly detected loss of log entries that [`RaftMachine::take_loss`] has not returned yet.
    unreported_loss: Option<LogLoss>,
}

/// The next work for the caller of the state machine: messages to send, and data to save.
#[derive(Debug)]
pub(super) struct MachineOutput {
    ready: Ready,
    committed: Vec<Entry>,
    /// Messages to send immediately.
    pub(super) messages: Vec<Message>,
    /// A snapshot from another member. The snapshot replaces the log and the state, and must be
    /// durable before `record`.
    pub(super) install: Option<SnapshotMetadata>,
    /// Record to make durable, if any.
    pub(super) record: Option<LogRecord>,
    /// Reads for which leadership is confirmed, as (read round, log index) pairs. A round's reads
    /// can be answered once its log index is applied.
    pub(super) reads: Vec<(u64, u64)>,
}

/// Further work for the caller, after it has made the data of a [`MachineOutput`] durable.
#[derive(Debug)]
pub(super) struct PersistedOutput {
    /// Messages to send.
    pub(super) messages: Vec<Message>,
    /// Entries to apply, in order.
    pub(super) committed: Vec<Entry>,
}

impl std::fmt::Debug for RaftMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftMachine").field("term", &self.term()).field("leads", &self.leads()).finish_non_exhaustive()
    }
}

impl RaftMachine {
    /// Creates the state machine with this log. The store already contains all entries up to the
    /// index `applied`.
    pub(super) fn new(
        config: &Config,
        log: Log,
        applied: u64,
        seed: Seed,
        logger: &slog::Logger,
    ) -> raft::Result<Self> {
        let config = Config { applied, ..config.clone() };
        let raw = RawNode::new(&config, log, logger)?;
        let mut machine = Self {
            raw,
            seed,
            ticks: 0,
            last_heard: BTreeMap::new(),
            last_elapsed: 0,
            loss: None,
            unreported_loss: None,
        };
        machine.draw_election_timeout();
        Ok(machine)
    }

    /// Returns whether this member is the only member of its group. Such a member needs no ticks.
    pub(super) fn is_alone(&self) -> bool {
        let raft = &self.raw.raft;
        raft.promotable() && raft.prs().iter().len() == 1
    }

    /// Starts an election.
    pub(super) fn campaign(&mut self) -> raft::Result<()> {
        self.raw.campaign()?;
        self.refresh_election_timeout();
        Ok(())
    }

    /// Advances the time by one tick.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.raw.tick();
        self.refresh_election_timeout();
    }

    /// Handles a message from another member. Drops a message that is addressed to another member,
    /// which is safe because Raft tolerates lost messages.
    pub(super) fn step(&mut self, message: Message) {
        // Ignore proposals that other members have forwarded. Only the member that received a
        // request can reply to its client, so that member must propose the change itself.
        if message.to != self.raw.raft.id || message.get_msg_type() == MessageType::MsgPropose {
            return;
        }
        self.last_heard.insert(message.from, self.ticks);
        if self.current_loss().is_some_and(|loss| !loss.accepts(&message)) {
            return;
        }
        self.handle_lost_entries(&message);
        let (message, answer) = self.detect_loss(message);
        // Ignore the error. `step` can fail here only for a response from a former member.
        drop(self.raw.step(message));
        self.raw.raft.msgs.extend(answer.filter(|answer| Some(answer.to) == self.leader()));
        self.refresh_election_timeout();
    }

    /// Handles a broken connection to a member. If that member is the leader, this member stops
    /// waiting for the election timeout, so it can vote for a new leader at once. This is safe even
    /// if the leader is still alive, because the other members then refuse to vote.
    pub(super) fn peer_disconnected(&mut self, id: u64) {
        self.last_heard.remove(&id);
        let raft = &mut self.raw.raft;
        if raft.leader_id == id && raft.state == StateRole::Follower {
            raft.election_elapsed = raft.election_elapsed.max(raft.election_timeout());
            self.last_elapsed = raft.election_elapsed;
        }
    }

    /// Reports that a member is unreachable.
    pub(super) fn peer_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Reports whether a snapshot reached a member.
    pub(super) fn snapshot_sent(&mut self, id: u64, arrived: bool) {
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(id, status);
    }

    /// Appends an entry to the log and returns the entry's index and term. Returns `None` if this
    /// member is not the leader or is transferring leadership.
    pub(super) fn propose(&mut self, data: Vec<u8>) -> Option<(u64, u64)> {
        if !self.leads() {
            return None;
        }
        self.raw.propose(Vec::new(), data).ok()?;
        Some((self.raw.raft.raft_log.last_index(), self.term()))
    }

    /// Appends a membership change to the log and returns the entry's index and term. Returns
    /// `None` if this member is not the leader, or if an earlier change is not applied yet.
    pub(super) fn propose_change(&mut self, change: MemberChange) -> Option<(u64, u64)> {
        if !self.leads() || self.raw.raft.has_pending_conf() {
            return None;
        }
        self.raw.propose_conf_change(Vec::new(), conf_change(change)).ok()?;
        Some((self.raw.raft.raft_log.last_index(), self.term()))
    }

    /// Applies a committed membership change. Returns `false` if the change is invalid. The result
    /// is the same on every member.
    pub(super) fn apply_change(&mut self, change: &ConfChange) -> bool {
        let Ok(members) = self.raw.apply_conf_change(change) else { return false };
        let has_vote = members.voters.contains(&self.raw.raft.id);
        self.raw.mut_store().set_members(members);
        if self.leads() && !has_vote {
            self.step_down();
        }
        self.refresh_election_timeout();
        true
    }

    /// Steps down as leader after this member was removed from the group. This is needed because a
    /// removed member can win an election before it learns of its removal. The raft crate would
    /// then keep it as leader, but refuse all proposals.
    fn step_down(&mut self) {
        if let Some(to) = self.successor() {
            self.transfer(to);
        }
        self.raw.raft.become_follower(self.term(), raft::INVALID_ID);
    }

    /// Asks the other members to confirm that this member is still the leader. `number` identifies
    /// this request, and appears in [`MachineOutput::reads`] after the confirmation.
    pub(super) fn request_read(&mut self, number: u64) {
        self.raw.read_index(number.to_be_bytes().to_vec());
    }

    /// Transfers leadership to another member. The raft crate sends all missing entries to that
    /// member, and then tells the member to start an election. The crate gives up after one
    /// election timeout.
    pub(super) fn transfer(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    /// Returns whether this member was elected in the current term.
    pub(super) fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns the Raft id of the leader, or `None` if this member knows no leader.
    pub(super) fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != raft::INVALID_ID)
    }

    /// Returns the current term.
    pub(super) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the index of the last entry that is known to be committed.
    pub(super) fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns all members, ordered by id. Only the leader knows the progress and the reachability
    /// of the members.
    pub(super) fn members(&self) -> Vec<MemberView> {
        let raft = &self.raw.raft;
        let voters = raft.prs().conf().voters();
        let view = |id: u64, matched: u64| MemberView {
            id,
            is_voter: voters.contains(id),
            matched,
            is_reachable: id == raft.id || self.is_reachable(id),
            newest_level: None,
        };
        let mut members: Vec<MemberView> =
            raft.prs().iter().map(|(&id, progress)| view(id, progress.matched)).collect();
        members.sort_unstable_by_key(|member| member.id);
        members
    }

    fn is_reachable(&self, id: u64) -> bool {
        let bound = u64::try_from(self.raw.raft.election_timeout()).unwrap_or(u64::MAX);
        self.last_heard.get(&id).is_some_and(|at| self.ticks - at <= bound)
    }

    /// Returns the best candidate for the next leader. Among the other voters that have answered
    /// recently, this is the one with the most complete log.
    pub(super) fn successor(&self) -> Option<u64> {
        let members = self.members().into_iter().filter(|member| member.is_voter && member.is_reachable);
        let others = members.filter(|member| member.id != self.raw.raft.id);
        others.max_by_key(|member| (member.matched, Reverse(member.id))).map(|member| member.id)
    }

    /// Returns the durable log.
    pub(super) fn log(&self) -> &Log {
        self.raw.store()
    }

    /// Returns the durable log, so that the caller can compact it after a snapshot.
    pub(super) fn log_mut(&mut self) -> &mut Log {
        self.raw.mut_store()
    }

    /// Returns the durable log, so that the caller can create a new state machine with it.
    pub(super) fn into_log(mut self) -> Log {
        std::mem::take(self.raw.mut_store())
    }

    /// Returns the next work for the caller, or `None` if there is none.
    pub(super) fn next_output(&mut self) -> Option<MachineOutput> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        let (messages, committed, entries) =
            (ready.take_messages(), ready.take_committed_entries(), ready.take_entries());
        let messages = self.filter_allowed(messages);
        let install = Some(ready.snapshot().get_metadata().clone()).filter(|metadata| metadata.index != 0);
        let hard_state = ready.hs().cloned().unwrap_or_else(|| self.raw.store().hard_state().clone());
        // No sync is needed if only the commit index has changed. The new commit index is saved
        // with the next record. If a crash loses it, the next leader determines it again.
        let record = ready.must_sync().then_some(LogRecord { hard_state, entries });
        let confirmed = ready.take_read_states().into_iter();
        let reads = confirmed.filter_map(|read| Some((read_number(&read.request_ctx)?, read.index))).collect();
        Some(MachineOutput { ready, committed, messages, install, record, reads })
    }

    /// Tells the state machine that the snapshot and the record of this output are durable. Returns
    /// the next messages to send and the entries to apply.
    pub(super) fn output_persisted(&mut self, mut output: MachineOutput) -> PersistedOutput {
        let log = self.raw.mut_store();
        if let Some(metadata) = output.install.take() {
            log.reset_to(metadata);
        }
        if let Some(record) = output.record.take() {
            log.set_hard_state(record.hard_state);
            assert!(log.append(record.entries), "the raft crate appends to the log that it has read");
        } else if let Some(hard_state) = output.ready.hs() {
            log.set_hard_state(hard_state.clone());
        }
        let mut messages = output.ready.take_persisted_messages();
        let mut rest = self.raw.advance_append(output.ready);
        if let Some(commit) = rest.commit_index() {
            let log = self.raw.mut_store();
            log.set_hard_state(HardState { commit, ..log.hard_state().clone() });
        }
        messages.extend(rest.take_messages());
        output.committed.extend(rest.take_committed_entries());
        PersistedOutput { messages: self.filter_allowed(messages), committed: output.committed }
    }

    /// Reports that all committed entries of the last output were applied.
    pub(super) fn mark_applied(&mut self) {
        self.raw.advance_apply();
        self.refresh_election_timeout();
    }

    fn refresh_election_timeout(&mut self) {
        let elapsed = self.raw.raft.election_elapsed;
        if elapsed < self.last_elapsed || elapsed == 0 {
            self.draw_election_timeout();
        }
        self.last_elapsed = elapsed;
    }

    fn draw_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let before = raft.prs().conf().voters().ids().iter().filter(|&id| id < raft.id).count();
        let timeout = timing::election_timeout(raft.election_timeout(), before, self.seed.draw());
        raft.set_randomized_election_timeout(timeout);
    }
}

fn conf_change(change: MemberChange) -> ConfChange {
    let (change_type, node_id) = match change {
        MemberChange::AddLearner(id) => (ConfChangeType::AddLearnerNode, id),
        MemberChange::Promote(id) => (ConfChangeType::AddNode, id),
        MemberChange::Remove(id) => (ConfChangeType::RemoveNode, id),
    };
    ConfChange { change_type, node_id, ..ConfChange::default() }
}

fn read_number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().map(u64::from_be_bytes).ok()
}
