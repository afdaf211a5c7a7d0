//! Rolling updates: selects the slots that get the new spec next.
//!
//! The progress of an update is not stored separately. It can be derived from the tasks of each
//! slot, so a new leader continues where the old leader stopped.
//!
//! **Places.** An update has `parallelism` places, which work like the permits of a semaphore. A
//! slot takes a place when its old task is stopped. It releases the place when its new task has passed
//! its trial ([`monitor`]) and the update delay is over. The update status stores how
//! many slots were running when the update started. If fewer are running now, each missing slot
//! also takes a place. So if the new tasks do not run, the update stops at most `parallelism` old
//! tasks. The exception is a slot whose task was stopped by a move or a node failure, not by the
//! update. If the new task of such a slot fits on no node, the slot releases its place, and the
//! update continues without that slot.
//!
//! **Slots without a running task** get the new spec immediately. Updating such a slot stops no
//! running task, and shows early whether the new spec works. Each of these slots counts towards the
//! parallelism while its new task starts.
//!
//! **Minimum.** The update stops no task first that `min_available` needs. A minimum of all replicas counts as one less.
//!
//! **Slots on a node whose daemon is away** wait, without a place, until the node is back or down.
//! If this node shares a network with the service, all running slots wait.
//!
//! **Images.** The update stops no task first before the nodes have the new images ([`images`]).
//!
//! **Replicas without a node** do not keep the update from completing, if they had none before it.
//!
//! **Requests.** With routes, the update stops no task and does not complete until the leader's findings
//! allow it (see `platform.rs`).
//!
//! **Failed slots** do not count towards the parallelism if the update continues despite failures
//! ([`failure`]). The update then completes with a failure in its status. This failure is cleared
//! as soon as all new tasks keep running.

use skep_proto::model::{DesiredState, Moment, Task, TaskFailure, TaskState, UpdateState, UpdateStatus};

use super::plan::{PROPOSED_MAX, PlanDraft, REASONS_MAX, SuccessorOptions, stop_task};
use super::slot::{SlotPhase, blockers};
use super::{displaced, drain, failure, monitor};
use crate::successors::order::staying_task;
use crate::successors::view::{PlannerView, SlotTasks};
use crate::successors::{images, places};
use crate::updates::{ReleaseGate, spec_in_force};
use skep_manager_state::store::Change;

/// Maximum number of running slots that are updated in one plan. The changes for these slots form
/// one transaction, which must fit into a proposal. The next plan updates more slots.
const STOPS_MAX: usize = PROPOSED_MAX / 4;

/// A service's slots, grouped by their progress in the update.
#[derive(Debug, Default)]
pub(super) struct Rollout<'a> {
    /// Slots with an old spec and a running task.
    outdated: Vec<&'a SlotTasks<'a>>,
    /// Slots with an old spec and no running task.
    idle: Vec<&'a SlotTasks<'a>>,
    /// Number of all slots.
    slots: usize,
    /// Number of slots that have a running task, with any spec. This includes slots whose task has
    /// the newest spec and has completed successfully.
    running: usize,
    /// Number of slots that have a running task but still count towards the update's parallelism.
    taken_places: usize,
    /// Number of slots that have no running task, but a new task that is about to start.
    starting: usize,
    /// Number of slots that have no running task, but whose newest task is assigned to a node.
    placed: usize,
    /// Slots that have no running task, and whose newest task was not assigned to a node.
    unplaced: Vec<&'a SlotTasks<'a>>,
    /// Number of slots in `unplaced` that cannot run because the cluster lacks capacity, rather
    /// than because of the update ([`displaced`]).
    displaced: usize,
    /// Number of slots in `unplaced` whose old node the new spec forbids. They count towards the
    /// parallelism even if a displaced slot has come back in the meantime.
    stranded: usize,
    /// The earliest time at which the update may be able to move on to the next slot.
    place_free_at: Option<Moment>,
    /// When the monitor time of the last new task ends.
    monitor_ends_at: Option<Moment>,
    /// Number of slots whose newest task does not run yet.
    open: usize,
    /// Number of slots that have failed in this update and have not recovered yet. A slot recovers
    /// when its newest task has run for the monitor time. Failed slots count as running, so that
    /// they do not block the update.
    failed: usize,
    /// The failed slots whose new task was not scheduled before its deadline.
    overdue: Vec<&'a SlotTasks<'a>>,
    /// The failure of the first failed slot.
    failure: Option<TaskFailure>,
    /// The next time at which a new task reaches its deadline, or at which a failed slot may have
    /// recovered.
    recheck_at: Option<Moment>,
}

