//! Reports the progress of a job.

use crate::fit::NodeFit;
use skep_proto::model::{JobRun, JobStatus, Mode, RunState, Service, Slot, Task, TaskState};
use skep_proto::pb;

use super::{SLOTS_SHOWN_MAX, ServiceProgressBuilder, is_running, to_u32};
use skep_manager_state::store::{LeaderState, State};

/// Task counts for the runs of a job. They are computed from the tasks, not read from the stored
/// status.
#[derive(Debug)]
pub struct JobCount {
    /// The status of each run. `completed` and `total` are also set for runs that have not ended.
    pub status: JobStatus,
    /// Number of running tasks in all unfinished runs.
    pub running: u32,
    /// Number of tasks that should run now.
    pub desired: u32,
}

impl JobCount {
    /// Counts the tasks of a job. Returns `None` if the service is not a job.
    #[must_use]
    pub fn of(state: &State, service: &Service) -> Option<Self> {
        let mut status = service.job_status.clone()?;
        let (mut running, mut desired) = (0, 0);
        // Recount the tasks of unfinished runs only. For finished runs, the stored counts are
        // final.
        for run in status.runs.iter_mut().filter(|run| matches!(run.state, RunState::Running | RunState::Replaced)) {
            let iteration = run.iteration;
            let has_succeeded =
                |task: &Task| task.job_iteration == iteration && task.status.state == TaskState::Complete;
            let slots = open_slots(state, service);
            let done = slots.iter().filter(|(_, tasks)| tasks.iter().copied().any(has_succeeded));
            let closed = state.job_index(service.id).map_or(0, |index| index.successes(iteration));
            run.completed = closed + to_u32(done.count());
            if service.spec.mode.is_global() {
                let nodes = state.nodes().filter(|node| node.accepts_tasks() && state.needs_global_task(service, node));
                let open = nodes.filter(|node| !state.slot(service.id, Slot::Node(node.id)).any(has_succeeded));
                run.total = run.completed + to_u32(open.count());
            }
            if run.is_active() {
                let tasks = slots.iter().flat_map(|(_, tasks)| tasks).copied();
                running +=
                    to_u32(tasks.filter(|task| task.job_iteration == iteration && is_running(state, task)).count());
                desired += concurrent_tasks(service.spec.mode, run);
            }
        }
        Some(Self { status, running, desired })
    }

    /// Returns how many tasks of the newest run have succeeded.
    #[must_use]
    pub fn completed(&self) -> u32 {
        self.status.runs.last().map_or(0, |run| run.completed)
    }
}

/// Returns the slots of a job with their tasks. For a replicated job, omits the slots that have
/// finished their work.
fn open_slots<'a>(state: &'a State, service: &Service) -> Vec<(Slot, Vec<&'a Task>)> {
    let Some(index) = state.job_index(service.id).filter(|_| !service.spec.mode.is_global()) else {
        return state.slots(service.id).collect();
    };
    index.open_slots().map(Slot::Replica).map(|slot| (slot, state.slot(service.id, slot).collect())).collect()
}

fn concurrent_tasks(mode: Mode, run: &JobRun) -> u32 {
    let left = run.total.saturating_sub(run.completed);
    if let Mode::ReplicatedJob { max_concurrent: max @ 1.., .. } = mode { left.min(max) } else { left }
}

/// Returns the progress of the job's newest run. Returns `None` if the service is not a job or is
/// being removed. A job with a schedule always counts as converged, because a change of its spec
/// does not start a run.
pub(super) fn progress(state: &State, leader_state: &LeaderState, service: &Service) -> Option<pb::ServiceProgress> {
    let count = JobCount::of(state, service).filter(|_| !service.removing)?;
    let newest = count.status.runs.last();
    let is_awaited = |run: &&JobRun| service.spec.job.schedule.is_none() && run.spec_version == service.spec_version;
    let awaited = newest.filter(is_awaited);
    let failure = |run: &JobRun| pb::SlotProgress {
        state: pb::TaskState::Failed.into(),
        error: run.message.clone(),
        ..Default::default()
    };
    Some(pb::ServiceProgress {
        spec_version: service.spec_version,
        desired: newest.map_or(0, |run| run.total),
        running: count.running,
        ended: count.completed(),
        done: count.completed(),
        converged: awaited.is_none_or(|run| run.state == RunState::Complete),
        failure: awaited.filter(|run| run.state == RunState::Failed).map(failure),
        slots: newest.map(|run| slots(state, leader_state, service, run)).unwrap_or_default(),
        job: Some((&count.status).into()),
        ..Default::default()
    })
}

/// Returns the newest task of each slot in one run of a job. If the run is large, the slots that
/// have succeeded are omitted.
fn slots(state: &State, leader_state: &LeaderState, service: &Service, run: &JobRun) -> Vec<pb::SlotProgress> {
    let builder = ServiceProgressBuilder::new(state, leader_state, service);
    let is_large = run.total > to_u32(SLOTS_SHOWN_MAX);
    let line = |(slot, mut tasks): (Slot, Vec<&Task>)| {
        tasks.retain(|task| task.job_iteration == run.iteration);
        let successful = tasks.iter().find(|task| task.status.state == TaskState::Complete);
        let shown = successful.or(tasks.last()).filter(|_| !is_large || successful.is_none())?;
        Some(builder.slot_progress(slot, shown, &tasks))
    };
    let slots = if is_large { open_slots(state, service) } else { state.slots(service.id).collect() };
    slots.into_iter().filter_map(line).take(SLOTS_SHOWN_MAX).collect()
}
