//! The Raft group of the managers: its creation, its messages, elections, crashes and restarts.

use skep_manager::group::MemberChange;
use skep_manager::raft::testing::{CrashPoint, RaftPacket, StopReason, TornWrite};
use skep_manager::store::{Proposal, Transaction};

use super::check::{Verdict, violated};
use super::manager::TermId;
use super::membership::LEADERLESS_MAX;
use super::queue::{ProposalOwner, ProposalResult, Side, SimEvent};
use super::raft_thread::{RaftInput, RaftRound};
use super::simulation::Simulation;
use super::time::{MS, Micros, SECOND, TICK};
use super::{manager_index, raft_id};

impl Simulation {
    /// Starts a manager, unless it is running.
    pub(super) fn start_manager(&mut self, index: usize) {
        if !self.can_read_its_disk(index) {
            return self.report_too_old(index);
        }
        if self.managers[index].start(&mut self.ctx) {
            self.run_raft_round(index, None);
            self.ctx.schedule_in(TICK, SimEvent::RaftTick(index, self.managers[index].incarnation));
            self.ctx.schedule_in(MS, SimEvent::RequestJoin(index));
            self.ctx.schedule_in(LEADERLESS_MAX, SimEvent::CheckMembership(index, self.managers[index].incarnation));
        }
    }

    /// Advances the Raft clock of a manager by one tick.
    pub(super) fn tick_raft(&mut self, index: usize, incarnation: u32) {
        if self.managers[index].incarnation != incarnation || self.managers[index].daemon.is_none() {
            return;
        }
        let is_alone = self.managers[index].daemon.as_ref().is_some_and(|daemon| daemon.raft.is_alone());
        self.ctx.schedule_in(if is_alone { SECOND } else { TICK }, SimEvent::RaftTick(index, incarnation));
        if is_alone {
            return;
        }
        if self.managers[index].send_to_raft(&mut self.ctx, RaftInput::Tick, true) {
            self.run_raft_round(index, None);
        }
    }

    /// Processes the queued inputs of a manager's Raft thread. If a write failure is planned for
    /// this manager, the failure is injected now.
    pub(super) fn run_due_raft_round(&mut self, index: usize, incarnation: u32) {
        if self.managers[index].incarnation == incarnation {
            let crash = self.managers[index].write_failure.take();
            self.run_raft_round(index, crash);
        }
    }

    fn run_raft_round(&mut self, index: usize, crash: Option<CrashPoint>) {
        let Some(RaftRound { packets, results, stopped }) = self.managers[index].run_raft_round(self.ctx.now, crash)
        else {
            return;
        };
        // With frequent faults, sometimes crash a manager right after it has sent a vote. This
        // tests that the manager remembers its vote after the restart.
        let has_voted =
            self.has_frequent_faults() && !self.ctx.faults.is_off && packets.iter().any(RaftPacket::is_vote);
        let verdict = self.invariant_member_votes_once_per_term(&packets);
        self.record_verdict(verdict);
        let incarnation = self.managers[index].incarnation;
        packets.into_iter().for_each(|packet| self.send_raft_packet(packet, incarnation));
        let results = match stopped {
            None => results,
            Some(StopReason::TooOld) => {
                self.report_too_old(index);
                self.stop_manager(index);
                return;
            }
            Some(StopReason::WriteFailed) => match self.managers[index].enter_read_only(&mut self.ctx) {
                Some(refused) => refused,
                None => return self.crash_manager(index),
            },
        };
        for (owner, term_id, result) in results {
            let verdict = self.invariant_loops_write_only_in_their_own_term(index, owner, term_id, &result);
            self.record_verdict(verdict);
            let (incarnation, delay) = (self.managers[index].incarnation, self.ctx.rng.delay(MS, SECOND));
            self.ctx.schedule_in(delay, SimEvent::ProposalFinished(incarnation, term_id, owner, result));
        }
        self.check_applied_entries(index);
        let verdict = self.invariant_each_term_has_at_most_one_leader(index);
        self.record_verdict(verdict);
        if self.managers[index].has_new_leadership() && self.managers[index].start_notification() {
            let is_slow = self.has_frequent_faults() && self.ctx.rng.chance(200);
            let usual = if is_slow { SECOND } else { MS };
            let delay = self.ctx.rng.delay(usual, SECOND);
            self.ctx.schedule_in(delay, SimEvent::LeadershipChanged(index, self.managers[index].incarnation));
        }
        if has_voted && self.ctx.rng.chance(400) {
            self.ctx.log(format_args!("manager {index} crashes after its vote"));
            self.crash_manager(index);
        }
    }