impl<'a> Rollout<'a> {
    /// Adds a slot to the group to which it belongs.
    pub(super) fn add(&mut self, view: &PlannerView<'_>, tasks: &'a SlotTasks<'a>, phase: SlotPhase) {
        self.slots += 1;
        match phase {
            _ if has_failed(view, tasks, phase) => self.add_failed(view, tasks, phase),
            SlotPhase::Settled { since } => {
                self.running += 1;
                self.add_settled(view, tasks, since);
            }
            SlotPhase::Outdated { .. } if drain::is_available(view, tasks) => {
                self.running += 1;
                self.outdated.push(tasks);
            }
            SlotPhase::Outdated { .. } | SlotPhase::Finished { outdated: true, .. } => {
                self.add_placed(tasks);
                self.idle.push(tasks);
            }
            SlotPhase::Finished { failed: false, .. } => self.running += 1,
            SlotPhase::Vacant => self.slots -= 1,
            // The minimum of running tasks can keep a new task on a drained node for any time.
            SlotPhase::Converging if tasks.head().is_some_and(|head| drain::runs_on_drained_node(view, head)) => {
                self.running += 1;
                self.add_settled(
                    view,
                    tasks,
                    tasks.head().and_then(|head| head.status.running_since).unwrap_or(view.now),
                );
            }
            SlotPhase::Converging | SlotPhase::Stuck | SlotPhase::Finished { .. } => self.add_open(view, tasks),
        }
    }

    /// Adds a slot that this plan has just changed. Such a slot always counts towards the update's
    /// parallelism.
    pub(super) fn add_changing(&mut self, view: &PlannerView<'_>, tasks: &SlotTasks<'_>) {
        self.slots += 1;
        self.open += 1;
        if drain::is_available(view, tasks) {
            self.running += 1;
            self.taken_places += 1;
        } else {
            self.starting += 1;
            self.add_placed(tasks);
        }
    }

    fn add_failed(&mut self, view: &PlannerView<'_>, tasks: &'a SlotTasks<'a>, phase: SlotPhase) {
        self.running += 1;
        self.failed += 1;
        let waits = tasks.head().is_some_and(|head| head.status.state == TaskState::Pending);
        if waits && !failure::has_failed_task(view, tasks) && !drain::is_available(view, tasks) {
            self.overdue.push(tasks);
        }
        self.failure = self.failure.take().or_else(|| monitor::last_failure(view, tasks));
        if let (SlotPhase::Settled { .. }, Some(head)) = (phase, tasks.head()) {
            self.recheck_by(monitor::end(view, head));
        }
    }

    fn recheck_by(&mut self, at: Option<Moment>) {
        self.recheck_at = self.recheck_at.into_iter().chain(at).min();
    }

    fn add_placed(&mut self, tasks: &SlotTasks<'_>) {
        self.placed += usize::from(tasks.head().is_some_and(Task::holds_resources));
    }

    /// Adds `count` slots that have no task yet.
    pub(super) fn add_missing(&mut self, count: usize) {
        self.open += count;
    }

    /// Adds a slot whose newest task is not running yet. The slot counts towards the update's
    /// parallelism if its old task is still running, or if its new task is about to start. It also
    /// counts if it moves to another node before its update delay is over.
    fn add_open(&mut self, view: &PlannerView<'_>, tasks: &'a SlotTasks<'a>) {
        self.open += 1;
        let head = tasks.head();
        self.recheck_by(head.and_then(|head| monitor::deadline(view, head)));
        if drain::is_available(view, tasks) {
            self.running += 1;
            let has_old = head.is_some_and(|head| monitor::old_beside(view, tasks, head).is_some());
            let updated = tasks.wanted().filter(|task| !view.is_outdated(task));
            let until = updated.filter_map(|task| delay_end(view, task, task.status.running_since?)).max();
            self.taken_places += usize::from(has_old || until.is_some());
            self.wake_by(until);
        } else if let Some(head) = head {
            let waits = head.status.state == TaskState::Pending;
            // An update gives the scheduler no time for a task that fits nowhere.
            let is_hopeless = || under_way(view).is_some() && places::lacks_node(view, tasks, true);
            let placement_due = view.placement_due(head).filter(|_| waits && !is_hopeless());
            if waits && placement_due.is_none() {
                self.unplaced.push(tasks);
            } else {
                self.starting += 1;
                self.add_placed(tasks);
            }
            self.wake_by(placement_due);
        }
    }

