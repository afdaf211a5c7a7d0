//! The process of a manager: its start and its crash, its store, and its Raft thread.

use std::collections::BTreeMap;

use skep_manager::feature::NEWEST;
use skep_manager::group::{Group, Leadership, MemberChange};
use skep_manager::raft::testing::{CrashPoint, MemoryDisk, RaftPacket};
use skep_manager::store::{ChangedObjects, Store, Subscription, Transaction};
use skep_proto::model::{FeatureLevel, Moment, NodeId};
use skep_proto::pb;

use super::super::context::SimContext;
use super::super::queue::{ConnId, LeaderLoop, ProposalOwner, ProposalResult, Side, SimEvent};
use super::super::raft_thread::{RaftInput, RaftRound, SimRaftThread};
use super::super::stacks::STACK;
use super::super::time::{BootClock, MS, Micros, SECOND, WallClock};
use super::super::{manager_index, raft_id};
use super::term::{Term, TermId};

/// A manager, running or not.
#[derive(Debug)]
pub(crate) struct SimManager {
    pub(crate) index: usize,
    pub(crate) clock: WallClock,
    /// Drift of the manager's monotonic clock, in parts per million.
    pub(crate) clock_error: i64,
    /// The node on which the manager runs.
    pub(crate) node: NodeId,
    /// The newest feature level that the installed version supports.
    pub(crate) version: FeatureLevel,
    /// Time at which the current version was installed.
    pub(crate) installed_at: Micros,
    /// Whether the installed version is too old for the cluster. If so, the operator will upgrade
    /// it.
    pub(crate) awaits_upgrade: bool,
    /// Whether the manager was removed from the group or has lost its data. If so, it never starts
    /// again.
    pub(crate) is_retired: bool,
    pub(crate) incarnation: u32,
    /// The running process. `None` while the manager is down.
    pub(crate) daemon: Option<ManagerDaemon>,
    /// The Raft log on disk, kept here while the manager is down.
    pub(crate) disk: Option<MemoryDisk>,
    /// The write that will fail in the next round of the Raft thread.
    pub(crate) write_failure: Option<CrashPoint>,
    /// Whether the manager becomes read-only after the failed write instead of crashing.
    pub(crate) survives_write_failure: bool,
    /// The simulated process is frozen until this time.
    pub(crate) frozen_until: Micros,
    /// Until this time, all writes to the Raft log are slow.
    pub(crate) slow_until: Micros,
}

/// The running process of a manager.
#[derive(Debug)]
pub(crate) struct ManagerDaemon {
    pub(crate) store: Store,
    /// Collects the changes since the last check of the invariants.
    pub(super) subscription: Subscription,
    pub(crate) raft: SimRaftThread,
    /// The open streams of other managers. The key is the index and the incarnation of the sender,
    /// and the value is the newest feature level that the sender supports.
    pub(crate) streams: BTreeMap<(usize, u32), FeatureLevel>,
    /// Whether the Raft thread is scheduled to process its queued inputs (one "round").
    pub(super) is_round_due: bool,
    /// Simulated disk latency of the next Raft round.
    pub(super) write_time: Micros,
    /// The last leadership that the Raft thread has reported.
    pub(super) known_leadership: Leadership,
    /// Whether a notification about a leadership change was sent but not yet handled.
    pub(super) is_notification_pending: bool,
    pub(crate) term: Option<Term>,
    /// Number of times that this manager has started the leader's loops.
    pub(super) start_count: u64,
    /// Streams that wait for an election or for a read barrier.
    pub(super) waiting_streams: BTreeMap<ConnId, (NodeId, pb::Hello)>,
    pub(super) started: (Micros, Moment),
    pub(super) clock_error: i64,
}

impl SimManager {
    pub(crate) fn new(index: usize, node: NodeId, disk: MemoryDisk) -> Self {
        let (clock, disk) = (WallClock::default(), Some(disk));
        Self {
            index,
            clock,
            clock_error: 0,
            node,
            version: NEWEST,
            installed_at: 0,
            awaits_upgrade: false,
            is_retired: false,
            incarnation: 0,
            daemon: None,
            disk,
            write_failure: None,
            survives_write_failure: false,
            frozen_until: 0,
            slow_until: 0,
        }
    }

