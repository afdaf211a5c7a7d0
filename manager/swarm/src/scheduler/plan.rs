//! Plans the placements of one scheduling pass.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::data::DataBindings;
use crate::data::DataWriters;
use crate::data::FirstWrites;
use crate::data::NeededData;
use crate::data::Predecessors;
use crate::platform::{NoPlatform, PlatformRules};
use crate::successors::images;
use skep_proto::model::{Moment, NodeId, Revision, Seed, Service, ServiceId, Slot, Task};

use super::addresses::AddressBudget;
use super::explain::explain;
use super::failure::{add_penalties, of_unreachable};
use super::filter::TaskRequirements;
use super::node_set::NodeSet;
use super::preempt::Preemption;
use super::spread::Spread;
use super::volumes::{
    by_ties, has_other_writer, node_with_kept_files, report_deadline, waits_for_other_replica,
    waits_for_removed_service,
};
use crate::data::{DataView, is_tied_to_data};
use skep_manager_state::store::{
    Change, ClaimKey, Fetches, ImageSet, ImageSupply, PlacementWait, State, TaskPlacement, Transaction, WaitingGroup,
};

/// Maximum number of tasks that are placed in one pass. The placements form one proposal, and
/// applying it blocks readers of the state for a few milliseconds. The next pass follows
/// immediately and places the remaining tasks.
pub const PLACED_MAX: usize = 4_096;

/// Number of waiting tasks whose predecessors decide the order of the groups. All groups share this
/// number, but at least one task of each group is read.
const PREDECESSORS_MAX: usize = 512;

/// The result of planning one pass.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SchedulePlan {
    /// The new placements.
    pub placed: Vec<TaskPlacement>,
    /// The groups in which some tasks got no node, and for each group the reason why these tasks
    /// wait.
    pub waiting: Vec<(WaitingGroup, PlacementWait)>,
    /// Whether the pass has checked every task. Otherwise another pass must follow.
    pub complete: bool,
    /// The changes that stop low-priority tasks.
    pub preempted: Vec<Change>,
    /// Time at which more tasks may fit. Another pass must run then, even if the state has not
    /// changed.
    pub wake_at: Option<Moment>,
}

impl SchedulePlan {
    /// Returns the transaction to propose, if any task was placed.
    #[must_use]
    pub fn transaction(placed: Vec<TaskPlacement>, at: Moment) -> Option<Transaction> {
        (!placed.is_empty()).then(|| Transaction { changes: vec![Change::Assign(placed)], at })
    }
}

/// Chooses nodes for the waiting tasks. Services with a higher priority come first. Among services
/// with the same priority, global services come first, because each of their tasks can run on one
/// particular node only. Next, the scheduler prefers the service whose task ended most recently, so
/// that an update does not lose its room to a service that was already waiting. Then follow
/// the services that need the nodes with their volumes.
#[must_use]
pub fn plan(state: &State, now: Moment, seed: Seed) -> SchedulePlan {
    plan_by(state, &NoPlatform, now, seed)
}

/// Like [`plan`], with the rules of a platform.
#[must_use]
pub fn plan_by(state: &State, rules: &dyn PlatformRules, now: Moment, seed: Seed) -> SchedulePlan {
    plan_with(
        state,
        now,
        seed,
        false,
        PassFacts { rules, unsettled: &BTreeSet::new(), unreachable: &BTreeSet::new(), fetches: None },
    )
}

/// What a pass needs beside the state.
pub(super) struct PassFacts<'a> {
    pub(super) rules: &'a dyn PlatformRules,
    pub(super) unsettled: &'a BTreeSet<ClaimKey>,
    pub(super) unreachable: &'a BTreeSet<NodeId>,
    pub(super) fetches: Option<&'a Fetches>,
}

