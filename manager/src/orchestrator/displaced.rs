//! Finds *displaced* slots: slots that would have no running task even without an update, because
//! the nodes do not have enough room for all slots. An update does not wait for these slots.
//!
//! A slot is displaced in three cases:
//! - The slot never had a task on a node.
//! - The slot's last task lost its node. If the update had already stopped that task, the new task
//!   must also fit on the lost node. If it would not fit, the update is the cause, not the lost
//!   node.
//! - Another slot that was not running has taken the room of the slot's last task. So the service
//!   has as many running tasks as before.
//!
//! The rules are this strict because an update to a spec that fits on no node must not stop more
//! running tasks than its parallelism allows.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Moment, NodeId, Slot, Task, TaskState};

use super::room;
use super::view::{NodeFit, PlannerView, SlotTasks};

/// Returns which of the `unplaced` slots are displaced. A slot is unplaced if its newest task has
/// found no node.
pub(super) fn among(view: &PlannerView<'_>, unplaced: &[&SlotTasks<'_>]) -> BTreeSet<Slot> {
    if unplaced.is_empty() {
        return BTreeSet::new();
    }
    let arrivals = Arrivals::of_service(view);
    unplaced.iter().filter(|tasks| is_displaced(view, tasks, &arrivals)).map(|tasks| tasks.slot).collect()
}

fn is_displaced(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, arrivals: &Arrivals<'_>) -> bool {
    let Some(head) = tasks.head() else { return false };
    let earlier = || tasks.all.iter().rev().filter(|task| task.id != head.id && task.node.is_some());
    // Use the last task that ran, because a newer task can lose its node before it starts. An
    // orphaned task does not show whether it ran, so assume that it did.
    let may_have_run = |task: &&&Task| task.status.running_since.is_some() || task.status.state == TaskState::Orphaned;
    let last = earlier().find(may_have_run).or(earlier().next());
    let Some(last) = last else { return head.replaces.is_none() };
    let is_lost = || last.desired.is_live() || was_moved(view, last) || room::fits_in_place_of(view, head, last);
    (lost_its_node(view, last) && is_lost()) || arrivals.has_taken_room_of(view, last)
}

/// For each node, the last slot that moved to it. A slot moves to a node if it gets a task there
/// and its previous task was not on this node.
#[derive(Debug, Default)]
struct Arrivals<'a>(BTreeMap<NodeId, Arrival<'a>>);

#[derive(Clone, Copy, Debug)]
struct Arrival<'a> {
    at: Moment,
    /// Version of the task that has arrived.
    version: u64,
    slot: Slot,
    /// The previous task of the slot, on another node.
    previous: Option<&'a Task>,
}

impl<'a> Arrivals<'a> {
    /// Finds out for each node which slot moved to it last. This considers all tasks of the
    /// service, including tasks that have ended.
    fn of_service(view: &PlannerView<'a>) -> Self {
        let mut arrivals = Self::default();
        for (slot, tasks) in view.state.slots(view.service.id) {
            let mut previous: Option<&Task> = None;
            for task in tasks {
                let Some((node, at)) = task.node.zip(arrived_at(view, task)) else { continue };
                if previous.is_none_or(|previous| previous.node != Some(node)) {
                    let arrival = Arrival { at, version: task.meta.version, slot, previous };
                    let newest = arrivals.0.entry(node).or_insert(arrival);
                    if (newest.at, newest.slot) < (at, slot) {
                        *newest = arrival;
                    }
                }
                previous = Some(task);
            }
        }
        arrivals
    }

    /// Returns whether a slot that was not running has taken the room of this task. The room may
    /// instead have gone to a slot whose old task the update stopped. That slot has freed its own
    /// room, so the search continues with that room.
    ///
    /// "Later" is checked both by time and by log version. Times alone are not sufficient, because
    /// they come from the clocks of different leaders. Versions alone are not sufficient, because a
    /// task gets a new version with each change.
    fn has_taken_room_of(&self, view: &PlannerView<'_>, last: &Task) -> bool {
        let mut left = last;
        // The loop is bounded, because slots that have swapped their nodes form a cycle.
        for _ in 0..self.0.len() {
            let is_later = |arrival: &&Arrival<'_>| {
                let is_later_in_log = arrival.version >= left.meta.version || left.status.state != TaskState::Shutdown;
                arrival.at >= left.status.applied_at && is_later_in_log && arrival.slot != left.slot
            };
            let newest = left.node.and_then(|node| self.0.get(&node)).filter(is_later);
            let Some(arrival) = newest.filter(|_| left.status.state.is_terminal()) else { return false };
            match arrival.previous.filter(|previous| was_stopped(view, previous)) {
                Some(previous) => left = previous,
                None => return true,
            }
        }
        false
    }
}

/// Returns whether the managers have stopped the task although it could have stayed on its node, as
/// they do in an update.
fn was_stopped(view: &PlannerView<'_>, task: &Task) -> bool {
    !task.desired.is_live()
        && matches!(task.status.state, TaskState::Running | TaskState::Shutdown)
        && task.status.error.is_empty()
        && !lost_its_node(view, task)
}

/// Returns when the task started to run on its node. If it never ran there, returns the time when
/// it was marked as orphaned. If it may still start, returns the current time.
fn arrived_at(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    let status = &task.status;
    let removed = (status.state == TaskState::Orphaned).then_some(status.applied_at);
    status.running_since.or(removed).or(task.holds_resources().then_some(view.now))
}

fn lost_its_node(view: &PlannerView<'_>, task: &Task) -> bool {
    view.node_fit(task) != NodeFit::Suitable || was_moved(view, task)
}

/// Returns whether the task was moved, and not stopped by an update.
fn was_moved(view: &PlannerView<'_>, task: &Task) -> bool {
    task.status.state == TaskState::Orphaned || view.is_misplaced(task)
}
