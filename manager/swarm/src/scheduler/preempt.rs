//! Stops tasks that have a lower priority, to free resources for a task that fits on no node.
//!
//! A task releases its resources only when it has ended, so the waiting task is placed in a later
//! pass. Until then, each pass counts the resources of stopping tasks as free and reserves them for
//! the waiting task. This prevents needless extra preemptions, and keeps lower-priority tasks from
//! taking these resources. The scheduler stores nothing about a preemption: a new leader derives
//! the same decisions from the state.
//!
//! The stopped tasks are called victims. The scheduler prefers the node whose victims have the
//! lowest priority, and then the node with the fewest victims. The scheduler stops only as many
//! tasks as necessary. It never stops a task of a global service, and never takes a service below
//! its minimum number of running tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use skep_proto::model::{Mode, Service, ServiceId, Slot, Task, TaskId, TaskState};

use super::filter::TaskRequirements;
use super::node_set::{NodeSet, Resource, demand};
use skep_manager_state::store::{Change, State};

/// Maximum number of tasks that are stopped in one pass. Stopping these tasks triggers the next
/// pass, which continues the work.
const VICTIMS_MAX: usize = 1_024;

/// Maximum number of tasks to examine when the scheduler searches for tasks to preempt. The limit
/// applies to each group of waiting tasks. The search begins at a random node, so later passes
/// examine other nodes.
pub(super) const SEARCHED_TASKS_MAX: u32 = 20_000;

/// Maximum total number of tasks that the scheduler reads for one group. It is higher than
/// [`SEARCHED_TASKS_MAX`], because a node's tasks are read twice: to rank the node, and to choose
/// the victims. If the limit is reached, the next pass continues the work.
const READ_TASKS_MAX: u32 = 3 * SEARCHED_TASKS_MAX;

type Amounts = BTreeMap<Resource, u64>;

/// A node's rank as a target for preemption. Smaller is better. The fields are: the highest
/// priority among the tasks to stop, the number of these tasks, the waiting service's task count on
/// the node, and the node index.
type PreemptionRank = Reverse<(Option<u32>, usize, u32, usize)>;

/// The preemptions of one pass.
#[derive(Debug)]
pub(super) struct Preemption<'a> {
    state: &'a State,
    /// For each examined node, the resources that its stopping tasks will release. Resources that
    /// are already reserved for waiting tasks are not included.
    released: BTreeMap<usize, Amounts>,
    victims: BTreeSet<TaskId>,
    /// How many more tasks of each service may be stopped. Only services with a minimum number of
    /// running tasks have an entry.
    spare: BTreeMap<ServiceId, u32>,
    /// Number of tasks that were read for the current group.
    read: u32,
}

