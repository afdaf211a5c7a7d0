//! One round of the Raft thread: it takes all waiting commands and proposals, processes them
//! together, and then checks the disk.

use std::sync::Arc;

use raft::eraftpb::MessageType;
use skep_proto::seal::NodeKey;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::super::disk::snapshot;
use super::super::error::RaftError;
use super::super::machine::LogLoss;
use super::super::pending::answer;
use super::driver::{MemberState, RETRY_MAX, RaftDriver};
use crate::group::ChangeError;
use crate::raft::command::{RaftCommand, ReceivedSnapshot, WrittenSnapshot};
use crate::store::{Proposal, ProposeError};

/// Maximum number and total size in bytes of the proposals in one round. Further proposals wait for
/// the next round.
const BATCH_MAX: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// Maximum number of bytes that one round accepts from other members. All data of a round must fit
/// into one log record. The last accepted message may push the round over this limit, so the limit
/// leaves room in the record for the largest possible entry.
const STEP_BYTES: usize = 16 << 20;

/// Error message for a proposal that is refused because the manager's disk is full.
pub(super) const DISK_FULL: &str = "No space left on its disk, so it accepts no new services, updates and nodes; remove or scale down services to \
     free some";

impl RaftDriver {
    /// Processes the command or proposal that woke the thread, and all others in the queues. One
    /// sync makes all of them durable. Returns `true` if the thread must stop.
    pub(super) fn round(
        &mut self,
        mut command: Option<RaftCommand>,
        mut proposal: Option<Proposal>,
        commands: &mut mpsc::Receiver<RaftCommand>,
        proposals: &mut mpsc::Receiver<Proposal>,
    ) -> bool {
        let mut bytes = 0;
        while let Some(next) = command.take().or_else(|| commands.try_recv().ok()) {
            match next {
                RaftCommand::Shutdown => return true,
                next => bytes += self.handle_command(next),
            }
            if bytes >= STEP_BYTES {
                break;
            }
        }
        let (mut bytes, mut count) = (0, 0);
        while count < BATCH_MAX
            && bytes < BATCH_BYTES
            && let Some(next) = proposal.take().or_else(|| proposals.try_recv().ok())
        {
            bytes += self.propose(next);
            count += 1;
        }
        self.drive();
        false
    }

    fn propose(&mut self, proposal: Proposal) -> usize {
        if let Some(error) = self.refusal_when_full(&proposal) {
            answer(proposal.reply, Err(error));
            return 0;
        }
        match &mut self.state {
            MemberState::Running(member) => member.propose(proposal),
            MemberState::ReadOnly { .. } => {
                self.refuse(proposal);
                0
            }
        }
    }

    /// Executes a command. Returns the size in bytes of the log entries that the command contains.
    fn handle_command(&mut self, command: RaftCommand) -> usize {
        match command {
            RaftCommand::SnapshotWritten(result) => self.snapshot_written(result),
            RaftCommand::SnapshotReceived(received) => self.receive(received),
            RaftCommand::ChangeGroup(change, reply) => match &mut self.state {
                MemberState::Running(member) => member.change_group(change, reply),
                MemberState::ReadOnly { .. } => drop(reply.send(Err(ChangeError::NotLeader))),
            },
            RaftCommand::Transfer(to) => self.transfer(to),
            RaftCommand::Step(messages) => return self.step(messages),
            RaftCommand::PeerDisconnected(id) => self.with_member(|member| member.machine_mut().peer_disconnected(id)),
            RaftCommand::PeerUnreachable(id) => self.with_member(|member| member.machine_mut().peer_unreachable(id)),
            RaftCommand::SnapshotSent { to, arrived } => {
                self.with_member(|member| member.machine_mut().snapshot_sent(to, arrived));
            }
            RaftCommand::SetKeySealed(node_key, sealed, reply) => {
                drop(reply.send(self.set_key_sealed(&node_key, sealed)));
            }
            RaftCommand::Shutdown => {}
            #[cfg(test)]
            RaftCommand::Panic => panic!("on purpose"),
        }
        0
    }

    /// Calls the closure `act` with the running member. Does nothing while the member is read-only,
    /// because a read-only member cannot answer messages.
    fn with_member(&mut self, act: impl FnOnce(&mut crate::raft::member::LocalMember)) {
        if let MemberState::Running(member) = &mut self.state {
            act(member);
        }
    }

    fn step(&mut self, messages: Vec<raft::eraftpb::Message>) -> usize {
        let size =
            |message: &raft::eraftpb::Message| message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let bytes = messages.iter().map(size).sum();
        // All messages of a command come from the same stream, so they have the same sender.
        let from = messages.first().map(|message| message.from);
        // Ignore snapshot messages on this stream, because they contain no state. Real snapshots
        // arrive as files and are handled by `receive`.
        let plain = messages.into_iter().filter(|message| message.get_msg_type() != MessageType::MsgSnapshot);
        self.with_member(|member| plain.for_each(|message| member.machine_mut().step(message)));
        from.into_iter().for_each(|from| self.reporter.record_leader_contact(&self.state, from));
        bytes
    }