    /// Starts the manager from its disk. Returns false if it is running or retired.
    pub(crate) fn start(&mut self, ctx: &mut SimContext) -> bool {
        let Some(disk) = self.disk.take() else { return false };
        ctx.log(format_args!("manager {} starts", self.index));
        self.incarnation += 1;
        let (store, _) = Store::with_newest_level(self.version);
        let subscription = store.subscribe();
        let raft = SimRaftThread::start(disk, &store, ctx.rng.seed());
        let started = (ctx.now, self.clock.wall(ctx.now));
        self.daemon = Some(ManagerDaemon {
            store,
            subscription,
            raft,
            streams: BTreeMap::new(),
            is_round_due: false,
            write_time: 0,
            known_leadership: Leadership::default(),
            is_notification_pending: false,
            term: None,
            start_count: 0,
            waiting_streams: BTreeMap::new(),
            started,
            clock_error: self.clock_error,
        });
        true
    }

    /// Crashes the manager and breaks its connections. Returns false if it is not running.
    pub(crate) fn crash(&mut self, ctx: &mut SimContext) -> bool {
        let Some(daemon) = self.daemon.take() else { return false };
        ctx.log(format_args!("manager {} crashes", self.index));
        self.incarnation += 1;
        self.write_failure = None;
        self.disk = Some(daemon.raft.into_disk());
        ctx.close_all_conns(Side::Manager, self.index, true);
        true
    }

    /// Makes the manager read-only after a failed write, until its disk has space again. Returns
    /// the results of all pending proposals, or `None` if the manager must crash instead.
    pub(crate) fn enter_read_only(
        &mut self,
        ctx: &mut SimContext,
    ) -> Option<Vec<(ProposalOwner, TermId, ProposalResult)>> {
        let daemon = self.daemon.as_mut().filter(|_| self.survives_write_failure)?;
        ctx.log(format_args!("manager {} is read-only", self.index));
        daemon.raft.enter_read_only(ctx.rng.seed(), daemon.known_leadership);
        let max = ctx.rng.pick(&[SECOND, 5 * SECOND]).unwrap_or(SECOND);
        let delay = if ctx.faults.is_off { SECOND } else { ctx.rng.between(100 * MS, max) };
        ctx.schedule_in(delay, SimEvent::DiskRecovered(self.index, self.incarnation));
        Some(daemon.raft.take_results())
    }

    /// Queues an input for the Raft thread, and schedules a Raft round after the disk latency. If
    /// the input needs no disk write, set `without_write`, and the function schedules no new round.
    /// Returns true if no round is pending. In that case, the caller must run a round immediately.
    pub(crate) fn send_to_raft(&mut self, ctx: &mut SimContext, input: RaftInput, without_write: bool) -> bool {
        let Some(daemon) = &mut self.daemon else { return false };
        daemon.raft.add_input(input);
        if daemon.is_round_due || without_write {
            return !daemon.is_round_due;
        }
        self.schedule_raft_round(ctx);
        false
    }

    /// Schedules a round of the Raft thread, unless a round is already scheduled. The delay
    /// simulates the disk latency.
    fn schedule_raft_round(&mut self, ctx: &mut SimContext) {
        let Some(daemon) = self.daemon.as_mut().filter(|daemon| !daemon.is_round_due) else { return };
        daemon.is_round_due = true;
        let is_slow = self.slow_until > ctx.now;
        let usual = ctx.rng.delay(2 * MS, ctx.faults.sync_max);
        daemon.write_time = if is_slow { ctx.rng.between(200 * MS, SECOND) } else { usual };
        ctx.schedule_in(daemon.write_time, SimEvent::RaftRound(self.index, self.incarnation));
    }

