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

/// After this many failed removals, the container stays until the next start of the daemon.
const FAILURES_MAX: u32 = 8;

/// Containers that were found at startup but are not in the task list, by task id. A new task with
/// the same id must wait until the old container is removed.
pub(super) type Unclaimed = BTreeMap<TaskId, UnclaimedRemoval>;

/// The progress of the removal of one unclaimed container.
#[derive(Debug, Default)]
pub(super) struct UnclaimedRemoval {
    failures: u32,
    /// The step that a new task with the same id has postponed.
    waiting: Option<TaskEffect>,
}

impl Worker {
    /// Begins to stop an unclaimed container. When the container has stopped, the worker removes
    /// it.
    pub(super) fn remove_unclaimed(&mut self, id: TaskId) -> WorkerEffect {
        self.unclaimed.insert(id, UnclaimedRemoval::default());
        WorkerEffect::Stop(id, Duration::ZERO)
    }

    /// Handles the result of stopping or removing an unclaimed container. Returns `None` for any
    /// other input, which the caller must pass to the task with this id.
    pub(super) fn unclaimed_step(&mut self, id: TaskId, input: &TaskInput) -> Option<Vec<WorkerEffect>> {
        let removal = self.unclaimed.get_mut(&id)?;
        match input {
            TaskInput::Stopped(_) => Some(vec![WorkerEffect::Remove(id)]),
            TaskInput::Removed(Err(_)) if removal.failures + 1 < FAILURES_MAX => {
                removal.failures += 1;
                Some(vec![WorkerEffect::Stop(id, Duration::ZERO)])
            }
            TaskInput::Removed(_) => {
                let waiting = self.unclaimed.remove(&id).and_then(|removal| removal.waiting);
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
        unclaimed.map(|removal| removal.waiting = Some(effect)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Moment, NodeId};

    use super::*;
    use crate::order::{Fault, FaultKind};

    #[test]
    fn failed_removal_of_an_unclaimed_container_is_repeated_up_to_a_limit() {
        let (mut worker, id) = (Worker::new(NodeId::new(1)), TaskId::new(1));
        let stop = worker.remove_unclaimed(id);
        for failure in 1..=FAILURES_MAX {
            assert_eq!(worker.step(Moment(0), id, TaskInput::Stopped(Ok(None))), [WorkerEffect::Remove(id)]);
            let fault = Fault { kind: FaultKind::Temporary, reason: "busy".to_owned() };
            let expected = Vec::from_iter((failure < FAILURES_MAX).then(|| stop.clone()));
            assert_eq!(worker.step(Moment(0), id, TaskInput::Removed(Err(fault))), expected, "failure {failure}");
        }
        assert!(worker.is_empty());
    }
}