/// Like [`plan`]. If `awaits_claims` is set, the tasks with data stay for a later pass. So do the
/// services with `unsettled` claims. The `unreachable` nodes are chosen last.
pub(super) fn plan_with(
    state: &State,
    now: Moment,
    seed: Seed,
    awaits_claims: bool,
    PassFacts { rules, unsettled, unreachable, fetches }: PassFacts<'_>,
) -> SchedulePlan {
    if state.unassigned().next().is_none() {
        return SchedulePlan { complete: true, ..SchedulePlan::default() };
    }
    let (nodes, addresses, preemption) = (NodeSet::new(state), AddressBudget::default(), Preemption::new(state));
    let (decided, plan) = Default::default();
    let mut pass = PassBuilder {
        state,
        rules,
        now,
        seed,
        nodes,
        addresses,
        preemption,
        unsettled,
        unreachable,
        fetches,
        decided,
        plan,
    };
    let complete = pass.run(awaits_claims);
    SchedulePlan { complete, preempted: pass.preemption.into_changes(), ..pass.plan }
}

/// Returns, for each service, the latest time at which a predecessor of a waiting task has ended on
/// a node. Reads only the first `sample` tasks of each group.
fn last_vacated_at(state: &State, sample: usize) -> BTreeMap<ServiceId, Moment> {
    let mut latest = BTreeMap::new();
    let waiting = state.unassigned().flat_map(|(_, tasks)| tasks.take(sample));
    let predecessors = waiting.filter_map(|task| state.task(task.replaces?));
    for task in predecessors.filter(|task| task.node.is_some() && task.status.state.is_terminal()) {
        let at = latest.entry(task.service).or_default();
        *at = task.status.applied_at.max(*at);
    }
    latest
}

/// Returns whether the predecessor of a task has been stopped or has ended. Such a task is more
/// urgent than the replacement of a task that still runs.
fn fills_gap(state: &State, task: &Task) -> bool {
    task.replaces.and_then(|id| state.task(id)).is_some_and(|old| old.node.is_some() && !old.is_live())
}

struct PassBuilder<'a> {
    state: &'a State,
    rules: &'a dyn PlatformRules,
    now: Moment,
    seed: Seed,
    nodes: NodeSet<'a>,
    addresses: AddressBudget,
    preemption: Preemption<'a>,
    unsettled: &'a BTreeSet<ClaimKey>,
    unreachable: &'a BTreeSet<NodeId>,
    fetches: Option<&'a Fetches>,
    /// The services that must follow a task of this pass to its node. They wait for the next pass,
    /// because only a committed placement shows that node.
    decided: BTreeSet<ServiceId>,
    plan: SchedulePlan,
}

/// The tasks of one group that could not be placed. The tasks of a group have the same service and
/// the same spec version, and therefore the same requirements.
#[derive(Debug, Default)]
struct Unplaced {
    /// Number of tasks that may run on any node.
    free: usize,
    /// For each task that is bound to a specific node, the index of that node.
    bound: Vec<usize>,
    /// The nodes whose bound tasks wait although they may fit, each with the reason. The key `None`
    /// stands for the tasks that are not bound.
    blocked: BTreeMap<Option<NodeId>, PlacementWait>,
}

