//! The simulated Raft thread of a manager. It runs the real Raft member, but messages and disk
//! exist only in memory. In each round, the thread passes all waiting inputs to the member, and
//! returns the messages and results.
//!
//! The disk latency is simulated as a delay before the round. So inputs that arrive during this
//! delay join the same round. A crash can interrupt any write of a round.

use skep_manager::group::{ChangeError, Group, Leadership, MemberChange};
use skep_manager::raft::testing::{CrashPoint, MemoryDisk, MemoryMember, RaftPacket, StopReason};
use skep_manager::store::{Proposal, ProposeError, Store, Transaction};
use skep_proto::model::{FeatureLevel, Seed};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::manager::TermId;
use super::queue::{ProposalOwner, ProposalResult};
use super::time::{Micros, TICK, monotonic};

/// An input for the next round.
#[derive(Debug)]
pub(crate) enum RaftInput {
    Tick,
    RaftPacket(Box<RaftPacket>),
    /// The connection to the member with this Raft id is broken.
    Disconnected(u64),
    /// A snapshot was sent to the member with this Raft id. The flag says whether it arrived.
    SnapshotSent(u64, bool),
    Propose(Box<Proposal>),
    /// Hand over leadership.
    Transfer,
    /// Start an election, as after an election timeout.
    Campaign,
    /// Messages to the member with this Raft id were dropped.
    Unreachable(u64),
    /// Change the members of the group. Contains the term in which the membership loop requested
    /// the change.
    Change(MemberChange, TermId),
}

/// A proposal that still waits for its result.
#[derive(Debug)]
struct PendingProposal {
    owner: ProposalOwner,
    term_id: TermId,
    answer: oneshot::Receiver<ProposalResult>,
}

/// The result of a round.
#[derive(Debug, Default)]
pub(crate) struct RaftRound {
    /// Messages to send.
    pub(crate) packets: Vec<RaftPacket>,
    /// Finished proposals with their owner and term.
    pub(crate) results: Vec<(ProposalOwner, TermId, ProposalResult)>,
    /// The reason why the member has stopped, if it has. After a failed write, its manager must
    /// crash or become read-only.
    pub(crate) stopped: Option<StopReason>,
}

/// A running Raft member and its waiting inputs.
#[derive(Debug)]
pub(crate) struct SimRaftThread {
    member: MemoryMember,
    inputs: Vec<RaftInput>,
    /// The leadership that the member reports while its disk is read-only. `None` if the disk is
    /// writable.
    read_only: Option<Leadership>,
    pending: Vec<PendingProposal>,
    /// An unfinished change of the Raft members, with the term in which the change was requested.
    open_change: Option<(TermId, oneshot::Receiver<Result<(), ChangeError>>)>,
}

impl SimRaftThread {
    /// Starts the member from its disk and loads the state into the store.
    pub(crate) fn start(disk: MemoryDisk, store: &Store, seed: Seed) -> Self {
        let member = MemoryMember::start(disk, store.clone(), seed);
        let read_only = None;
        Self { member, read_only, inputs: Vec::new(), pending: Vec::new(), open_change: None }
    }

    /// Returns the data that remains after a crash.
    pub(crate) fn into_disk(self) -> MemoryDisk {
        self.member.into_disk()
    }

    /// Queues an input for the next round. Queued ticks are merged into one, because a real thread
    /// also misses ticks when it is slow.
    pub(crate) fn add_input(&mut self, input: RaftInput) {
        let is_tick = matches!(input, RaftInput::Tick);
        if !is_tick || !self.inputs.iter().any(|input| matches!(input, RaftInput::Tick)) {
            self.inputs.push(input);
        }
    }

    /// Adds a proposal. If `this_term_only` is set, the proposal is valid only in the term
    /// `term_id`.
    pub(crate) fn propose(
        &mut self,
        owner: ProposalOwner,
        term_id: TermId,
        this_term_only: bool,
        transactions: Vec<Transaction>,
    ) {
        let (reply, answer) = oneshot::channel();
        let proposal =
            Proposal { transactions, awaits_writes: false, term: this_term_only.then_some(term_id.term), reply };
        self.pending.push(PendingProposal { owner, term_id, answer });
        self.add_input(RaftInput::Propose(Box::new(proposal)));
    }

    /// Makes the member read-only after a failed write. If the group has no other member, this
    /// member stays the leader, so that it can still answer reads.
    pub(crate) fn enter_read_only(&mut self, seed: Seed, before: Leadership) {
        let alone = self.member.group().members.len() < 2;
        self.read_only = Some(if alone { before } else { Leadership { is_leader: false, leader: None, ..before } });
        self.member.restart_from_log(seed);
    }

