//! Jobs: services whose tasks run to completion. Each execution of a job is a *run*.

use std::str::FromStr;
use std::time::Duration;

use super::moment::Moment;
use super::schedule::{Schedule, ScheduleError};
use super::service::Service;
use super::spec::{Mode, ServiceSpec};
pub use crate::pb::{ConcurrencyPolicy, RunCause};

/// Default number of runs that a job keeps.
pub(crate) const JOB_HISTORY_DEFAULT: u32 = 5;

/// Maximum number of runs in a job's history. The limit is needed because each change to a run
/// writes the whole history to the Raft log.
pub const JOB_HISTORY_MAX: u32 = 100;

/// Maximum number of concurrent runs of one job. Further runs are refused or skipped. The limit
/// keeps hanging runs from filling up the cluster.
pub(crate) const ACTIVE_RUNS_MAX: usize = 10;

/// The settings that only jobs have.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JobSettings {
    /// A run fails if more than this number of its tasks fail. If `None`, there is no limit.
    pub backoff_limit: Option<u32>,
    /// A run fails if it takes longer than this. If `None`, there is no limit.
    pub time_limit: Option<Duration>,
    /// Delay between the end of the job's last run and the automatic removal of the service. If
    /// `None`, the service is never removed automatically.
    pub remove_after: Option<Duration>,
    /// Number of runs to keep in the job's history, together with their tasks. If `None`,
    /// [`JOB_HISTORY_DEFAULT`] is used.
    pub history: Option<u32>,
    /// What happens if a run is due while another run is still active.
    pub concurrency: ConcurrencyPolicy,
    /// The times at which the job runs. If `None`, the job runs whenever its spec changes.
    pub schedule: Option<Schedule>,
}

/// The runs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobStatus {
    /// The newest runs, oldest first. The list contains every run that has not ended.
    pub runs: Vec<JobRun>,
    /// Time of the next scheduled run. `None` until the orchestrator has checked the schedule.
    pub next_run_at: Option<Moment>,
    /// Number of scheduled runs that were skipped. All runs that were missed during one outage
    /// count as a single skipped run.
    pub skipped: u64,
    /// The last run that was skipped: its scheduled time, and why it was skipped.
    pub last_skip: Option<(Moment, String)>,
    /// End of the last successful run, which outlasts the history. Recorded from feature level 4.
    pub succeeded_at: Option<Moment>,
}

/// One execution of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobRun {
    /// Sequence number of the run, starting at 1.
    pub iteration: u64,
    /// Spec version of the service when the run started.
    pub spec_version: u64,
    /// Why the run started.
    pub cause: RunCause,
    /// State of the run.
    pub state: RunState,
    /// Start time.
    pub started_at: Moment,
    /// The run fails if it is still active at this time.
    pub deadline: Option<Moment>,
    /// End time.
    pub ended_at: Option<Moment>,
    /// Number of tasks that must succeed. For a global job, it is set when the run ends.
    pub total: u32,
    /// Number of tasks that have succeeded. It is set when the run ends.
    pub completed: u32,
    /// Number of tasks that have failed.
    pub failures: u32,
    /// One sentence that explains the state of the run. Empty if there is nothing to explain.
    pub message: String,
}

/// State of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// The run has not ended.
    Running,
    /// All tasks have succeeded.
    Complete,
    /// The run has exceeded its time limit or its limit of failed tasks.
    Failed,
    /// The run was stopped because a newer run has started.
    Replaced,
}

impl Mode {
    /// Returns whether the tasks run to completion.
    #[must_use]
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// Returns whether the mode runs one task per node (a global service or a global job).
    #[must_use]
    pub fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }

    /// Returns the name that Docker's command line uses for the mode.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Replicated { .. } => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob { .. } => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }
}

impl Service {
    /// Returns how many tasks must succeed under one version of the spec. Returns `None` if the
    /// service is not a replicated job, or if the version is no longer known.
    #[must_use]
    pub fn completions(&self, spec_version: u64) -> Option<u32> {
        let Mode::ReplicatedJob { total_completions, .. } = self.spec.mode else { return None };
        if spec_version == self.spec_version {
            return Some(total_completions);
        }
        if let Some(Mode::ReplicatedJob { total_completions, .. }) = self.past_spec(spec_version).map(|spec| spec.mode)
        {
            return Some(total_completions);
        }
        self.job_status.as_ref()?.runs.iter().find(|run| run.spec_version == spec_version).map(|run| run.total)
    }
}

