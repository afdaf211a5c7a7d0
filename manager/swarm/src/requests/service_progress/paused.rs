//! Reports the progress of a service whose update is paused. Such a service runs tasks of several
//! spec versions, so the report counts all of them.

use skep_proto::model::{DesiredState, Mode, Service, Task, TaskFailure, TaskState, UpdateState};
use skep_proto::pb;

use super::{failure_progress, is_on_lost_node, is_running, to_u32};
use skep_manager_state::store::State;

/// A slot counts as failed when nodes have rejected this many of its tasks. Fewer rejections are
/// tolerated, because another node may still accept the slot's task.
const REJECTIONS_MAX: usize = 3;

/// Returns the progress, or `None` if the service is not replicated or its update is not paused.
pub(super) fn progress(state: &State, service: &Service) -> Option<pb::PausedProgress> {
    let Mode::Replicated { replicas } = service.spec.mode else { return None };
    if service.update_status.as_ref()?.state != UpdateState::Paused {
        return None;
    }
    let (mut progress, mut slots, mut failed) = (pb::PausedProgress::default(), 0, None);
    for (_, tasks) in state.slots(service.id) {
        let stops = |task: &&&Task| !task.desired.is_live() && task.holds_resources() && !is_on_lost_node(state, task);
        progress.stopping += to_u32(tasks.iter().filter(stops).count());
        let kept: Vec<&Task> = tasks.iter().copied().filter(|task| task.desired != DesiredState::Remove).collect();
        let has_succeeded = final_task(&kept).is_some_and(|task| task.status.state == TaskState::Complete);
        slots += u32::from(!kept.is_empty());
        progress.serving += u32::from(has_succeeded || kept.iter().any(|task| is_running(state, task)));
        if failed.is_none() && !has_succeeded {
            failed = failed_task(service, &kept);
        }
    }
    // Report no failure while the service is scaling down, because the orchestrator may still
    // remove the failed slot.
    progress.failure = failed.filter(|_| slots <= replicas).map(|task| failure_progress(state, &failure_of(task)));
    Some(progress)
}

/// Returns the last task of a slot if this task has ended by itself and is not restarted.
fn final_task<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    let last = tasks.last().copied().filter(|last| last.status.state.has_ended_by_itself());
    last.filter(|_| tasks.iter().all(|task| !task.desired.is_live()))
}

/// Returns the slot's failed task, if any. A task counts as failed if it will not be restarted, or
/// if it ended after the last change to the service. Older failures of restarted tasks are ignored,
/// so that the failure that paused the update is not reported again.
fn failed_task<'a>(service: &Service, tasks: &[&'a Task]) -> Option<&'a Task> {
    let cause = service.update_status.as_ref().and_then(|status| status.failure.as_ref()).map(|failure| failure.task);
    let is_recent = |task: &&Task| {
        let has_ended = !task.desired.is_live() && task.status.state.has_ended_by_itself();
        has_ended && task.meta.version > service.meta.version && cause != Some(task.id)
    };
    let (rejected, ended): (Vec<&Task>, Vec<&Task>) =
        tasks.iter().copied().filter(is_recent).partition(|task| task.status.state == TaskState::Rejected);
    ended.last().or(rejected.get(REJECTIONS_MAX - 1)).copied().or_else(|| final_task(tasks))
}

fn failure_of(task: &Task) -> TaskFailure {
    let error = &task.status.error;
    let reason = if error.is_empty() { "it ended with exit code 0".to_owned() } else { error.to_string() };
    TaskFailure { task: task.id, slot: task.slot, node: task.node, reason }
}
