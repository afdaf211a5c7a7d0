//! Removes unclaimed containers. A container is unclaimed if the daemon finds it at startup, but
//! its task is not in the task list.
//!
//! If the daemon crashes before it has written a new task to the task list, the managers assign
//! this task again. The container from the first assignment may still exist, and has the same id as
//! the new container. So the task waits until the old container is gone. Otherwise, a step for the
//! old container could affect the new container.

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

    /// Returns whether a step of a new task must wait until the unclaimed container is gone. Only
    /// the prepare step and the remove step are checked, because a task without a container
    /// requests no other steps.
    pub(super) fn waits_for_unclaimed(&mut self, id: TaskId, effect: TaskEffect) -> bool {
        let concerns = matches!(effect, TaskEffect::Prepare | TaskEffect::Remove);
        let unclaimed = self.unclaimed.get_mut(&id).filter(|_| concerns);
        unclaimed.map(|waiting| *waiting = Some(effect)).is_some()
    }
}
