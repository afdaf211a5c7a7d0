//! Reconciles one slot's tasks for one job run.

use skep_proto::model::{DesiredState, JobRun, Slot, Task, TaskState};

use super::super::plan::{PlanDraft, SuccessorOptions, stop_task};
use super::super::restart::{self, RestartDecision};
use super::super::{drain, slot};
use crate::successors::view::{NodeFit, PlannerView, SlotTasks};
use skep_manager_state::store::Change;

/// One slot in one run of a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunSlot<'a> {
    /// The tasks in this slot, from all runs of the job. A new task waits until the tasks of
    /// earlier runs have stopped.
    pub(super) tasks: &'a SlotTasks<'a>,
    pub(super) state: RunSlotState<'a>,
    run: RunVersion,
}

/// Identifies a job run, and the spec that its new tasks get.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunVersion {
    iteration: u64,
    spec_version: u64,
}

impl RunVersion {
    /// New tasks normally get the newest spec. But all tasks of a run must agree on the number of
    /// completions, because they use it to divide the work. If an update has changed this number,
    /// the run continues with the last spec that has the old number.
    pub(super) fn of(view: &PlannerView<'_>, run: &JobRun) -> Self {
        let service = view.service;
        let mut versions = service.revisions.keys().copied();
        let version = versions.rfind(|version| service.completions(*version) == Some(run.total));
        Self { iteration: run.iteration, spec_version: version.unwrap_or(service.spec_version) }
    }

    /// Makes the task that `change` creates a part of this run.
    pub(super) fn apply(self, mut change: Change) -> Change {
        if let Change::CreateTask(task) = &mut change {
            (task.job_iteration, task.spec_version) = (self.iteration, self.spec_version);
        }
        change
    }
}

/// The state of a slot in a run.
#[derive(Clone, Copy, Debug)]
pub(super) enum RunSlotState<'a> {
    /// The slot needs a task.
    Vacant,
    /// The slot has a task whose desired state is running. The task may already have failed.
    Active(&'a Task),
    /// The slot's last task is stopping. After that, the slot needs a new task.
    Stopping,
    /// A task has succeeded.
    Done,
    /// This task has failed, and the restart policy does not allow a restart.
    GivenUp(&'a Task),
}

impl<'a> RunSlot<'a> {
    pub(super) fn new(view: &PlannerView<'_>, tasks: &'a SlotTasks<'a>, run: RunVersion) -> Self {
        let own = || tasks.all.iter().copied().filter(|task| task.job_iteration == run.iteration);
        let state = match (own().rfind(|task| task.desired.is_live()), own().next_back()) {
            _ if own().any(|task| task.status.state == TaskState::Complete) => RunSlotState::Done,
            (Some(head), _) => RunSlotState::Active(head),
            (None, Some(last)) if restart::is_finished(view, last) => RunSlotState::GivenUp(last),
            _ if own().any(|task| may_run(view, task)) => RunSlotState::Stopping,
            _ => RunSlotState::Vacant,
        };
        Self { tasks, state, run }
    }

    fn own(&self) -> impl Iterator<Item = &'a Task> {
        self.tasks.all.iter().copied().filter(|task| task.job_iteration == self.run.iteration)
    }

    /// Returns whether the slot counts towards the limit of concurrent tasks. It counts while any
    /// of its tasks may still be running, even if another one has already succeeded.
    pub(super) fn is_busy(&self, view: &PlannerView<'_>) -> bool {
        matches!(self.state, RunSlotState::Active(_)) || self.own().any(|task| task.is_live() || may_run(view, task))
    }

    /// Returns a failed task whose failure was not counted yet. A task that was rejected during its
    /// start delay is returned only after the delay. Otherwise, new tasks would be created and
    /// rejected in a tight loop.
    pub(super) fn new_failure(&self, view: &PlannerView<'_>) -> Option<&'a Task> {
        let RunSlotState::Active(head) = self.state else { return None };
        let is_early = head.desired == DesiredState::Ready && slot::delay_end(view, head).is_some();
        (head.status.state.is_terminal() && !restart::was_moved(view, head) && !is_early).then_some(head)
    }

    /// Returns the change that creates the successor of an ended task, if the restart policy allows
    /// one.
    pub(super) fn successor(&self, view: &PlannerView<'_>, ended: &Task, draft: &mut PlanDraft) -> Option<Change> {
        let RestartDecision::Restart(from) = restart::decide(view, ended) else { return None };
        Some(self.new_task(view, SuccessorOptions { last_created_at: self.tasks.last_created_at(), ..from }, draft))
    }

    fn new_task(&self, view: &PlannerView<'_>, from: SuccessorOptions, draft: &mut PlanDraft) -> Change {
        self.run.apply(draft.new_task(view.service, self.tasks.slot, DesiredState::Ready, from))
    }

    /// Returns whether this job run has created a task in the slot.
    pub(super) fn has_begun(&self) -> bool {
        self.own().next().is_some()
    }

    /// Returns the changes that stop the slot's tasks. Tasks of other job runs are not affected.
    pub(super) fn stop_all(&self) -> impl Iterator<Item = Change> {
        self.own().filter_map(|task| stop_task(task, DesiredState::Shutdown))
    }

    /// Plans the next step for the slot's current task (`head`), which should be running. The
    /// caller handles failures.
    pub(super) fn reconcile(&self, view: &PlannerView<'_>, head: &Task, draft: &mut PlanDraft) {
        let has_ended = head.status.state.is_terminal();
        let must_leave = matches!(head.slot, Slot::Replica(_))
            && (view.node_fit(head) != NodeFit::Suitable || view.is_misplaced(head));
        let waits_with_old_spec = head.status.state == TaskState::Pending
            && head.spec_version != self.run.spec_version
            && view.is_outdated(head);
        if has_ended && !restart::was_moved(view, head) {
            slot::delay_end(view, head).into_iter().for_each(|due| draft.wake_at(due));
        } else if has_ended || must_leave || waits_with_old_spec {
            let new = self.new_task(view, drain::successor_options(view, self.tasks, head), draft);
            let changes = stop_task(head, DesiredState::Shutdown).into_iter().chain([new]).collect();
            draft.add_atomic(changes, || format!("{:?}: task {} cannot finish and is replaced", head.slot, head.id));
        } else {
            slot::start_prepared(view, self.tasks, head, draft);
        }
    }
}

/// Returns whether the task has not ended, and its node is still able to report when the task ends.
fn may_run(view: &PlannerView<'_>, task: &Task) -> bool {
    task.holds_resources() && view.node_fit(task) != NodeFit::Lost
}
