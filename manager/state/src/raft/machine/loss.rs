//! Handles a disk that has lost acknowledged log entries, for example because an old copy of the
//! directory was restored.
//!
//! Raft assumes that a disk never loses acknowledged entries. The raft crate panics if entries are
//! lost. With this module, the member continues, but follows two rules until it has all entries
//! again:
//! - It starts no election.
//! - It votes only for candidates that have the lost entries.
//!
//! These rules ensure that this member never helps to elect a leader that lacks the lost entries.
//! The current leader accepts that the member's log has become shorter, and sends the lost entries
//! again.
//!
//! The rules apply only after the member has learned of the loss, from a leader that still has the
//! lost entries. Until then, the member votes as usual. With three managers, a loss on one disk is
//! harmful only if the other two managers fail at the same time.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::RaftMachine;

/// Range of acknowledged entries that the disk has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) struct LogLoss {
    /// Index of the last committed entry that this member acknowledged.
    pub(in crate::raft) acknowledged: u64,
    /// Index of the last entry that is still in this member's log.
    pub(in crate::raft) last_index: u64,
    /// Term of the leader whose heartbeat revealed the loss.
    term: u64,
}

impl LogLoss {
    /// Returns the lost entries if the message is a heartbeat that reveals a loss. The leader never
    /// sends a commit index that is higher than the last index that this member acknowledged. So if
    /// the commit index is beyond the end of this member's log (`last_index`), the member has lost
    /// acknowledged entries.
    pub(super) fn detect(message: &Message, last_index: u64) -> Option<Self> {
        let has_lost = message.get_msg_type() == MessageType::MsgHeartbeat && message.commit > last_index;
        has_lost.then_some(Self { acknowledged: message.commit, last_index, term: message.term })
    }

    /// Returns whether a member with lost entries may handle this message. The member ignores a
    /// request to start an election. It also ignores a vote request if the candidate's log is older
    /// than the last lost entry.
    pub(super) fn accepts(self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgTimeoutNow => false,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                (message.log_term, message.index) >= (self.term, self.acknowledged)
            }
            _ => true,
        }
    }

    /// Returns whether the member may send this message. The member must not ask for votes.
    pub(super) fn may_send(message: &Message) -> bool {
        !matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
    }

    /// Returns the response that asks the leader for the missing entries. This is Raft's normal
    /// rejection for a log that is too short.
    pub(super) fn rejection(self, heartbeat: &Message, last_term: u64) -> Message {
        Message {
            msg_type: MessageType::MsgAppendResponse,
            from: heartbeat.to,
            to: heartbeat.from,
            term: heartbeat.term,
            index: self.acknowledged,
            reject: true,
            reject_hint: self.last_index,
            log_term: last_term,
            ..Message::default()
        }
    }
}

impl RaftMachine {
    /// Returns the lost entries, or `None` if this member has all entries again.
    pub(super) fn current_loss(&mut self) -> Option<LogLoss> {
        let last = self.raw.raft.raft_log.last_index();
        self.loss = self.loss.filter(|loss| last < loss.acknowledged);
        self.loss
    }

    /// Returns a newly found loss of entries, so that the caller can log it. Each loss is returned
    /// only once.
    pub(in crate::raft) fn take_loss(&mut self) -> Option<LogLoss> {
        self.unreported_loss.take()
    }

    /// Checks whether a message proves that this member has lost acknowledged entries. Returns the
    /// message to pass on to the raft crate. If entries were lost, lowers the commit index in that
    /// message, and also returns a request for the missing entries.
    pub(super) fn detect_loss(&mut self, mut message: Message) -> (Message, Option<Message>) {
        let log = &self.raw.raft.raft_log;
        let (last, last_term) = (log.last_index(), log.last_term());
        let Some(loss) = LogLoss::detect(&message, last).filter(|_| message.term >= self.term()) else {
            return (message, None);
        };
        self.unreported_loss = self.unreported_loss.or(if self.loss.is_none() { Some(loss) } else { None });
        self.loss = Some(loss);
        message.commit = last;
        let answer = loss.rejection(&message, last_term);
        (message, Some(answer))
    }

    /// Handles a response in which a member reports fewer entries than it acknowledged before.
    /// Either the member's disk has lost entries, or the response is stale. In both cases the
    /// leader sends the entries again.
    pub(super) fn handle_lost_entries(&mut self, message: &Message) {
        let raft = &mut self.raw.raft;
        let is_regression = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        if raft.state != StateRole::Leader || message.term != raft.term || !is_regression {
            return;
        }
        if let Some(progress) =
            raft.mut_prs().get_mut(message.from).filter(|progress| message.reject_hint < progress.matched)
        {
            progress.matched = message.reject_hint;
            progress.become_probe();
            raft.send_append(message.from);
        }
    }

    /// Removes vote requests from `messages` while this member's log lacks acknowledged entries.
    pub(super) fn filter_allowed(&mut self, mut messages: Vec<Message>) -> Vec<Message> {
        if self.current_loss().is_some() {
            messages.retain(LogLoss::may_send);
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(msg_type: MessageType, log_term: u64, index: u64) -> Message {
        Message { msg_type, term: 9, log_term, index, ..Message::default() }
    }

    #[test]
    fn heartbeat_lets_a_follower_detect_that_it_has_lost_log_entries() {
        let heartbeat = |commit| Message { commit, term: 7, ..message(MessageType::MsgHeartbeat, 0, 0) };
        assert_eq!(LogLoss::detect(&heartbeat(5), 5), None);
        assert_eq!(LogLoss::detect(&heartbeat(9), 5), Some(LogLoss { acknowledged: 9, last_index: 5, term: 7 }));
        let append = Message { commit: 9, ..message(MessageType::MsgAppend, 0, 0) };
        assert_eq!(LogLoss::detect(&append, 5), None, "an append message may have a higher commit index");
    }

    #[test]
    fn member_that_lost_entries_votes_only_for_candidates_that_have_them() {
        let loss = LogLoss { acknowledged: 9, last_index: 5, term: 7 };
        for (log_term, index, gets_it) in [(7, 9, true), (8, 6, true), (7, 8, false), (6, 20, false)] {
            for kind in [MessageType::MsgRequestVote, MessageType::MsgRequestPreVote] {
                assert_eq!(loss.accepts(&message(kind, log_term, index)), gets_it, "{log_term} {index}");
                assert!(!LogLoss::may_send(&message(kind, log_term, index)));
            }
        }
        assert!(!loss.accepts(&message(MessageType::MsgTimeoutNow, 0, 0)));
        assert!(loss.accepts(&message(MessageType::MsgAppend, 0, 0)));
        assert!(LogLoss::may_send(&message(MessageType::MsgRequestVoteResponse, 0, 0)));
    }
}
