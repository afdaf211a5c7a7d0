//! Plans the tasks of one service. Also defines [`TaskPlan`] and [`PlanDraft`], the unfinished plan
//! to which the other planners add their changes.

use std::time::Duration;

use skep_proto::model::{DesiredState, Moment, Seed, Service, ServiceId, Slot, Task, TaskId, TaskState, TaskStatus};

use super::{global, job, reaper, replicated};
use crate::platform::{NoPlatform, PlatformRules};
use crate::successors::view::PlannerView;
use skep_manager_state::store::{Change, Fetches, State, Transaction};

/// Maximum number of changes in one proposal. Applying a change takes about a microsecond, so
/// readers wait for a few milliseconds at most.
pub const PROPOSED_MAX: usize = 4_096;

/// Maximum number of changes in one plan. The next plan contains the remaining changes. One plan
/// can fill several proposals, because many small plans would be slow: each plan must read the
/// whole service. For a service with a million tasks, that read takes longer than creating a few
/// thousand tasks.
pub const CHANGES_MAX: usize = 8 * PROPOSED_MAX;

/// Maximum number of explanations in one plan. They are only logged, and nobody would read a longer
/// list.
pub const REASONS_MAX: usize = 64;

/// The changes that a service needs now, and when to plan it again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TaskPlan {
    /// The transactions to propose. Each one is atomic, and is refused if one of its objects has
    /// changed since planning.
    pub transactions: Vec<Transaction>,
    /// Time at which the service must be planned again, even if no object changes. If some changes
    /// did not fit into this plan, it is set to the current time.
    pub wake_at: Option<Moment>,
    /// One sentence that explains each decision of the plan, for log messages.
    pub reasons: Vec<String>,
}

/// The facts that only the leader knows, because the state does not contain them.
#[derive(Clone, Copy, Debug)]
pub struct LeaderMemory<'a> {
    /// The time when this manager became the leader.
    pub led_since: Moment,
    /// The last time at which this leader saw a node become available for tasks, or zero.
    pub node_arrived_at: Moment,
    /// They say whether an update may go on.
    pub rules: &'a dyn PlatformRules,
    /// The images that nodes fetch. With `None`, no task waits for them.
    pub fetches: Option<&'a Fetches>,
}

/// Plans which tasks of a service to create, stop and delete. The plan is empty if the service does
/// not exist, is asleep, or waits for other services of its stack. `led_since` is the time when
/// this manager became the leader.
#[must_use]
pub fn plan(state: &State, service: ServiceId, (now, led_since): (Moment, Moment), seed: Seed) -> TaskPlan {
    let leader = LeaderMemory { led_since, node_arrived_at: Moment(0), rules: &NoPlatform, fetches: None };
    plan_as_leader(state, service, now, leader, seed)
}

/// Does the same as [`plan`], with all that the leader knows.
pub fn plan_as_leader(
    state: &State,
    service: ServiceId,
    now: Moment,
    leader: LeaderMemory<'_>,
    seed: Seed,
) -> TaskPlan {
    let service =
        state.service(service).filter(|service| !state.is_held_by_stack(service) && !state.is_asleep(service));
    let Some(service) = service else { return TaskPlan::default() };
    let mut view = PlannerView::new(state, service, now, leader.led_since);
    view.node_arrived_at = leader.node_arrived_at;
    view.gate = leader.rules.gate(state, service);
    view.fetches = leader.fetches;
    let mut draft = PlanDraft::new(now, seed);
    if service.removing {
        reaper::remove_service(&view, &mut draft);
    } else if let Some(status) = &service.job_status {
        job::plan(&view, status, &mut draft);
    } else if replicated::plan(&view, &mut draft).is_none() {
        global::plan(&view, &mut draft);
    }
    draft.finish()
}

/// A plan that is being built.
#[derive(Debug)]
pub(super) struct PlanDraft {
    now: Moment,
    seed: Seed,
    changes_left: usize,
    /// How many more running tasks this plan may stop before their replacements run.
    stops_left: AllowedStops,
    plan: TaskPlan,
}

/// Properties that a new task derives from the previous task in its slot.
#[derive(Debug, Default)]
pub(super) struct SuccessorOptions {
    pub(super) replaces: Option<TaskId>,
    pub(super) start_after: Option<Moment>,
    pub(super) restarts: Vec<Moment>,
    pub(super) failures: skep_proto::model::SlotFailures,
    /// Spec version of the new task. `None` means the newest version.
    pub(super) spec_version: Option<u64>,
    /// Creation time of the slot's newest task. The new task gets a later creation time.
    pub(super) last_created_at: Moment,
}

/// How many running tasks a plan may stop before their replacements run.
#[derive(Clone, Copy, Debug)]
pub(super) struct AllowedStops {
    pub(super) moves: usize,
    pub(super) updates: usize,
}

impl AllowedStops {
    pub(super) const ANY: Self = Self { moves: usize::MAX, updates: usize::MAX };
}

