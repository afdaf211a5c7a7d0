//! Counts tasks while they change, so that the metrics need not visit every task.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{ServiceId, Slot, Task, TaskState};

use super::index::count_down;
use super::state::State;
use super::task_table::Handle;

/// The properties of a task on which the counts depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CountedState {
    state: TaskState,
    runs: bool,
}

impl CountedState {
    pub(super) fn of(task: &Task) -> Self {
        Self { state: task.status.state, runs: runs(task) }
    }
}

fn runs(task: &Task) -> bool {
    task.desired.is_live() && task.status.state == TaskState::Running
}

impl State {
    /// Updates the counts for a change of one task. `None` stands for a task that does not exist.
    pub(super) fn update_counts(&mut self, handle: Handle, before: Option<CountedState>, after: Option<CountedState>) {
        if let Some(after) = after {
            *self.tasks_by_state.entry(after.state).or_default() += 1;
        }
        if let Some(before) = before {
            count_down(&mut self.tasks_by_state, before.state);
        }
        let [ran, is_running] = [before, after].map(|counted| counted.is_some_and(|it| it.runs));
        let task = self.tasks.get(handle);
        // A slot has two running tasks during a start-first update, and counts only once.
        if ran == is_running || self.slot(task.service, task.slot).any(|other| other.id != task.id && runs(other)) {
            return;
        }
        if is_running {
            *self.running_slots.entry(task.service).or_default() += 1;
        } else {
            count_down(&mut self.running_slots, task.service);
        }
    }

    /// Returns the number of tasks with this stored state.
    #[must_use]
    pub fn tasks_in(&self, state: TaskState) -> u32 {
        self.tasks_by_state.get(&state).copied().unwrap_or(0)
    }

    /// Returns for each service how many slots have a running task on a node with contact. Leaves
    /// out services without such a slot. Visits only the tasks of nodes without contact.
    #[must_use]
    pub fn running_replicas(&self) -> BTreeMap<ServiceId, u32> {
        let absent = self.nodes.values().filter(|entry| !entry.node.as_ref().is_some_and(|node| node.has_contact()));
        let tasks = absent.filter(|entry| entry.usage.active > 0).flat_map(|entry| &entry.tasks);
        let tasks = tasks.map(|&handle| self.tasks.get(handle)).filter(|task| runs(task));
        let doubtful: BTreeSet<(ServiceId, Slot)> = tasks.map(|task| (task.service, task.slot)).collect();
        let has_contact = |task: &Task| task.node.and_then(|id| self.node(id)).is_some_and(|node| node.has_contact());
        let mut counts = self.running_slots.clone();
        for (service, slot) in doubtful {
            if !self.slot(service, slot).any(|task| runs(task) && has_contact(task)) {
                count_down(&mut counts, service);
            }
        }
        counts
    }

    /// Returns whether a new task is the first successor of a task that has ended by itself.
    pub(super) fn is_restart(&self, new: &Task) -> bool {
        new.replaces.and_then(|id| self.task(id)).is_some_and(|old| old.status.state.has_ended_by_itself())
            && !self.slot(new.service, new.slot).any(|other| other.replaces == new.replaces)
    }
}
