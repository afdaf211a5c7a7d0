//! The state that a manager has only while it is the leader. The state is created at the start of a
//! term and dropped at the end of the term.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skep_manager::dispatcher::batch::{Batch, PendingWrite};
use skep_manager::dispatcher::node_monitor::NodeMonitor;
use skep_manager::dispatcher::registry::SessionRegistry;
use skep_manager::dispatcher::settings::SessionSettings;
use skep_manager::store::{Store, Subscription, TaskPlacement};
use skep_manager::{allocator, dispatcher, orchestrator, scheduler};
use skep_proto::model::{Mode, Moment, NodeId, ServiceId};

use super::super::backups::BackupLoop;
use super::super::context::SimContext;
use super::super::queue::{ConnId, LeaderLoop, SimEvent};
use super::super::time::{MS, Micros, SECOND};
use super::dispatch::SimSession;
use super::stacks::StackLoopState;

/// Identifies a period in which one manager is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TermId {
    pub(crate) manager: usize,
    pub(crate) term: u64,
    /// Number of times that this manager has started its loops. The loops can restart within one
    /// term. This counter keeps the restarted loops from receiving the results of proposals that
    /// were made before the restart.
    pub(crate) start_count: u64,
}

/// The state of the orchestrator's loop.
#[derive(Debug)]
pub(super) struct OrchestratorState {
    pub(super) planner: orchestrator::Planner,
    pub(super) subscription: Subscription,
    /// Batches of this round that are not proposed yet.
    pub(super) batches: VecDeque<orchestrator::TransactionBatch>,
    pub(super) proposed: Option<orchestrator::TransactionBatch>,
}

/// The state of the scheduler's loop.
#[derive(Debug)]
pub(super) struct SchedulerState {
    pub(super) scheduler: scheduler::Scheduler,
    pub(super) subscription: Subscription,
    pub(super) due: Micros,
    /// While a proposal is in progress, the maximum delay until the next scheduler pass. Otherwise
    /// `None`.
    pub(super) proposed: Option<Micros>,
    /// The placements in the current proposal.
    pub(super) placements: Vec<TaskPlacement>,
}

/// The state of the allocator's loop.
#[derive(Debug)]
pub(super) struct AllocatorState {
    pub(super) subscription: Subscription,
    pub(super) due: Micros,
    pub(super) pass: Option<allocator::AllocatorPass>,
}

/// The state of the dispatcher's loops and its sessions.
#[derive(Debug)]
pub(super) struct DispatcherState {
    pub(super) monitor: NodeMonitor,
    pub(super) subscription: Subscription,
    pub(super) registry: SessionRegistry,
    pub(super) sessions: BTreeMap<ConnId, SimSession>,
    pub(super) settings: SessionSettings,
    /// Number of times that the settings have changed.
    pub(super) settings_version: u64,
    pub(super) writes: VecDeque<PendingWrite>,
    pub(super) batch: Batch,
    pub(super) is_proposing: bool,
    /// Heartbeats that wait for the next read barrier, each with its connection and its number.
    pub(super) waiting_heartbeats: Vec<(ConnId, u64)>,
    /// Heartbeats that the current read barrier will confirm.
    pub(super) open_heartbeats: Vec<(ConnId, u64)>,
}

/// The state of a leader in one term.
#[derive(Debug)]
pub(crate) struct Term {
    pub(crate) id: TermId,
    pub(super) orchestrator: OrchestratorState,
    pub(super) scheduler: SchedulerState,
    pub(super) allocator: AllocatorState,
    pub(super) autoscaler: skep_manager::autoscaler::Autoscaler,
    /// The replica count of each autoscaled service, with the time at which this leader first saw
    /// it.
    pub(super) replicas_seen: BTreeMap<ServiceId, (Mode, Micros)>,
    pub(super) stacks: StackLoopState,
    pub(crate) backups: BackupLoop,
    pub(super) dispatcher: DispatcherState,
    /// Whether the membership loop is currently changing the Raft group.
    pub(super) has_open_step: bool,
    /// Whether a proposal to raise the feature level is in progress.
    pub(super) has_open_raise: bool,
    due: BTreeMap<LeaderLoop, Micros>,
}

