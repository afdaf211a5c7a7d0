//! Waits until the managers have finished changing a stack. If the command stops waiting early, the
//! managers still finish the change.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::bail;
use skep_proto::model::rollout::DEADLINE_DEFAULT;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::pb;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, Status};

use super::verdict::{PlainProgress, Verdict, deploy_verdict, first_unfinished, lines};
use crate::connect::Daemon;
use crate::error::{CommandError, exit, timed_out};
use crate::exit::Exit;
use crate::format::progress::{ProgressOutput, Screen};
use crate::format::units::go_duration;
use crate::last_lines::LastLines;
use crate::output::{draw_progress, print, print_to_stderr, progress_output};
use crate::route::wait::announce;
use crate::wait::{WaitFlags, warn, watch};

/// Interval at which the command fetches the log lines of failing services while it waits.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Waits for the result of a deploy or a rollback. `verb` names this action in error messages.
pub(super) async fn converge(
    daemon: &Daemon,
    (verb, name): (&str, &str),
    applied: &pb::StackPlan,
    flags: &WaitFlags,
) -> anyhow::Result<Exit> {
    let (mut screen, mut plain) = (Screen::new(progress_output()), PlainProgress::default());
    let last = RefCell::new(pb::StackProgress::default());
    let new_failure = Notify::new();
    let failures = |progress: &pb::StackProgress| progress.services.iter().filter(|it| !it.failure.is_empty()).count();
    let mut snapshots = Vec::new();
    let is_over = |progress: &mut pb::StackProgress| {
        for snapshot in progress.snapshots.drain(..).filter(|_| applied.changes && verb == "deploy") {
            snapshots.retain(|earlier: &pb::SafetySnapshot| earlier.volumes != snapshot.volumes);
            snapshots.push(snapshot);
        }
        let verdict = deploy_verdict(progress, applied.revision, &applied.steps);
        if failures(progress) > failures(&last.borrow()) {
            new_failure.notify_one();
        }
        last.borrow_mut().clone_from(progress);
        match progress_output() {
            _ if flags.quiet => {}
            ProgressOutput::Plain => {
                draw_progress(&mut screen, &plain.news(progress, applied, verdict == Verdict::Done))?
            }
            ProgressOutput::Terminal(_) => draw_progress(&mut screen, &lines(progress, applied))?,
        }
        match verdict {
            Verdict::Waiting => Ok(false),
            Verdict::Done => Ok(true),
            Verdict::Failed(why) => bail!("{verb} stack {name}: {why}; see `skep stack ps {name}`"),
            Verdict::RolledBack(why) => {
                Err(CommandError { exit: Exit::RolledBack, message: format!("failed to {verb} stack {name}: {why}") }
                    .into())
            }
        }
    };
    let mut last_lines = LastLines::default();
    let deadline = flags.deadline();
    let result = tokio::select! {
        result = until(daemon, name, (flags, deadline), is_over) => result,
        error = observe(daemon, (name, applied.revision), &last, &new_failure, &mut last_lines) => Err(error),
    };
    if result.as_ref().is_err_and(|error| !error.is::<Status>() && exit(error) != Exit::TimedOut) {
        fetch_lines(daemon, (name, applied.revision), &last.take(), &mut last_lines).await;
        last_lines.print()?;
    }
    snapshots.iter().try_for_each(crate::volume::undo::show)?;
    if result.as_ref().is_err_and(|it| it.downcast_ref::<Status>().is_some_and(|it| it.code() == Code::Unauthenticated))
    {
        print_to_stderr(&format!("NOTICE: the managers continue to {verb} stack {name} without this command"))?;
    }
    if matches!(result, Ok(Exit::Done)) {
        let pb::StackProgress { services, release, .. } = last.take();
        let services = services.into_iter().filter_map(|service| service.progress).collect();
        announce(services, if applied.changes { release } else { None }, flags.quiet)?;
    }
    result
}

