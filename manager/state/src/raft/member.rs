//! This manager's own Raft member, and its pending proposals, reads and membership changes. This
//! file contains no I/O: disk and network are accessed through [`MemberIo`]. So the real thread and
//! the simulator run the same code.

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, Message, SnapshotMetadata};
use skep_proto::pb;
use tokio::sync::oneshot;

use super::error::RaftError;
use super::log::Log;
use super::machine::{MachineOutput, RaftMachine};
use super::pending::{
    EntryBatch, PendingEntries, PendingReads, WaitingProposer, answer, answer_each, fail, take_messages,
};
use super::record::LogRecord;
use crate::feature::check_level;
use crate::group::{ChangeError, Group, Leadership, MemberChange};
use crate::limits::ENTRY_BYTES_MAX;
use crate::store::{
    Change, ChangedObjects, Proposal, ProposeError, Refusal, State, Store, Transaction, TransactionResult, codec,
};

/// Disk and network of a member.
pub(super) trait MemberIo {
    /// Sends messages. The network may lose, duplicate and reorder them.
    fn send(&mut self, messages: Vec<Message>);

    /// Makes a record durable.
    ///
    /// # Errors
    /// If it is uncertain whether the record is durable. The caller must then create a new member.
    fn save(&mut self, record: &LogRecord) -> Result<(), RaftError>;

    /// Durably writes the snapshot that the last message delivered, and returns the state in that
    /// snapshot.
    ///
    /// # Errors
    /// If it is uncertain whether the snapshot is durable. The caller must then create a new
    /// member.
    fn install(&mut self, metadata: &SnapshotMetadata) -> Result<State, RaftError>;
}

/// Channel for the reply to a membership change.
pub(super) type ChangeReply = oneshot::Sender<Result<(), ChangeError>>;

/// This manager's Raft member.
#[derive(Debug)]
pub(super) struct LocalMember {
    machine: RaftMachine,
    store: Store,
    id: u64,
    batch: EntryBatch,
    pending: PendingEntries,
    reads: PendingReads,
    /// Index and term of the membership change in progress, and the channel for the reply.
    pending_change: Option<(u64, u64, ChangeReply)>,
    /// Index and term of the last applied entry.
    applied: (u64, u64),
    /// Collects the changed objects while entries are applied. The watchers are notified once,
    /// after the last entry.
    changed_objects: ChangedObjects,
    /// Index of a committed entry that this version of Skep cannot read, and the error text. The
    /// caller logs both.
    unreadable: Option<(u64, String)>,
}

impl LocalMember {
    /// Creates a member. Its state already contains all entries up to `applied` (index and term).
    pub(super) fn new(id: u64, machine: RaftMachine, store: Store, applied: (u64, u64)) -> Self {
        let (batch, pending, reads) = (EntryBatch::default(), PendingEntries::default(), PendingReads::default());
        let changed_objects = ChangedObjects::default();
        Self {
            machine,
            store,
            id,
            batch,
            pending,
            reads,
            pending_change: None,
            applied,
            changed_objects,
            unreadable: None,
        }
    }

    /// Returns the state machine.
    pub(super) fn machine(&self) -> &RaftMachine {
        &self.machine
    }

    /// Returns the state machine for ticks and messages. The caller must call
    /// [`LocalMember::drive`] afterwards.
    pub(super) fn machine_mut(&mut self) -> &mut RaftMachine {
        &mut self.machine
    }

    /// Returns the index and term of the last applied entry.
    pub(super) fn applied(&self) -> (u64, u64) {
        self.applied
    }

    /// Fails all waiting requests with `error`, and returns the durable log, with which the caller
    /// can create a new member.
    pub(super) fn into_log(mut self, error: &ProposeError) -> Log {
        self.store.set_sole_manager(false);
        self.fail_waiting(error);
        self.machine.into_log()
    }

    /// Accepts a proposal and returns its size in bytes. A proposal without transactions is a read.
    /// A read is answered when the state contains all writes that were acknowledged before the read
    /// arrived.
    pub(super) fn propose(&mut self, proposal: Proposal) -> usize {
        // If a proposal has an earlier term, it comes from a background loop that has not noticed
        // the leader change yet.
        if !self.machine.leads() || proposal.term.is_some_and(|term| term != self.machine.term()) {
            answer(proposal.reply, Err(ProposeError::NotLeader));
            return 0;
        }
        if proposal.transactions.is_empty() {
            self.read(proposal);
            return 0;
        }
        if let Some(refusal) = self.refusal_by_level(&proposal) {
            answer(proposal.reply, Err(refusal.into()));
            return 0;
        }
        if self.batch.is_full() {
            self.append_batch();
        }
        self.batch.add(proposal, ENTRY_BYTES_MAX).unwrap_or_else(|(proposal, bytes)| {
            answer(proposal.reply, Err(ProposeError::TooLarge { bytes, max: ENTRY_BYTES_MAX }));
            0
        })
    }

