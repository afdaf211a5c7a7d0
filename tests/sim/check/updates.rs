//! Checks how many tasks an update stops at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_manager::store::State;
use skep_proto::model::{Availability, FailureAction, NodeId, Revision, Service, ServiceId, Slot, Task, TaskState};

use super::convergence::{has_room, is_current};
use super::{InvariantChecker, Verdict, violated};

/// The slots of a service that an update has stopped.
#[derive(Debug, Default)]
pub(super) struct StoppedSlots {
    /// The slots whose old task was stopped by the update, and whose new task has not run yet. Each
    /// value holds the node and the revision of the old task.
    down: BTreeMap<Slot, (NodeId, Arc<Revision>)>,
    /// Slots outside `down` that started an up-to-date task while `down` was not empty. Their tasks
    /// may have taken resources that the slots in `down` need.
    gained: BTreeSet<Slot>,
}

impl InvariantChecker {
    /// Records that a task runs, or has run and ended successfully.
    pub(super) fn record_run(&mut self, state: &State, task: &Task, before: Option<TaskState>) {
        let has_run = matches!(task.status.state, TaskState::Running | TaskState::Complete);
        if !has_run || before.is_some_and(|before| before >= TaskState::Running) {
            return;
        }
        self.forget_lost_slots(state, task.service);
        let (Some(slots), Some(service)) = (self.updates.get_mut(&task.service), state.service(task.service)) else {
            return;
        };
        // Decide whether this slot may have taken resources from the slots in `down`. This is
        // assumed if the task has the current spec. It is also assumed if a task with an older spec
        // has moved to a node on which the update stopped a task.
        let has_moved = state.slot(task.service, task.slot).all(|other| other.id == task.id || other.node != task.node);
        let took_over = has_moved && slots.down.values().any(|(node, _)| task.node == Some(*node));
        let is_gain = took_over || is_current(state, service, task);
        let left = slots.down.remove(&task.slot);
        if left.is_none() && !slots.down.is_empty() && is_gain {
            slots.gained.insert(task.slot);
        }
        // If this slot now runs on the old node of another slot in `down`, treat this as a swap.
        // Record this slot's old node for that other slot.
        if let Some(left) = left.filter(|(node, _)| task.node != Some(*node)) {
            let other = slots.down.values_mut().find(|(node, _)| task.node == Some(*node));
            other.into_iter().for_each(|other| *other = left.clone());
        }
        if slots.down.is_empty() {
            slots.gained.clear();
        }
    }

    /// An update must not stop more running tasks at once than its parallelism allows (one by
    /// default), because the new program may crash.
    ///
    /// A slot is "down" if its old task was stopped and its new task has not started yet. The check
    /// runs only when the update stops a task. At other times, more slots may be down, because a
    /// new task can crash after its monitor time. A slot does not count in these cases:
    /// - A new task has failed, and the user has asked the update to go on.
    /// - The old task had to leave its node anyway.
    /// - The new task fits on no node, because a second slot has taken the resources. The second
    ///   slot had no running task before, so the total number of running tasks has not dropped. The
    ///   update must continue, because the resources may never become free.
    pub(super) fn invariant_update_respects_its_parallelism(
        &mut self,
        state: &State,
        service: &Service,
        stopped: &[&Task],
    ) -> Verdict {
        let config = service.rollout();
        let tolerates = config.failure_action == FailureAction::Continue || config.max_failure_ratio.share() > 0.0;
        if tolerates && service.update_status.as_ref().is_some_and(|status| status.failure.is_some()) {
            self.updates.remove(&service.id);
        }
        let stopped: Vec<&&Task> = stopped.iter().filter(|task| is_replaced(state, task)).collect();
        if stopped.is_empty() {
            self.forget_lost_slots(state, service.id);
            self.updates.get_mut(&service.id).into_iter().for_each(|slots| slots.settle(state, service));
            return Ok(());
        }
        let slots = self.updates.entry(service.id).or_default();
        for task in &stopped {
            if let (Some(node), Some(revision)) = (task.node, service.revisions.get(&task.spec_version)) {
                slots.down.insert(task.slot, (node, Arc::clone(revision)));
                slots.gained.remove(&task.slot);
            }
        }
        self.forget_lost_slots(state, service.id);
        let most = usize::try_from(self.parallelism(state, service, &stopped)).unwrap_or(usize::MAX);
        let down: Vec<Slot> =
            self.updates.get(&service.id).into_iter().flat_map(|slots| slots.down.keys().copied()).collect();
        // Fail only if this log entry has added a slot to `down`. The other slots may be down
        // because of an earlier update with a higher parallelism.
        let has_grown = stopped.iter().any(|task| down.contains(&task.slot));
        if most == 0 || down.len() <= most || !has_grown {
            return Ok(());
        }
        let (id, tasks) = (service.id, describe_tasks(state, service));
        let details = format!("{down:?} of {id} are down for an update that replaces {most} at once{tasks}");
        violated("update_respects_its_parallelism", details)
    }

