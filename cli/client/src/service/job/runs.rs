//! The commands `service run` and `service runs`.

use std::time::Duration;

use anyhow::Context;
use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use skep_proto::model::{JobRun, JobStatus, Moment, RunCause, RunState, Zone};
use skep_proto::pb;

use super::wait::{schedule, wait_for_run};
use crate::connect::Daemon;
use crate::container::OneOffFlags;
use crate::exit::Exit;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::go_duration;
use crate::list::{ListFlags, collect};
use crate::output::{now, print};
use crate::service;
use crate::wait::WaitFlags;

/// Flags of `service run`.
#[derive(Args, Clone, Debug)]
pub(crate) struct JobRunFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Name or id of the job or service; for a command also SERVICE.SLOT or SERVICE.NODE
    #[arg(value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    one_off: OneOffFlags,
}

/// Flags of `service runs`.
#[derive(Args, Clone, Debug)]
pub(crate) struct JobRunsFlags {
    #[command(flatten)]
    list: ListFlags,
    /// Name or id of the job
    #[arg(value_name = "SERVICE")]
    service: String,
}

const COLUMNS: [Column; 8] = [
    Column { header: "RUN", field: "Run" },
    Column { header: "STATE", field: "State" },
    Column { header: "CAUSE", field: "Cause" },
    Column { header: "STARTED", field: "Started" },
    Column { header: "DURATION", field: "Duration" },
    Column { header: "COMPLETED", field: "Completed" },
    Column { header: "FAILURES", field: "Failures" },
    Column { header: "MESSAGE", field: "Message" },
];

/// Starts a run of a job, prints the run number, and waits until the run ends. With a command, runs
/// that command instead.
///
/// # Errors
/// If the service is not a job, if no run may start now, or if the run does not complete
/// successfully.
pub(in super::super) async fn start(daemon: &Daemon, flags: &JobRunFlags) -> anyhow::Result<Exit> {
    if flags.one_off.has_program() {
        return flags.one_off.run(daemon, &flags.service, &flags.wait).await;
    }
    let found = service::get(daemon, &flags.service).await?;
    let iteration =
        daemon.control().run_job(pb::RefRequest { r#ref: service::id(&found) }).await?.into_inner().iteration;
    print(&format!("{iteration}\n"))?;
    if flags.wait.detach {
        return Ok(Exit::Done);
    }
    wait_for_run(daemon, (&found, iteration), &flags.wait, flags.wait.deadline()).await
}

/// Lists the runs of a job, the newest one first.
///
/// # Errors
/// If the service does not exist or is not a job.
pub(in super::super) async fn list(daemon: &Daemon, flags: &JobRunsFlags) -> anyhow::Result<()> {
    let mut filters = flags.list.filters(&["state"])?;
    filters.expect_words("state", &["running", "complete", "failed", "replaced"])?;
    let request = pb::ListServicesRequest { refs: vec![flags.service.clone()], ..Default::default() };
    let entries = collect(daemon.control().list_services(request).await?.into_inner()).await?;
    let found = entries.into_iter().find_map(|entry| entry.service).unwrap_or_default();
    let zone = schedule(&found).map(|schedule| schedule.zone).unwrap_or_default();
    let status = found.job_status.with_context(|| format!("list the runs of {}: it is not a job", flags.service))?;
    let status = JobStatus::try_from(status)?;
    let shown = status.runs.iter().rev().filter(|run| filters.is_exact("state", state_word(run.state)));
    let rows = shown.map(|run| row(run, &zone, now())).collect();
    flags.list.show_whole(&Listing { columns: &COLUMNS, rows, id_field: "Run" })?;
    if flags.list.is_table() {
        print(&footer(&status, &zone))?;
    }
    Ok(())
}

fn row(run: &JobRun, zone: &Zone, now: Moment) -> Row {
    let cause = match run.cause {
        RunCause::Change if run.spec_version == 1 => "create",
        RunCause::Change => "update",
        RunCause::Schedule => "schedule",
        RunCause::User => "user",
    };
    let took = run.ended_at.unwrap_or(now).since(run.started_at);
    Row::new(json!({
        "Run": run.iteration.to_string(),
        "State": state_word(run.state),
        "Cause": cause,
        "Started": local_time(run.started_at, zone),
        "Duration": go_duration(if took.as_secs() > 0 { Duration::from_secs(took.as_secs()) } else { took }),
        "Completed": format!("{}/{}", run.completed, run.total),
        "Failures": run.failures.to_string(),
        "Message": run.message,
    }))
}

fn state_word(state: RunState) -> &'static str {
    match state {
        RunState::Running => "running",
        RunState::Complete => "complete",
        RunState::Failed => "failed",
        RunState::Replaced => "replaced",
    }
}

/// Returns the lines below the table. They show the next run and the skipped runs.
fn footer(status: &JobStatus, zone: &Zone) -> String {
    let next = status.next_run_at.map(|at| format!("next run: {}\n", local_time(at, zone)));
    let skipped = status.last_skip.iter().map(|(at, why)| {
        format!("skipped runs: {}, the last one at {}, because {why}\n", status.skipped, local_time(*at, zone))
    });
    next.into_iter().chain(skipped).collect()
}

/// Returns a time in the time zone of the schedule, such as `2026-03-29 03:30:00 CEST`.
pub(super) fn local_time(at: Moment, zone: &Zone) -> String {
    let instant = i64::try_from(at.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    instant.to_zoned_datetime(zone.time_zone()).strftime("%Y-%m-%d %H:%M:%S %Z").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_times_use_the_time_zone_of_the_schedule() {
        let last_skip = Some((Moment(0), "run 1 has not ended".to_owned()));
        let status = JobStatus { next_run_at: Some(Moment(60_000)), skipped: 2, last_skip, ..Default::default() };
        assert_eq!(
            footer(&status, &Zone::new("Asia/Tokyo", "JST-9").unwrap()),
            "next run: 1970-01-01 09:01:00 JST\n\
             skipped runs: 2, the last one at 1970-01-01 09:00:00 JST, because run 1 has not ended\n"
        );
    }
}