impl<'a> PassBuilder<'a> {
    /// Places the waiting tasks of all services. Returns whether all waiting tasks were checked.
    fn run(&mut self, awaits_claims: bool) -> bool {
        let state = self.state;
        let sample = PREDECESSORS_MAX.div_ceil(state.unassigned().count().max(1));
        let has_gap = state.unassigned().map(|(_, tasks)| tasks.take(sample).any(|task| fills_gap(state, task)));
        let groups = state.unassigned().zip(has_gap);
        let mut groups: Vec<_> = groups
            .filter_map(|((group, tasks), has_gap)| Some((state.service(group.0)?, has_gap, group, tasks)))
            .collect();
        let vacated = last_vacated_at(state, sample);
        // The groups of one service must stay together, because `NodeSet` counts the placements of
        // only one service at a time.
        groups.sort_by_cached_key(|(service, has_gap, ..)| {
            let priority = service.spec.task.placement.priority;
            let (is_global, is_tied) = (service.spec.mode.is_global(), is_tied_to_data(service, service.current()));
            // Neighbors by name are often the members of a cluster, and consecutive tasks go to different nodes.
            let name = (service.spec.name.as_str(), service.id);
            (Reverse(priority), !is_global, Reverse(vacated.get(&service.id)), !is_tied, name, !has_gap)
        });
        let mut waits_for_neighbor = false;
        for (service, _, group, tasks) in groups {
            let Some(revision) = service.revisions.get(&group.1) else { continue };
            let writes_data = DataView::of(state, service, revision).writes_data();
            // The later groups wait too, so that they do not take the room of this one.
            if awaits_claims && (writes_data || revision.task.data_mounts().next().is_some()) {
                return false;
            }
            self.nodes.select_service(service.id);
            if writes_data {
                for tasks in by_ties(state, service, revision, tasks) {
                    waits_for_neighbor |= self.place_tasks(service, revision, group.1, tasks.into_iter());
                }
            } else {
                waits_for_neighbor |= self.place_tasks(service, revision, group.1, tasks);
            }
            if self.remaining() == 0 {
                return false;
            }
        }
        // A group with an affinity may be waiting for a task that was placed later in this pass.
        // Run another pass immediately to check that group again.
        if waits_for_neighbor && !self.plan.placed.is_empty() {
            self.wake_at(self.now);
        }
        true
    }

    /// Places tasks of one spec version that have the same requirements. Returns whether some of them
    /// wait for a task of another service.
    fn place_tasks(
        &mut self,
        service: &'a Service,
        revision: &'a Revision,
        version: u64,
        tasks: impl ExactSizeIterator<Item = &'a Task>,
    ) -> bool {
        let state = self.state;
        let mut tasks = tasks.peekable();
        let data = tasks.peek().map(|task| state.data_needs(service, task, self.now)).unwrap_or_default();
        let mut need = TaskRequirements::new(state, service, revision, data, &self.nodes);
        if tasks.peek().is_some_and(|task| fills_gap(state, task)) {
            need.supplied = self.nodes_with_images(service, revision);
        }
        let (waiting, placed_before) = (tasks.len(), self.plan.placed.len());
        let room = self.addresses.room(state, revision);
        let count = if need.data.undecided.is_empty() { room } else { room.min(1) };
        let left = self.place_group(service, &need, tasks.take(count));
        if !need.data.undecided.is_empty() && self.plan.placed.len() > placed_before {
            self.decided.extend(&need.data.undecided);
            self.wake_at(self.now);
        }
        self.addresses.spend(revision, self.plan.placed.len() - placed_before);
        let mut reasons = self.handle_unplaced(service, &need, left);
        if let Some(reason) = self.addresses.explain(state, revision).filter(|_| room < waiting) {
            reasons.entry(None).or_insert(PlacementWait::NoSuitableNode(reason.into()));
        }
        let waits_for_neighbor = !reasons.is_empty() && need.neighbors.iter().any(|(rule, _)| !rule.is_anti);
        self.plan.waiting.extend(reasons.into_iter().map(|(node, reason)| ((service.id, version, node), reason)));
        waits_for_neighbor
    }

    /// Returns the nodes that have fetched the images of a revision, or on which a task has run with them until now.
    fn nodes_with_images(&self, service: &Service, revision: &Revision) -> BTreeSet<usize> {
        let Some(fetches) = self.fetches else { return BTreeSet::new() };
        let images = ImageSet::of(service.id, &revision.task.container);
        let hosts = images::nodes_with(self.state, service, images).into_iter();
        let fetched = fetches.of(images).filter(|(_, supply)| **supply == ImageSupply::Ready).map(|(node, _)| node);
        hosts.chain(fetched).filter_map(|node| self.nodes.find(node)).collect()
    }