impl FromStr for ConcurrencyPolicy {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        match text.to_ascii_lowercase().as_str() {
            "forbid" => Ok(Self::Forbid),
            "replace" => Ok(Self::Replace),
            "allow" => Ok(Self::Allow),
            _ => Err(ScheduleError::new("a concurrency policy", text, "write forbid, replace or allow")),
        }
    }
}

impl JobRun {
    /// Returns whether the run has not ended.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.state == RunState::Running
    }

    /// Ends the run.
    pub fn end(&mut self, state: RunState, message: String, now: Moment) {
        (self.state, self.message, self.ended_at) = (state, message, Some(now));
    }
}

impl JobStatus {
    /// Returns the job status of a new service, or `None` if the service is not a job.
    #[must_use]
    pub fn of_new_service(spec: &ServiceSpec, now: Moment) -> Option<Self> {
        let mut status = spec.mode.is_job().then(Self::default)?;
        if spec.job.schedule.is_none() {
            status.begin_run((spec, 1), RunCause::Change, now);
        }
        Some(status)
    }

    /// Returns the job's status after a spec update. If the job has no schedule before or after the
    /// update, a new run starts.
    #[must_use]
    pub fn after_update(&self, before: &ServiceSpec, (after, version): (&ServiceSpec, u64), now: Moment) -> Self {
        let mut status = self.clone();
        if before.job.schedule != after.job.schedule {
            status.next_run_at = None;
        } else if after.job.schedule.is_none() {
            status.begin_run((after, version), RunCause::Change, now);
        }
        status.forget_old_runs(&after.job);
        status
    }

    /// Returns the run with this number, if the history still contains it.
    #[must_use]
    pub fn run(&self, iteration: u64) -> Option<&JobRun> {
        self.runs.binary_search_by_key(&iteration, |run| run.iteration).ok().map(|index| &self.runs[index])
    }

    /// Returns the end of the last successful run.
    #[must_use]
    pub fn last_success(&self) -> Option<Moment> {
        let successes = self.runs.iter().filter(|run| run.state == RunState::Complete);
        successes.filter_map(|run| run.ended_at).chain(self.succeeded_at).max()
    }

    /// Returns the reason why a new run cannot start now, or `None` if it can start.
    #[must_use]
    pub fn obstacle(&self, policy: ConcurrencyPolicy) -> Option<String> {
        let active: Vec<&JobRun> = self.runs.iter().filter(|run| run.is_active()).collect();
        match policy {
            ConcurrencyPolicy::Forbid => active.last().map(|run| format!("run {} has not ended", run.iteration)),
            ConcurrencyPolicy::Replace => None,
            ConcurrencyPolicy::Allow => {
                (active.len() >= ACTIVE_RUNS_MAX).then(|| format!("{} earlier runs have not ended", active.len()))
            }
        }
    }

    /// Starts a run with this spec and spec version. The caller must first check with
    /// [`JobStatus::obstacle`] that a new run may start. The check is not needed after a spec
    /// change, because the new run then replaces all active runs.
    pub fn begin_run(&mut self, (spec, spec_version): (&ServiceSpec, u64), cause: RunCause, now: Moment) {
        let iteration = self.runs.last().map_or(0, |run| run.iteration) + 1;
        if cause == RunCause::Change || spec.job.concurrency == ConcurrencyPolicy::Replace {
            for run in self.runs.iter_mut().filter(|run| run.is_active()) {
                run.end(RunState::Replaced, format!("run {iteration} has replaced it"), now);
            }
        }
        self.runs.push(JobRun {
            iteration,
            spec_version,
            cause,
            state: RunState::Running,
            started_at: now,
            deadline: spec.job.time_limit.map(|limit| now + limit),
            ended_at: None,
            total: if let Mode::ReplicatedJob { total_completions, .. } = spec.mode { total_completions } else { 0 },
            completed: 0,
            failures: 0,
            message: String::new(),
        });
        self.forget_old_runs(&spec.job);
    }

    /// Removes the oldest ended runs if the history is longer than its limit. The newest run always
    /// stays, because the number of the next run is derived from it.
    fn forget_old_runs(&mut self, settings: &JobSettings) {
        let limit = usize::try_from(settings.history.unwrap_or(JOB_HISTORY_DEFAULT)).unwrap_or(usize::MAX);
        let (mut surplus, newest) = (self.runs.len().saturating_sub(limit), self.runs.last().map(|run| run.iteration));
        self.runs.retain(|run| {
            let goes = surplus > 0 && !run.is_active() && Some(run.iteration) != newest;
            surplus -= usize::from(goes);
            !goes
        });
    }
}
