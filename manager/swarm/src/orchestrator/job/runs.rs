//! Plans each run of a job: starts it on schedule, creates the tasks, counts the failures, and
//! decides when the run ends.

use std::time::Duration;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    JobRun, JobStatus, MissedRuns, Mode, Moment, NodeState, RunCause, RunState, Schedule, Slot, Task,
};

use super::super::global::{Eligibility, eligibility};
use super::super::plan::PlanDraft;
use super::super::slot;
use super::history;
use super::run_slot::{RunSlot, RunSlotState, RunVersion};
use crate::successors::view::{PlannerView, SlotTasks};
use skep_manager_state::store::{Change, JobIndex};

/// The number of tries for each task of a scheduled run, unless the job has a limit.
const SCHEDULED_TRIES: u32 = 3;

/// Maximum number of failures that are counted in one plan. These failures are written in one
/// transaction, which must fit into a proposal. The next plan counts the remaining failures.
const FAILURES_MAX: usize = 128;

/// For a job run with at most this many slots, each plan reads all slots. For a larger run, a plan
/// skips the finished slots.
const SMALL_RUN_MAX: u32 = 64;

/// A scheduled start counts as missed if no leader has handled it within this time. An election
/// takes much less time.
const MISSED_AFTER: Duration = Duration::from_secs(60);

/// Time in which the agents can tell a new leader about tasks that have ended during the election.
const REPORT_GRACE: Duration = Duration::from_secs(5);

/// Largest expected clock skew between two leaders. The stored time of the next run can be later
/// than the schedule says. That time is recomputed only if the difference exceeds this limit. A
/// smaller difference may just mean that the new leader's clock is behind. Recomputing the time
/// would then start the previous run again.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(3600);

/// Plans a job.
pub(in super::super) fn plan(view: &PlannerView<'_>, stored: &JobStatus, draft: &mut PlanDraft) {
    let mut status = stored.clone();
    advance_schedule(view, &mut status);
    if status != *stored {
        return draft.add_atomic(vec![set_status(view, status)], || "the schedule has advanced".to_owned());
    }
    status.next_run_at.into_iter().for_each(|at| draft.wake_at(at));
    let (slots, skipped) = read_slots(view, stored);
    let nothing = JobIndex::default();
    let skipped = skipped.unwrap_or(&nothing);
    history::clean_up(view, stored, &slots, draft);
    // Create no new task until all leftover tasks of finished job runs were told to stop. A new
    // task waits only for tasks that are already stopping, so it would otherwise run at the same
    // time as a leftover task.
    let must_stop = |task: &&Task| task.is_live() && !stored.run(task.job_iteration).is_some_and(JobRun::is_active);
    if slots.iter().any(|tasks| tasks.all.iter().any(must_stop)) {
        return;
    }
    for (index, run) in stored.runs.iter().enumerate() {
        let may_reopen = index + 1 == stored.runs.len() && waits_for_new_nodes(view, run);
        if !run.is_active() && !may_reopen {
            continue;
        }
        // A plan changes the status only once, because a second change would be based on a stale
        // version.
        if let Some((run, mut changes)) = RunPlanner::new(view, run, &slots, skipped).plan(draft) {
            let reason = format!("run {} is {:?} with {} failures", run.iteration, run.state, run.failures);
            status.runs[index] = run;
            changes.insert(0, set_status(view, status));
            return draft.add_atomic(changes, || reason);
        }
    }
    history::remove_when_due(view, stored, draft);
}

/// Returns the slots that a plan must read, in order. During a large job run, skips the finished
/// slots and also returns the [`JobIndex`] that describes them. Exception: if tasks of a deleted
/// run remain, returns all slots, because the plan must delete those tasks.
pub(in super::super) fn read_slots<'a>(
    view: &PlannerView<'a>,
    status: &JobStatus,
) -> (Vec<SlotTasks<'a>>, Option<&'a JobIndex>) {
    let (state, service) = (view.state, view.service);
    let is_large =
        !service.spec.mode.is_global() && status.runs.iter().any(|run| run.is_active() && run.total > SMALL_RUN_MAX);
    let index = state.job_index(service.id);
    let index = index.filter(|index| is_large && index.runs().all(|run| status.run(run).is_some()));
    let slots = match index {
        Some(index) => index.open_slots().map(|number| read_slot(view, Slot::Replica(number))).collect(),
        None => state.slots(service.id).map(|(slot, all)| SlotTasks { slot, all }).collect(),
    };
    (slots, index)
}

fn read_slot<'a>(view: &PlannerView<'a>, slot: Slot) -> SlotTasks<'a> {
    SlotTasks { slot, all: view.state.slot(view.service.id, slot).collect() }
}