    /// Places a task that fits on no other node on the paused node of its predecessor. Returns whether it fits there.
    fn place_on_paused_home(&mut self, need: &TaskRequirements<'_>, task: &Task) -> bool {
        let Some(index) = self.state.paused_home(task).and_then(|node| self.nodes.find(node)) else { return false };
        let fits = need.room_if_available(&self.nodes, index).is_ok();
        if fits {
            self.place(need, task, index);
        }
        fits
    }

    /// Places the tasks of one group. Tasks that are bound to a specific node are placed first.
    fn place_group(
        &mut self,
        service: &Service,
        need: &TaskRequirements<'_>,
        tasks: impl Iterator<Item = &'a Task>,
    ) -> Unplaced {
        let (state, mut left, mut free) = (self.state, Unplaced::default(), Vec::new());
        let (mut tasks, busy) = (tasks.peekable(), state.slots_of_predecessors(service));
        if let Some(reason) = tasks.peek().and_then(|task| self.wait_for_data((service, need), task, &busy)) {
            return Unplaced { blocked: [(None, reason)].into(), ..left };
        }
        // A task whose slot owns data must run on the node that has it, so it is placed before the
        // tasks that can run anywhere. Searching for such tasks is cheap, because the API limits
        // the number of slots with data.
        let has_volumes = is_tied_to_data(service, need.revision) || need.data.has_ties();
        for task in tasks {
            if self.remaining() == 0 || (!has_volumes && free.len() >= self.remaining()) {
                break;
            }
            let binding =
                has_volumes.then(|| state.volume_binding(service, task)).flatten().filter(|it| it.holds(self.now));
            if let Some(end) = binding.and_then(|binding| binding.ends_at) {
                self.wake_at(end);
            }
            let node = task.node.or(binding.map(|binding| binding.node));
            if state.waits_for_move(task, node) {
                left.blocked.insert(node, PlacementWait::VolumeMoves);
                continue;
            }
            if self.follow_unreported_writer(need, task, node, &mut left) {
                continue;
            }
            let Some(node) = node else {
                let kept = node_with_kept_files(state, service, task).and_then(|node| self.nodes.find(node));
                match kept.filter(|index| need.room(&self.nodes, *index).is_ok()) {
                    Some(index) => self.place(need, task, index),
                    None => free.push(task),
                }
                continue;
            };
            match self.nodes.find(node) {
                Some(index) if has_volumes && busy.contains(&(node, task.slot)) => {
                    self.hold_room(need, index);
                    left.blocked.insert(Some(node), PlacementWait::BusyVolumes);
                }
                Some(_) if has_volumes && has_other_writer(state, task, node) => {
                    left.blocked.insert(Some(node), PlacementWait::OtherWriter);
                }
                Some(index) if need.room(&self.nodes, index).is_ok() => self.place(need, task, index),
                // A move for rebalancing is optional, so it must not preempt other tasks.
                Some(_) if task.is_move => {}
                Some(_) if state.paused_home(task) == Some(node) && self.place_on_paused_home(need, task) => {}
                Some(index) => left.bound.push(index),
                None => drop(left.blocked.insert(Some(node), PlacementWait::RemovedNode)),
            }
        }
        free.truncate(self.remaining());
        left.free = self.place_anywhere(need, &mut free);
        left
    }