impl Term {
    /// Creates the state. The subscriptions start before the first read, so that the loops miss no
    /// change.
    pub(crate) fn new(id: TermId, store: &Store, steady: Moment) -> Self {
        let subscription = store.subscribe_to(dispatcher::run::TOPICS);
        let monitor = NodeMonitor::new(&store.read(), steady, None);
        let settings = monitor.settings().clone();
        Self {
            id,
            orchestrator: OrchestratorState {
                planner: orchestrator::Planner::default(),
                subscription: store.subscribe_to(orchestrator::TOPICS),
                batches: VecDeque::new(),
                proposed: None,
            },
            scheduler: SchedulerState {
                scheduler: scheduler::Scheduler::new(skep_manager::stored_rules()),
                subscription: store.subscribe_to(scheduler::TOPICS),
                due: 0,
                proposed: None,
                placements: Vec::new(),
            },
            allocator: AllocatorState { subscription: store.subscribe_to(allocator::TOPICS), due: 0, pass: None },
            dispatcher: DispatcherState {
                monitor,
                subscription,
                registry: SessionRegistry::default(),
                sessions: BTreeMap::new(),
                settings,
                settings_version: 0,
                writes: VecDeque::new(),
                batch: Batch::default(),
                is_proposing: false,
                waiting_heartbeats: Vec::new(),
                open_heartbeats: Vec::new(),
            },
            autoscaler: Default::default(),
            replicas_seen: BTreeMap::new(),
            stacks: StackLoopState::default(),
            backups: BackupLoop::default(),
            has_open_step: false,
            has_open_raise: false,
            due: BTreeMap::new(),
        }
    }

    /// Schedules the first run of every loop.
    pub(crate) fn start_loops(&mut self, ctx: &mut SimContext) {
        for leader_loop in [
            LeaderLoop::Orchestrator,
            LeaderLoop::Scheduler,
            LeaderLoop::Allocator,
            LeaderLoop::Autoscaler,
            LeaderLoop::Stacks,
            LeaderLoop::NodeMonitor,
            LeaderLoop::Membership,
            LeaderLoop::FeatureLevel,
        ] {
            self.schedule_soon(ctx, leader_loop);
        }
    }

    /// Schedules a loop to run at this time, unless it is already scheduled for an earlier time.
    pub(super) fn schedule(&mut self, ctx: &mut SimContext, leader_loop: LeaderLoop, at: Micros) {
        let at = at.max(ctx.now);
        if self.due.get(&leader_loop).is_none_or(|due| at < *due) {
            self.due.insert(leader_loop, at);
            ctx.schedule_at(at, SimEvent::RunLoop(self.id.manager, self.id.term, leader_loop));
        }
    }

    /// Schedules a loop to run soon. The delay simulates the load of the machine.
    pub(super) fn schedule_soon(&mut self, ctx: &mut SimContext, leader_loop: LeaderLoop) {
        let at = ctx.now + ctx.rng.delay(MS, SECOND / 2);
        self.schedule(ctx, leader_loop, at);
    }

    /// Returns whether the loop is due now. If so, removes it from the schedule.
    pub(super) fn take_due(&mut self, ctx: &SimContext, leader_loop: LeaderLoop) -> bool {
        self.due.remove_entry(&leader_loop).is_some_and(|(leader_loop, at)| {
            let is_due = at <= ctx.now;
            if !is_due {
                self.due.insert(leader_loop, at);
            }
            is_due
        })
    }

    /// Wakes the sessions of these nodes.
    pub(super) fn wake_sessions(&mut self, ctx: &mut SimContext, nodes: &BTreeSet<NodeId>) {
        let affected = self.dispatcher.sessions.iter_mut().filter(|(_, session)| nodes.contains(&session.node));
        affected.for_each(|(id, session)| session.schedule(ctx, *id));
    }
}