    /// Runs a round of the Raft thread. Returns `None` if the manager is down.
    pub(crate) fn run_raft_round(&mut self, now: Micros, crash: Option<CrashPoint>) -> Option<RaftRound> {
        let daemon = self.daemon.as_mut()?;
        daemon.is_round_due = false;
        let write_time = std::mem::take(&mut daemon.write_time);
        Some(daemon.raft.run_round(now, write_time, crash))
    }

    /// Passes one input to the Raft thread and processes it at once. Only for the setup before the
    /// simulation starts.
    pub(crate) fn run_raft_input(&mut self, input: RaftInput) -> Vec<RaftPacket> {
        let Some(daemon) = &mut self.daemon else { return Vec::new() };
        daemon.raft.add_input(input);
        daemon.raft.run_round(0, 0, None).packets
    }

    /// Requests a Raft membership change. Only for the setup before the simulation starts.
    pub(crate) fn change_group(&mut self, change: MemberChange) {
        if let Some(daemon) = &mut self.daemon {
            daemon.raft.change_group(change);
        }
    }

    /// Proposes transactions if this manager is the leader. Proposals from the leader's loops are
    /// valid only in the current term.
    pub(crate) fn propose(&mut self, ctx: &mut SimContext, owner: ProposalOwner, transactions: Vec<Transaction>) {
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term_id) = daemon.term.as_ref().map(|term| term.id) else { return };
        daemon.raft.propose(owner, term_id, owner.is_loop(), transactions);
        self.schedule_raft_round(ctx);
    }

    /// Returns whether this manager is a member of its Raft group, as far as it knows.
    pub(crate) fn is_member(&self) -> bool {
        let group = self.daemon.as_ref().map(|daemon| daemon.raft.group());
        group.is_some_and(|group| group.member(raft_id(self.index)).is_some())
    }

    /// Returns whether the group may have removed this manager. This is possible if the manager is
    /// not a voter or knows no leader.
    pub(crate) fn may_be_removed(&self) -> bool {
        let group = self.daemon.as_ref().map(|daemon| daemon.raft.group()).filter(|group| !group.members.is_empty());
        let votes = |group: &Group| group.member(raft_id(self.index)).is_some_and(|member| member.is_voter);
        group.is_some_and(|group| !votes(&group) || group.leadership.leader.is_none())
    }

    /// Returns the current leader, as far as this Raft member knows.
    pub(crate) fn leadership(&self) -> Option<Leadership> {
        self.daemon.as_ref().map(|daemon| daemon.raft.leadership())
    }

    /// Returns whether the Raft member has seen a leadership change that the rest of the manager
    /// has not handled yet.
    pub(crate) fn has_new_leadership(&self) -> bool {
        self.daemon.as_ref().is_some_and(|daemon| daemon.raft.leadership() != daemon.known_leadership)
    }

    /// Records that a notification about a leadership change was sent. Returns false if an earlier
    /// notification is still pending.
    pub(crate) fn start_notification(&mut self) -> bool {
        self.daemon.as_mut().is_some_and(|daemon| !std::mem::replace(&mut daemon.is_notification_pending, true))
    }

    /// Handles a leadership change: starts or stops the leader's loops, and resumes the streams
    /// that were waiting for a leader.
    pub(crate) fn update_leadership(&mut self, ctx: &mut SimContext) {
        let Some(daemon) = &mut self.daemon else { return };
        let now = daemon.raft.leadership();
        (daemon.known_leadership, daemon.is_notification_pending) = (now, false);
        let own_term = daemon.term.as_ref().map(|term| term.id.term);
        if own_term.is_some_and(|term| !now.is_leader || term != now.term) {
            self.end_term(ctx);
        }
        let Some(daemon) = &mut self.daemon else { return };
        if now.is_leader && daemon.term.is_none() {
            ctx.log(format_args!("manager {} leads in term {}", self.index, now.term));
            daemon.start_count += 1;
            let term_id = TermId { manager: self.index, term: now.term, start_count: daemon.start_count };
            let mut term = Term::new(term_id, &daemon.store, daemon.steady(ctx.now));
            term.start_loops(ctx);
            daemon.term = Some(term);
        }
        if now.leader.is_some() {
            let waiting: Vec<ConnId> = daemon.waiting_streams.keys().copied().collect();
            waiting.into_iter().for_each(|conn| self.end_election_wait(ctx, conn));
        }
    }

    /// Returns the index of the leader, as far as this manager knows.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leader = self.daemon.as_ref()?.known_leadership.leader?;
        manager_index(leader)
    }

    /// Passes the result of a proposal to its owner.
    pub(crate) fn handle_result(&mut self, ctx: &mut SimContext, owner: ProposalOwner, result: ProposalResult) {
        match owner {
            ProposalOwner::Orchestrator => self.handle_orchestrator_result(ctx, result),
            ProposalOwner::Scheduler => self.handle_scheduler_result(ctx, &result),
            ProposalOwner::Allocator => self.handle_allocator_result(ctx, result),
            ProposalOwner::Stacks => self.handle_stack_result(ctx, result),
            ProposalOwner::BatchWriter => self.handle_batch_result(ctx, &result),
            ProposalOwner::HeartbeatConfirmation => self.handle_confirmation(ctx, &result),
            ProposalOwner::Membership => self.handle_membership_result(ctx, &result),
            ProposalOwner::FeatureLevel => self.handle_level_result(ctx, &result),
            ProposalOwner::Admission(conn) => self.handle_admission(ctx, conn, &result),
            ProposalOwner::Backups => {
                let term = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut());
                term.into_iter().for_each(|term| term.backups.is_proposing = false);
            }
            // The autoscaler, the moves and the nodes retry a failed change in their next round.
            ProposalOwner::Autoscaler
            | ProposalOwner::BackupCall
            | ProposalOwner::VolumeMoves
            | ProposalOwner::UserChange(_)
            | ProposalOwner::UserRead(_)
            | ProposalOwner::Join
            | ProposalOwner::MembershipQuery(..) => {}
        }
    }

    /// Wakes the loops and sessions that are affected by the applied changes. Returns these
    /// changes.
    pub(crate) fn wake_loops(&mut self, ctx: &mut SimContext) -> ChangedObjects {
        let Some(daemon) = &mut self.daemon else { return ChangedObjects::default() };
        let changes = daemon.subscription.take();
        if let Some(term) = daemon.term.as_mut().filter(|_| !changes.is_empty()) {
            for leader_loop in
                [LeaderLoop::Orchestrator, LeaderLoop::Scheduler, LeaderLoop::Allocator, LeaderLoop::NodeMonitor]
            {
                term.schedule_soon(ctx, leader_loop);
            }
            if changes.all || !changes.nodes.is_empty() {
                term.schedule_soon(ctx, LeaderLoop::Membership);
            }
            if changes.all || changes.cluster {
                term.schedule_soon(ctx, LeaderLoop::FeatureLevel);
            }
            let concerns_stacks = changes.all || !changes.services.is_empty() || !changes.objects.is_empty();
            if concerns_stacks && daemon.store.read().stack(STACK).is_some() {
                term.schedule_soon(ctx, LeaderLoop::Stacks);
            }
            term.wake_sessions(ctx, &changes.assignments);
        }
        changes
    }

    /// Returns the time of this machine's wall clock.
    pub(crate) fn wall(&self, ctx: &SimContext) -> Moment {
        self.clock.wall(ctx.now)
    }
}

impl ManagerDaemon {
    /// Tells the Raft thread which feature level the manager `sender` supports. Each open stream
    /// from the sender carries a level. After the sender has restarted, its old and its new stream
    /// can both be open. The function then uses the lower of the two levels, like the real manager.
    pub(crate) fn update_newest_level(&mut self, sender: usize) {
        let levels = self.streams.range((sender, 0)..=(sender, u32::MAX)).map(|(_, level)| *level);
        let newest = levels.min();
        self.raft.set_newest_level(raft_id(sender), newest);
    }

    /// Returns the time of the monotonic clock, which is used for deadlines.
    pub(crate) fn steady(&self, now: Micros) -> Moment {
        let (booted_at, wall) = self.started;
        wall + BootClock { booted_at, error_ppm: self.clock_error }.uptime(now)
    }
}