    /// Keeps a task from other nodes while its predecessor's copy may get its first files. The task takes
    /// the same node if it can, and waits otherwise. Returns `false` if the usual rules apply.
    fn follow_unreported_writer(
        &mut self,
        need: &TaskRequirements<'_>,
        task: &Task,
        bound_to: Option<NodeId>,
        left: &mut Unplaced,
    ) -> bool {
        let is_single = || self.state.service(task.service).is_some_and(|service| service.spec.mode.is_single());
        let has_mounts = !need.revision.task.container.mounts.is_empty();
        // The orchestrator protects the data in a move for rebalancing.
        if task.node.is_some() || !(has_mounts || is_single()) {
            return false;
        }
        let Some((old, copy)) = self.state.unreported_writer(task) else { return false };
        if bound_to == Some(copy.node) && !self.state.may_need_hand_over(old) {
            return false;
        }
        let has_room = |index: usize| need.room(&self.nodes, index).is_ok();
        let may_inherit = bound_to.is_none()
            && self.state.may_inherit_node(task, old)
            && !has_other_writer(self.state, task, copy.node);
        match self.nodes.find(copy.node).filter(|index| may_inherit && has_room(*index)) {
            Some(index) => self.place(need, task, index),
            // The usual rules explain the lack of room, and preempt other tasks.
            None if !(0..self.nodes.len()).any(has_room) => return false,
            None => drop(left.blocked.insert(bound_to, PlacementWait::FirstWrites)),
        }
        true
    }

