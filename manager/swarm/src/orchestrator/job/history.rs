//! Cleans up after a job. Stops the tasks of finished job runs, deletes old tasks, and removes a
//! job that is no longer needed.

use skep_proto::model::{ClusterSpec, DesiredState, JobRun, JobStatus, Slot, Task, TaskState};

use super::super::plan::{PlanDraft, stop_task};
use crate::successors::view::{PlannerView, SlotTasks};
use skep_manager_state::store::Change;

/// Stops and deletes the tasks that are not needed by any run of the job.
pub(super) fn clean_up(view: &PlannerView<'_>, status: &JobStatus, slots: &[SlotTasks<'_>], draft: &mut PlanDraft) {
    let changes = slots.iter().flat_map(|tasks| {
        let goal = move |(index, task)| stop_task(task, desired_end(view, status, tasks, index)?);
        tasks.all.iter().copied().enumerate().filter_map(goal)
    });
    // Take one change more than fits into the plan. The overflow tells the plan that work is left,
    // so that it schedules another plan.
    let changes = changes.take(draft.changes_left() + 1).collect();
    draft.add_independent(changes, || "the job no longer needs some tasks".to_owned());
}

/// Decides whether the task at this index must stop or be deleted. Returns `None` if the task needs
/// no change.
fn desired_end(
    view: &PlannerView<'_>,
    status: &JobStatus,
    tasks: &SlotTasks<'_>,
    index: usize,
) -> Option<DesiredState> {
    let task = tasks.all[index];
    let Some(run) = status.run(task.job_iteration) else { return Some(DesiredState::Remove) };
    if task.desired.is_live() {
        return (!run.is_active()).then_some(DesiredState::Shutdown);
    }
    let has_lost_slot = !run.is_active() && matches!(task.slot, Slot::Node(node) if view.state.node(node).is_none());
    (has_lost_slot || is_surplus(view, task, &tasks.all[index + 1..])).then_some(DesiredState::Remove)
}

/// Returns whether an ended task exceeds the task history limit. For each slot and job run, two
/// tasks are always kept: the newest one and the successful one. They show whether the slot needs
/// another task.
fn is_surplus(view: &PlannerView<'_>, task: &Task, newer: &[&Task]) -> bool {
    if newer.is_empty() || !task.status.state.is_terminal() || task.status.state == TaskState::Complete {
        return false;
    }
    let spec = view.state.cluster().map_or_else(ClusterSpec::default, |cluster| cluster.spec);
    let Ok(limit) = usize::try_from(spec.task_history_limit) else { return false };
    newer.iter().filter(|other| other.job_iteration == task.job_iteration).nth(limit.saturating_sub(1)).is_some()
}

/// Removes the service if enough time has passed since the job's last run ended.
pub(super) fn remove_when_due(view: &PlannerView<'_>, status: &JobStatus, draft: &mut PlanDraft) {
    let ended_at = status.runs.iter().filter_map(|run| run.ended_at).max();
    let Some((ended_at, after)) = ended_at.zip(view.service.spec.job.remove_after) else { return };
    if status.runs.iter().any(JobRun::is_active) {
        return;
    }
    let ended_at = if view.is_in_future(ended_at) { view.led_since } else { ended_at };
    if ended_at + after > view.now {
        return draft.wake_at(ended_at + after);
    }
    let remove = Change::RemoveService { service: view.service.id, if_version: view.service.meta.version };
    draft.add_atomic(vec![remove], || "the job has ended and is removed".to_owned());
}