    /// A loop on the leader may write a plan only in the Raft term in which the plan was made. In a
    /// later term, the plan is stale, because another leader may have changed the state.
    fn invariant_loops_write_only_in_their_own_term(
        &self,
        index: usize,
        owner: ProposalOwner,
        term_id: TermId,
        result: &ProposalResult,
    ) -> Verdict {
        let term = term_id.term;
        let Some(daemon) = self.managers[index].daemon.as_ref().filter(|_| owner.is_loop()) else { return Ok(()) };
        let written = result.iter().flatten().flatten().filter_map(|entry| daemon.raft.term_of(*entry));
        match written.into_iter().find(|written| *written != term) {
            Some(written) => {
                let details =
                    format!("{owner:?} of manager {index} planned in term {term} but wrote in term {written}");
                violated("loops_write_only_in_their_own_term", details)
            }
            None => Ok(()),
        }
    }

    /// A term must have at most one leader, because two leaders would both accept writes. The check
    /// counts every elected member, even if it never starts the leader's loops.
    fn invariant_each_term_has_at_most_one_leader(&mut self, index: usize) -> Verdict {
        let daemon = self.managers[index].daemon.as_ref();
        let Some(term) = daemon.and_then(|daemon| daemon.raft.elected_term()) else { return Ok(()) };
        match self.leaders.insert(term, index) {
            Some(before) if before != index => violated(
                "each_term_has_at_most_one_leader",
                format!("managers {before} and {index} lead in term {term}"),
            ),
            _ => Ok(()),
        }
    }

    /// A member must vote for only one candidate in each term. Otherwise a term could have two
    /// leaders. A member that forgets its vote in a crash would violate this rule.
    fn invariant_member_votes_once_per_term(&mut self, packets: &[RaftPacket]) -> Verdict {
        for packet in packets {
            let Some((term, candidate)) = packet.ballot() else { continue };
            let before = *self.votes.entry((packet.from, term)).or_insert(candidate);
            if before != candidate {
                let details = format!("member {} votes for {before} and {candidate} in term {term}", packet.from);
                return violated("member_votes_once_per_term", details);
            }
        }
        Ok(())
    }

    /// Sends a Raft message, which can be lost or duplicated. The parameter `sender` is the
    /// incarnation (restart count) of the sending manager.
    fn send_raft_packet(&mut self, packet: RaftPacket, sender: u32) {
        let lost = self.ctx.rng.chance(self.ctx.faults.losses);
        let delay = self.random_latency();
        if !lost {
            if !packet.has_snapshot() && self.ctx.rng.chance(self.ctx.faults.duplicates) {
                let late = self.random_latency();
                self.ctx.schedule_in(late, SimEvent::RaftPacketArrived(Box::new(packet.clone()), sender));
            }
            return self.ctx.schedule_in(delay, SimEvent::RaftPacketArrived(Box::new(packet), sender));
        }
        self.report_snapshot_result(&packet, false);
    }

    /// Returns the delay of a Raft message. In clusters with frequent faults, many delays are long
    /// enough to reorder messages.
    fn random_latency(&mut self) -> Micros {
        let max = self.ctx.faults.latency_max;
        let is_late = self.has_frequent_faults() && !self.ctx.faults.is_off && self.ctx.rng.chance(400);
        if is_late { self.ctx.rng.between(MS, max) } else { self.ctx.rng.delay(MS, max) }
    }

