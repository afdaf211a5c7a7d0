//! Decides whether a task can run until its successor does.

use skep_proto::model::{Task, TaskState};

use super::view::{NodeFit, PlannerView, SlotTasks};
use crate::data::{FirstWrites, ImageVolumes, SharedDatabases};

/// Returns whether this task and its replacement must not run at the same time, because one of them
/// is configured as a single writer or may write the files of the other one.
pub(crate) fn is_exclusive(view: &PlannerView<'_>, task: &Task) -> bool {
    let (service, current) = (view.service, view.service.current().as_ref());
    let writes = view.revision(task).into_iter().chain([current]).any(|it| service.moves_stop_first(&it.task));
    let is_single = view.state.is_single_writer(task) || current.task.is_single_writer();
    writes || is_single || view.state.unbound_copy(task).is_some()
}

/// Returns the newest replacement of `old` that has ended by itself, without a request to stop.
pub(crate) fn last_failed_replacement<'a>(tasks: &SlotTasks<'a>, old: &Task) -> Option<&'a Task> {
    let newer = tasks.all.iter().rev().copied().take_while(|task| task.id != old.id);
    let mut ended = newer.filter(|task| task.status.state.has_ended_by_itself());
    ended.next()
}

/// Returns the old task of a slot that continues beside its replacement.
pub(crate) fn staying_task<'a>(view: &PlannerView<'_>, tasks: &SlotTasks<'a>) -> Option<&'a Task> {
    let runs = |task: &&Task| task.status.state == TaskState::Running && view.node_fit(task) == NodeFit::Suitable;
    let stays = tasks.wanted().find(runs);
    let stays = stays.filter(|task| view.service.rollout().start_first && !view.state.is_single_writer(task));
    stays.filter(|task| !view.state.must_release_image_volume(view.service, task))
}
