//! Checks the runs of jobs and their tasks.

use std::collections::{BTreeMap, BTreeSet};

use skep_manager::store::State;
use skep_proto::model::{
    ConcurrencyPolicy, DesiredState, JobRun, JobStatus, Mode, Moment, NodeState, RunCause, RunState, Service,
    ServiceId, Slot, Task, TaskId, TaskState,
};

use super::convergence::has_room;
use super::{Verdict, violated};

/// The earlier states of all jobs.
#[derive(Debug, Default)]
pub(crate) struct JobChecker {
    statuses: BTreeMap<ServiceId, JobStatus>,
    runs: BTreeMap<(ServiceId, u64), SeenRun>,
    pub(crate) complete_runs: u64,
    pub(crate) scheduled_runs: u64,
}

/// All tasks that were seen in one run, including deleted ones.
#[derive(Debug, Default)]
struct SeenRun {
    tasks: BTreeSet<TaskId>,
    failed: BTreeSet<TaskId>,
    succeeded: BTreeSet<Slot>,
    /// The slots in which a task succeeded without being asked to stop.
    settled: BTreeSet<Slot>,
}

impl JobChecker {
    /// Checks a job that has changed.
    pub(super) fn check(&mut self, state: &State, service: &Service, status: &JobStatus) -> Verdict {
        for task in state.tasks_of(service.id) {
            let seen = self.runs.entry((service.id, task.job_iteration)).or_default();
            invariant_successful_slot_gets_no_further_task(seen, task)?;
            seen.add(task);
        }
        let before = self.statuses.insert(service.id, status.clone()).unwrap_or_default();
        for run in &status.runs {
            let seen = self.runs.entry((service.id, run.iteration)).or_default();
            invariant_run_respects_its_limits(state, service, run)?;
            invariant_run_reports_only_what_its_tasks_did(service, run, seen)?;
            let earlier = before.run(run.iteration).map(|run| run.state);
            self.complete_runs += u64::from(run.state == RunState::Complete && earlier != Some(run.state));
            if earlier.is_none() && run.cause == RunCause::Schedule {
                self.scheduled_runs += 1;
                invariant_scheduled_time_starts_one_run(&before, status, run)?;
            }
        }
        Ok(())
    }
}

impl SeenRun {
    fn add(&mut self, task: &Task) {
        self.tasks.insert(task.id);
        self.failed.extend(matches!(task.status.state, TaskState::Failed | TaskState::Rejected).then_some(task.id));
        if task.status.state == TaskState::Complete {
            self.succeeded.insert(task.slot);
            self.settled.extend(task.desired.is_live().then_some(task.slot));
        }
    }
}

/// Once a task of a slot has succeeded, the slot must not get another task, because that would
/// repeat the work. A success does not count if the managers had already asked the task to stop.
fn invariant_successful_slot_gets_no_further_task(seen: &SeenRun, task: &Task) -> Verdict {
    if !seen.tasks.contains(&task.id) && seen.settled.contains(&task.slot) {
        return violated("successful_slot_gets_no_further_task", format!("task {} in {:?}", task.id, task.slot));
    }
    Ok(())
}

/// A run of a job must respect the job's limits. The concurrency limits protect the systems that
/// the job uses. The failure limit ends a job that cannot succeed.
fn invariant_run_respects_its_limits(state: &State, service: &Service, run: &JobRun) -> Verdict {
    let live = live_tasks(state, service, run).count();
    let (job, runs) = (&service.spec.job, service.job_status.iter().flat_map(|status| &status.runs));
    let is_wide =
        matches!(service.spec.mode, Mode::ReplicatedJob { max_concurrent, .. } if to_u32(live) > max_concurrent);
    let has_failed = run.is_active() && job.backoff_limit.is_some_and(|limit| run.failures > limit);
    let overlaps = job.concurrency != ConcurrencyPolicy::Allow && runs.filter(|run| run.is_active()).count() > 1;
    if is_wide || has_failed || overlaps {
        return violated("run_respects_its_limits", format!("{}: {live} tasks in {run:?}", service.id));
    }
    Ok(())
}

