//! Moves tasks between nodes to rebalance a service ([`crate::balance`]). This module starts
//! automatic moves, and completes both automatic and manual moves.
//!
//! A move is optional, so it must never reduce the number of running tasks. The old task stops only
//! after the new one has run for the monitor time. If anything goes wrong before that, the new task
//! is deleted.
//!
//! The exception is a service whose tasks must stop first, because they write files. Its old task
//! stops as soon as the new one has a node with its images. The usual rules then start the new task, and this module
//! only records the result.

use std::time::Duration;

use skep_proto::model::{DesiredState, Moment, MoveStatus, Task, TaskState};

use super::monitor;
use super::plan::{CHANGES_MAX, PlanDraft, stop_task};
use crate::balance;
use crate::data::FirstWrites;
use crate::successors::places;
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};
use skep_manager_state::store::{Change, ImageSupply};

/// A move is cancelled if its new task is not running after this time. The time is sufficient to
/// pull a large image.
const START_TIME_MAX: Duration = Duration::from_secs(600);

/// Minimum time between two searches for possible moves, because a search reads all nodes and all
/// tasks of the service.
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// Starts the next moves if the service has automatic rebalancing and no other change is pending.
/// Tasks move only to nodes that have been ready for a full rebalancing interval, because other
/// nodes may be unstable.
pub(super) fn begin_when_due(view: &PlannerView<'_>, draft: &mut PlanDraft) {
    let (state, service) = (view.state, view.service);
    let Some(every) = service.spec.task.placement.rebalance_every else { return };
    if draft.changes_left() < CHANGES_MAX || balance::obstacle_in(view.state, service).is_some() {
        return;
    }
    // The last move may have a future timestamp, if the leader that recorded it had a fast clock.
    let last = service.placement_status.last_move.as_ref().map(|last| last.at);
    let due = last.map(|at| if view.is_in_future(at) { view.led_since } else { at } + every);
    if let Some(due) = due.filter(|due| *due > view.now) {
        return draft.wake_at(due);
    }
    if balance::unfinished(state, service) == 0 {
        let moves = balance::moves(state, service, balance::moves_at_once_in(state, service), view.now - every);
        let changes = balance::begin(state, service, &moves, view.now, draft.seed()).map(|it| it.changes);
        draft.add_atomic(changes.unwrap_or_default(), || format!("{} tasks move to emptier nodes", moves.len()));
        // A change of a node wakes only the services that have tasks on it. So search again after
        // one interval, or when a new node has been ready for long enough.
        let stable = state.nodes().filter(|node| node.accepts_tasks()).map(|node| node.status.since + every);
        let next_search = view.now + every.max(SEARCH_INTERVAL_MIN);
        draft.wake_at(stable.filter(|at| *at > view.now).fold(next_search, Moment::min));
    }
}

/// Plans the next step of the move in this slot. Returns `false` if the slot has no move, so that
/// the usual rules apply.
pub(super) fn reconcile(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    let Some(new) = tasks.head().filter(|head| head.is_move) else { return false };
    let serves = |task: &&Task| task.status.state == TaskState::Running && view.node_fit(task) == NodeFit::Suitable;
    let old = tasks.wanted().filter(serves).find(|task| Some(task.id) == new.replaces);
    // If the old task is gone and the new task has a node, the usual slot rules apply. If the new
    // task has no node yet, the move is cancelled below and the new task is deleted. That task may
    // run only on the move's target node, so it could wait forever.
    if old.is_none() && new.status.state != TaskState::Pending {
        return await_last_report(view, new, draft) || record_result(view, new, draft);
    }
    let stops_first = new.desired == DesiredState::Ready;
    let failure = match old {
        None => Some("the old task has stopped".to_owned()),
        Some(old) if [old, new].iter().any(|task| task.node.and_then(|id| view.state.away_node(id)).is_some()) => {
            Some("the daemon of one of the two nodes is away".to_owned())
        }
        Some(_) if stops_first && !draft.may_stop() => {
            Some("the old task must stop first, but --min-available forbids that".to_owned())
        }
        Some(_) if stops_first && let ImageSupply::Failed(_, why) = view.supply() => Some(why.clone()),
        Some(_) => failure(view, new, draft),
    };
    if let Some(error) = failure {
        give_up(view, new, error, draft);
    } else if stops_first && new.holds_resources() && *view.supply() == ImageSupply::Ready {
        draft.count_stop();
        let changes = old.and_then(|old| stop_task(old, DesiredState::Shutdown)).into_iter().collect();
        draft.add_atomic(changes, || format!("{:?}: the old task stops before task {} starts", tasks.slot, new.id));
    } else if new.status.state == TaskState::Running {
        match monitor::end(view, new) {
            Some(end) => draft.wake_at(end),
            None => {
                let changes = old.and_then(|old| stop_task(old, DesiredState::Shutdown)).into_iter().collect();
                draft.add_atomic(changes, || format!("{:?}: task {} has taken over", tasks.slot, new.id));
            }
        }
    }
    true
}

