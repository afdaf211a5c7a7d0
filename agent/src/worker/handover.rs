//! Keeps a task from starting while its predecessor on this node still writes the same data.
//!
//! The managers usually wait for the predecessor. They cannot if they have lost contact with the node,
//! or if they come from a backup and do not know the task.

use skep_proto::model::{DesiredState, Moment, ServiceId, TaskId, TaskState};

use super::{Worker, WorkerEffect};
use crate::executor::template::expand;
use crate::task::TaskInput;

impl Worker {
    /// Closes the start gate of a task that has not started, if a predecessor still runs.
    pub(super) fn hold_for_predecessors(&mut self, id: TaskId) {
        let is_new = self.tasks.get(&id).is_some_and(|task| task.machine.state() < TaskState::Starting);
        if is_new && self.has_predecessor(id) {
            self.successors.insert(id);
            self.tasks.entry(id).and_modify(|task| task.machine.forbid_start());
        }
    }

    /// Lets the tasks start whose predecessors have ended.
    pub(super) fn release_successors(&mut self, now: Moment) -> Vec<WorkerEffect> {
        let free: Vec<TaskId> = self.successors.iter().copied().filter(|id| !self.has_predecessor(*id)).collect();
        self.successors.retain(|id| !free.contains(id));
        free.into_iter().flat_map(|id| self.step(now, id, TaskInput::StartAllowed(self.may_start(id)))).collect()
    }

    /// Returns whether a task that must go still runs, and writes a source of this task. The managers
    /// order the known tasks of one service themselves.
    fn has_predecessor(&self, id: TaskId) -> bool {
        let (Some(own), sources) = (self.tasks.get(&id), self.written_sources(id)) else { return false };
        // Until the managers answer, the node knows neither which tasks must go, nor the latest bindings.
        if self.is_unconfirmed && !sources.is_empty() {
            return true;
        }
        self.tasks.iter().any(|(other_id, other)| {
            let is_unlisted = self.listed.as_ref().is_some_and(|listed| !listed.contains(other_id));
            let is_stopped = other.machine.desired() > DesiredState::Running && other.template.0 != own.template.0;
            let shares_source = || self.written_sources(*other_id).iter().any(|source| sources.contains(source));
            // The tasks of a slot can share a volume of their image, which no spec names.
            let shares_slot = || self.slot_of(id).is_some_and(|slot| self.slot_of(*other_id) == Some(slot));
            (is_unlisted || is_stopped || other.machine.is_forgetting())
                && (TaskState::Starting..=TaskState::Running).contains(&other.machine.state())
                && (shares_source() || shares_slot())
        })
    }

    /// Returns the service and the number of a replica.
    fn slot_of(&self, id: TaskId) -> Option<(ServiceId, u32)> {
        let order = self.order(id)?;
        (order.slot > 0).then_some((order.template.service, order.slot))
    }

    fn written_sources(&self, id: TaskId) -> Vec<String> {
        let Some(order) = self.order(id) else { return Vec::new() };
        let written = order.template.spec.data_mounts().filter(|mount| mount.is_written);
        written.filter_map(|mount| expand(&mount.source, &order, "").ok()).collect()
    }
}
