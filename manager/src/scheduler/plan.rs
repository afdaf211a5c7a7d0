//! Plans the placements of one scheduling pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{Mode, Moment, Seed, Service, ServiceId, Task, TaskId};

use super::addresses::AddressBudget;
use super::failure::add_penalties;
use super::filter::TaskRequirements;
use super::node_set::NodeSet;
use super::spread::Spread;
use crate::store::{Change, ChangedObjects, State, TaskPlacement, Transaction};

/// Maximum number of tasks that one pass places. They are in one proposal, and readers of the state
/// wait for a few milliseconds while it is applied. The next pass follows immediately and places
/// the other tasks.
pub const PLACED_MAX: usize = 4_096;

/// A group of tasks with the same service and the same spec version. So they have the same
/// requirements.
pub type TaskGroup = (ServiceId, u64);

/// The result of planning one pass.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SchedulePlan {
    /// The new placements.
    pub placed: Vec<TaskPlacement>,
    /// For each group with tasks that found no node: the reason why they wait.
    pub waiting: Vec<(TaskGroup, String)>,
    /// Whether the pass has checked every task. Otherwise another pass must follow.
    pub complete: bool,
}

impl SchedulePlan {
    /// Returns the transaction to propose, if any task was placed.
    #[must_use]
    pub fn transaction(placed: Vec<TaskPlacement>, at: Moment) -> Option<Transaction> {
        (!placed.is_empty()).then(|| Transaction { changes: vec![Change::Assign(placed)], at })
    }
}

/// Chooses nodes for the waiting tasks. Tasks of global services come first, because each of them
/// can run on one particular node only. The other tasks get the remaining resources.
#[must_use]
pub fn plan(state: &State, now: Moment, seed: Seed) -> SchedulePlan {
    let addresses = AddressBudget::default();
    let mut pass =
        PassBuilder { state, now, seed, nodes: NodeSet::new(state), addresses, plan: SchedulePlan::default() };
    pass.plan.complete = pass.run(Mode::Global) && pass.run(Mode::Replicated { replicas: 0 });
    pass.plan
}

struct PassBuilder<'a> {
    state: &'a State,
    now: Moment,
    seed: Seed,
    nodes: NodeSet<'a>,
    addresses: AddressBudget,
    plan: SchedulePlan,
}

impl<'a> PassBuilder<'a> {
    /// Places the waiting tasks of all global or of all replicated services. Returns whether it has
    /// checked all of them.
    fn run(&mut self, kind: Mode) -> bool {
        let state = self.state;
        for (group, tasks) in state.unassigned() {
            let found = state.service(group.0).and_then(|service| Some((service, service.revisions.get(&group.1)?)));
            let Some((service, revision)) = found.filter(|(service, _)| is_kind(service, kind)) else { continue };
            self.nodes.select_service(service.id);
            let need = TaskRequirements::new(revision);
            let (waiting, placed_before) = (tasks.len(), self.plan.placed.len());
            let tasks = &*self.addresses.limit(state, revision, tasks);
            let left = if kind == Mode::Global {
                self.place_global(&need, tasks)
            } else {
                self.place_replicated(&need, tasks)
            };
            self.addresses.spend(revision, self.plan.placed.len() - placed_before);
            let left = left.or_else(|| self.addresses.explain(state, revision).filter(|_| tasks.len() < waiting));
            self.plan.waiting.extend(left.map(|reason| (group, reason)));
            if self.remaining() == 0 {
                return false;
            }
        }
        true
    }

    /// Places the tasks of a global service if they fit on their nodes. Returns an explanation if
    /// some of them do not fit.
    fn place_global(&mut self, need: &TaskRequirements<'_>, tasks: &BTreeSet<TaskId>) -> Option<String> {
        let mut left = Vec::new();
        let state = self.state;
        for task in tasks.iter().filter_map(|id| state.task(*id)) {
            if self.remaining() == 0 {
                break;
            }
            match task.node.and_then(|node| self.nodes.find(node)) {
                Some(index) if need.room(&self.nodes, index).is_ok() => self.place(need, task, index),
                Some(index) => left.push(index),
                None => {}
            }
        }
        (!left.is_empty()).then(|| need.explain(&self.nodes, left.into_iter()))
    }

    /// Places tasks of a replicated service on suitable nodes. Returns an explanation if some tasks
    /// find no node.
    fn place_replicated(&mut self, need: &TaskRequirements<'_>, tasks: &BTreeSet<TaskId>) -> Option<String> {
        let chosen: Vec<&Task> = tasks.iter().take(self.remaining()).filter_map(|id| self.state.task(*id)).collect();
        let mut penalties = BTreeMap::new();
        for task in chosen.iter().filter(|task| task.replaces.is_some()) {
            add_penalties(self.state, task, self.now, &self.nodes, &mut penalties);
        }
        self.seed.draw();
        let mut spread = Spread::new(&self.nodes, need, &penalties, self.seed);
        for task in chosen {
            let Some(index) = spread.take(&self.nodes, need) else {
                return Some(need.explain(&self.nodes, 0..self.nodes.len()));
            };
            self.place(need, task, index);
        }
        None
    }

    /// Returns how many more tasks this pass may place.
    fn remaining(&self) -> usize {
        PLACED_MAX - self.plan.placed.len()
    }

    fn place(&mut self, need: &TaskRequirements<'_>, task: &Task, index: usize) {
        self.nodes.place(index, need);
        let node = self.nodes.get(index).node.id;
        self.plan.placed.push(TaskPlacement { task: task.id, if_version: task.meta.version, node });
    }
}

fn is_kind(service: &Service, kind: Mode) -> bool {
    matches!(
        (service.spec.mode, kind),
        (Mode::Global, Mode::Global) | (Mode::Replicated { .. }, Mode::Replicated { .. })
    )
}

/// Maximum time between two passes, even if nothing changes. If the notification about a change is
/// lost, tasks wait at most this long.
pub const FULL_SCAN_EVERY: Duration = Duration::from_secs(30);

/// Pause after a failed proposal.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);

/// State that the scheduler keeps between two passes.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// The reasons why tasks wait, from the last complete pass.
    reasons: Vec<(TaskGroup, String)>,
}

/// The results of a pass, which the scheduler's loop must process.
#[derive(Debug)]
pub struct SchedulePass {
    /// The reasons why tasks wait, if they have changed.
    pub reasons: Option<Vec<(TaskGroup, String)>>,
    /// The transaction to propose, if any task was placed.
    pub transaction: Option<Transaction>,
    /// Maximum time until the next pass if nothing changes.
    pub wait: Duration,
}

impl Scheduler {
    /// Returns whether these changes could make a new placement possible.
    #[must_use]
    pub fn needs_pass(changes: &ChangedObjects) -> bool {
        changes.all || changes.scheduling || !changes.nodes.is_empty()
    }

    /// Runs one pass.
    pub fn run_pass(&mut self, state: &State, now: Moment, seed: Seed) -> SchedulePass {
        let SchedulePlan { placed, waiting, complete } = plan(state, now, seed);
        let changed = complete && waiting != self.reasons;
        if changed {
            self.reasons.clone_from(&waiting);
        }
        SchedulePass {
            reasons: changed.then_some(waiting),
            transaction: SchedulePlan::transaction(placed, now),
            wait: if complete { FULL_SCAN_EVERY } else { Duration::ZERO },
        }
    }
}