/// Deletes the new task of a move, and records the reason.
fn give_up(view: &PlannerView<'_>, new: &Task, error: String, draft: &mut PlanDraft) {
    let status = MoveStatus { at: view.now, error };
    let record = Change::SetMoveStatus { service: view.service.id, if_version: 0, status };
    let changes = stop_task(new, DesiredState::Remove).into_iter().chain([record]).collect();
    draft.add_atomic(changes, || format!("{:?}: the move with task {} is given up", new.slot, new.id));
}

/// Delays the start of the new task until the old task's copy is known to be empty, and gives the move up
/// if it is not. Returns whether the task must not start now.
fn await_last_report(view: &PlannerView<'_>, new: &Task, draft: &mut PlanDraft) -> bool {
    let old = new.replaces.and_then(|id| view.state.task(id)).filter(|old| !old.is_live());
    let copy = old.and_then(|old| view.state.unbound_copy(old));
    match copy.filter(|_| new.desired == DesiredState::Ready) {
        Some(copy) if copy.has_files => give_up(
            view,
            new,
            "the old task has saved files in its stop, so its replica starts there again".into(),
            draft,
        ),
        Some(_) if old.is_some_and(Task::holds_resources) => {}
        _ => return false,
    }
    true
}

/// Ends a move whose old task has stopped first, once the new task has failed or has run for the
/// monitor time. Returns whether a change was added to the plan.
fn record_result(view: &PlannerView<'_>, new: &Task, draft: &mut PlanDraft) -> bool {
    if !balance::awaits_result_in(view.state, view.service, new) {
        return false;
    }
    let error = failure(view, new, draft);
    if error.is_none() && new.status.state != TaskState::Running {
        return false;
    }
    if let Some(end) = monitor::end(view, new).filter(|_| error.is_none()) {
        draft.wake_at(end);
        return false;
    }
    let at = view.now.max(new.meta.created_at + Duration::from_millis(1));
    let status = MoveStatus { at, error: error.unwrap_or_default() };
    let record = Change::SetMoveStatus { service: view.service.id, if_version: 0, status };
    draft.add_atomic(vec![record], || format!("{:?}: the move with task {} has ended", new.slot, new.id));
    true
}

/// Returns why a move must be cancelled, or `None` if the move continues.
fn failure(view: &PlannerView<'_>, new: &Task, draft: &mut PlanDraft) -> Option<String> {
    let placement_due = view.placement_due(new).filter(|_| new.status.state == TaskState::Pending);
    let deadline = new.meta.created_at + START_TIME_MAX;
    let what = match new.status.state {
        state if state.is_terminal() && new.status.error.is_empty() => "has ended".to_owned(),
        state if state.is_terminal() => format!("has ended: {}", new.status.error),
        _ if view.is_outdated(new) => "is outdated, because the service has changed".to_owned(),
        _ if view.node_fit(new) != NodeFit::Suitable => "has lost its node".to_owned(),
        TaskState::Running => return None,
        TaskState::Pending if placement_due.is_none() && !places::has_room(view, new) => "has no room".to_owned(),
        _ if deadline <= view.now => format!("has not started within {} minutes", START_TIME_MAX.as_secs() / 60),
        _ => {
            draft.wake_at(placement_due.unwrap_or(deadline));
            return None;
        }
    };
    let node = view.node_of(new).map_or("", |node| &node.description.hostname);
    Some(format!("the new task on node {node} {what}"))
}