    /// Delivers a Raft message, unless the link is cut, or the receiver is down or refuses it.
    pub(super) fn deliver_raft_packet(&mut self, packet: Box<RaftPacket>, sender: u32) {
        let (Some(from), Some(to)) = (manager_index(packet.from), manager_index(packet.to)) else { return };
        let is_cut = self.ctx.net.is_cut_between(from, to, self.ctx.now);
        let arrives = !is_cut && self.accepts_packet(to, (from, sender), &packet);
        self.report_snapshot_result(&packet, arrives);
        if arrives {
            self.managers[to].send_to_raft(&mut self.ctx, RaftInput::RaftPacket(packet), false);
        } else if self.ctx.rng.chance(100) {
            // Simulate a broken connection, and notify both sides.
            self.managers[from].send_to_raft(&mut self.ctx, RaftInput::Unreachable(raft_id(to)), false);
            self.end_stream(to, from, sender);
        }
    }

    /// Tells the sender of a snapshot whether the snapshot has arrived.
    fn report_snapshot_result(&mut self, packet: &RaftPacket, arrives: bool) {
        if let Some(from) = manager_index(packet.from).filter(|_| packet.has_snapshot()) {
            self.managers[from].send_to_raft(&mut self.ctx, RaftInput::SnapshotSent(packet.to, arrives), false);
        }
    }

    /// Makes all managers lose contact with the leader at the same moment. Most of them then start
    /// an election, as if their timeouts expired together.
    pub(crate) fn force_elections(&mut self) {
        let leaders: Vec<usize> = (0..self.managers.len()).filter(|index| self.is_leader(*index)).collect();
        for index in 0..self.managers.len() {
            let others = leaders.iter().filter(|leader| **leader != index);
            let lost: Vec<RaftInput> = others.map(|leader| RaftInput::Disconnected(raft_id(*leader))).collect();
            let candidate = self.ctx.rng.chance(700).then_some(RaftInput::Campaign);
            for input in lost.into_iter().chain(candidate) {
                self.managers[index].send_to_raft(&mut self.ctx, input, false);
            }
        }
    }

    /// Transfers the leadership the given number of times, in quick succession. This tests the case
    /// where a manager loses the leadership and gets it back before its loops notice the loss.
    pub(super) fn transfer_leadership(&mut self, times: u32) {
        for index in (0..self.managers.len()).filter(|_| times > 0) {
            self.managers[index].send_to_raft(&mut self.ctx, RaftInput::Transfer, false);
        }
        if times > 1 {
            let pause = self.ctx.rng.between(5 * MS, 60 * MS);
            self.ctx.schedule_in(pause, SimEvent::TransferLeadership(times - 1));
        }
    }

    pub(super) fn is_leader(&self, index: usize) -> bool {
        self.managers[index].leadership().is_some_and(|now| now.is_leader)
    }

    /// Crashes a manager, either now or during one of its next writes.
    pub(crate) fn kill_manager(&mut self, manager: usize) {
        if self.ctx.rng.chance(400) {
            let number = u64::try_from(self.ctx.rng.bits() >> 64).unwrap_or(0);
            let remnants = [
                TornWrite::Nothing,
                TornWrite::All,
                TornWrite::Sectors(number),
                TornWrite::BitFlipped(number % 16_384),
            ];
            let torn_write = self.ctx.rng.pick(&remnants).unwrap_or(TornWrite::Nothing);
            self.plan_write_failure(manager, torn_write, false);
        } else {
            self.crash_manager(manager);
        }
    }

