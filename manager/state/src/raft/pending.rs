//! Proposals and reads that wait for an answer.
//!
//! Proposals that wait at the same time share one log entry ([`EntryBatch`]). So all of them
//! together need only one write to disk and one lock of the state. The entry contains the encoded
//! proposals, one after the other. Each proposer gets the results of its own transactions.
//!
//! A read waits until the state contains all writes that were acknowledged before the read
//! ([`PendingReads`]).

use std::collections::{BTreeMap, VecDeque};

use skep_proto::pb;
use tokio::sync::oneshot;

use crate::store::{Proposal, ProposeError, Refusal, TransactionResult, codec};

/// Size in bytes at which an entry accepts no more proposals. The last accepted proposal may push
/// the entry over this limit. An entry of this size fits into one message to a follower, and
/// contains a few thousand changes.
const ENTRY_BYTES: usize = 256 << 10;

/// The next log entry. Proposals can still be added to it.
#[derive(Debug, Default)]
pub(super) struct EntryBatch {
    data: Vec<u8>,
    waiting: Vec<WaitingProposer>,
}

impl EntryBatch {
    /// Returns whether the batch has no proposals.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds a proposal and returns its size in bytes. A proposal that is larger than `max` is not
    /// added. The error then contains the proposal and its size.
    pub(super) fn add(&mut self, proposal: Proposal, max: usize) -> Result<usize, (Proposal, usize)> {
        let before = self.data.len();
        let messages = codec::append_encoded(&mut self.data, &proposal.transactions);
        let bytes = self.data.len() - before;
        if bytes > max {
            self.data.truncate(before);
            return Err((proposal, bytes));
        }
        self.waiting.push(WaitingProposer { transactions: messages.len(), messages, reply: proposal.reply });
        Ok(bytes)
    }

    /// Returns whether the batch is full. The caller must append a full batch to the log before
    /// adding another proposal.
    pub(super) fn is_full(&self) -> bool {
        self.data.len() >= ENTRY_BYTES
    }

    /// Returns the data of the entry and its proposers, and starts an empty batch.
    pub(super) fn take(&mut self) -> (Vec<u8>, Vec<WaitingProposer>) {
        (std::mem::take(&mut self.data), std::mem::take(&mut self.waiting))
    }
}

/// Channel for the answer to a proposer.
pub(super) type ProposalReply = oneshot::Sender<Result<Vec<TransactionResult>, ProposeError>>;

/// A caller that waits for the results of its transactions. If several callers share a log entry,
/// they are listed in the order of their transactions in that entry.
#[derive(Debug)]
pub(super) struct WaitingProposer {
    pub(super) transactions: usize,
    /// The transactions as protobuf messages. Empty after [`take_messages`].
    pub(super) messages: Vec<pb::Transaction>,
    pub(super) reply: ProposalReply,
}

#[derive(Debug)]
struct PendingEntry {
    index: u64,
    term: u64,
    waiting: Vec<WaitingProposer>,
}

/// Entries that this member has proposed but not applied yet, ordered by index. The list cannot
/// grow without bound: a leader without a quorum soon steps down, which clears the list.
#[derive(Debug, Default)]
pub(super) struct PendingEntries {
    entries: VecDeque<PendingEntry>,
}

impl PendingEntries {
    /// Adds the proposers of the entry with this index and term.
    pub(super) fn push(&mut self, index: u64, term: u64, waiting: Vec<WaitingProposer>) {
        self.entries.push_back(PendingEntry { index, term, waiting });
    }

    /// Returns the proposers that wait for the last entry, or `None` if every entry was applied.
    pub(super) fn last_mut(&mut self) -> Option<&mut Vec<WaitingProposer>> {
        self.entries.back_mut().map(|entry| &mut entry.waiting)
    }

    /// Removes and returns the callers that wait for a committed entry. The list is empty if this
    /// member did not propose the entry. Callers whose entries were overwritten by another leader
    /// get the error `NotLeader`.
    pub(super) fn take(&mut self, index: u64, term: u64) -> Vec<WaitingProposer> {
        while let Some(first) = self.entries.pop_front() {
            if (first.index, first.term) == (index, term) {
                return first.waiting;
            }
            if first.index > index {
                self.entries.push_front(first);
                return Vec::new();
            }
            fail(first.waiting, &ProposeError::NotLeader);
        }
        Vec::new()
    }

