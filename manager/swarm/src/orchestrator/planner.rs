//! The planner works in rounds. In each round, it selects services, collects their changes, and
//! handles the results of the proposals. The loop in `run.rs` waits, reads the clock, and writes
//! log messages.
//!
//! The planner uses the wall clock, because all stored timestamps come from that clock. If the
//! clock is set back, the planner resets its state, as after a leader change.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::{Moment, NodeId, Seed, ServiceId};

use super::plan::{LeaderMemory, PROPOSED_MAX, TaskPlan, plan_as_leader};
use super::reaper::plan_nodes;
use super::work_queue::WorkQueue;
use crate::platform::{RulesChange, SharedRules};
use crate::successors::view::CLOCK_TOLERANCE;
use skep_manager_state::store::{
    Change, ChangedObjects, FULL_DISK_RETRY, Refusal, State, Transaction, TransactionResult,
};

/// Delay before a retry after a refused plan or a failed proposal. The retry usually comes sooner:
/// a plan is refused because the state has changed, and that state change wakes the loop. The delay
/// only prevents a busy loop if there is a bug.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The state of the orchestrator's loop. If this state is lost, all services are planned again.
#[derive(Debug, Default)]
pub struct Planner {
    queue: WorkQueue,
    /// Time at which this leader started its first planning round.
    led_since: Option<Moment>,
    /// The latest time at which a round has started.
    last_round_at: Moment,
    /// Whether this manager's disk may be full. With a full disk, a manager refuses proposals that
    /// add tasks, but accepts other changes. So while this flag is set, new tasks are proposed
    /// separately from other changes.
    is_disk_full: bool,
    /// The nodes that accept tasks, or `None` before the first round.
    available: Option<BTreeSet<NodeId>>,
    /// The last time at which a node was added to `available`. It only shortens restart delays, so
    /// the next leader does not need it.
    node_arrived_at: Moment,
    rules: SharedRules,
    /// The images that nodes fetch, if this leader orders that.
    pub(super) fetches: Option<std::sync::Arc<skep_manager_state::store::Fetches>>,
}

/// The changes that the planner has collected in one round.
#[derive(Debug, Default)]
pub struct PlanningRound {
    transactions: Vec<(Transaction, Option<ServiceId>)>,
    changes: usize,
    separates_additional_tasks: bool,
}

/// The result of planning one service.
#[derive(Debug)]
pub struct PlannedService {
    /// The planned service.
    pub service: ServiceId,
    /// One sentence that explains each decision, for log messages.
    pub reasons: Vec<String>,
    /// Whether the service needs no change.
    pub is_idle: bool,
}

/// Transactions that are proposed together. The batch also stores for which service each
/// transaction was planned.
#[derive(Debug, Default)]
pub struct TransactionBatch {
    /// The transactions, in the order of their creation.
    pub transactions: Vec<Transaction>,
    owners: Vec<Option<ServiceId>>,
    /// Whether every transaction in the batch adds tasks. While the disk may be full, such
    /// transactions get their own batch.
    has_only_additional_tasks: bool,
}

impl Planner {
    /// Queues the services that are affected by these changes.
    pub fn enqueue_changes(&mut self, state: &State, touched: &ChangedObjects, now: Moment) {
        self.queue.add_changes(state, touched, now);
        let Some(available) = &mut self.available else { return };
        let all = touched.all.then(|| state.nodes().map(|node| node.id)).into_iter().flatten();
        let mut has_arrived = false;
        for id in touched.nodes.iter().copied().chain(all) {
            if state.node(id).is_some_and(|node| node.accepts_tasks()) {
                has_arrived |= available.insert(id);
            } else {
                available.remove(&id);
            }
        }
        if has_arrived {
            self.node_arrived_at = now;
            self.queue.add_waiting(now);
        }
    }

    /// Takes the newest rules, and queues the services whose gates may have changed.
    pub(super) fn set_rules(&mut self, change: RulesChange, now: Moment) {
        for service in change.services {
            self.queue.schedule(service, now);
        }
        self.rules = change.rules;
    }

    /// Returns the time when the next round is due if no change wakes the loop earlier.
    #[must_use]
    pub fn due(&self, now: Moment) -> Moment {
        if self.is_clock_set_back(now) { now } else { self.queue.due(now) }
    }

    fn is_clock_set_back(&self, now: Moment) -> bool {
        now + CLOCK_TOLERANCE < self.last_round_at
    }

    /// Begins a planning round. The round starts with the check for nodes that have been down too
    /// long, if that check is due.
    pub fn begin_round(&mut self, state: &State, now: Moment, seed: Seed) -> PlanningRound {
        if self.is_clock_set_back(now) {
            *self = Self { rules: self.rules.clone(), fetches: self.fetches.take(), ..Self::default() };
        }
        self.last_round_at = self.last_round_at.max(now);
        self.led_since.get_or_insert(now);
        self.available
            .get_or_insert_with(|| state.nodes().filter(|node| node.accepts_tasks()).map(|node| node.id).collect());
        self.queue.add_due(state, now);
        let mut round = PlanningRound { separates_additional_tasks: self.is_disk_full, ..PlanningRound::default() };
        if self.queue.pop_nodes(now) {
            let plan = plan_nodes(state, now, seed);
            if let Some(at) = plan.wake_at {
                self.queue.schedule_nodes(at);
            }
            round.add(plan, None);
        }
        round
    }