    /// Lets the member write again.
    pub(crate) fn recover(&mut self) {
        self.read_only = None;
    }

    /// Drops the inputs of a read-only member, and refuses its proposals. If the member is the
    /// leader, read barriers still succeed.
    fn reject_inputs(&mut self, inputs: Vec<RaftInput>, leads: bool) -> RaftRound {
        for input in inputs {
            if let RaftInput::Propose(proposal) = input {
                let read = proposal.transactions.is_empty() && leads;
                let refused = Err(ProposeError::ReadOnly("the disk is full".to_owned()));
                drop(proposal.reply.send(if read { Ok(Vec::new()) } else { refused }));
            }
        }
        RaftRound { results: self.take_results(), ..RaftRound::default() }
    }

    /// Runs a round of the Raft thread. `write_time` is the disk latency of this round.
    pub(crate) fn run_round(&mut self, now: Micros, write_time: Micros, crash: Option<CrashPoint>) -> RaftRound {
        let mut packets = Vec::new();
        let inputs = std::mem::take(&mut self.inputs);
        if let Some(Leadership { is_leader, .. }) = self.read_only {
            return self.reject_inputs(inputs, is_leader);
        }
        for input in inputs {
            match input {
                RaftInput::Tick => self.member.tick(),
                RaftInput::RaftPacket(packet) => packets.extend(self.member.step(*packet)),
                RaftInput::Disconnected(id) => self.member.peer_disconnected(id),
                RaftInput::SnapshotSent(id, arrived) => self.member.snapshot_sent(id, arrived),
                RaftInput::Propose(proposal) => self.member.propose(*proposal),
                RaftInput::Transfer => self.member.transfer(None),
                RaftInput::Campaign => self.member.campaign(),
                RaftInput::Unreachable(id) => self.member.peer_unreachable(id),
                RaftInput::Change(change, term_id) => self.open_change = Some((term_id, self.member.change(change))),
            }
        }
        self.member.record_write_time(monotonic(write_time), monotonic(TICK), monotonic(now));
        let (out, stopped) = self.member.drive(crash);
        packets.extend(out);
        let results = if stopped.is_some() { Vec::new() } else { self.take_results() };
        RaftRound { packets, results, stopped }
    }

    pub(crate) fn take_results(&mut self) -> Vec<(ProposalOwner, TermId, ProposalResult)> {
        let mut results = Vec::new();
        self.pending.retain_mut(|proposal| {
            let answer = match proposal.answer.try_recv() {
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Closed) => Err(ProposeError::NotLeader),
                Ok(answer) => answer,
            };
            results.push((proposal.owner, proposal.term_id, answer));
            false
        });
        if let Some((term_id, answer)) = &mut self.open_change {
            let answer = match answer.try_recv() {
                Err(TryRecvError::Empty) => return results,
                Ok(Ok(())) => Ok(Vec::new()),
                Ok(Err(_)) | Err(TryRecvError::Closed) => Err(ProposeError::NotLeader),
            };
            results.push((ProposalOwner::Membership, *term_id, answer));
            self.open_change = None;
        }
        results
    }

    /// Requests a change of the group's members before the simulation starts. [`Self::group`] shows
    /// the result.
    pub(crate) fn change_group(&mut self, change: MemberChange) {
        drop(self.member.change(change));
    }

    /// Stores the newest feature level that another member supports. A level of `None` means that
    /// the connection to that member is broken.
    pub(crate) fn set_newest_level(&mut self, id: u64, level: Option<FeatureLevel>) {
        self.member.set_newest_level(id, level);
    }

    /// Writes a snapshot and compacts the log.
    pub(crate) fn snapshot(&mut self) {
        self.member.snapshot();
    }

    /// Returns the group as this member knows it.
    pub(crate) fn group(&self) -> Group {
        self.member.group()
    }

    /// Returns whether this member is the only one of its group.
    pub(crate) fn is_alone(&self) -> bool {
        self.member.is_alone()
    }

    /// Returns the current leader, as far as this member knows.
    pub(crate) fn leadership(&self) -> Leadership {
        self.read_only.unwrap_or_else(|| self.member.leadership())
    }

    /// Returns the term in which this member is the leader. Its leader loops may not have started
    /// yet.
    pub(crate) fn elected_term(&self) -> Option<u64> {
        self.member.elected_term()
    }

    /// Returns the term of the log entry at this index.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        self.member.term_of(index)
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        self.member.applied()
    }
}
