//! Waits until the managers have finished changing a stack. If the command stops waiting early, the
//! managers still finish the change.

use anyhow::bail;
use skep_proto::pb;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::verdict::{Verdict, first_unfinished, lines, verdict};
use crate::cli::connect::Daemon;
use crate::cli::error::{CommandError, timed_out};
use crate::cli::format::progress::Screen;
use crate::cli::format::units::go_duration;
use crate::cli::output::{print, progress_output};
use crate::cli::wait::{WaitFlags, retry_after_delay};
use crate::exit::Exit;

/// Waits for the result of a deploy or a rollback. `verb` names this action in error messages.
pub(super) async fn converge(
    daemon: &Daemon,
    (verb, name): (&str, &str),
    applied: &pb::StackPlan,
    flags: &WaitFlags,
) -> anyhow::Result<Exit> {
    let mut screen = Screen::new(progress_output());
    let is_orphan =
        |name: &str| applied.steps.iter().any(|step| step.action() == pb::StackAction::Orphan && step.name == name);
    let is_over = |progress: &mut pb::StackProgress| {
        progress.services.retain(|service| !is_orphan(&service.name));
        if !flags.quiet {
            print(&screen.draw(&lines(progress, applied.revision)))?;
        }
        match verdict(progress, applied.revision) {
            Verdict::Waiting => Ok(false),
            Verdict::Done => Ok(true),
            Verdict::Failed(why) => bail!("{verb} stack {name}: {why}; see `skep stack ps {name}`"),
            Verdict::RolledBack(why) => {
                Err(CommandError { exit: Exit::RolledBack, message: format!("failed to {verb} stack {name}: {why}") }
                    .into())
            }
        }
    };
    until(daemon, name, (flags, flags.deadline()), is_over).await
}

/// Calls `is_over` for each progress report. Stops when `is_over` returns true or an error.
pub(super) async fn until(
    daemon: &Daemon,
    name: &str,
    (flags, deadline): (&WaitFlags, Instant),
    mut is_over: impl FnMut(&mut pb::StackProgress) -> anyhow::Result<bool>,
) -> anyhow::Result<Exit> {
    let mut unfinished = None;
    let take = |mut progress: pb::StackProgress| {
        let result = is_over(&mut progress);
        unfinished = first_unfinished(&progress);
        result
    };
    tokio::select! {
        done = follow(daemon, name, take) => done.map(|()| Exit::Done),
        () = sleep_until(deadline) => {
            let waited = go_duration(flags.timeout.unwrap_or_default());
            let state = unfinished.map(|line| format!(" ({line})")).unwrap_or_default();
            Err(timed_out(format!(
                "failed to wait for stack {name}: it is not finished after {waited}{state}; the managers continue, see \
                 `skep stack ps {name}`"
            )))
        }
        _ = tokio::signal::ctrl_c() => {
            print(&format!("Operation continuing in background.\nUse `skep stack ps {name}` to check progress.\n"))?;
            Ok(Exit::Failed)
        }
    }
}

/// Watches a stack. Restarts the watch if the leader changes.
async fn follow(
    daemon: &Daemon,
    name: &str,
    mut take: impl FnMut(pb::StackProgress) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut tries = 0;
    loop {
        let error = match daemon.control().watch_stack(pb::RefRequest { r#ref: name.to_owned() }).await {
            Err(status) => status,
            Ok(response) => {
                let mut reports = response.into_inner();
                loop {
                    let progress = match reports.message().await {
                        Ok(Some(progress)) => progress,
                        Ok(None) => break Status::unavailable("the daemon ended the watch of the stack"),
                        Err(status) => break status,
                    };
                    tries = 0;
                    if take(progress)? {
                        return Ok(());
                    }
                }
            }
        };
        retry_after_delay(&mut tries, error).await?;
    }
}
