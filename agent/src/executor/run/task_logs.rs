//! Finds the logs of a task. After a reboot, a task has no containers, but the runtime keeps their
//! logs until the task is removed.

use std::collections::BTreeSet;

use skep_proto::model::TaskId;
use skep_runtime::ContainerId;

use super::pre_start::{step_of, task_of_step};
use super::{RuntimeExecutor, failed};
use crate::executor::container::container_id;
use crate::executor::history;
use crate::order::TaskOrder;
use crate::sys::ExecError;

/// Returns the task that a container id is derived from.
fn task_of(id: &ContainerId) -> Option<TaskId> {
    let own = id.as_str().get(..32).and_then(|digits| u128::from_str_radix(digits, 16).ok()).map(TaskId::new);
    let own = own.filter(|task| task.container_ids().iter().any(|text| text == id.as_str()));
    own.or_else(|| task_of_step(id)).or_else(|| id.as_str().parse().ok())
}

impl RuntimeExecutor {
    /// Returns the tasks of which a reboot has left logs.
    pub(super) fn tasks_with_kept_logs(&self) -> BTreeSet<TaskId> {
        self.runtime.kept_logs().iter().filter_map(task_of).collect()
    }

    /// Returns the containers of a task that have a kept log, in the order in which they ran.
    pub(super) fn kept_logs(&self, task: TaskId) -> Vec<ContainerId> {
        let mut ids = self.runtime.kept_logs();
        ids.retain(|id| task_of(id) == Some(task));
        ids.sort_by_key(|id| (step_of(id).map_or(usize::MAX, |(_, number)| number), id.as_str().len()));
        ids
    }

    /// Lets the history read the logs of a task's containers, and these kept logs.
    pub(super) fn follow_logs(&self, order: &TaskOrder, mut containers: Vec<ContainerId>) {
        containers.extend(self.steps(order.task).into_iter().chain([container_id(&self.runtime, order.task)]));
        history::follow(&self.history, &self.runtime, order, &containers);
    }

    /// Lets the history secure a log that is about to be removed.
    pub(super) async fn hold_log(&self, id: &ContainerId) {
        if self.history.follows(id.as_str()) {
            let (history, id) = (self.history.clone(), id.clone());
            let holding = tokio::task::spawn_blocking(move || history.hold(id.as_str()));
            drop(tokio::time::timeout(history::HOLD_TIME_MAX, holding).await);
        }
    }

    pub(super) async fn remove_kept_logs(&self, task: TaskId) -> Result<(), ExecError> {
        for id in self.kept_logs(task) {
            self.hold_log(&id).await;
        }
        let removed = self.kept_logs(task).iter().try_for_each(|id| self.runtime.remove_kept_log(id));
        removed.map_err(|error| failed("remove the log", error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_log_is_assigned_to_its_task_by_the_container_id() {
        let task = TaskId::new(0xabc << 100);
        let owner = |id: String| task_of(&ContainerId::new(id).unwrap());
        assert_eq!(task.container_ids().map(owner), [Some(task); 3]);
        assert_eq!(owner(format!("pre-2-{task}")), Some(task));
        assert_eq!(owner(format!("{:0<64}", task.container_id_prefix())), None, "a container of a user");
    }
}
