//! Waits until a service has converged, which means that its running tasks match its spec.
//!
//! The wait succeeds when the leader reports that the requested service version has converged. The
//! managers watch each new task for the monitor time. If they report a failure, the command prints
//! the task's last log lines and exits with code 1. If a task cannot be scheduled, the command
//! prints the reason. It then keeps waiting until the task's deadline, `--timeout` or Ctrl-C. If the
//! update is rolled back, the command waits for the end of the rollback and exits with code 3.
//!
//! After Ctrl-C, the command prints the same text as Docker. Unlike Docker, it exits with code 1
//! instead of 0, because the service has not converged.

use std::time::Duration;

use clap::Args;
use skep_proto::pb;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Response, Status, Streaming};

use super::connect::Daemon;
use super::convergence::{self, ConvergenceTarget};
use super::error::{exit, timed_out};
use super::format::progress::{Screen, WaitPhase, lines};
use super::format::units::{go_duration, parse_duration};
use super::last_lines::LastLines;
use super::output::{draw_progress, print, print_to_stderr, progress_output};
use super::{outcome, service};
use crate::exit::Exit;
use crate::route::wait::{announce, has_routes};

/// Maximum number of consecutive retries after the connection to the leader was lost. With
/// [`RETRY_DELAY`] between them, the retries take 15 seconds, much longer than a leader election.
/// After the last retry, the user gets the daemon's error.
const RETRIES_MAX: u32 = 60;
/// Delay between two attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The timeout if `--timeout` is not given. This very long duration stands for "forever", because
/// an [`Instant`] cannot be infinite.
const ENDLESS: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// The pauses of a command that asks again and again. They grow, so that short work ends without a needless wait.
#[derive(Default)]
pub(crate) struct PollPauses(Duration);

impl PollPauses {
    pub(crate) async fn next(&mut self) {
        self.0 = (self.0 + Duration::from_millis(2)).min(Duration::from_millis(200));
        sleep(self.0).await;
    }
}

/// Flags of a command that waits.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct WaitFlags {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL", action = clap::ArgAction::Set)]
    pub(crate) detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Stop waiting after this time, with exit code 4
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

impl WaitFlags {
    /// Returns the deadline for a wait that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout.unwrap_or(ENDLESS).min(ENDLESS)
    }
}

/// Waits until the service has converged to this version of its spec. Returns immediately if
/// `--detach` is set.
///
/// # Errors
/// If the wait exceeds `--timeout`, if a task does not keep running, or if the daemon stops
/// answering.
pub(crate) async fn converge(daemon: &Daemon, service: &pb::Service, flags: &WaitFlags) -> anyhow::Result<Exit> {
    if flags.detach {
        return Ok(Exit::Done);
    }
    let wait = ServiceWait { awaits_routes: has_routes(service), ..ServiceWait::new(service, flags.quiet) };
    wait_and_explain(daemon, wait, flags, flags.deadline()).await
}

/// Same as [`converge`], but with a given deadline, so that several services can share it. Waits
/// even if `--detach` is set, and ignores the routes.
///
/// # Errors
/// Same as [`converge`].
pub(crate) async fn converge_until(
    daemon: &Daemon,
    service: &pb::Service,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    wait_and_explain(daemon, ServiceWait::new(service, flags.quiet), flags, deadline).await
}

/// Same as [`converge_until`], but ends with a warning if some tasks run and all others wait for
/// their data.
///
/// # Errors
/// Same as [`converge`].
pub(crate) async fn converge_where_data_is(
    daemon: &Daemon,
    service: &pb::Service,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let wait = ServiceWait { skips_missing_data: true, ..ServiceWait::new(service, flags.quiet) };
    wait_and_explain(daemon, wait, flags, deadline).await
}

/// Waits, and prints the last log lines of a task that has failed.
async fn wait_and_explain(
    daemon: &Daemon,
    wait: ServiceWait,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let service = &wait.asked.clone();
    let result = wait_for_version(daemon, wait, flags, deadline).await;
    if result.as_ref().is_err_and(|error| !error.is::<Status>() && exit(error) != Exit::TimedOut) {
        let request = pb::ListTasksRequest { services: vec![service::id(service)], ..Default::default() };
        let mut last_lines = LastLines::default();
        last_lines.fetch(daemon, request, |_, task| task.spec_version == service.spec_version).await;
        last_lines.print()?;
    }
    result
}

