//! Waits until one run of a job has ended. The exit code is 0 only if this run has completed
//! successfully.

use anyhow::{anyhow, bail};
use skep_proto::model::Schedule;
use skep_proto::pb;
use tokio::time::{Instant, sleep_until};

use super::runs::local_time;
use crate::connect::Daemon;
use crate::convergence::ConvergenceTarget;
use crate::error::timed_out;
use crate::exit::Exit;
use crate::format::progress::{Overall, Screen, WaitPhase, lines};
use crate::format::units::go_duration;
use crate::output::{draw_progress, now, print, print_to_stderr, progress_output};
use crate::wait::{WaitFlags, interrupted, is_gone, watch_service};
use crate::{convergence, service};

/// Returns whether the service is a job.
pub(crate) fn is_job(service: &pb::Service) -> bool {
    use pb::service_spec::Mode;
    matches!(service.spec.as_ref().and_then(|spec| spec.mode), Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
}

/// Returns the schedule of a job.
pub(super) fn schedule(service: &pb::Service) -> Option<Schedule> {
    service.spec.as_ref()?.job.as_ref()?.schedule.clone()?.try_into().ok()
}

/// Waits for the end of the run that was started by creating or updating a job. A scheduled job
/// does not start immediately, so for such a job the function only prints the next run time.
///
/// # Errors
/// Same as [`wait_for_run`].
pub(crate) async fn after_change(
    daemon: &Daemon,
    service: &pb::Service,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let iteration = match (schedule(service), &service.job_status) {
        (Some(schedule), _) => {
            if let Some(next) = schedule.next_after(now()).filter(|_| !flags.quiet) {
                print(&format!("next run: {}\n", local_time(next, &schedule.zone)))?;
            }
            None
        }
        // The reply to `service create` has no job status. The first run of a new job has the
        // number 1.
        (None, None) => Some(1),
        (None, Some(job)) => {
            job.runs.iter().find(|run| run.spec_version == service.spec_version).map(|run| run.iteration)
        }
    };
    match iteration {
        Some(iteration) => wait_for_run(daemon, (service, iteration), flags, deadline).await,
        None => Ok(Exit::Done),
    }
}

/// Waits until the run with this number has ended.
///
/// # Errors
/// If the run does not complete successfully, if the wait exceeds the deadline, or if the daemon
/// stops answering.
pub(crate) async fn wait_for_run(
    daemon: &Daemon,
    (service, iteration): (&pb::Service, u64),
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let screen = (!flags.quiet).then(|| Screen::new(progress_output()));
    let mut wait = RunWait { service, iteration, screen, last: pb::ServiceProgress::default() };
    tokio::select! {
        done = wait.follow(daemon) => done.map(|()| Exit::Done),
        () = sleep_until(deadline) => Err(timed_out(wait.timeout_message(flags))),
        _ = tokio::signal::ctrl_c() => interrupted(&service::id(service)),
    }
}

/// The state of the command while it waits for one run of a job.
struct RunWait<'a> {
    service: &'a pb::Service,
    iteration: u64,
    /// The progress display, or `None` if the command shows no progress.
    screen: Option<Screen>,
    last: pb::ServiceProgress,
}

impl RunWait<'_> {
    async fn follow(&mut self, daemon: &Daemon) -> anyhow::Result<()> {
        // A scheduled job always counts as converged, so the watch must continue after convergence.
        let watched = watch_service(daemon, &service::id(self.service), true, &mut |it| self.update(it)).await;
        watched.map_err(|error| if is_gone(&error) { self.gone() } else { error })
    }

    fn run(&self) -> Option<&pb::JobRun> {
        self.last.job.as_ref()?.runs.iter().find(|run| run.iteration == self.iteration)
    }

    fn gone(&self) -> anyhow::Error {
        let name = service::name(self.service);
        anyhow!("wait for run {} of job {name}: it was removed, so its result is unknown", self.iteration)
    }

    /// Handles a progress message. Returns whether the run is complete.
    fn update(&mut self, progress: pb::ServiceProgress) -> anyhow::Result<bool> {
        self.last = progress;
        let run = self.run().ok_or_else(|| self.gone())?.clone();
        self.draw(&run)?;
        let (name, number, why) = (service::name(self.service), run.iteration, &run.message);
        match run.state() {
            pb::RunState::Running | pb::RunState::Unspecified => Ok(false),
            pb::RunState::Complete if why.is_empty() => Ok(true),
            pb::RunState::Complete => print_to_stderr(&format!("WARNING: {why}")).map(|()| true),
            pb::RunState::Failed | pb::RunState::Replaced => bail!(
                "complete run {number} of job {name}: {why}; {} of {} tasks have succeeded; see `skep service logs {name}`",
                run.completed,
                run.total
            ),
        }
    }

    fn draw(&mut self, run: &pb::JobRun) -> anyhow::Result<()> {
        let Some(screen) = &mut self.screen else { return Ok(()) };
        let phase = if run.state() == pb::RunState::Complete { WaitPhase::JobComplete } else { WaitPhase::Working };
        let mut snapshot = convergence::snapshot(&self.last, &ConvergenceTarget::new(self.service), phase);
        // The daemon reports only the slots of the newest run. Hide them if this command waits for
        // a different run.
        if self.last.job.as_ref().is_some_and(|job| job.iteration != run.iteration) {
            snapshot.slots.clear();
        }
        let concurrent = match self.service.spec.as_ref().and_then(|spec| spec.mode) {
            Some(pb::service_spec::Mode::ReplicatedJob(job)) if job.max_concurrent > 0 => {
                job.max_concurrent.min(run.total)
            }
            _ => run.total,
        };
        let [completed, total, active, concurrent] =
            [run.completed, run.total, self.last.running, concurrent].map(u64::from);
        snapshot.overall = Overall::Job { completed, total, active, concurrent };
        draw_progress(screen, &lines(&snapshot))
    }

    fn timeout_message(&self, flags: &WaitFlags) -> String {
        let (name, waited) = (service::name(self.service), go_duration(flags.timeout.unwrap_or_default()));
        let count = self.run().map(|run| match run.total {
            0 if self.last.running == 0 => "no node is suitable for its tasks".to_owned(),
            total => format!("{} of {total} tasks have succeeded", run.completed),
        });
        let error = self.last.slots.iter().find(|slot| !slot.error.is_empty()).map(|slot| format!("; {}", slot.error));
        format!(
            "failed to complete run {} of job {name} within {waited}: {}{}; the run continues: see `skep service runs {name}`",
            self.iteration,
            count.unwrap_or_else(|| "the managers did not report its progress".to_owned()),
            error.unwrap_or_default()
        )
    }
}