impl<'a> Preemption<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self { state, released: BTreeMap::new(), victims: BTreeSet::new(), spare: BTreeMap::new(), read: 0 }
    }

    /// Resets the search budget for a new task group. All calls for one group share this budget.
    pub(super) fn begin_group(&mut self) {
        self.read = 0;
    }

    /// Returns the changes that stop the preempted tasks.
    pub(super) fn into_changes(self) -> Vec<Change> {
        let victims = self.victims.iter().filter_map(|id| self.state.task(*id));
        victims.map(|task| Change::PreemptTask { task: task.id, if_version: task.meta.version }).collect()
    }

    /// Reserves resources for `count` tasks on the nodes with these indexes. Returns the number of
    /// tasks for which resources were found.
    pub(super) fn make_room(
        &mut self,
        nodes: &mut NodeSet<'_>,
        need: &TaskRequirements<'_>,
        count: usize,
        among: impl Iterator<Item = usize>,
    ) -> usize {
        let mut offers: BinaryHeap<PreemptionRank> =
            among.filter_map(|index| self.offer(nodes, need, index, SEARCHED_TASKS_MAX)).collect();
        let mut found = 0;
        while found < count && self.victims.len() < VICTIMS_MAX {
            let Some(Reverse((.., index))) = offers.pop() else { break };
            // Choose the tasks to preempt again. Since this node was ranked, preemptions on other
            // nodes may have reduced a service to its minimum number of running tasks.
            let Some(victims) = self.victims_on(nodes, need, index, READ_TASKS_MAX) else { continue };
            self.reserve(nodes, need, index, &victims);
            found += 1;
            if found < count {
                offers.extend(self.offer(nodes, need, index, READ_TASKS_MAX));
            }
        }
        found
    }

    fn offer(
        &mut self,
        nodes: &NodeSet<'_>,
        need: &TaskRequirements<'_>,
        index: usize,
        limit: u32,
    ) -> Option<PreemptionRank> {
        let victims = self.victims_on(nodes, need, index, limit)?;
        let highest = victims.iter().map(|task| self.priority(task)).max();
        Some(Reverse((highest, victims.len(), nodes.service_tasks(index), index)))
    }

    /// Returns the tasks to preempt on a node so that the waiting task fits, or `None` if
    /// preemption cannot free enough resources there. `limit` is the maximum number of tasks to
    /// read for the current group. Once the limit is reached, this function chooses no more tasks
    /// to preempt.
    fn victims_on(
        &mut self,
        nodes: &NodeSet<'_>,
        need: &TaskRequirements<'_>,
        index: usize,
        limit: u32,
    ) -> Option<Vec<&'a Task>> {
        let (state, candidate, may_read) = (self.state, nodes.get(index), self.read < limit);
        // Always check a node that has stopping tasks, even after the read limit is reached. An
        // earlier pass may have freed enough resources there, so that no more tasks need to be
        // preempted.
        if !(may_read || candidate.has_stopping_tasks()) || !need.lacks_only_resources(nodes, index) {
            return None;
        }
        let stopping = || total(state, state.stopping_on(candidate.node.id));
        let released = self.released.entry(index).or_insert_with(stopping);
        let coming = |resource: &Resource| nodes.free(index, resource).saturating_add(amount(released, resource));
        let lack: Amounts =
            demand(need.revision).map(|(it, wanted)| (it.clone(), wanted.saturating_sub(coming(&it)))).collect();
        let covers = |freed: &Amounts| lack.iter().all(|(resource, lack)| amount(freed, resource) >= *lack);
        if covers(&Amounts::new()) {
            return Some(Vec::new());
        }
        if !may_read {
            return None;
        }
        // Count at most `SEARCHED_TASKS_MAX` reads for one node. Otherwise, ranking one very large
        // node could use up `READ_TASKS_MAX`, and leave no budget for choosing the tasks to
        // preempt.
        self.read += candidate.active.min(SEARCHED_TASKS_MAX);
        let tasks = state.tasks_on(candidate.node.id).filter(|task| task.holds_resources());
        let mut others: Vec<&Task> = tasks.filter(|task| self.may_stop(task, need)).collect();
        others.sort_by_cached_key(|task| (self.priority(task), Reverse(task.meta.created_at), task.id));
        let (mut victims, mut freed) = (Vec::<&Task>::new(), Amounts::new());
        for task in others {
            let helps = |(resource, _): (Resource, u64)| amount(&freed, &resource) < amount(&lack, &resource);
            let same = || victims.iter().filter(|other| other.service == task.service).count();
            if holdings(state, task).any(helps) && self.spare(task.service).is_none_or(|spare| same() < spare) {
                add(&mut freed, holdings(state, task));
                victims.push(task);
            }
        }
        if !covers(&freed) {
            return None;
        }
        // Preempting one large task can make earlier choices unnecessary. Remove the unnecessary
        // tasks from the list, highest priority first.
        for place in (0..victims.len()).rev() {
            let task = victims.remove(place);
            if !covers(&total(state, victims.iter().copied())) {
                victims.insert(place, task);
            }
        }
        Some(victims)
    }

    fn may_stop(&self, task: &Task, need: &TaskRequirements<'_>) -> bool {
        task.desired.is_live()
            && matches!(task.slot, Slot::Replica(_))
            && self.priority(task) < need.priority
            && !self.victims.contains(&task.id)
            && !need
                .neighbors
                .iter()
                .any(|(rule, _)| !rule.is_anti && !rule.is_soft && rule.service == Some(task.service))
    }

    fn priority(&self, task: &Task) -> u32 {
        self.state.service(task.service).map_or(0, |service| service.spec.task.placement.priority)
    }

    /// Returns how many more tasks of a service may stop, or `None` if the service has no minimum.
    fn spare(&mut self, id: ServiceId) -> Option<usize> {
        let state = self.state;
        let least = state.service(id).map(|service| minimum(service)).filter(|least| *least > 0)?;
        let spare = self.spare.entry(id).or_insert_with(|| {
            let has_contact =
                |task: &Task| task.node.and_then(|node| state.node(node)).is_some_and(|node| node.has_contact());
            let runs = |task: &&Task| task.is_live() && task.status.state == TaskState::Running && has_contact(task);
            let running = state.slots(id).filter(|(_, tasks)| tasks.iter().any(runs)).count();
            u32::try_from(running).unwrap_or(u32::MAX).saturating_sub(least)
        });
        usize::try_from(*spare).ok()
    }

    /// Marks the `victims` to be stopped, and reserves resources for one waiting task. The waiting
    /// task first gets the resources that stopping tasks will release. The rest comes from the
    /// node's free resources.
    fn reserve(&mut self, nodes: &mut NodeSet<'_>, need: &TaskRequirements<'_>, index: usize, victims: &[&Task]) {
        let released = self.released.entry(index).or_default();
        for task in victims {
            add(released, holdings(self.state, task));
            self.victims.insert(task.id);
            self.spare.entry(task.service).and_modify(|spare| *spare = spare.saturating_sub(1));
        }
        for (resource, wanted) in demand(need.revision) {
            let left = amount(released, &resource);
            nodes.take(index, &resource, wanted.saturating_sub(left));
            released.insert(resource, left.saturating_sub(wanted));
        }
        nodes.reserve(index);
    }
}

fn minimum(service: &Service) -> u32 {
    if let Mode::Replicated { replicas } = service.spec.mode { service.spec.min_available.of(replicas) } else { 0 }
}

/// Returns the resources that a task has reserved.
fn holdings<'a>(state: &'a State, task: &Task) -> impl Iterator<Item = (Resource, u64)> + use<'a> {
    let revision = state.service(task.service).and_then(|service| service.revision_of(task));
    revision.into_iter().flat_map(|revision| demand(revision))
}

fn total<'t>(state: &State, tasks: impl Iterator<Item = &'t Task>) -> Amounts {
    let mut sum = Amounts::new();
    tasks.for_each(|task| add(&mut sum, holdings(state, task)));
    sum
}

fn add(sum: &mut Amounts, more: impl Iterator<Item = (Resource, u64)>) {
    for (resource, count) in more {
        let entry = sum.entry(resource).or_default();
        *entry = entry.saturating_add(count);
    }
}

fn amount(amounts: &Amounts, resource: &Resource) -> u64 {
    amounts.get(resource).copied().unwrap_or(0)
}