    /// Returns the parallelism of the update that has stopped these tasks. One Raft entry can both
    /// stop tasks and store a new spec. In that case, the parallelism of the previous spec applies.
    ///
    /// With `start-first`, the update creates the new task first and stops the old task later. The
    /// spec can change between these two steps. So the function returns the highest parallelism of
    /// all specs under which the replacement may have begun.
    fn parallelism(&self, state: &State, service: &Service, stopped: &[&&Task]) -> u32 {
        let began_before = |old: &Task| {
            let new = state.slot(service.id, old.slot).filter(|new| new.desired.is_live()).last();
            new.is_some_and(|new| new.meta.created_at != old.meta.updated_at)
        };
        if stopped.iter().all(|old| began_before(old)) {
            let oldest = stopped.iter().map(|old| old.spec_version).min().unwrap_or(0);
            return self.rollouts.highest_parallelism_after(service, oldest);
        }
        let has_successor = |old: &Task, version: u64| {
            state.slot(service.id, old.slot).any(|new| new.desired.is_live() && new.spec_version == version)
        };
        let earlier = self.rollouts.last_seen(service.id).filter(|before| {
            before.spec_version != service.spec_version
                && stopped.iter().all(|old| has_successor(old, before.spec_version))
        });
        earlier.unwrap_or(service).rollout().parallelism
    }

    /// Removes a slot from `down` if the slot needs no task any more, or if its old task had to
    /// leave its node anyway.
    fn forget_lost_slots(&mut self, state: &State, service: ServiceId) {
        let Some(slots) = self.updates.get_mut(&service) else { return };
        let unavailable = &self.unavailable_at;
        slots.down.retain(|slot, (node, revision)| {
            let suits = state.node(*node).is_some_and(|node| revision.task.placement.allows(node));
            let is_wanted = state.slot(service, *slot).any(|task| task.desired.is_live());
            // The slot of a global service gets no task while its node is paused.
            let is_paused = state.node(*node).is_some_and(|node| node.spec.availability == Availability::Pause);
            suits && is_wanted && !(is_paused && *slot == Slot::Node(*node)) && !unavailable.contains_key(node)
        });
    }
}

impl StoppedSlots {
    /// Returns whether the update has stopped the old task of this slot, and no new task has run
    /// there yet.
    pub(super) fn is_down(&self, slot: Slot) -> bool {
        self.down.contains_key(&slot)
    }

    /// Removes slots from `down` if their new task is pending because another slot took the
    /// resources. Removes at most one slot for each entry in `gained`.
    fn settle(&mut self, state: &State, service: &Service) {
        if self.gained.is_empty() {
            return;
        }
        let has_no_room = |slot: &Slot| {
            let tasks: Vec<&Task> = state.slot(service.id, *slot).collect();
            let new = tasks.iter().rfind(|task| task.desired.is_live());
            let waits = new.is_some_and(|new| new.status.state == TaskState::Pending && !has_room(state, service, new));
            // A task on a lost or drained node frees no resources that the new task could use.
            let is_usable =
                |node: NodeId| state.node(node).is_some_and(|node| node.has_contact() && !node.must_evict_tasks());
            waits && !tasks.iter().any(|task| task.holds_resources() && task.node.is_some_and(is_usable))
        };
        let waiting: Vec<Slot> = self.down.keys().copied().filter(has_no_room).collect();
        for slot in waiting {
            if self.gained.pop_first().is_some() {
                self.down.remove(&slot);
            }
        }
    }
}

/// Returns whether the update has stopped this task, and the slot has no other running task.
fn is_replaced(state: &State, old: &Task) -> bool {
    let live = || state.slot(old.service, old.slot).filter(|task| task.desired.is_live());
    live().last().is_some_and(|new| new.spec_version != old.spec_version)
        && !live().any(|task| task.status.state == TaskState::Running)
}

/// Returns one line for each task of the service.
fn describe_tasks(state: &State, service: &Service) -> String {
    let line = |task: &Task| {
        let Task { slot, id, spec_version, node, desired, .. } = task;
        let (node, state) = (node.map(|node| node.to_string()).unwrap_or_default(), task.status.state);
        format!("\n{slot:?}: task {id}, version {spec_version}, node {node}, desired {desired:?}, {state:?}")
    };
    state.slots(service.id).flat_map(|(_, tasks)| tasks).map(line).collect()
}