/// A job run may count as complete only if every slot has succeeded, because users rely on this
/// result. The run must also not report more successes or failures than really occurred.
fn invariant_run_reports_only_what_its_tasks_did(service: &Service, run: &JobRun, seen: &SeenRun) -> Verdict {
    let is_short = run.state == RunState::Complete && (run.completed != run.total || run.total == 0);
    if is_short || run.completed > to_u32(seen.succeeded.len()) || run.failures > to_u32(seen.failed.len()) {
        return violated("run_reports_only_what_its_tasks_did", format!("{}: {run:?} after {seen:?}", service.id));
    }
    Ok(())
}

/// A scheduled run must not start early. A new leader must not start the same run again.
fn invariant_scheduled_time_starts_one_run(before: &JobStatus, after: &JobStatus, run: &JobRun) -> Verdict {
    let was_due = before.next_run_at.is_some_and(|due| due <= run.started_at);
    if !was_due || after.next_run_at <= Some(run.started_at) {
        return violated("scheduled_time_starts_one_run", format!("{before:?} became {after:?}"));
    }
    Ok(())
}

/// After the faults have ended, each active job run must have as many tasks as its limits allow.
/// Otherwise the job would hang. An inactive run must have no live tasks, because the run would not
/// count their results.
pub(super) fn invariant_jobs_make_progress(state: &State, service: &Service, status: &JobStatus) -> Verdict {
    let fail = |why: String| violated("jobs_make_progress", format!("{}: {why}; {status:?}", service.id));
    for task in state.tasks_of(service.id).filter(|task| task.desired.is_live()) {
        let runs = task.desired == DesiredState::Running && task.status.state == TaskState::Running;
        let waits = task.status.state == TaskState::Pending && !has_room(state, service, task);
        let must_leave = task.node.and_then(|node| state.node(node)).is_some_and(|node| node.must_evict_tasks());
        let is_needed = status.run(task.job_iteration).is_some_and(JobRun::is_active);
        // A task of a global job cannot move to another node. While its node is down, the task
        // keeps its last known state.
        let is_down = task.node.and_then(|id| state.node(id)).is_some_and(|node| node.status.state == NodeState::Down);
        let waits_for_node = service.spec.mode.is_global() && is_down && task.holds_resources();
        if !is_needed || !(runs || waits || waits_for_node) || (must_leave && !service.spec.mode.is_global()) {
            return fail(format!("{task:?}"));
        }
    }
    for run in status.runs.iter().filter(|run| run.is_active()) {
        let own = |slot| state.slot(service.id, slot).filter(|task| task.job_iteration == run.iteration);
        // A slot with a failed task does not count as empty. If that task has no replacement, the
        // slot has no restart attempts left.
        let is_empty = |slot: &Slot| !own(*slot).any(|task| task.is_live() || task.status.state.has_ended_by_itself());
        let live = to_u32(live_tasks(state, service, run).count());
        let is_idle = match service.spec.mode {
            Mode::ReplicatedJob { max_concurrent, .. } => {
                live == 0 || (live < max_concurrent && (1..=run.total).map(Slot::Replica).any(|slot| is_empty(&slot)))
            }
            _ => {
                let nodes = state
                    .nodes()
                    .filter(|node| node.accepts_tasks() && super::placement::allows_global_task(state, service, node));
                nodes.map(|node| Slot::Node(node.id)).any(|slot| is_empty(&slot))
            }
        };
        if is_idle {
            return fail(format!("run {} has only {live} tasks", run.iteration));
        }
    }
    if service.spec.job.schedule.is_some() && status.next_run_at.is_none() {
        return fail("it has no next run".to_owned());
    }
    Ok(())
}

/// A run must end at its time limit, even if the leader that started the run is gone. `now` is the
/// time of the current leader.
pub(super) fn invariant_run_ends_at_its_time_limit(status: &JobStatus, now: Moment) -> Verdict {
    match status.runs.iter().find(|run| run.is_active() && run.deadline.is_some_and(|deadline| deadline < now)) {
        Some(run) => violated("run_ends_at_its_time_limit", format!("{run:?} is active at {now:?}")),
        None => Ok(()),
    }
}

fn live_tasks<'a>(state: &'a State, service: &Service, run: &'a JobRun) -> impl Iterator<Item = &'a Task> + use<'a> {
    state.tasks_of(service.id).filter(|task| task.job_iteration == run.iteration && task.is_live())
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