    /// Plans the next service that is due. Returns `None` if no service is due, or if the round has
    /// collected enough changes.
    pub fn plan_next(
        &mut self,
        state: &State,
        now: Moment,
        seed: Seed,
        round: &mut PlanningRound,
    ) -> Option<PlannedService> {
        let service = if round.changes < PROPOSED_MAX { self.queue.pop() } else { None }?;
        let leader = LeaderMemory {
            led_since: self.led_since.unwrap_or(now),
            node_arrived_at: self.node_arrived_at,
            rules: &*self.rules,
            fetches: self.fetches.as_deref(),
        };
        let mut plan = plan_as_leader(state, service, now, leader, seed);
        if let Some(at) = plan.wake_at {
            self.queue.schedule(service, at);
        }
        let (reasons, is_idle) = (std::mem::take(&mut plan.reasons), plan.transactions.is_empty());
        round.add(plan, Some(service));
        Some(PlannedService { service, reasons, is_idle })
    }

    /// Delays the service's next plan if the last plan was slow to compute and contained no
    /// changes.
    pub fn start_cooldown(&mut self, planned: &PlannedService, took: Duration, now: Moment) {
        if planned.is_idle {
            self.queue.start_cooldown(planned.service, took, now);
        }
    }

    /// Handles the results of a proposal. Services whose plans were refused are planned again soon.
    /// Returns these services, and why each plan was refused.
    pub fn handle_results(
        &mut self,
        batch: &TransactionBatch,
        outcomes: Vec<TransactionResult>,
        now: Moment,
    ) -> Vec<(ServiceId, Refusal)> {
        self.is_disk_full &= !batch.has_only_additional_tasks;
        let owners = batch.owners.iter().zip(outcomes);
        let refused: Vec<_> = owners.filter_map(|(owner, outcome)| Some(((*owner)?, outcome.err()?))).collect();
        for (service, _) in &refused {
            self.queue.schedule(*service, now + RETRY_AFTER);
        }
        refused
    }

    /// Handles a batch that was refused because the disk is full. From now on, new tasks go into
    /// separate batches. Returns `true` if the batch only added tasks: the loop can then continue
    /// with the next batch. Otherwise all services must be planned again.
    pub(crate) fn handle_full_disk(&mut self, batch: &TransactionBatch, now: Moment) -> bool {
        self.is_disk_full = true;
        if batch.has_only_additional_tasks {
            batch.owners.iter().flatten().for_each(|service| self.queue.schedule(*service, now + FULL_DISK_RETRY));
        }
        batch.has_only_additional_tasks
    }

    /// Clears the queue, so that all services are planned again. This is necessary after a failed
    /// proposal.
    pub fn reset(&mut self) {
        self.queue = WorkQueue::default();
    }
}

impl PlanningRound {
    fn add(&mut self, plan: TaskPlan, owner: Option<ServiceId>) {
        self.changes += plan.transactions.iter().map(|transaction| transaction.changes.len()).sum::<usize>();
        self.transactions.extend(plan.transactions.into_iter().map(|transaction| (transaction, owner)));
    }

    /// Splits the changes into batches that are small enough to be applied within a few
    /// milliseconds.
    #[must_use]
    pub fn into_batches(self) -> Vec<TransactionBatch> {
        let is_separate = |(transaction, _): &(Transaction, _)| {
            self.separates_additional_tasks && transaction.changes.iter().any(Change::adds_task)
        };
        let (additional, others): (Vec<_>, Vec<_>) = self.transactions.into_iter().partition(is_separate);
        let mut batches = split(others);
        let additional = split(additional).into_iter();
        batches.extend(additional.map(|batch| TransactionBatch { has_only_additional_tasks: true, ..batch }));
        batches
    }
}

fn split(transactions: Vec<(Transaction, Option<ServiceId>)>) -> Vec<TransactionBatch> {
    let (mut batches, mut open, mut size) = (Vec::new(), TransactionBatch::default(), 0);
    for (transaction, owner) in transactions {
        let more = transaction.changes.iter().map(weight).sum::<usize>();
        if size + more > PROPOSED_MAX && size > 0 {
            batches.push(std::mem::take(&mut open));
            size = 0;
        }
        size += more;
        open.transactions.push(transaction);
        open.owners.push(owner);
    }
    batches.extend((!open.transactions.is_empty()).then_some(open));
    batches
}