/// Returns whether a completed run is resumed when a new node becomes eligible. As in Docker, a
/// global job also runs on nodes that join later. If the job has a schedule, such nodes wait for
/// the next run instead.
fn waits_for_new_nodes(view: &PlannerView<'_>, run: &JobRun) -> bool {
    let spec = &view.service.spec;
    run.state == RunState::Complete
        && spec.mode == Mode::GlobalJob
        && spec.job.schedule.is_none()
        && run.spec_version == view.service.spec_version
}

fn set_status(view: &PlannerView<'_>, status: JobStatus) -> Change {
    let (service, if_version) = (view.service.id, view.service.meta.version);
    Change::SetJobStatus { service, if_version, status: Box::new(status) }
}

/// Plans one run of a job.
struct RunPlanner<'a> {
    view: &'a PlannerView<'a>,
    run: &'a JobRun,
    version: RunVersion,
    /// The slots that the plan has read, in order.
    slots: Vec<RunSlot<'a>>,
    /// Describes the slots that the plan has skipped.
    skipped: &'a JobIndex,
}

impl<'a> RunPlanner<'a> {
    fn new(view: &'a PlannerView<'a>, run: &'a JobRun, slots: &'a [SlotTasks<'a>], skipped: &'a JobIndex) -> Self {
        let version = RunVersion::of(view, run);
        let slots = slots.iter().map(|tasks| RunSlot::new(view, tasks, version)).collect();
        Self { view, run, version, slots, skipped }
    }

    /// Plans the next step of a job run. If the run's status changes, returns the updated run,
    /// together with other changes for the same transaction. Otherwise adds the next step of each
    /// slot to `draft`, and returns `None`.
    fn plan(&self, draft: &mut PlanDraft) -> Option<(JobRun, Vec<Change>)> {
        if !self.run.is_active() {
            return self.reopened().map(|run| (run, Vec::new()));
        }
        let changed = self.count_failures(draft).or_else(|| self.ended().map(|run| (run, Vec::new())));
        if changed.is_none() {
            self.deadline().into_iter().for_each(|at| draft.wake_at(at));
            if self.view.may_create() {
                self.reconcile(draft);
                self.fill(draft);
            }
        }
        changed
    }

    /// Reopens an ended job run if a node needs a task, or if a task has succeeded after the run
    /// ended. Returns the run in the state `Running`, or `None` if it stays ended.
    fn reopened(&self) -> Option<JobRun> {
        if self.vacant().next().is_none() && self.completed() <= self.run.completed {
            return None;
        }
        let deadline = self.view.service.spec.job.time_limit.map(|limit| self.view.now + limit);
        Some(JobRun { state: RunState::Running, deadline, ended_at: None, message: String::new(), ..self.run.clone() })
    }

    /// Returns whether a failed task ends a scheduled run that has no limit of its own. The next run is its next try.
    fn was_last_try(&self, failed: &Task) -> bool {
        let spec = &self.view.service.spec;
        let has_limit = spec.job.backoff_limit.is_some() || spec.task.restart.max_attempts.is_some();
        // A task that has run for long begins its count again, so a run of one task counts all its failures.
        let earlier = if self.run.total == 1 { self.run.failures } else { failed.failures.in_a_row };
        spec.job.schedule.is_some() && !has_limit && earlier + 1 >= SCHEDULED_TRIES
    }

    /// Counts the tasks that have failed, and replaces them. If the job run has exceeded its
    /// back-off limit, ends the run instead.
    fn count_failures(&self, draft: &mut PlanDraft) -> Option<(JobRun, Vec<Change>)> {
        let failed = self.slots.iter().filter_map(|slot| Some((slot, slot.new_failure(self.view)?)));
        let failed: Vec<(&RunSlot<'_>, &Task)> = failed.take(FAILURES_MAX).collect();
        let (_, last) = failed.last()?;
        let failures = self.run.failures.saturating_add(to_u32(failed.len()));
        let mut changes: Vec<Change> = failed.iter().flat_map(|(slot, _)| slot.stop_all()).collect();
        let run = match self.view.service.spec.job.backoff_limit.filter(|limit| failures > *limit) {
            Some(limit) => {
                let what = self.describe_failure(last);
                self.end(RunState::Failed, format!("{what}; the back-off limit of {limit} allows no further attempt"))
            }
            None if let Some((_, task)) = failed.iter().find(|(_, task)| self.was_last_try(task)) => {
                let what = self.describe_failure(task);
                self.end(RunState::Failed, format!("{what}; a scheduled run gets {SCHEDULED_TRIES} tries"))
            }
            None => {
                // Skip removed nodes, because a task for such a node makes the store refuse the
                // whole transaction.
                let eligible =
                    failed.iter().filter(|(slot, _)| self.eligibility(slot.tasks.slot) != Eligibility::Ineligible);
                changes.extend(eligible.filter_map(|(slot, task)| slot.successor(self.view, task, draft)));
                self.run.clone()
            }
        };
        Some((JobRun { failures, ..run }, changes))
    }

    /// Ends the job run if no slot has work left, or if the time limit is over. Returns the ended
    /// run.
    fn ended(&self) -> Option<JobRun> {
        if self.vacant().next().is_none() && !self.slots.iter().any(|slot| self.is_open(slot)) {
            let given_up =
                |slot: &RunSlot<'a>| if let RunSlotState::GivenUp(task) = slot.state { Some(task) } else { None };
            if let Some(task) = self.slots.iter().find_map(given_up) {
                let what = self.describe_failure(task);
                return Some(
                    self.end(RunState::Failed, format!("{what}; the restart policy allows no further attempt")),
                );
            }
            // A global job is not complete until it has run on at least one node. So it keeps
            // waiting for a node.
            if self.completed() > 0 || !self.view.service.spec.mode.is_global() {
                return Some(self.end(RunState::Complete, self.unfinished_nodes()));
            }
        }
        let is_late = self.deadline().is_some_and(|deadline| deadline <= self.view.now);
        is_late.then(|| self.end(RunState::Failed, "it has not ended within its time limit".to_owned()))
    }

    /// Returns the end of the run's time limit. If the run has started in the future, the clock was
    /// fast at that time. The limit then begins at this leader's election. A run of an earlier leader
    /// may have succeeded in time, so it does not fail before the agents could report.
    fn deadline(&self) -> Option<Moment> {
        let (deadline, started_at) = (self.run.deadline?, self.run.started_at);
        Some(if self.view.is_in_future(started_at) {
            self.view.led_since + deadline.since(started_at)
        } else if started_at < self.view.led_since {
            deadline.max(self.view.led_since + REPORT_GRACE)
        } else {
            deadline
        })
    }

    fn end(&self, state: RunState, message: String) -> JobRun {
        let completed = self.completed();
        let total = if self.view.service.spec.mode.is_global() {
            let begun = |slot: &&RunSlot<'_>| self.is_open(slot) || matches!(slot.state, RunSlotState::GivenUp(_));
            completed + to_u32(self.slots.iter().filter(begun).count() + self.vacant().count())
        } else {
            self.run.total
        };
        let mut run = JobRun { total, completed, ..self.run.clone() };
        run.end(state, message, self.view.now);
        run
    }

    fn completed(&self) -> u32 {
        let done = self.slots.iter().filter(|slot| matches!(slot.state, RunSlotState::Done));
        to_u32(done.count()) + self.skipped.successes(self.run.iteration)
    }

    /// Returns a message that lists the unavailable nodes where a global job has not completed. A
    /// drained node counts only if its task was interrupted. The message is empty if there are no
    /// such nodes.
    fn unfinished_nodes(&self) -> String {
        let view = self.view;
        let is_done = |node| self.find(Slot::Node(node)).is_some_and(|slot| matches!(slot.state, RunSlotState::Done));
        let nodes = view.state.nodes().filter(|_| view.service.spec.mode.is_global());
        let mut missing = nodes.filter(|node| !is_done(node.id)).filter(|node| match eligibility(view, node) {
            Eligibility::Eligible => false,
            Eligibility::Unavailable => true,
            Eligibility::Ineligible => self.find(Slot::Node(node.id)).is_some_and(RunSlot::has_begun),
        });
        let Some(first) = missing.next() else { return String::new() };
        let name = &first.description.hostname;
        match missing.count() {
            0 => format!("node {name} is not available and has not completed the job"),
            more => format!("node {name} and {more} more are not available and have not completed the job"),
        }
    }

    fn describe_failure(&self, task: &Task) -> String {
        let number = if let Slot::Replica(number) = task.slot { format!(".{number}") } else { String::new() };
        let node = self.view.node_of(task).map(|node| format!(" on node {}", node.description.hostname));
        format!(
            "task {}{number}{} failed: {}",
            self.view.service.spec.name,
            node.unwrap_or_default(),
            task.status.error
        )
    }

    /// Returns whether a slot may get tasks. Only the slots of a global job depend on a node.
    fn eligibility(&self, slot: Slot) -> Eligibility {
        let Slot::Node(node) = slot else { return Eligibility::Eligible };
        self.view.state.node(node).map_or(Eligibility::Ineligible, |node| eligibility(self.view, node))
    }

    /// Returns whether the job run must wait for a task of this slot. The run still waits if the
    /// node's daemon is restarting, or if the node was paused after the task had started. It does
    /// not wait for a node that is down.
    fn is_open(&self, slot: &RunSlot<'_>) -> bool {
        match (slot.state, self.eligibility(slot.tasks.slot)) {
            (RunSlotState::Active(_) | RunSlotState::Stopping, Eligibility::Eligible) => true,
            (RunSlotState::Active(head), Eligibility::Unavailable) => {
                self.view.node_of(head).is_some_and(|node| match node.status.state {
                    NodeState::Down => false,
                    NodeState::Ready => head.holds_resources(),
                    NodeState::Disconnected | NodeState::Unknown => true,
                })
            }
            _ => false,
        }
    }

    fn find(&self, slot: Slot) -> Option<&RunSlot<'a>> {
        self.slots.binary_search_by_key(&slot, |known| known.tasks.slot).ok().map(|index| &self.slots[index])
    }

    /// Returns the slots that need a task, in order.
    fn vacant(&self) -> impl Iterator<Item = Slot> {
        let is_global = self.view.service.spec.mode.is_global();
        let total = if is_global { 0 } else { self.run.total };
        let numbers = self.skipped.remaining_slots(self.run.iteration, total).map(Slot::Replica);
        let nodes = self.view.state.nodes().take_while(move |_| is_global);
        let nodes = nodes.filter(|node| eligibility(self.view, node) == Eligibility::Eligible);
        let all = numbers.chain(nodes.map(|node| Slot::Node(node.id)));
        all.filter(|slot| self.find(*slot).is_none_or(|known| matches!(known.state, RunSlotState::Vacant)))
    }

    fn reconcile(&self, draft: &mut PlanDraft) {
        let mut stops = Vec::new();
        for slot in &self.slots {
            match slot.state {
                RunSlotState::Active(_) if self.eligibility(slot.tasks.slot) == Eligibility::Ineligible => {
                    stops.extend(slot.stop_all());
                }
                RunSlotState::Active(head) => slot.reconcile(self.view, head, draft),
                RunSlotState::Done => stops.extend(slot.stop_all()),
                RunSlotState::Vacant | RunSlotState::Stopping | RunSlotState::GivenUp(_) => {}
            }
        }
        draft.add_independent(stops, || format!("some slots of run {} need no task", self.run.iteration));
    }

    /// Creates tasks in the slots that need one, up to the job's concurrency limit.
    fn fill(&self, draft: &mut PlanDraft) {
        let free = match self.view.service.spec.mode {
            Mode::ReplicatedJob { max_concurrent: max @ 1.., .. } => {
                let busy = self.slots.iter().filter(|slot| slot.is_busy(self.view)).count();
                usize::try_from(max).unwrap_or(usize::MAX).saturating_sub(busy)
            }
            _ => usize::MAX,
        };
        // Take one change more than fits into the plan. The overflow tells the plan that work is
        // left, so that it schedules another plan.
        let count = free.min(draft.changes_left() + 1);
        let new = |vacant| slot::fill(self.view, vacant, Some(&read_slot(self.view, vacant)), draft);
        let changes = self.vacant().take(count).map(new).map(|change| self.version.apply(change)).collect();
        draft.add_independent(changes, || format!("run {} needs more tasks", self.run.iteration));
    }
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Starts or skips the run that is due, and sets the time of the next run.
fn advance_schedule(view: &PlannerView<'_>, status: &mut JobStatus) {
    let (spec, now) = (&view.service.spec, view.now);
    let Some(schedule) = &spec.job.schedule else { return };
    match status.next_run_at {
        Some(due) if due <= now => {
            let is_skipped = schedule.missed == MissedRuns::Skip && is_missed(schedule, due, now);
            let missed = is_skipped.then(|| "the cluster had no leader at that time".to_owned());
            let paused = view.state.trial_reach().map(|_| "schedules are paused in a trial restore".to_owned());
            let preview = stack_of(&spec.labels).and_then(|stack| view.state.preview(stack));
            let paused = paused.or(preview.map(|_| "a preview runs no schedule".to_owned()));
            match paused.or(missed).or_else(|| status.obstacle(spec.job.concurrency)) {
                Some(reason) => (status.skipped, status.last_skip) = (status.skipped + 1, Some((due, reason))),
                None => status.begin_run((spec, view.service.spec_version), RunCause::Schedule, now),
            }
        }
        Some(due) if !is_too_far(schedule, due, now) => return,
        Some(_) | None => {}
    }
    status.next_run_at = schedule.next_after(now);
}

/// Returns whether the job has missed every scheduled start between `due` and `now`.
fn is_missed(schedule: &Schedule, due: Moment, now: Moment) -> bool {
    let earliest = now - MISSED_AFTER;
    due <= earliest && schedule.next_after(earliest).is_none_or(|latest| latest > now)
}

fn is_too_far(schedule: &Schedule, due: Moment, now: Moment) -> bool {
    let latest_now = now + CLOCK_ERROR_MAX;
    due > latest_now && schedule.next_after(latest_now).is_some_and(|next| next < due)
}