/// Collects the log lines of failing services, because a rollback removes added services with their
/// logs. Returns an error if the command waits too long for services that the revision has not
/// changed, because the managers do not limit that time.
async fn observe(
    daemon: &Daemon,
    (name, number): (&str, u64),
    last: &RefCell<pb::StackProgress>,
    new_failure: &Notify,
    last_lines: &mut LastLines,
) -> anyhow::Error {
    let mut active_at = Instant::now();
    loop {
        let has_failed = timeout(LOOK_EVERY, new_failure.notified()).await.is_ok();
        let progress = last.borrow().clone();
        let services = || progress.services.iter().filter(|it| it.waits_for.is_empty()).flat_map(|it| &it.progress);
        if has_failed || services().any(|service| !service.slots.is_empty()) {
            fetch_lines(daemon, (name, number), &progress, last_lines).await;
        }
        let newest = progress.stack.as_ref().and_then(|stack| stack.revisions.last());
        if newest.is_some_and(|newest| newest.state() == pb::StackState::Deploying) {
            active_at = Instant::now();
        } else if active_at.elapsed() >= DEADLINE_DEFAULT {
            return unfinished_error(name, DEADLINE_DEFAULT, first_unfinished(&progress));
        }
    }
}

/// Fetches the log lines of the tasks that have failed since the revision `number` began.
async fn fetch_lines(
    daemon: &Daemon,
    (name, number): (&str, u64),
    progress: &pb::StackProgress,
    last_lines: &mut LastLines,
) {
    let own = progress.stack.iter().flat_map(|stack| &stack.revisions).find(|revision| revision.number == number);
    // After a rollback, the failed service has converged too.
    let is_undone = own.is_some_and(|own| own.state() == pb::StackState::RolledBack);
    let has_recovered = |name: &str| {
        let service = progress.services.iter().find(|service| service.name == name);
        !is_undone && service.and_then(|service| service.progress.as_ref()).is_some_and(|it| it.converged)
    };
    let is_relevant = |entry: &pb::TaskEntry, task: &pb::Task| {
        task.meta.as_ref().map(|meta| meta.created_at) >= own.map(|own| own.created_at)
            && !has_recovered(&entry.service_name)
    };
    let request =
        pb::ListTasksRequest { service_labels: vec![format!("{NAMESPACE_LABEL}={name}")], ..Default::default() };
    last_lines.forget(has_recovered);
    last_lines.fetch(daemon, request, is_relevant).await;
}

fn unfinished_error(name: &str, waited: Duration, unfinished: Option<String>) -> anyhow::Error {
    let (waited, state) = (go_duration(waited), unfinished.map(|line| format!(" ({line})")).unwrap_or_default());
    timed_out(format!(
        "failed to wait for stack {name}: it is not finished after {waited}{state}; the managers continue, see \
         `skep stack ps {name}`"
    ))
}

/// Calls `is_over` for each progress report. Stops when `is_over` returns true or an error.
pub(super) async fn until(
    daemon: &Daemon,
    name: &str,
    (flags, deadline): (&WaitFlags, Instant),
    mut is_over: impl FnMut(&mut pb::StackProgress) -> anyhow::Result<bool>,
) -> anyhow::Result<Exit> {
    let mut last = None;
    let open = async || daemon.control().watch_stack(pb::RefRequest { r#ref: name.to_owned() }).await;
    let take = |progress: pb::StackProgress| is_over(last.insert(progress));
    tokio::select! {
        done = watch("stack", open, take) => warn(&last.unwrap_or_default().warnings).and(done).map(|()| Exit::Done),
        () = sleep_until(deadline) => {
            last.iter_mut().for_each(pb::StackProgress::forgo_certificates);
            if last.as_mut().map_or(Ok(false), is_over)? {
                return Ok(Exit::Done);
            }
            Err(unfinished_error(name, flags.timeout.unwrap_or_default(), last.as_ref().and_then(first_unfinished)))
        }
        _ = tokio::signal::ctrl_c() => {
            print(&format!("Operation continuing in background.\nUse `skep stack ps {name}` to check progress.\n"))?;
            Ok(Exit::Failed)
        }
    }
}
