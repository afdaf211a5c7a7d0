//! Moves tasks away from drained nodes. If possible, the replacement is already running when the
//! old task stops. The service always keeps its minimum number of running tasks.
//!
//! **Start first.** The replacement is created immediately, and the old task continues until the
//! replacement runs. In three cases, the old task stops before the replacement runs:
//! - the replacement has found no node within `PLACEMENT_TIME_MAX`, because every other node
//!   lacks resources or ports;
//! - an earlier replacement has failed;
//! - two tasks must not run at the same time in a slot. This applies to single-writer tasks, and to
//!   tasks that mount anything writable, unless their update order is `start-first`. It always
//!   applies to a task whose local volume is still empty, because a first write would bind the slot.
//!
//! **Order.** A task that stops first waits until its next node has the images ([`crate::successors::images`]). A task that no
//! other node can take stops last, and so does the task of a global service.
//!
//! **Minimum running tasks.** An old task may stop before its replacement runs, but only if the
//! service keeps its minimum number of running tasks. To check this, each plan counts the running
//! tasks and subtracts the tasks that the plan stops. If a replacement fails and the old task may
//! not stop, another replacement is created after the restart delay.

use std::sync::Arc;
use std::time::Duration;

use crate::data::DataBindings;
use skep_proto::model::{Availability, DesiredState, Mode, Moment, Service, Task, TaskState};

use super::plan::{AllowedStops, PlanDraft, SuccessorOptions, stop_task};
use super::{monitor, restart};
use crate::successors::order::{is_exclusive, last_failed_replacement};
use crate::successors::places;
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};
use skep_manager_state::store::{Change, ImageSupply};

/// Minimum delay before a failed replacement is retried, even if the restart delay is shorter.
const AGAIN_MIN: Duration = Duration::from_secs(1);

/// Interval at which a task that stops last looks at the others. Their changes wake only their own services.
const OTHERS_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns how many running tasks the plan may stop before their replacements run.
pub(super) fn allowed_stops<'a>(
    view: &PlannerView<'_>,
    slots: impl Iterator<Item = &'a SlotTasks<'a>>,
) -> AllowedStops {
    let Mode::Replicated { replicas } = view.service.spec.mode else { return AllowedStops::ANY };
    let demand = view.service.spec.min_available;
    if demand.of(replicas) == 0 {
        return AllowedStops::ANY;
    }
    let (mut available, mut finished) = (0, 0);
    for tasks in slots {
        available += usize::from(is_available(view, tasks));
        finished += u32::from(is_finished(view, tasks));
    }
    let wanted = replicas.saturating_sub(finished);
    let above = |minimum: u32| available.saturating_sub(usize::try_from(minimum).unwrap_or(usize::MAX));
    AllowedStops { moves: above(demand.of(wanted)), updates: above(demand.in_update(wanted)) }
}