    /// Sends `error` to all proposers.
    pub(super) fn fail(&mut self, error: &ProposeError) {
        self.entries.drain(..).for_each(|entry| fail(entry.waiting, error));
    }
}

/// Takes the protobuf messages of an entry's transactions from the waiting proposers. Returns
/// `None` if this member did not propose the entry.
pub(super) fn take_messages(waiting: &mut [WaitingProposer]) -> Option<Vec<pb::Transaction>> {
    let mut messages = Vec::with_capacity(waiting.iter().map(|proposer| proposer.transactions).sum());
    waiting.iter_mut().for_each(|proposer| messages.append(&mut proposer.messages));
    (!messages.is_empty()).then_some(messages)
}

/// Sends each proposer the results of its own transactions. If the entry could not be read, every
/// transaction gets the same error.
pub(super) fn answer_each(waiting: Vec<WaitingProposer>, outcomes: Vec<TransactionResult>) {
    let mut outcomes = outcomes.into_iter();
    let unread = || Err(Refusal::Unknown("the entry cannot be read".to_owned()));
    for WaitingProposer { transactions, reply, .. } in waiting {
        answer(reply, Ok((0..transactions).map(|_| outcomes.next().unwrap_or_else(unread)).collect()));
    }
}

/// Sends `error` to all these proposers.
pub(super) fn fail(waiting: Vec<WaitingProposer>, error: &ProposeError) {
    waiting.into_iter().for_each(|waiting| answer(waiting.reply, Err(error.clone())));
}

/// Answers one proposer, if the proposer is still waiting.
pub(super) fn answer(reply: ProposalReply, result: Result<Vec<TransactionResult>, ProposeError>) {
    drop(reply.send(result));
}

/// Pending read requests, grouped by stage. Reads are confirmed in rounds. In each round, the other
/// members confirm that this member is still the leader. Reads that arrive during a round are
/// confirmed together in the next round.
#[derive(Debug, Default)]
pub(super) struct PendingReads {
    /// New read requests that wait for the next round.
    new: Vec<ProposalReply>,
    /// Read requests whose round is not confirmed yet. The key is the number of the round.
    unconfirmed: BTreeMap<u64, Vec<ProposalReply>>,
    /// Read requests whose round is confirmed. Each group has the log index that must be applied
    /// before these requests are answered.
    confirmed: Vec<(u64, Vec<ProposalReply>)>,
    rounds: u64,
}

impl PendingReads {
    /// Adds a read.
    pub(super) fn add(&mut self, reply: ProposalReply) {
        self.new.push(reply);
    }

    /// Starts a round for all new reads and returns the number of the round. Returns `None` if
    /// there are no new reads.
    pub(super) fn start_round(&mut self) -> Option<u64> {
        if self.new.is_empty() {
            return None;
        }
        self.rounds += 1;
        self.unconfirmed.insert(self.rounds, std::mem::take(&mut self.new));
        Some(self.rounds)
    }

    /// Records that the other members have confirmed this member's leadership for `round`. This
    /// confirms the reads of that round and of all earlier rounds. These reads can be answered once
    /// the log entry at `index` is applied.
    pub(super) fn confirm(&mut self, round: u64, index: u64) {
        let later = self.unconfirmed.split_off(&(round + 1));
        let rounds = std::mem::replace(&mut self.unconfirmed, later);
        self.confirmed.extend(rounds.into_values().map(|replies| (index, replies)));
    }

    /// Answers all confirmed reads whose index has been applied.
    pub(super) fn complete(&mut self, applied: u64) {
        let (ready, waiting) =
            std::mem::take(&mut self.confirmed).into_iter().partition(|(index, _)| *index <= applied);
        self.confirmed = waiting;
        let ready: Vec<(u64, Vec<ProposalReply>)> = ready;
        ready.into_iter().flat_map(|(_, replies)| replies).for_each(|reply| answer(reply, Ok(Vec::new())));
    }