async fn wait_for_version(
    daemon: &Daemon,
    mut wait: ServiceWait,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let service = &wait.asked.clone();
    if service::job::wait::is_job(service) {
        return service::job::wait::after_change(daemon, service, flags, deadline).await;
    }
    let id = service::id(service);
    let result = tokio::select! {
        done = follow(daemon, &id, &mut wait) => done,
        () = sleep_until(deadline) => wait.end_at_timeout(flags),
        _ = tokio::signal::ctrl_c() => return interrupted(&id),
    };
    warn(&wait.warnings)?;
    result?;
    if wait.last.as_ref().is_some_and(|last| last.spec_version > service.spec_version) {
        outcome::check_not_overwritten(service, &service::get(daemon, &id).await?)?;
    }
    let release = wait.last.as_mut().and_then(|last| last.release.take());
    if wait.awaits_routes || release.is_some() {
        let services = Vec::from_iter(wait.last.filter(|_| wait.awaits_routes));
        announce(services, release, flags.quiet)?;
    }
    Ok(Exit::Done)
}

/// Waits until all tasks of the service are running. Does not wait for the monitor time.
///
/// # Errors
/// If a task does not keep running, or if the daemon stops answering.
pub async fn wait_until_running(daemon: &Daemon, service: &pb::Service) -> anyhow::Result<Exit> {
    let mut wait = ServiceWait { watches: false, ..ServiceWait::new(service, false) };
    let id = service::id(service);
    tokio::select! {
        done = follow(daemon, &id, &mut wait) => done.map(|()| Exit::Done),
        _ = tokio::signal::ctrl_c() => interrupted(&id),
    }
}

/// Waits until all tasks of a removed service have ended.
///
/// # Errors
/// If the wait exceeds `--timeout`, or if the daemon stops answering.
pub(crate) async fn wait_for_removal(
    daemon: &Daemon,
    service: &pb::Service,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let id = service::id(service);
    let mut last = None;
    tokio::select! {
        done = follow_removal(daemon, &id, &mut last) => done.and_then(|()| warn(&last.unwrap_or_default().warnings)).map(|()| Exit::Done),
        () = sleep_until(deadline) => {
            let name = service::name(service);
            let waited = go_duration(flags.timeout.unwrap_or_default());
            Err(timed_out(convergence::removal_timeout_message(name, &waited, &last.unwrap_or_default())))
        }
        // Do not suggest `skep service ps` here, because it does not find a removed service.
        _ = tokio::signal::ctrl_c() => print("Operation continuing in background.\n").map(|()| Exit::Failed),
    }
}

/// Prints the warnings of a progress report.
pub(crate) fn warn(warnings: &[String]) -> anyhow::Result<()> {
    warnings.iter().try_for_each(|text| print_to_stderr(&format!("WARNING: {}", text.replace(char::is_control, " "))))
}

/// Handles Ctrl-C: tells the user that the operation continues, and returns the exit code.
pub(crate) fn interrupted(id: &str) -> anyhow::Result<Exit> {
    print(&format!("Operation continuing in background.\nUse `skep service ps {id}` to check progress.\n"))?;
    Ok(Exit::Failed)
}

/// The state of the command while it waits for one service.
struct ServiceWait {
    quiet: bool,
    screen: Screen,
    target: ConvergenceTarget,
    /// The service version that this command created and is waiting for.
    asked: pb::Service,
    last: Option<pb::ServiceProgress>,
    warnings: Vec<String>,
    /// The most recent reason why a task could not be scheduled.
    pending_reason: Option<String>,
    /// Whether to wait until the tasks have run for the monitor time.
    watches: bool,
    /// Whether the wait may end while some tasks wait for their data.
    skips_missing_data: bool,
    /// Whether the routes must work, too.
    awaits_routes: bool,
}

impl ServiceWait {
    fn new(service: &pb::Service, quiet: bool) -> Self {
        let (screen, target) = (Screen::new(progress_output()), ConvergenceTarget::new(service));
        Self {
            quiet,
            screen,
            target,
            asked: service.clone(),
            last: None,
            warnings: Vec::new(),
            pending_reason: None,
            watches: true,
            skips_missing_data: false,
            awaits_routes: false,
        }
    }