/// Returns whether the slot's last task has ended and will not be restarted. If the minimum number
/// of running tasks is given as a percentage of the replicas, such slots do not count as replicas.
fn is_finished(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> bool {
    tasks.head().is_none() && tasks.newest().is_some_and(|last| restart::is_finished(view, last))
}

/// Returns whether the slot has a task that is running and should keep running.
pub(super) fn is_available(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> bool {
    tasks.wanted().any(|task| task.status.state == TaskState::Running && view.node_fit(task) != NodeFit::Lost)
}

/// Moves the newest task of the slot away from its drained node. Returns whether a change was added
/// to the plan.
pub(super) fn relocate(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    let runs = head.status.state == TaskState::Running;
    let single = is_exclusive(view, head);
    if view.state.away_obstacle(head).is_some() {
        draft.wake_at(view.now + monitor::AWAY_CHECK_INTERVAL);
        return false;
    }
    if runs && single && !draft.may_stop() {
        return false;
    }
    if runs && !single && !(last_failed_replacement(tasks, head).is_some() && draft.may_stop()) {
        return start_first(view, tasks, head, draft);
    }
    if runs {
        if !may_stop_now(view, head, draft) {
            return false;
        }
        draft.count_stop();
    }
    let stop = stop_task(head, DesiredState::Shutdown);
    let new = draft.new_task(view.service, head.slot, DesiredState::Ready, successor_options(view, tasks, head));
    draft.add_atomic(stop.into_iter().chain([new]).collect(), || {
        format!("{:?}: task {} leaves its drained node", head.slot, head.id)
    });
    true
}

/// Returns whether a running task may stop on its drained node before a successor runs. A task that can move waits for the
/// images on its next node, and any other one for the tasks that can move.
fn may_stop_now(view: &PlannerView<'_>, task: &Task, draft: &mut PlanDraft) -> bool {
    if places::other_places(view, task).next().is_some() {
        return *view.supply() == ImageSupply::Ready;
    }
    !awaits_others(view, task, draft)
}

/// Returns whether tasks of other services still move away from the node of a task. They may need it until their successors run.
pub(super) fn awaits_others(view: &PlannerView<'_>, task: &Task, draft: &mut PlanDraft) -> bool {
    let Some(node) = view.node_of(task).filter(|node| node.spec.availability == Availability::Drain) else {
        return false;
    };
    let moves = |other: &Task| {
        let is_replicated = |service: &&Arc<Service>| matches!(service.spec.mode, Mode::Replicated { .. });
        let Some(service) = view.state.service(other.service).filter(is_replicated) else { return false };
        let is_placed = |next: &Task| next.is_live() && next.holds_resources() && next.node != Some(node.id);
        let mut placed = view.state.slot(other.service, other.slot).filter(|next| is_placed(next));
        if other.status.state != TaskState::Running {
            return placed.any(|next| next.replaces == Some(other.id) && next.status.state < TaskState::Running);
        }
        let its_view = PlannerView::new(view.state, service, view.now, view.led_since);
        placed.next().is_some() || (other.is_live() && places::other_places(&its_view, other).next().is_some())
    };
    let mut others = view.state.tasks_on(node.id).filter(|other| other.service != task.service);
    let waits = node.has_contact() && others.any(moves);
    if waits {
        draft.wake_at(view.now + OTHERS_CHECK_INTERVAL);
    }
    waits
}

/// Creates the replacement while the old task is still running. If an earlier replacement has
/// failed, the next replacement is created only after the restart delay.
fn start_first(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task, draft: &mut PlanDraft) -> bool {
    let due =
        last_failed_replacement(tasks, head).map_or(Moment(0), |failed| failed.status.applied_at + retry_delay(view));
    if due > view.now {
        draft.wake_at(due);
        return false;
    }
    let new = draft.new_task(view.service, head.slot, DesiredState::Running, successor_options(view, tasks, head));
    draft.add_atomic(vec![new], || format!("{:?}: task {} is replaced before it leaves its node", head.slot, head.id));
    true
}

fn retry_delay(view: &PlannerView<'_>) -> Duration {
    view.service.current().task.restart.delay.max(AGAIN_MIN)
}

pub(super) fn successor_options(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, head: &Task) -> SuccessorOptions {
    let (start_after, restarts) = (head.start_after, restart::carried_restarts(view, head));
    let spec_version = Some(view.next_version(head));
    SuccessorOptions {
        replaces: Some(head.id),
        start_after,
        restarts,
        failures: restart::carried_failures(view, head),
        spec_version,
        last_created_at: tasks.last_created_at(),
    }
}

/// Deletes a replacement that does not run yet, if the old task stays after all. This happens if the
/// node of the old task has returned and both tasks have the same spec. It also happens if a
/// task that must stop first has to keep running on its drained node, because of the minimum.
pub(super) fn cancel_replacement(
    view: &PlannerView<'_>,
    tasks: &SlotTasks<'_>,
    head: &Task,
    draft: &mut PlanDraft,
) -> bool {
    let stays = |old: &Task| match view.node_fit(old) {
        NodeFit::Suitable => old.spec_version == head.spec_version || would_share_volumes(view, head),
        NodeFit::Drained => head.desired == DesiredState::Ready && is_exclusive(view, old) && !draft.may_stop(),
        NodeFit::Lost => false,
    };
    let runs = |task: &Task| task.status.state == TaskState::Running;
    if runs(head) || !tasks.wanted().any(|old| runs(old) && stays(old)) {
        return false;
    }
    let changes: Vec<Change> = stop_task(head, DesiredState::Remove).into_iter().collect();
    draft.add_atomic(changes, || format!("{:?}: task {} is not needed, the old task stays", tasks.slot, head.id));
    true
}

/// Returns whether a waiting task would start beside its predecessor on the same volumes, although the
/// update order forbids that. Without this task, the update replaces the predecessor in its turn.
fn would_share_volumes(view: &PlannerView<'_>, head: &Task) -> bool {
    (head.desired, head.status.state) == (DesiredState::Running, TaskState::Pending)
        && !view.service.rollout().start_first
        && (view.revision(head).is_some_and(|revision| crate::data::is_tied_to_data(view.service, revision))
            || view.state.volume_binding(view.service, head).is_some())
}

/// Stops a task on a drained node before its replacement is running. This happens when the
/// replacement has no node, or when an earlier replacement has failed.
pub(super) fn stop_without_replacement(
    view: &PlannerView<'_>,
    tasks: &SlotTasks<'_>,
    head: &Task,
    draft: &mut PlanDraft,
) -> bool {
    let Some(old) = tasks.wanted().find(|task| task.id != head.id && runs_on_drained_node(view, task)) else {
        return false;
    };
    if view.state.away_host(old).is_some() || !should_stop_old(view, tasks, (old, head), draft) || !draft.may_stop() {
        return false;
    }
    if head.status.state == TaskState::Pending && !is_exclusive(view, old) && awaits_others(view, old, draft) {
        return false;
    }
    draft.count_stop();
    let changes: Vec<Change> = stop_task(old, DesiredState::Shutdown).into_iter().collect();
    draft.add_atomic(changes, || format!("{:?}: task {} stops, its replacement does not run yet", tasks.slot, old.id));
    true
}

/// Returns whether the old task should stop before its replacement is running.
fn should_stop_old(
    view: &PlannerView<'_>,
    tasks: &SlotTasks<'_>,
    (old, head): (&Task, &Task),
    draft: &mut PlanDraft,
) -> bool {
    if is_exclusive(view, old) {
        return true;
    }
    if last_failed_replacement(tasks, old).is_some() {
        return *view.supply() == ImageSupply::Ready;
    }
    if head.status.state != TaskState::Pending {
        return false;
    }
    let due = view.placement_due(head);
    if let Some(at) = due {
        draft.wake_at(at);
    }
    due.is_none() && !places::has_room(view, head)
}

/// Returns whether the task is still running on a drained node.
pub(super) fn runs_on_drained_node(view: &PlannerView<'_>, task: &Task) -> bool {
    task.status.state == TaskState::Running && view.node_fit(task) == NodeFit::Drained
}