    /// Fails all waiting reads with `error`.
    pub(super) fn fail(&mut self, error: &ProposeError) {
        let all = std::mem::take(self);
        let rest = all.unconfirmed.into_values().chain(all.confirmed.into_iter().map(|(_, replies)| replies)).flatten();
        all.new.into_iter().chain(rest).for_each(|reply| answer(reply, Err(error.clone())));
        self.rounds = all.rounds;
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{FeatureLevel, Moment};

    use super::*;
    use crate::store::{Change, Transaction};

    fn one(reply: ProposalReply, transactions: usize) -> Vec<WaitingProposer> {
        vec![WaitingProposer { transactions, messages: Vec::new(), reply }]
    }

    #[test]
    fn proposal_fails_if_another_leader_overwrites_the_entry() {
        let mut pending = PendingEntries::default();
        let (ours, mut taken) = (oneshot::channel(), oneshot::channel());
        pending.push(5, 1, one(taken.0, 1));
        pending.push(7, 2, one(ours.0, 1));
        assert!(pending.take(4, 1).is_empty(), "no proposer waits for this entry");
        assert!(pending.take(5, 2).is_empty(), "another leader wrote this entry");
        assert_eq!(taken.1.try_recv(), Ok(Err(ProposeError::NotLeader)));
        assert_eq!(pending.take(7, 2).len(), 1);
    }

    #[test]
    fn cached_transactions_match_the_log_entry() {
        let proposal = |levels: &[u32]| {
            let raise = |level: &u32| Change::RaiseFeatureLevel(FeatureLevel(*level));
            let transactions = levels.iter().map(|level| Transaction { changes: vec![raise(level)], at: Moment(1) });
            let (transactions, reply) = (transactions.collect(), oneshot::channel().0);
            Proposal { transactions, awaits_writes: false, term: None, reply }
        };
        let mut batch = EntryBatch::default();
        batch.add(proposal(&[1, 2]), usize::MAX).unwrap();
        assert!(batch.add(proposal(&[3]), 1).is_err(), "this proposal is too large");
        batch.add(proposal(&[4]), usize::MAX).unwrap();
        let (data, mut waiting) = batch.take();
        let kept = codec::read_messages(take_messages(&mut waiting).unwrap());
        assert_eq!((kept.len(), kept), (3, codec::decode(&data).unwrap()));
        assert_eq!(take_messages(&mut []), None);
    }

    #[test]
    fn each_proposer_gets_the_results_of_its_own_transactions() {
        let (mut first, mut second) = (oneshot::channel(), oneshot::channel());
        let waiting = one(first.0, 2).into_iter().chain(one(second.0, 1)).collect();
        let refused = Err(Refusal::Unknown("a new kind".to_owned()));
        answer_each(waiting, vec![Ok(9), refused.clone(), Ok(9)]);
        assert_eq!(first.1.try_recv(), Ok(Ok(vec![Ok(9), refused])));
        assert_eq!(second.1.try_recv(), Ok(Ok(vec![Ok(9)])));
    }

    #[test]
    fn read_request_waits_until_its_index_is_applied() {
        let mut reads = PendingReads::default();
        let (first, mut seen_first) = oneshot::channel();
        let (second, mut seen_second) = oneshot::channel();
        reads.add(first);
        assert_eq!((reads.start_round(), reads.start_round()), (Some(1), None));
        reads.add(second);
        assert_eq!(reads.start_round(), Some(2));
        reads.confirm(1, 10);
        reads.complete(9);
        assert!(seen_first.try_recv().is_err(), "its index is not applied yet");
        reads.complete(10);
        assert_eq!(seen_first.try_recv(), Ok(Ok(Vec::new())));
        assert!(seen_second.try_recv().is_err(), "its round is not confirmed yet");
        reads.fail(&ProposeError::NotLeader);
        assert_eq!(seen_second.try_recv(), Ok(Err(ProposeError::NotLeader)));
    }
}
