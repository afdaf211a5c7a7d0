//! Removes unclaimed containers. A container is unclaimed if the daemon finds it at startup, but
//! its task is not in the task list.
//!
//! A new task must wait until an unclaimed container with the same id is gone. Otherwise, stopping
//! or removing the old container could affect the task's new container. The ids can be equal if the
//! daemon crashes after it has created a container, but before it has written the task to the task
//! list. The managers then assign the same task again.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::TaskId;

use super::{Worker, WorkerEffect};
use crate::task::{TaskEffect, TaskInput};

/// Containers that were found at startup but are not in the task list, by task id. A new task with
/// the same id must wait until the old container is removed. The map value is the step that this
/// new task has postponed, if any.
pub(super) type Unclaimed = BTreeMap<TaskId, Option<TaskEffect>>;

impl Worker {
    /// Begins to stop an unclaimed container. When the container has stopped, the worker removes
    /// it.
    pub(super) fn remove_unclaimed(&mut self, id: TaskId) -> WorkerEffect {
        self.unclaimed.insert(id, None);
        WorkerEffect::Stop(id, Duration::ZERO)
    }

    /// Handles the result of stopping or removing an unclaimed container. Returns `None` for any
    /// other input, which the caller must pass to the task with this id.
    pub(super) fn unclaimed_step(&mut self, id: TaskId, input: &TaskInput) -> Option<Vec<WorkerEffect>> {
        self.unclaimed.get(&id)?;
        match input {
            TaskInput::Stopped(_) => Some(vec![WorkerEffect::Remove(id)]),
            TaskInput::Removed(_) => {
                let waiting = self.unclaimed.remove(&id).flatten();
                Some(waiting.and_then(|effect| self.translate(id, effect)).into_iter().collect())
            }
            _ => None,
        }
    }

    /// Returns whether a step of a new task must wait until the unclaimed container with the same
    /// id is gone. Only the prepare step and the remove step are checked. The new task has no
    /// container yet, so it cannot request any other step.
    pub(super) fn waits_for_unclaimed(&mut self, id: TaskId, effect: TaskEffect) -> bool {
        let concerns = matches!(effect, TaskEffect::Prepare | TaskEffect::Remove);
        let unclaimed = self.unclaimed.get_mut(&id).filter(|_| concerns);
        unclaimed.map(|waiting| *waiting = Some(effect)).is_some()
    }
}