    /// Makes one of the manager's next two writes fail. If `survives_write_failure` is set, the
    /// manager becomes read-only for a while and then reloads its Raft log from disk. Otherwise, it
    /// crashes.
    pub(crate) fn plan_write_failure(&mut self, manager: usize, torn_write: TornWrite, survives_write_failure: bool) {
        let at_save = usize::try_from(self.ctx.rng.below(2)).unwrap_or(0);
        self.managers[manager].write_failure = Some(CrashPoint { at_save, torn_write });
        self.managers[manager].survives_write_failure = survives_write_failure;
    }

    /// Lets a manager write to its disk again.
    pub(super) fn recover_disk(&mut self, manager: usize, incarnation: u32) {
        let daemon = self.managers[manager].daemon.as_mut();
        daemon.into_iter().for_each(|daemon| daemon.raft.recover());
        self.run_due_raft_round(manager, incarnation);
    }

    fn crash_manager(&mut self, manager: usize) {
        if self.stop_manager(manager) {
            let max = if self.has_frequent_faults() { 300 * MS } else { 8 * SECOND };
            let delay = self.ctx.rng.between(max / 80, max);
            self.ctx.schedule_in(delay, SimEvent::StartManager(manager));
        }
    }

    /// Ends the process of a manager. Returns false if it was not running.
    pub(super) fn stop_manager(&mut self, manager: usize) -> bool {
        let incarnation = self.managers[manager].incarnation;
        if !self.managers[manager].crash(&mut self.ctx) {
            return false;
        }
        self.end_streams_of(manager, incarnation);
        true
    }

    /// Creates the Raft group before the simulation starts. The first manager founds the group,
    /// adds the others, and commits the first transactions.
    pub(super) fn form_group(&mut self, first: [Transaction; 2]) {
        for index in 0..self.managers.len() {
            let id = raft_id(index);
            self.managers[index].start(&mut self.ctx);
            for change in [MemberChange::AddLearner(id), MemberChange::Promote(id)].into_iter().filter(|_| index > 0) {
                self.managers[0].change_group(change);
                self.deliver_all_packets();
            }
            self.deliver_all_packets();
        }
        // The first transaction sets the feature level that the second transaction needs.
        for transaction in first.into_iter().filter(|transaction| !transaction.changes.is_empty()) {
            let (reply, _) = tokio::sync::oneshot::channel();
            let proposal = Proposal { transactions: vec![transaction], awaits_writes: false, term: None, reply };
            self.managers[0].run_raft_input(RaftInput::Propose(Box::new(proposal)));
            self.deliver_all_packets();
        }
        for index in 0..self.managers.len() {
            self.check_applied_entries(index);
            self.managers[index].update_leadership(&mut self.ctx);
            self.ctx.schedule_in(LEADERLESS_MAX, SimEvent::CheckMembership(index, self.managers[index].incarnation));
            self.ctx.schedule_in(TICK, SimEvent::RaftTick(index, self.managers[index].incarnation));
        }
    }

    /// Delivers all Raft messages without a delay, until the managers send no more.
    fn deliver_all_packets(&mut self) {
        for _ in 0..4 {
            let mut packets = self.tick_all();
            while let Some(packet) = packets.pop() {
                let (Some(to), Some(from)) = (manager_index(packet.to), manager_index(packet.from)) else { continue };
                let (has_snapshot, id) = (packet.has_snapshot(), packet.to);
                packets.extend(self.managers[to].run_raft_input(RaftInput::RaftPacket(Box::new(packet))));
                if has_snapshot {
                    packets.extend(self.managers[from].run_raft_input(RaftInput::SnapshotSent(id, true)));
                }
            }
        }
    }

    fn tick_all(&mut self) -> Vec<RaftPacket> {
        self.managers.iter_mut().flat_map(|manager| manager.run_raft_input(RaftInput::Tick)).collect()
    }

    /// Breaks an agent's connection to a manager that is not running.
    pub(super) fn refuse_stream(&mut self, id: super::queue::ConnId) {
        self.ctx.close_conn(id, Side::Manager, false);
        self.ctx.disconnect_within(id, Side::Agent, 5 * MS);
    }
}