    /// Handles a progress message. Returns whether the wait is over.
    fn update(&mut self, mut progress: pb::ServiceProgress) -> anyhow::Result<bool> {
        self.warnings.clone_from(&progress.warnings);
        outcome::explain_missing_node(&mut progress, &mut self.pending_reason);
        progress.routes.take_if(|_| !self.awaits_routes);
        let phase = if self.watches { convergence::phase(&progress, &self.target) } else { WaitPhase::Working };
        if !self.quiet {
            let mut lines = lines(&convergence::snapshot(&progress, &self.target, phase));
            lines.extend(progress.release.as_ref().and_then(pb::ReleaseReport::wait_line));
            draw_progress(&mut self.screen, &lines)?;
        }
        let done = outcome::is_done(&progress, &self.asked)?
            || (!self.watches && convergence::all_run(&progress, &self.target));
        if let Some(warning) = convergence::warning(&progress, &self.target).filter(|_| done) {
            print_to_stderr(&warning)?;
        }
        if let Some(warning) = convergence::data_warning(&progress, &self.target).filter(|_| self.skips_missing_data) {
            return print_to_stderr(&warning).map(|()| true);
        }
        self.last = Some(progress);
        Ok(done)
    }

    /// Fails, unless only a certificate is missing.
    fn end_at_timeout(&mut self, flags: &WaitFlags) -> anyhow::Result<()> {
        if let Some(last) = &mut self.last {
            last.forgo_certificates();
            if outcome::is_done(last, &self.asked)? {
                return Ok(());
            }
        }
        let waited = go_duration(flags.timeout.unwrap_or_default());
        Err(timed_out(convergence::timeout_message(&self.target.name, &waited, self.last.as_ref())))
    }
}

async fn follow(daemon: &Daemon, id: &str, wait: &mut ServiceWait) -> anyhow::Result<()> {
    watch_service(daemon, id, false, &mut |progress| wait.update(progress)).await
}

async fn follow_removal(daemon: &Daemon, id: &str, last: &mut Option<pb::ServiceProgress>) -> anyhow::Result<()> {
    let watched = watch_service(daemon, id, true, &mut |progress| Ok(last.insert(progress).removed)).await;
    watched.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
}

/// Returns whether a watch has failed because its service does not exist.
pub(crate) fn is_gone(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::NotFound)
}

/// Passes each progress of a service to `take`, until that returns true.
///
/// # Errors
/// If `take` fails, or if the daemon fails too often in a row.
pub(crate) async fn watch_service(
    daemon: &Daemon,
    id: &str,
    until_removed: bool,
    take: &mut dyn FnMut(pb::ServiceProgress) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let request = pb::WatchServiceRequest { r#ref: id.to_owned(), until_removed };
    watch("service", async || daemon.control().watch_service(request.clone()).await, take).await
}

/// Passes each message of a watch to `take`, until that returns true. Opens the watch again if the
/// leader changes or the connection is lost. `subject` names the watched object in errors.
///
/// # Errors
/// If `take` fails, or if the daemon fails too often in a row.
pub(crate) async fn watch<T>(
    subject: &str,
    open: impl AsyncFn() -> Result<Response<Streaming<T>>, Status>,
    mut take: impl FnMut(T) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut tries = 0;
    loop {
        let reading = async {
            let mut stream = open().await?.into_inner();
            while let Some(progress) = stream.message().await? {
                // The retry limit applies to consecutive failures, so each received message resets
                // the counter.
                tries = 0;
                match take(progress) {
                    Ok(false) => {}
                    end => return Ok(end.map(drop)),
                }
            }
            // The watch of a service also ends if an older version of the service has converged.
            Err(Status::unavailable(format!("the daemon ended the watch of the {subject}")))
        };
        match reading.await {
            Ok(end) => return end,
            Err(status) => retry_after_delay(&mut tries, status).await?,
        }
    }
}

/// Counts a failed attempt, and waits before the next one.
///
/// # Errors
/// Returns the daemon's error if another attempt cannot help, or after too many attempts.
pub(crate) async fn retry_after_delay(tries: &mut u32, status: Status) -> anyhow::Result<()> {
    *tries += 1;
    let can_recover = matches!(status.code(), Code::Unavailable | Code::Cancelled | Code::Aborted | Code::Unknown);
    if !can_recover || *tries > RETRIES_MAX {
        return Err(status.into());
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}
