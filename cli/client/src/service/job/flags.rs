//! The job-specific flags of `service create` and `service update`.

use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use skep_proto::model::{ConcurrencyPolicy, Cron, JOB_HISTORY_MAX, MissedRuns, Mode, Schedule, ServiceSpec, Zone};

use crate::error::usage;
use crate::format::units::parse_duration;

/// The settings of jobs. If the user omits a flag, its value in the spec does not change.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct JobFlags {
    /// Number of job tasks to run concurrently (default: the number of replicas)
    #[arg(long, value_name = "NUMBER")]
    max_concurrent: Option<u32>,
    /// Fail a run of the job if more than this number of its tasks fail (default: none, or three tries with a schedule)
    #[arg(long, value_name = "NUMBER|none", value_parser = parse_limit)]
    backoff_limit: Option<BackoffLimit>,
    /// Fail a run of the job if it takes longer than this (0: no limit)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    job_time_limit: Option<Duration>,
    /// Remove the job this long after its end (0: keep it)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    job_remove_after: Option<Duration>,
    /// Number of runs that the job keeps with their tasks and logs (default: 5)
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=i64::from(JOB_HISTORY_MAX)))]
    job_history: Option<u32>,
    /// Run the job at these times, such as "30 2 * * *", @daily or "@every 10m"; none removes the
    /// schedule
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin (default: UTC)
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// What to do if a run is due while the previous run is still active (default: forbid)
    #[arg(long, value_name = "forbid|replace|allow")]
    concurrency_policy: Option<String>,
    /// What to do about runs that were missed while the swarm had no leader (default: run-once)
    #[arg(long, value_name = "run-once|skip")]
    missed_runs: Option<String>,
}

/// The value of `--backoff-limit`. If `None`, there is no limit.
#[derive(Clone, Copy, Debug)]
struct BackoffLimit(Option<u32>);

fn parse_limit(text: &str) -> Result<BackoffLimit, &'static str> {
    if text == "none" {
        return Ok(BackoffLimit(None));
    }
    text.parse().map(|limit| BackoffLimit(Some(limit))).map_err(|_| "the value must be a number or none")
}

impl JobFlags {
    /// Returns the mode of a new replicated job. If only one of `--replicas` and `--max-concurrent`
    /// is given, the other gets the same value, as in Docker.
    pub(crate) fn replicated_job(&self, replicas: Option<u32>) -> Mode {
        let total_completions = replicas.or(self.max_concurrent).unwrap_or(1);
        Mode::ReplicatedJob { max_concurrent: total_completions, total_completions }
    }

    /// Writes the values of the given flags into the spec.
    ///
    /// # Errors
    /// If a value is invalid or does not apply to this kind of service.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        match (self.max_concurrent, &mut spec.mode) {
            (None, _) => {}
            (Some(0), _) => {
                return Err(usage("failed to use --max-concurrent 0: a job needs at least one task at a time"));
            }
            (Some(most), Mode::ReplicatedJob { max_concurrent, .. }) => *max_concurrent = most,
            (Some(_), _) => return Err(usage("failed to use --max-concurrent: it needs the mode replicated-job")),
        }
        let job = &mut spec.job;
        let unless_zero = |span: Duration| (!span.is_zero()).then_some(span);
        // Without a stored limit, a scheduled run would get the default.
        let unlimited = (job.schedule.is_some() || self.schedule.is_some()).then_some(u32::MAX);
        job.backoff_limit = self.backoff_limit.map_or(job.backoff_limit, |limit| limit.0.or(unlimited));
        job.time_limit = self.job_time_limit.map_or(job.time_limit, unless_zero);
        job.remove_after = self.job_remove_after.map_or(job.remove_after, unless_zero);
        job.history = self.job_history.or(job.history);
        job.concurrency = read::<ConcurrencyPolicy>(self.concurrency_policy.as_deref())?.unwrap_or(job.concurrency);
        job.schedule = self.schedule(job.schedule.take())?;
        Ok(())
    }

    fn schedule(&self, before: Option<Schedule>) -> anyhow::Result<Option<Schedule>> {
        let cron = match self.schedule.as_deref() {
            Some("none") => None,
            text => read::<Cron>(text)?.or_else(|| before.as_ref().map(|before| before.cron.clone())),
        };
        let Some(cron) = cron else {
            return match self.timezone.as_ref().or(self.missed_runs.as_ref()) {
                Some(_) => Err(usage("failed to use --timezone or --missed-runs: the service has no --schedule")),
                None => Ok(None),
            };
        };
        let (zone, missed) =
            before.map_or((Zone::default(), MissedRuns::default()), |before| (before.zone, before.missed));
        let named = self.timezone.as_deref().map(skep_proto::sys::time_zone).transpose();
        let zone = named.map_err(|error| usage(format!("failed to {error}")))?.unwrap_or(zone);
        Ok(Some(Schedule { cron, zone, missed: read(self.missed_runs.as_deref())?.unwrap_or(missed) }))
    }
}

fn read<T: FromStr<Err: std::fmt::Display>>(text: Option<&str>) -> anyhow::Result<Option<T>> {
    text.map(str::parse).transpose().map_err(|error| usage(format!("failed to {error}")))
}