    /// Handles a snapshot from another member. A snapshot arrives as a file and a Raft message.
    /// Each snapshot gets its own round, so that a file is never paired with the message of another
    /// snapshot.
    fn receive(&mut self, received: Box<ReceivedSnapshot>) {
        self.drive();
        if !Arc::ptr_eq(&received.keys, &self.io.dir.keys()) {
            // Discard the file, because it is encrypted with a data key that was replaced during
            // the transfer and will soon be removed. The sender will send the snapshot again,
            // because this member still needs one.
            return snapshot::discard(&received.path);
        }
        let message = received.message.clone();
        let from = message.from;
        self.io.set_received(received);
        self.with_member(|member| member.machine_mut().step(message));
        self.reporter.record_leader_contact(&self.state, from);
        self.drive();
        self.io.discard_received();
        if let Some((index, bytes)) = self.io.installed.take() {
            tracing::info!(raft.index = index, bytes, "installed a snapshot from another manager");
            self.snapshots.installed(index, bytes, &mut self.io);
            self.apply_cluster_options();
        }
    }

    fn snapshot_written(&mut self, result: Result<WrittenSnapshot, RaftError>) {
        if let Err(error) = self.snapshots.finish(result, &mut self.state, &mut self.io) {
            self.go_read_only(&error);
        }
        self.report();
    }

    /// If `sealed` is `true`, encrypts the data key with the node key. Otherwise stores the data
    /// key unencrypted. If a new data key replaces the old one, the log continues in a new file.
    ///
    /// # Errors
    /// If a file operation fails. Existing files stay readable, because the old keys are kept.
    pub(super) fn set_key_sealed(&mut self, node_key: &NodeKey, sealed: bool) -> Result<(), RaftError> {
        if !self.io.dir.set_key_sealed(node_key, sealed)? {
            return Ok(());
        }
        tracing::info!("the log's key was stored unencrypted; a new key replaces it");
        self.snapshots.key_changed();
        let result = self.io.wal.start_file_with_new_key(&self.io.dir);
        if let Err(error) = &result {
            self.go_read_only(error);
        }
        self.snapshots.begin_if_due(&self.state, &self.io);
        result
    }

    pub(super) fn transfer(&mut self, to: Option<u64>) {
        self.with_member(|member| {
            let machine = member.machine_mut();
            if let Some(to) = to.or_else(|| machine.successor()).filter(|_| machine.leads()) {
                machine.transfer(to);
            }
        });
    }

    /// Processes all pending Raft work, then checks the disk and publishes the results.
    pub(super) fn drive(&mut self) {
        let MemberState::Running(member) = &mut self.state else { return };
        let driven = member.drive(&mut self.io);
        if let Some((index, error)) = member.take_unreadable() {
            tracing::error!(raft.index = index, error, "ignored a log entry that this version cannot read");
        }
        if let Some(LogLoss { acknowledged, last_index, .. }) = member.machine_mut().take_loss() {
            tracing::error!(
                acknowledged,
                last_index,
                "this manager's disk lost acknowledged log entries; the leader sends them again"
            );
        }
        match driven {
            Ok(()) => {}
            Err(error) if error.is_too_old() => return self.stop_too_old(error),
            Err(error) => return self.go_read_only(&error),
        }
        self.check_write_times();
        self.check_reserve();
        self.report();
        self.snapshots.begin_if_due(&self.state, &self.io);
    }

    fn check_write_times(&mut self) {
        let slowest = std::mem::take(&mut self.io.slowest);
        let leads = matches!(&self.state, MemberState::Running(member) if member.machine().leads());
        if leads && self.slow_writes.must_hand_over(slowest, self.options.election, self.started.elapsed()) {
            let has_successor =
                matches!(&self.state, MemberState::Running(member) if member.machine().successor().is_some());
            if has_successor {
                tracing::warn!(
                    took_ms = slowest.as_millis(),
                    "the disk is slow; handing leadership to another manager"
                );
                self.transfer(None);
            }
        }
    }

    /// Transfers leadership if the disk is full and the log has used its reserve file. Another
    /// manager may still have free disk space.
    pub(super) fn check_reserve(&mut self) {
        if self.retry_reserve_at.is_none() && self.io.wal.lacks_reserve() {
            tracing::warn!("the disk is full; this manager accepts only changes that release disk space");
            self.retry_reserve_at = Some(Instant::now() + RETRY_MAX);
            self.transfer(None);
        }
    }

    /// Creates the log's reserve file again if the disk has free space.
    pub(super) fn retry_reserve(&mut self) {
        if self.io.wal.refill_reserve() {
            tracing::info!("the disk has free space again; this manager accepts all changes");
            self.retry_reserve_at = None;
            self.report();
        } else {
            self.retry_reserve_at = Some(Instant::now() + RETRY_MAX);
        }
    }

    /// Returns the error for a proposal that cannot be accepted while the disk is full. Returns
    /// `None` if the proposal can be accepted.
    pub(super) fn refusal_when_full(&self, proposal: &Proposal) -> Option<ProposeError> {
        if !self.io.wal.lacks_reserve() {
            return None;
        }
        let state = self.store.read();
        let is_allowed = proposal.transactions.iter().all(|transaction| transaction.may_use_reserve(&state));
        (!is_allowed).then(|| ProposeError::ReadOnly(DISK_FULL.to_owned()))
    }
}