    /// Checks the slots whose new task has no node yet. If that task fits on a node, its slot
    /// counts as starting.
    fn check_unplaced(&mut self, view: &PlannerView<'_>) {
        // A slot that missed its start deadline normally counts as running. A displaced slot must
        // not, because it is already left out of the expected number of running slots. If it
        // counted as running, the update would stop one task more than its parallelism allows.
        self.displaced = displaced::among(view, &self.overdue).len();
        self.running -= self.displaced;
        let waits = |tasks: &SlotTasks<'_>| tasks.head().is_some_and(|head| places::will_get_node(view, tasks, head));
        let before = self.unplaced.len();
        self.unplaced.retain(|tasks| !waits(tasks));
        self.starting += before - self.unplaced.len();
        let displaced = displaced::among(view, &self.unplaced);
        self.displaced += displaced.len();
        let is_stranded =
            |tasks: &&&SlotTasks<'_>| !displaced.contains(&tasks.slot) && displaced::is_stranded(view, tasks);
        self.stranded = self.unplaced.iter().filter(is_stranded).count();
    }

    /// Lets the update complete without the replicas that had no node before it, and still have none.
    fn excuse_absent(&mut self, view: &PlannerView<'_>) {
        if self.unplaced.is_empty() && self.overdue.is_empty() {
            return;
        }
        let serving = self.running - self.failed;
        let (waiting, late) =
            (displaced::absent(view, &self.unplaced, serving), displaced::absent(view, &self.overdue, serving));
        if serving + waiting + late <= displaced::replicas_before(view) {
            self.open -= waiting;
            self.failed -= late;
            self.failure.take_if(|_| self.failed == 0);
        }
    }

    fn wake_by(&mut self, at: Option<Moment>) {
        self.place_free_at = self.place_free_at.into_iter().chain(at).min();
    }

    fn add_settled(&mut self, view: &PlannerView<'_>, tasks: &SlotTasks<'_>, since: Moment) {
        let Some(head) = tasks.head() else { return };
        let tried = monitor::trial_end(view, head).max(monitor::old_task_stop_time(view, tasks, head));
        self.monitor_ends_at = self.monitor_ends_at.max(tried).max(monitor::last_look(view, head));
        let until = tried.max(delay_end(view, head, since));
        self.taken_places += usize::from(until.is_some());
        self.wake_by(until);
    }

    /// Updates the next slots: all slots without a running task, and as many running slots as the
    /// update's parallelism allows.
    pub(super) fn advance(mut self, view: &PlannerView<'_>, draft: &mut PlanDraft) {
        if draft.changes_update_status() {
            return draft.wake_at(view.now);
        }
        let status = view.service.update_status.as_ref();
        let is_over = status.is_some_and(|status| status.state == UpdateState::Completed && status.failure.is_none());
        if let Some(at) = self.recheck_at.filter(|_| !is_over && !view.is_paused()) {
            draft.wake_at(at);
        }
        if self.outdated.is_empty() && self.idle.is_empty() {
            if !is_over {
                self.excuse_absent(view);
                self.complete(view, draft);
            }
            return;
        }
        // If a task of a new service has failed, replace no task until all new tasks have run for
        // the monitor time. This needs its own check, because a failure does not pause a service's
        // first rollout. That rollout normally replaces no tasks, but a lost node can return with
        // an outdated task.
        let has_failed = status.is_some_and(|status| status.state == UpdateState::Updating && !status.replaces);
        if view.is_paused() || (has_failed && !self.is_proven(draft)) {
            return;
        }
        self.check_unplaced(view);
        let mut opening = self.begin(view);
        let stops_first = !view.service.rollout().start_first;
        let is_held = view.gate.doubts_new_version() || (stops_first && view.gate != ReleaseGate::Open);
        if is_held || view.state.away_neighbor(view.service).is_some() {
            self.outdated.clear();
            draft.wake_at(view.now + monitor::AWAY_CHECK_INTERVAL);
        }
        self.outdated.retain(|tasks| tasks.wanted().all(|task| view.state.away_host(task).is_none()));
        let must_stop = |tasks: &&SlotTasks<'_>| staying_task(view, tasks).is_none();
        if self.outdated.iter().any(must_stop) && !images::allows_update(view) {
            self.outdated.retain(|tasks| !must_stop(tasks));
            // The status tells clients that the update has begun.
            draft.add_atomic(Vec::from_iter(opening.take()), || "the update waits for images".to_owned());
            if draft.changes_update_status() {
                return draft.wake_at(view.now);
            }
        }
        let places = self.free(view).min(STOPS_MAX);
        let next: Vec<_> =
            self.outdated.iter().filter(|tasks| keeps_minimum(view, tasks, draft)).take(places).collect();
        if !next.is_empty() {
            // Write the status even if it has not changed, so that the transaction checks the
            // service's version. If a user has paused the update or changed the spec in the
            // meantime, the store then refuses to stop the tasks.
            let unchanged = || under_way(view).map(|status| set_status(view, status.clone()));
            let mut changes: Vec<Change> = opening.take().or_else(unchanged).into_iter().collect();
            changes.extend(next.iter().flat_map(|tasks| replace(view, tasks, draft)));
            let slots = || next.iter().map(|tasks| tasks.slot).take(REASONS_MAX).collect::<Vec<_>>();
            draft.add_atomic(changes, || format!("{:?} get the new spec", slots()));
        }
        for tasks in &self.idle {
            let mut changes: Vec<Change> = opening.take().into_iter().collect();
            changes.extend(replace(view, tasks, draft));
            draft.add_atomic(changes, || format!("{:?} gets the new spec", tasks.slot));
        }
        if let Some(until) = self.place_free_at {
            draft.wake_at(until);
        }
    }

