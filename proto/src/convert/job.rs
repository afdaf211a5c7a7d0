//! Converts job settings and job runs to and from protobuf messages.

use std::time::Duration;

use super::error::ConvertError;
use super::fields::{each, in_range, millis, moment, moment_ms, span, span_in, unknown};
use crate::model::{
    ConcurrencyPolicy, JOB_HISTORY_MAX, JobRun, JobSettings, JobStatus, MissedRuns, Moment, RunState, Schedule, Zone,
};
use crate::pb;

/// Allowed range for the delay before a finished job is removed. The minimum gives a waiting client
/// a few seconds to read the result.
const REMOVE_AFTER_MS: std::ops::RangeInclusive<u64> = 5_000..=366 * 24 * 3_600_000;

impl TryFrom<pb::JobSettings> for JobSettings {
    type Error = ConvertError;

    fn try_from(part: pb::JobSettings) -> Result<Self, ConvertError> {
        let concurrency = ConcurrencyPolicy::try_from(part.concurrency)
            .map_err(|_| unknown("job", "concurrency policy", part.concurrency))?;
        // The value 0 selects the default.
        in_range(part.history.max(1).into(), "the number of runs that a job keeps", 1, JOB_HISTORY_MAX.into())?;
        let remove_after = |ms| span_in(ms, "the time until an ended job is removed", REMOVE_AFTER_MS);
        Ok(Self {
            backoff_limit: part.backoff_limit,
            time_limit: Some(span(part.time_limit_ms, "the time limit of a job")?).filter(|limit| !limit.is_zero()),
            remove_after: Some(part.remove_after_ms).filter(|ms| *ms != 0).map(remove_after).transpose()?,
            history: (part.history != 0).then_some(part.history),
            concurrency,
            schedule: part.schedule.map(Schedule::try_from).transpose()?,
        })
    }
}

impl From<&JobSettings> for pb::JobSettings {
    fn from(part: &JobSettings) -> Self {
        let ms = |span: Option<Duration>| span.map_or(0, millis);
        Self {
            backoff_limit: part.backoff_limit,
            time_limit_ms: ms(part.time_limit),
            remove_after_ms: ms(part.remove_after),
            history: part.history.unwrap_or(0),
            concurrency: part.concurrency.into(),
            schedule: part.schedule.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<pb::Schedule> for Schedule {
    type Error = ConvertError;

    fn try_from(part: pb::Schedule) -> Result<Self, ConvertError> {
        let missed = if part.skip_missed { MissedRuns::Skip } else { MissedRuns::RunOnce };
        Ok(Self { cron: part.cron.parse()?, zone: Zone::new(&part.timezone, &part.timezone_rule)?, missed })
    }
}

impl From<&Schedule> for pb::Schedule {
    fn from(part: &Schedule) -> Self {
        Self {
            cron: part.cron.to_string(),
            timezone: part.zone.name().to_owned(),
            timezone_rule: part.zone.rule().to_owned(),
            skip_missed: part.missed == MissedRuns::Skip,
        }
    }
}

impl TryFrom<pb::JobStatus> for JobStatus {
    type Error = ConvertError;

    fn try_from(part: pb::JobStatus) -> Result<Self, ConvertError> {
        Ok(Self {
            runs: each(part.runs)?,
            next_run_at: moment(part.next_run_at),
            skipped: part.skipped,
            last_skip: moment(part.last_skip_at).map(|at| (at, part.last_skip_reason)),
            succeeded_at: moment(part.succeeded_at),
        })
    }
}

impl From<&JobStatus> for pb::JobStatus {
    fn from(part: &JobStatus) -> Self {
        let (last_skip_at, last_skip_reason) = part.last_skip.clone().unwrap_or_default();
        Self {
            iteration: part.runs.last().map_or(0, |run| run.iteration),
            started_at: part.runs.last().map_or(0, |run| run.started_at.0),
            runs: part.runs.iter().map(Into::into).collect(),
            next_run_at: moment_ms(part.next_run_at),
            skipped: part.skipped,
            last_skip_at: last_skip_at.0,
            last_skip_reason,
            succeeded_at: moment_ms(part.succeeded_at),
        }
    }
}

impl TryFrom<pb::JobRun> for JobRun {
    type Error = ConvertError;

    fn try_from(part: pb::JobRun) -> Result<Self, ConvertError> {
        let state = match part.state() {
            pb::RunState::Running => RunState::Running,
            pb::RunState::Complete => RunState::Complete,
            pb::RunState::Failed => RunState::Failed,
            pb::RunState::Replaced => RunState::Replaced,
            pb::RunState::Unspecified => return Err(unknown("run of a job", "state", part.state)),
        };
        Ok(Self {
            iteration: part.iteration,
            spec_version: part.spec_version,
            cause: part.cause(),
            state,
            started_at: Moment(part.started_at),
            deadline: moment(part.deadline),
            ended_at: moment(part.ended_at),
            total: part.total,
            completed: part.completed,
            failures: part.failures,
            message: part.message,
        })
    }
}

impl From<&JobRun> for pb::JobRun {
    fn from(part: &JobRun) -> Self {
        let state = match part.state {
            RunState::Running => pb::RunState::Running,
            RunState::Complete => pb::RunState::Complete,
            RunState::Failed => pb::RunState::Failed,
            RunState::Replaced => pb::RunState::Replaced,
        };
        Self {
            iteration: part.iteration,
            spec_version: part.spec_version,
            cause: part.cause.into(),
            state: state.into(),
            started_at: part.started_at.0,
            deadline: moment_ms(part.deadline),
            ended_at: moment_ms(part.ended_at),
            total: part.total,
            completed: part.completed,
            failures: part.failures,
            message: part.message.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::RunCause;

    #[test]
    fn job_survives_a_round_trip_through_protobuf() {
        let zone = Zone::new("Asia/Tokyo", "JST-9").unwrap();
        let settings = JobSettings {
            backoff_limit: Some(0),
            time_limit: Some(Duration::from_secs(1)),
            remove_after: Some(Duration::from_secs(60)),
            history: Some(3),
            concurrency: ConcurrencyPolicy::Allow,
            schedule: Some(Schedule { cron: "@daily".parse().unwrap(), zone, missed: MissedRuns::Skip }),
        };
        assert_eq!(JobSettings::try_from(pb::JobSettings::from(&settings)), Ok(settings));
        let run = JobRun {
            iteration: 1,
            spec_version: 2,
            cause: RunCause::User,
            state: RunState::Failed,
            started_at: Moment(3),
            deadline: Some(Moment(4)),
            ended_at: Some(Moment(5)),
            total: 6,
            completed: 7,
            failures: 8,
            message: "why".into(),
        };
        let last_skip = Some((Moment(9), "late".into()));
        let status = JobStatus {
            runs: vec![run],
            next_run_at: Some(Moment(10)),
            skipped: 11,
            last_skip,
            succeeded_at: Some(Moment(13)),
        };
        assert_eq!(JobStatus::try_from(pb::JobStatus::from(&status)), Ok(status));
    }
}