/// Returns how much a change counts towards the batch size. A new task with a long restart history
/// counts as several changes, because it is large and a proposal must fit into one log entry.
fn weight(change: &Change) -> usize {
    const RESTARTS: usize = 32;
    if let Change::CreateTask(task) = change { 1 + task.restarts.len() / RESTARTS } else { 1 }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Availability, Mode, ServiceName, ServiceSpec, TaskState, UpdateConfig, UpdateState};

    use super::*;
    use crate::fixture::{World, replicated};

    /// Plans one round and applies it.
    fn run_round(planner: &mut Planner, world: &mut World) {
        let seeds = [(); 2].map(|()| world.seed());
        let mut round = planner.begin_round(&world.state, world.now, seeds[0]);
        while planner.plan_next(&world.state, world.now, seeds[1], &mut round).is_some() {}
        round.into_batches().iter().for_each(|batch| world.commit(&batch.transactions));
    }

    #[test]
    fn monitor_time_is_neither_skipped_nor_extended_if_the_clock_is_set_back() {
        let (mut world, mut planner) = (World::new(1), Planner::default());
        let (hour, update) = (Duration::from_secs(3600), UpdateConfig::default());
        world.wait(2 * hour);
        let service = world.create(ServiceSpec { update, ..replicated(1) });
        run_round(&mut planner, &mut world);
        while world.place() || world.run_agents() {}
        planner.reset();
        run_round(&mut planner, &mut world);

        world.now = world.now - hour;
        assert_eq!(planner.due(world.now), world.now);
        run_round(&mut planner, &mut world);
        assert_eq!(world.service(service).update_status, None, "the new task is still monitored");
        assert_eq!(planner.due(world.now), world.now + update.monitor);
        world.wait(update.monitor);
        run_round(&mut planner, &mut world);
        assert_eq!(world.service(service).update_status.as_ref().map(|it| it.state), Some(UpdateState::Completed));
    }

    #[test]
    fn available_node_ends_the_backoff_after_rejections() {
        for is_rejected_while_waiting in [false, true] {
            let (mut world, mut planner) = (World::new(2), Planner::default());
            world.create_cluster(5);
            world.set_availability(1, Availability::Drain);
            let service = world.create(replicated(1));
            let mut run = |world: &mut World, seconds| {
                world.wait(Duration::from_secs(seconds));
                for _ in 0..4 {
                    planner.enqueue_changes(&world.state.clone(), &std::mem::take(&mut world.changed), world.now);
                    run_round(&mut planner, world);
                    world.place();
                }
                world.state.tasks_of(service).max_by_key(|task| task.meta.created_at).unwrap().id
            };
            let mut task = run(&mut world, 0);
            for _ in 0..5 {
                world.report(task, TaskState::Rejected);
                task = run(&mut world, 60);
            }
            if is_rejected_while_waiting {
                world.report(task, TaskState::Rejected);
            }
            world.edit_node(2, |node| drop(node.spec.labels.insert("a".into(), "b".into())));
            assert_eq!(run(&mut world, 1), task);
            let step = crate::requests::rollout::next_step(&world.state, world.state.task(task).unwrap(), world.now);
            let expected = if is_rejected_while_waiting { "next try in 59s" } else { "starts in 59s; failed 5 times" };
            assert_eq!(step.unwrap(), expected);

            world.set_availability(1, Availability::Active);
            run(&mut world, 1);
            world.run_agents();
            assert_eq!(world.running(service).len(), 1, "{is_rejected_while_waiting}");
        }
    }

    #[test]
    fn full_disk_blocks_task_creation_but_not_task_removal() {
        let mut world = World::new(1);
        let other = ServiceSpec { name: ServiceName::new("other").unwrap(), ..replicated(1) };
        let services = [replicated(1), other].map(|spec| world.create(spec));
        let mut planner = Planner::default();
        let batches = |planner: &mut Planner, world: &mut World| {
            let seeds = [(); 4].map(|()| world.seed());
            let mut round = planner.begin_round(&world.state, world.now, seeds[0]);
            for seed in &seeds[1..] {
                planner.plan_next(&world.state, world.now, *seed, &mut round);
            }
            round.into_batches()
        };
        let first = batches(&mut planner, &mut world);
        assert_eq!((first.len(), first[0].transactions.len()), (1, 2));
        world.commit(&first[0].transactions);
        world.update(services[0], |spec| spec.mode = Mode::Replicated { replicas: 3 });
        world.remove(services[1]);
        planner.reset();
        let mixed = batches(&mut planner, &mut world);
        assert_eq!(mixed.len(), 1);
        assert!(!planner.handle_full_disk(&mixed[0], world.now), "the batch also removes a task");
        planner.reset();
        let separate = batches(&mut planner, &mut world);
        assert_eq!(separate.iter().map(|batch| batch.has_only_additional_tasks).collect::<Vec<_>>(), [false, true]);
        assert!(planner.handle_full_disk(&separate[1], world.now));
        assert_eq!(planner.due(world.now), world.now + FULL_DISK_RETRY);
        world.wait(FULL_DISK_RETRY);
        world.commit(&separate[0].transactions);
        let again = batches(&mut planner, &mut world);
        assert!(again.iter().all(|batch| batch.has_only_additional_tasks), "{again:?}");
        planner.handle_results(&again[0], Vec::new(), world.now);
        assert!(!planner.is_disk_full, "the manager accepts tasks again");
    }
}