    /// Returns how many slots with a running task may be updated now.
    fn free(&self, view: &PlannerView<'_>) -> usize {
        let places = match usize::try_from(view.service.rollout().parallelism) {
            Ok(0) | Err(_) => return usize::MAX,
            Ok(places) => places,
        };
        let missing = self.expected(view).saturating_sub(self.running);
        places.saturating_sub(self.taken_places + missing.max(self.starting + self.idle.len() + self.stranded))
    }

    /// Returns how many slots are expected to run. If fewer slots run, the difference counts
    /// towards the update's parallelism. The result is the larger of two numbers: the count stored
    /// in the update status, and the number of slots with a running or assigned task. Slots for
    /// which the cluster lacks capacity are excluded.
    fn expected(&self, view: &PlannerView<'_>) -> usize {
        let ran = under_way(view).map_or(0, |status| usize::try_from(status.running).unwrap_or(usize::MAX));
        ran.max(self.running + self.placed).min(self.slots - self.displaced)
    }

    /// Returns the change that records the update's start and the expected number of running slots
    /// ([`Self::expected`]), or `None` if both are up to date. The stored number must grow when
    /// more slots run. Otherwise, an update that began while the service was down would expect no
    /// running slots, and could later stop all tasks at once. The number must shrink when slots
    /// lose their node. These slots may take the capacity that the update frees, and the update
    /// would then wait for a number that the service cannot reach.
    fn begin(&self, view: &PlannerView<'_>) -> Option<Change> {
        let running = u32::try_from(self.expected(view)).unwrap_or(u32::MAX);
        match under_way(view) {
            Some(status) if status.running == running => None,
            Some(status) => Some(set_status(view, UpdateStatus { running, ..status.clone() })),
            None => Some(set_status(view, UpdateStatus::begun(true, running, view.now))),
        }
    }

    /// Returns whether every new task has run for the monitor time. If not, the service is planned
    /// again at the end of this time.
    fn is_proven(&self, draft: &mut PlanDraft) -> bool {
        if let Some(until) = self.monitor_ends_at {
            draft.wake_at(until);
        }
        self.open == 0 && self.monitor_ends_at.is_none()
    }

    /// Completes the update if every slot has a new task, and each new task has failed or has run
    /// for the monitor time. A paused update completes only if it has slots and none of them has
    /// failed. So scaling to zero does not end a pause.
    fn complete(&self, view: &PlannerView<'_>, draft: &mut PlanDraft) {
        let status = view.service.update_status.as_ref();
        let is_updating = status.is_none_or(|status| status.state == UpdateState::Updating);
        let is_untested = self.slots == 0 && view.is_paused();
        if view.gate.doubts_new_version() {
            return draft.wake_at(view.now + monitor::AWAY_CHECK_INTERVAL);
        }
        if !self.is_proven(draft) || (self.failed > 0 && !is_updating) || is_untested {
            // New routes must not wait for a replica that may never run.
            if status.is_none() && spec_in_force(view.service).is_some() {
                let begun = set_status(view, UpdateStatus::begun(false, 0, view.now));
                draft.add_atomic(vec![begun], || "the new routes are in force".to_owned());
            }
            return;
        }
        let begun = status.cloned().unwrap_or_else(|| UpdateStatus::begun(false, 0, view.now));
        let how = match self.failed {
            0 if begun.stopped_first => {
                "; some old tasks stopped first, because they were the only obstacle".to_owned()
            }
            0 => String::new(),
            failed => format!(", but new tasks have failed in {failed} of {} slots", self.slots),
        };
        let done = UpdateStatus {
            state: UpdateState::Completed,
            completed_at: Some(view.now),
            message: format!("{} completed{how}", failure::name(&begun)),
            failure: self.failure.clone(),
            ..begun
        };
        draft.add_atomic(vec![set_status(view, done)], || "every slot has the new spec".to_owned());
    }
}