impl PlanDraft {
    pub(super) fn new(now: Moment, seed: Seed) -> Self {
        Self { now, seed, changes_left: CHANGES_MAX, stops_left: AllowedStops::ANY, plan: TaskPlan::default() }
    }

    /// Limits how many running tasks the plan may stop before their replacements run.
    pub(super) fn set_stop_limit(&mut self, stops_left: AllowedStops) {
        self.stops_left = stops_left;
    }

    /// Returns whether the plan may stop another running task before its replacement runs.
    pub(super) fn may_stop(&self) -> bool {
        self.stops_left.moves > 0
    }

    /// Like [`Self::may_stop`], for an update.
    pub(super) fn may_stop_for_update(&self) -> bool {
        self.stops_left.updates > 0
    }

    /// Counts a running task that the plan stops before its replacement runs.
    pub(super) fn count_stop(&mut self) {
        let AllowedStops { moves, updates } = self.stops_left;
        self.stops_left = AllowedStops { moves: moves.saturating_sub(1), updates: updates.saturating_sub(1) };
    }

    /// Returns a random seed, so that the caller can generate its own ids.
    pub(super) fn seed(&mut self) -> Seed {
        Seed::new(self.seed.draw())
    }

    /// Returns how many more changes fit into this plan.
    pub(super) fn changes_left(&self) -> usize {
        self.changes_left
    }

    /// Returns whether the plan already changes the update status of the service. A second change
    /// would be refused, because it would be based on a stale version.
    pub(super) fn changes_update_status(&self) -> bool {
        let changes = self.plan.transactions.iter().flat_map(|transaction| &transaction.changes);
        changes.into_iter().any(|change| matches!(change, Change::SetUpdateStatus { .. }))
    }

    /// Adds changes as one transaction. If the changes do not fit into this plan, they are dropped,
    /// and the service is planned again immediately. The first transaction of a plan is always
    /// accepted, so that even a very large one is eventually proposed.
    pub(super) fn add_atomic(&mut self, changes: Vec<Change>, reason: impl FnOnce() -> String) {
        if changes.is_empty() {
            return;
        }
        if changes.len() > self.changes_left && self.changes_left < CHANGES_MAX {
            self.changes_left = 0;
            self.wake_at(self.now);
            return;
        }
        self.changes_left = self.changes_left.saturating_sub(changes.len());
        if self.plan.reasons.len() < REASONS_MAX {
            self.plan.reasons.push(reason());
        }
        let at = changes.iter().filter_map(made_at).fold(self.now, Moment::max);
        self.plan.transactions.push(Transaction { changes, at });
    }

    /// Adds changes that do not depend on each other. They are split into as few transactions as
    /// the maximum size of a proposal allows.
    pub(super) fn add_independent(&mut self, changes: Vec<Change>, reason: impl Fn() -> String) {
        let mut left = changes.into_iter().peekable();
        while left.peek().is_some() {
            self.add_atomic(left.by_ref().take(PROPOSED_MAX).collect(), &reason);
        }
    }

    /// Makes sure that the service is planned again at this time or earlier.
    pub(super) fn wake_at(&mut self, at: Moment) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns the change that creates a task. The task has the newest spec, unless the argument
    /// `from` specifies another version. The task starts in the state PENDING (waiting for a node),
    /// because the service's ports are already allocated.
    pub(super) fn new_task(
        &mut self,
        service: &Service,
        slot: Slot,
        desired: DesiredState,
        from: SuccessorOptions,
    ) -> Change {
        let made_at = self.now.max(from.last_created_at + Duration::from_millis(1));
        Change::CreateTask(Box::new(Task {
            id: TaskId::new(self.seed.draw()),
            meta: skep_proto::model::Meta { version: 0, created_at: made_at, updated_at: made_at },
            service: service.id,
            slot,
            spec_version: from.spec_version.unwrap_or(service.spec_version),
            job_iteration: 0,
            is_move: false,
            is_preempted: false,
            node: match slot {
                Slot::Replica(_) => None,
                Slot::Node(node) => Some(node),
            },
            desired,
            status: TaskStatus::new(TaskState::Pending, self.now, "pending task scheduling"),
            addresses: Box::default(),
            start_after: from.start_after,
            replaces: from.replaces,
            restarts: from.restarts,
            failures: from.failures,
        }))
    }

    pub(super) fn finish(self) -> TaskPlan {
        self.plan
    }
}

fn made_at(change: &Change) -> Option<Moment> {
    if let Change::CreateTask(task) = change { Some(task.meta.created_at) } else { None }
}

/// Returns the change that stops a task, or `None` if the task needs no change. A task is deleted
/// immediately if no agent knows about it, or if it has ended and is marked for removal.
pub(super) fn stop_task(task: &Task, desired: DesiredState) -> Option<Change> {
    let ended = desired == DesiredState::Remove && task.status.state.is_terminal();
    if ended || task.status.state < TaskState::Assigned {
        return Some(Change::RemoveTask { task: task.id, if_version: task.meta.version });
    }
    (task.desired < desired).then_some(Change::SetDesired { task: task.id, if_version: task.meta.version, desired })
}