    /// Returns why no task of a group may be placed yet, if that would risk their data. `busy`
    /// contains the slots that removed services still use.
    fn wait_for_data(
        &mut self,
        (service, need): (&Service, &TaskRequirements<'_>),
        task: &Task,
        busy: &BTreeSet<(NodeId, Slot)>,
    ) -> Option<PlacementWait> {
        // The removal of a service drops the claims that have kept its tasks from the data of others.
        if service.removing && service.spec.task.data_mounts().next().is_some() {
            return Some(PlacementWait::RemovedService);
        }
        if self.unsettled.iter().any(|(.., name)| name.eq_ignore_ascii_case(service.spec.name.as_str())) {
            return Some(PlacementWait::UnsettledClaims);
        }
        if let Some(end) = need.data.ends_at {
            self.wake_at(end);
        }
        if let Some(end) = report_deadline(self.state, service, task).filter(|end| *end > self.now) {
            self.wake_at(end);
            return Some(PlacementWait::NoReports);
        }
        if let Some(end) = self.rules.snapshot_deadline(self.state, service, self.now) {
            self.wake_at(end);
            return Some(PlacementWait::SnapshotFirst);
        }
        if self.decided.contains(&service.id) {
            return Some(PlacementWait::PartnerFirst);
        }
        if waits_for_other_replica(self.state, service, task, need.data.only_node()) {
            return Some(PlacementWait::OtherReplica);
        }
        if self.state.awaits_former_writer(service) {
            return Some(PlacementWait::FormerWriter);
        }
        if busy.is_empty() {
            return None;
        }
        let only = self.state.only_node(service, task, self.now).or(need.data.only_node());
        let waits = waits_for_removed_service(self.state, service, busy, only);
        if let Some(index) = only.filter(|_| waits).and_then(|node| self.nodes.find(node)) {
            self.hold_room(need, index);
        }
        waits.then_some(PlacementWait::BusyVolumes)
    }

    /// Keeps other services of this pass out of the room that a waiting task will need.
    fn hold_room(&mut self, need: &TaskRequirements<'_>, index: usize) {
        if need.lacks_only_resources(&self.nodes, index) {
            self.nodes.hold(index, need);
        }
    }

    /// Places tasks on the best suitable nodes. Returns the number of tasks that could not be
    /// placed.
    fn place_anywhere(&mut self, need: &TaskRequirements<'_>, tasks: &mut [&Task]) -> usize {
        if tasks.is_empty() {
            return 0;
        }
        let runs_beside_old =
            |task: &&Task| self.state.slot(task.service, task.slot).filter(|it| it.is_live()).count() > 1;
        if tasks.iter().any(|task| task.replaces.is_some() && runs_beside_old(task)) {
            self.nodes.count_leaving_tasks();
        }
        self.nodes.count_siblings();
        let mut penalties = of_unreachable(self.unreachable, &self.nodes);
        for task in tasks.iter().filter(|task| task.replaces.is_some()) {
            add_penalties(self.state, task, self.now, &self.nodes, &mut penalties);
        }
        self.seed.draw();
        let mut spread = Spread::new(&self.nodes, need, &penalties, self.seed);
        let next = || spread.take(&self.nodes, need).inspect(|index| self.nodes.place(*index, need));
        let mut chosen: Vec<usize> = std::iter::from_fn(next).take(tasks.len()).collect();
        // Any task of the group can take any of these nodes. The tasks are sorted by id. If the
        // nodes are sorted too, the store updates its indexes in order, which is much faster.
        chosen.sort_unstable();
        if (1..tasks.len()).contains(&chosen.len()) {
            tasks.sort_by_cached_key(|task| !fills_gap(self.state, task));
        }
        tasks.iter().zip(&chosen).for_each(|(task, index)| self.add_to_plan(task, *index));
        tasks[chosen.len()..].iter().filter(|task| !self.place_on_paused_home(need, task)).count()
    }

    /// Handles the tasks that could not be placed. If their priority allows it, preempts other
    /// tasks to free resources. Returns why the tasks wait: one reason for each node with bound
    /// tasks, and one (with the key `None`) for the tasks that may run anywhere.
    fn handle_unplaced(
        &mut self,
        service: &Service,
        need: &TaskRequirements<'_>,
        mut left: Unplaced,
    ) -> BTreeMap<Option<NodeId>, PlacementWait> {
        let all = self.nodes.len();
        // Create the explanations first, because the preemption below reserves resources and would
        // distort them.
        let mut reasons = std::mem::take(&mut left.blocked);
        let has_volumes = !left.bound.is_empty() && is_tied_to_data(service, need.revision);
        let hint = if has_volumes { "; a slot runs only on the node with its data" } else { "" };
        let bound: BTreeSet<usize> = left.bound.iter().copied().collect();
        for index in &bound {
            let text = explain(need, &self.nodes, [*index].into_iter()) + hint;
            reasons.insert(Some(self.nodes.get(*index).id), PlacementWait::NoSuitableNode(text.into()));
        }
        if left.free > 0 {
            reasons.insert(None, PlacementWait::NoSuitableNode(explain(need, &self.nodes, 0..all).into()));
        }
        if need.priority == 0 || (left.free == 0 && bound.is_empty()) {
            return reasons;
        }
        self.preemption.begin_group();
        if !left.bound.is_empty() {
            let first = self.random_index(left.bound.len());
            left.bound.rotate_left(first);
        }
        left.bound.retain(|index| self.preemption.make_room(&mut self.nodes, need, 1, std::iter::once(*index)) == 0);
        for index in bound.difference(&left.bound.into_iter().collect()) {
            reasons.insert(Some(self.nodes.get(*index).id), PlacementWait::RoomSoon);
        }
        if left.free > 0 {
            let first = self.random_index(all);
            if self.preemption.make_room(&mut self.nodes, need, left.free, (first..all).chain(0..first)) == left.free {
                reasons.insert(None, PlacementWait::RoomSoon);
            }
        }
        reasons
    }

    fn random_index(&mut self, length: usize) -> usize {
        usize::try_from(self.seed.draw() >> 96).unwrap_or(0).checked_rem(length).unwrap_or(0)
    }

    fn wake_at(&mut self, at: Moment) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns how many more tasks this pass may place.
    fn remaining(&self) -> usize {
        PLACED_MAX - self.plan.placed.len()
    }

    fn place(&mut self, need: &TaskRequirements<'_>, task: &Task, index: usize) {
        self.nodes.place(index, need);
        self.add_to_plan(task, index);
    }

    fn add_to_plan(&mut self, task: &Task, index: usize) {
        let node = self.nodes.get(index).id;
        self.plan.placed.push(TaskPlacement { task: task.id, if_version: task.meta.version, node });
    }
}