/// Returns whether the slot has failed in this update and has not recovered since.
fn has_failed(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, phase: SlotPhase) -> bool {
    let head = tasks.head();
    match phase {
        SlotPhase::Settled { .. } => {
            head.is_some_and(|head| monitor::end(view, head).is_some()) && failure::has_failed_task(view, tasks)
        }
        SlotPhase::Converging | SlotPhase::Stuck | SlotPhase::Finished { outdated: false, .. } => {
            head.is_some_and(|head| monitor::is_overdue(view, head)) || failure::has_failed_task(view, tasks)
        }
        SlotPhase::Vacant | SlotPhase::Outdated { .. } | SlotPhase::Finished { .. } => false,
    }
}

/// Returns the time when the update delay ends, or `None` if the delay is over. The delay begins
/// when this task starts. A task that was created before the update causes no delay. Neither does a
/// failed slot, because each of its restarts would begin the delay again.
fn delay_end(view: &PlannerView<'_>, task: &Task, since: Moment) -> Option<Moment> {
    let status = under_way(view).filter(|status| task.failures.in_update != status.started_at)?;
    let until = since + view.service.rollout().delay;
    // Skip the delay if the start time is in the future. Such a time was written by a leader with a
    // fast clock.
    let is_new = task.meta.created_at >= status.started_at || view.is_in_future(status.started_at);
    (is_new && !view.is_in_future(since) && until > view.now).then_some(until)
}

/// Returns the update status if an update is replacing tasks and is neither paused nor completed.
pub(super) fn under_way<'a>(view: &PlannerView<'a>) -> Option<&'a UpdateStatus> {
    view.service.update_status.as_ref().filter(|status| status.replaces && status.state == UpdateState::Updating)
}

/// Returns the change that sets the update status of the service.
pub(super) fn set_status(view: &PlannerView<'_>, status: UpdateStatus) -> Change {
    let (service, if_version) = (view.service.id, view.service.meta.version);
    Change::SetUpdateStatus { service, if_version, status: Some(status) }
}

/// Returns whether the service keeps its minimum of running tasks if this slot is updated. Counts its stop.
fn keeps_minimum(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> bool {
    if staying_task(view, tasks).is_some() {
        return true;
    }
    let may_stop = draft.may_stop_for_update();
    draft.count_stop();
    may_stop
}

/// Returns the changes that update one slot. The changes stop the old tasks and create a new task,
/// which starts when the old tasks have stopped. With `start-first`, the old task continues until
/// the new task has run for the monitor time.
fn replace(view: &PlannerView<'_>, tasks: &SlotTasks<'_>, draft: &mut PlanDraft) -> Vec<Change> {
    let stays = staying_task(view, tasks);
    let goes: Vec<&Task> = tasks.wanted().filter(|task| stays.is_none_or(|stays| stays.id != task.id)).collect();
    let waits =
        stays.is_none() && (goes.iter().any(|task| task.holds_resources()) || blockers(view, tasks).next().is_some());
    let desired = if waits { DesiredState::Ready } else { DesiredState::Running };
    // A previous task that has no node yet is deleted immediately, so `replaces` cannot point to
    // it. In that case, copy that task's own `replaces` value.
    let before = |task: &Task| if task.status.state < TaskState::Assigned { task.replaces } else { Some(task.id) };
    let replaces = stays.or(tasks.head()).or(tasks.newest()).and_then(before);
    let mut changes: Vec<Change> =
        goes.into_iter().filter_map(|task| stop_task(task, DesiredState::Shutdown)).collect();
    let from = SuccessorOptions { replaces, last_created_at: tasks.last_created_at(), ..SuccessorOptions::default() };
    changes.push(draft.new_task(view.service, tasks.slot, desired, from));
    changes
}