    /// Returns an error if a change in this proposal needs a higher feature level than the cluster
    /// has. The cluster may still have managers with an older Skep version, which would stop when
    /// they see the unknown change.
    fn refusal_by_level(&self, proposal: &Proposal) -> Option<Refusal> {
        let changes = proposal.transactions.iter().flat_map(|transaction| &transaction.changes);
        // The first transaction creates the cluster with its level.
        let level = self.store.levels().current?;
        changes.filter_map(|change| change.missing_level(level)).max().map(|needed| Refusal::Level { needed, level })
    }

    /// Registers a read. If `awaits_writes` is set, the read waits until this member's last
    /// proposed entry is applied. The read need not wait for entries from earlier leaders, because
    /// this leader has already applied those entries.
    fn read(&mut self, Proposal { awaits_writes, reply, .. }: Proposal) {
        if awaits_writes {
            self.append_batch();
        }
        match self.pending.last_mut().filter(|_| awaits_writes) {
            Some(waiting) => waiting.push(WaitingProposer { transactions: 0, messages: Vec::new(), reply }),
            None => self.reads.add(reply),
        }
    }

    /// Appends the collected proposals to the log as one entry. [`LocalMember::drive`] calls this
    /// before it does anything else. So a proposal is always appended in the term in which it was
    /// accepted.
    fn append_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let (data, waiting) = self.batch.take();
        match self.machine.propose(data) {
            Some((index, term)) => self.pending.push(index, term, waiting),
            None => fail(waiting, &ProposeError::NotLeader),
        }
    }

    /// Starts a Raft membership change.
    pub(super) fn change_group(&mut self, change: MemberChange, reply: ChangeReply) {
        let proposed = if self.pending_change.is_some() { None } else { self.machine.propose_change(change) };
        match proposed {
            Some((index, term)) => self.pending_change = Some((index, term, reply)),
            None if self.machine.leads() => reply_to(reply, Err(ChangeError::Busy)),
            None => reply_to(reply, Err(ChangeError::NotLeader)),
        }
    }

    /// Processes all outputs of the state machine.
    ///
    /// # Errors
    /// - If a record or a snapshot could not be made durable. The caller must then create a new
    ///   member.
    /// - If this version of Skep is too old for an entry or a snapshot. The member must then stop
    ///   permanently.
    pub(super) fn drive(&mut self, io: &mut impl MemberIo) -> Result<(), RaftError> {
        let mut has_campaigned = false;
        self.append_batch();
        loop {
            self.confirm_reads();
            match self.machine.next_output() {
                Some(output) => self.process_output(output, io)?,
                None if !has_campaigned && self.campaign_if_alone() => has_campaigned = true,
                None => break,
            }
        }
        if !self.machine.leads() {
            self.fail_waiting(&ProposeError::NotLeader);
        }
        self.store.set_sole_manager(self.machine.is_alone() && self.leadership().is_leader);
        Ok(())
    }

    /// Starts an election if this member is the only member of its group. A single member gets no
    /// ticks, so it would never start an election by itself. Call this method after applying
    /// entries, because an entry may have removed all other members.
    fn campaign_if_alone(&mut self) -> bool {
        self.machine.is_alone() && !self.machine.leads() && self.machine.campaign().is_ok()
    }

    /// Processes one output of the state machine. The order of the steps matters: see
    /// [`super::machine`].
    fn process_output(&mut self, mut output: MachineOutput, io: &mut impl MemberIo) -> Result<(), RaftError> {
        io.send(std::mem::take(&mut output.messages));
        let installed = output.install.as_ref().map(|metadata| io.install(metadata)).transpose()?;
        if let Some(record) = &output.record {
            io.save(record)?;
        }
        if let (Some(state), Some(metadata)) = (installed, &output.install) {
            check_level(state.feature_level(), self.store.levels().newest).map_err(RaftError::Level)?;
            self.store.install(state);
            self.applied = (metadata.index, metadata.term);
        }
        output.reads.iter().for_each(|(round, index)| self.reads.confirm(*round, *index));
        let persisted = self.machine.output_persisted(output);
        io.send(persisted.messages);
        let applied = persisted.committed.iter().try_for_each(|entry| self.apply(entry));
        self.store.publish(&std::mem::take(&mut self.changed_objects));
        applied?;
        self.machine.mark_applied();
        self.reads.complete(self.applied.0);
        Ok(())
    }

    /// Asks the other members to confirm that this member is still the leader, so that the waiting
    /// reads can be answered. A leader can do this only after it has applied an entry of its own
    /// term.
    fn confirm_reads(&mut self) {
        if self.leadership().is_leader
            && let Some(round) = self.reads.start_round()
        {
            self.machine.request_read(round);
        }
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), RaftError> {
        let mut waiting = self.pending.take(entry.index, entry.term);
        let outcomes = match entry.get_entry_type() {
            EntryType::EntryNormal => self.apply_data(entry, take_messages(&mut waiting))?,
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => self.apply_group_change(entry),
        };
        self.applied = (entry.index, entry.term);
        answer_each(waiting, outcomes);
        Ok(())
    }

    /// Applies an entry that contains transactions. If the entry cannot be decoded, every manager
    /// skips it. If the entry contains a change from a newer Skep version, returns an error and
    /// applies nothing. If this member proposed the entry, `kept` holds the original transactions,
    /// so the entry need not be decoded.
    fn apply_data(
        &mut self,
        entry: &Entry,
        kept: Option<Vec<pb::Transaction>>,
    ) -> Result<Vec<TransactionResult>, RaftError> {
        let decoded = match kept {
            Some(messages) => {
                debug_assert!(codec::has_messages(&entry.data, &messages), "followers would apply other changes");
                Ok(codec::read_messages(messages))
            }
            None => codec::decode(&entry.data),
        };
        let transactions = decoded.unwrap_or_else(|error| {
            self.unreadable = Some((entry.index, error.to_string()));
            vec![Err(Refusal::Unknown(error.to_string()))]
        });
        self.check_is_known(entry.index, &transactions)?;
        let mut refused = BTreeMap::new();
        let known = transactions
            .into_iter()
            .enumerate()
            .filter_map(|(place, transaction)| transaction.map_err(|refusal| refused.insert(place, refusal)).ok());
        let known = known.collect();
        let mut outcomes = self.store.apply_quietly(entry.index, known, &mut self.changed_objects);
        refused.into_iter().for_each(|(place, refusal)| outcomes.insert(place, Err(refusal)));
        Ok(outcomes)
    }

    /// Checks that this version of Skep knows all changes in an entry. If the entry sets the
    /// cluster's feature level, also checks that this version supports the new level.
    fn check_is_known(&self, index: u64, transactions: &[Result<Transaction, Refusal>]) -> Result<(), RaftError> {
        if transactions.iter().any(|transaction| matches!(transaction, Err(Refusal::UnknownKind))) {
            return Err(RaftError::UnknownChange { index });
        }
        let changes = transactions.iter().flatten().flat_map(|transaction| &transaction.changes);
        let levels = changes.filter_map(|change| match change {
            Change::RaiseFeatureLevel(level) => Some(*level),
            Change::PutCluster(cluster) => Some(cluster.feature_level),
            _ => None,
        });
        let newest = self.store.levels().newest;
        levels.max().map_or(Ok(()), |level| check_level(level, newest)).map_err(RaftError::Level)
    }

    fn apply_group_change(&mut self, entry: &Entry) -> Vec<TransactionResult> {
        let change = ConfChange::parse_from_bytes(&entry.data);
        let is_made = change.is_ok_and(|change| self.machine.apply_change(&change));
        self.store.apply_quietly(entry.index, Vec::new(), &mut self.changed_objects);
        match self.pending_change.take() {
            Some((index, term, reply)) if (index, term) == (entry.index, entry.term) => {
                reply_to(reply, if is_made { Ok(()) } else { Err(ChangeError::Busy) });
            }
            Some((index, _, reply)) if index <= entry.index => reply_to(reply, Err(ChangeError::NotLeader)),
            other => self.pending_change = other,
        }
        Vec::new()
    }

    fn fail_waiting(&mut self, error: &ProposeError) {
        fail(self.batch.take().1, error);
        self.pending.fail(error);
        self.reads.fail(error);
        if let Some((_, _, reply)) = self.pending_change.take() {
            reply_to(reply, Err(ChangeError::NotLeader));
        }
    }

    /// Returns the index of an entry that this version of Skep could not read, and the error text.
    pub(super) fn take_unreadable(&mut self) -> Option<(u64, String)> {
        self.unreadable.take()
    }

    /// Returns the current leadership. If this member was elected, it counts as leader only after
    /// it has applied an entry of its own term. By then, all earlier entries are applied too.
    pub(super) fn leadership(&self) -> Leadership {
        let term = self.machine.term();
        let is_leader = self.machine.leads() && self.applied.1 == term;
        let leader = if self.machine.leads() { is_leader.then_some(self.id) } else { self.machine.leader() };
        Leadership { is_leader, term, leader, before: None }
    }

    /// Returns the group as this member knows it.
    pub(super) fn group(&self) -> Group {
        Group { leadership: self.leadership(), committed: self.machine.committed(), members: self.machine.members() }
    }
}

/// Sends the result of a membership change to the caller, if the caller is still waiting.
fn reply_to(reply: ChangeReply, result: Result<(), ChangeError>) {
    let _ = reply.send(result);
}
