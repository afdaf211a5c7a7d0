//! Finds *displaced* slots: replicas that cannot run because the cluster lacks capacity, not
//! because of an update. An update does not wait for these slots.
//!
//! A slot is displaced in three cases:
//! - The slot never had a task on a node.
//! - The slot's last task lost its node. Exception: the update had already stopped that task, and
//!   the new task would not fit on the lost node either.
//! - Another slot, which was not running before, has taken the capacity of this slot's last task.
//!   So the service has as many running tasks as before.
//!
//! These cases are narrow on purpose. A slot must not count as displaced if the new spec itself
//! fits on no node. The update would then skip one slot after another, and stop more running tasks
//! than its parallelism allows.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{DesiredState, Mode, Moment, NodeId, Slot, Task, TaskState, UpdateState};

use super::{monitor, update};
use crate::successors::places;
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};

/// Returns the displaced slots among `unplaced`. Each slot in `unplaced` has a newest task that
/// fits on no node. Such a slot is displaced if the update did not cause this lack of capacity.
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
    // Prefer the last task that actually ran, because newer tasks may have lost their node before
    // they started. Assume that an orphaned task ran.
    let may_have_run = |task: &&&Task| task.status.running_since.is_some() || task.status.state == TaskState::Orphaned;
    let last = earlier().find(may_have_run).or(earlier().next());
    let Some(last) = last else { return head.replaces.is_none() };
    let is_lost = || last.desired.is_live() || was_moved(view, last) || places::fits_in_place_of(view, head, last);
    (lost_its_node(view, last) && is_lost()) || arrivals.has_taken_room_of(view, last)
}

/// Returns how many of these slots wait for a node, through no fault of the update. `serving` is the number of slots that run.
pub(super) fn absent(view: &PlannerView<'_>, unplaced: &[&SlotTasks<'_>], serving: usize) -> usize {
    let mut unplaced =
        Vec::from_iter(unplaced.iter().copied().filter(|tasks| places::lacks_node(view, tasks, serving > 0)));
    // If no task runs, a slot that has had a node during the update has shown nothing about the new spec.
    if let Some(update) = update::under_way(view).filter(|_| serving == 0) {
        unplaced.retain(|tasks| tasks.all.iter().all(|it| it.node.is_none() || it.meta.created_at < update.started_at));
    }
    // Slots take each other's nodes during an update, so their number says more than their histories.
    let is_whole = update::under_way(view).is_some_and(|it| it.replaces && serving >= it.running as usize);
    if is_whole { unplaced.len() } else { among(view, &unplaced).len() }
}

/// Returns the number of replicas before the update. Further ones must find a node.
pub(super) fn replicas_before(view: &PlannerView<'_>) -> usize {
    let before = view.service.last_good_version().and_then(|version| view.service.past_spec(version));
    match before.map(|spec| spec.mode) {
        Some(Mode::Replicated { replicas }) => usize::try_from(replicas).unwrap_or(usize::MAX),
        _ => 0,
    }
}

/// Returns whether the current update has stopped the running task of a slot, and the new spec does
/// not allow its node. Such a slot is down because of the update alone.
pub(super) fn is_stranded(view: &PlannerView<'_>, tasks: &SlotTasks<'_>) -> bool {
    let Some((head, status)) = tasks.head().zip(update::under_way(view)) else { return false };
    let Some(old) = head.replaces.and_then(|id| view.state.task(id)) else { return false };
    let is_forbidden = view.node_of(old).is_some_and(|node| !view.service.current().task.placement.allows(node));
    let has_run = old.status.running_since.is_some();
    head.meta.created_at >= status.started_at && is_forbidden && has_run && was_stopped(view, old) && !old.is_preempted
}

/// Returns whether this stopped task must stay in the history until the update is complete. The
/// task must stay if it is the only record that the slot ran before the update. Without that
/// record, the slot would look like a new slot, and the slot whose capacity it took would wrongly
/// count as displaced.
pub(super) fn needs(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, task: &Task) -> bool {
    let status = view.service.update_status.as_ref();
    let is_open = status.is_some_and(|status| status.replaces && status.state != UpdateState::Completed);
    is_open
        && task.desired != DesiredState::Remove
        && tasks.newest().is_some_and(|newest| newest.node.is_some())
        && monitor::fallback(view, tasks).is_some_and(|fallback| fallback.id == task.id)
}

/// For each node, the slot that most recently moved to it. A slot moves to a node when it gets a
/// task there and its previous task was not on that node.
#[derive(Debug, Default)]
struct Arrivals<'a>(BTreeMap<NodeId, Arrival<'a>>);

#[derive(Clone, Copy, Debug)]
struct Arrival<'a> {
    at: Moment,
    /// Object version of the slot's first task on the new node.
    version: u64,
    slot: Slot,
    /// The previous task of the slot, on another node.
    previous: Option<&'a Task>,
}

impl<'a> Arrivals<'a> {
    /// Finds for each node the slot that arrived there most recently. Considers all tasks of the
    /// service, including ended tasks.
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

    /// Returns whether the capacity that the ended task `last` freed was taken by a slot that was
    /// not running before. The update may instead have moved a running slot into that capacity.
    /// Such a move frees capacity on the moved slot's old node, so the check is repeated for that
    /// node.
    ///
    /// Uses both timestamps and versions to order the events. Timestamps alone are unreliable,
    /// because they come from different leaders' clocks. Versions alone are unreliable, because
    /// every change gives a task a new version.
    fn has_taken_room_of(&self, view: &PlannerView<'_>, last: &Task) -> bool {
        let mut left = last;
        // Limit the number of iterations, because slots that have swapped nodes form a cycle.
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

/// Returns whether the managers stopped the task while its node was healthy, for example during an
/// update.
fn was_stopped(view: &PlannerView<'_>, task: &Task) -> bool {
    !task.desired.is_live()
        && matches!(task.status.state, TaskState::Running | TaskState::Shutdown)
        && (task.status.error.is_empty() || task.status.is_killed_at_stop())
        && !lost_its_node(view, task)
}

/// Returns the time when the task started to run on its node. For an orphaned task that never ran,
/// returns the time when it was marked as orphaned. For a task that may still start, returns the
/// current time.
fn arrived_at(view: &PlannerView<'_>, task: &Task) -> Option<Moment> {
    let status = &task.status;
    let removed = (status.state == TaskState::Orphaned).then_some(status.applied_at);
    status.running_since.or(removed).or(task.holds_resources().then_some(view.now))
}

fn lost_its_node(view: &PlannerView<'_>, task: &Task) -> bool {
    view.node_fit(task) != NodeFit::Suitable || was_moved(view, task)
}

/// Returns whether the task was moved to another node, rather than stopped by an update.
fn was_moved(view: &PlannerView<'_>, task: &Task) -> bool {
    task.status.state == TaskState::Orphaned || view.is_misplaced(task)
}
