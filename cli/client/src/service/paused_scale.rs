//! Implements the wait in `service scale` and `service update --replicas` for a service whose
//! update is paused.
//!
//! A service with a paused update cannot converge, because its old tasks keep running. So the
//! command waits only until the requested number of tasks is running, and stays running for the
//! monitor time. Both old and new tasks count.

use anyhow::bail;
use skep_proto::pb;
use tokio::time::{Instant, sleep_until, timeout};

use crate::connect::Daemon;
use crate::convergence;
use crate::convergence::ConvergenceTarget;
use crate::error::timed_out;
use crate::exit::Exit;
use crate::format::progress::{Screen, WaitPhase, lines};
use crate::format::units::go_duration;
use crate::outcome::failed_task;
use crate::output::{draw_progress, print_to_stderr, progress_output};
use crate::wait::{WaitFlags, converge_until, interrupted, watch_service};

/// The scaling progress of a service whose update is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScaleStep {
    /// Tasks must still start or stop.
    Scaling,
    /// The requested number of tasks is running.
    Scaled,
    /// The update is no longer paused.
    PauseEnded,
}

/// The state of the command while it waits.
struct PausedWait {
    target: ConvergenceTarget,
    /// The progress display, or `None` if the command prints no progress.
    screen: Option<Screen>,
    last: Option<pb::ServiceProgress>,
}

/// Returns whether the update or the rollback of the service is paused.
pub(super) fn is_paused(service: &pb::Service) -> bool {
    let state = service.update_status.as_ref().map(pb::UpdateStatus::state);
    matches!(state, Some(pb::UpdateState::Paused | pb::UpdateState::RollbackPaused))
}

/// Waits until the requested number of tasks is running. If the pause ends in the meantime, waits
/// until the service has converged.
///
/// # Errors
/// If a task does not keep running, if the deadline passes, or if the daemon stops answering.
pub(super) async fn wait(
    daemon: &Daemon,
    service: &pb::Service,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let (id, name) = (super::id(service), super::name(service));
    let screen = (!flags.quiet).then(|| Screen::new(progress_output()));
    let mut wait = PausedWait { target: ConvergenceTarget::new(service), screen, last: None };
    let step = tokio::select! {
        step = wait.until_stable(daemon) => step?,
        () = sleep_until(deadline) => {
            let waited = go_duration(flags.timeout.unwrap_or_default());
            return Err(timed_out(convergence::timeout_message(name, &waited, wait.last.as_ref())));
        }
        _ = tokio::signal::ctrl_c() => return interrupted(&id),
    };
    if step == ScaleStep::PauseEnded {
        return converge_until(daemon, service, flags, deadline).await;
    }
    print_to_stderr(&format!(
        "WARNING: the update of service {name} is still paused; see `skep service history {name}`"
    ))?;
    Ok(Exit::Done)
}

impl PausedWait {
    /// Waits until all tasks have run for the monitor time, or until the pause ends.
    async fn until_stable(&mut self, daemon: &Daemon) -> anyhow::Result<ScaleStep> {
        let (mut step, monitor) = (ScaleStep::Scaling, self.target.monitor);
        loop {
            step = match step {
                ScaleStep::Scaling => self.step_after(daemon, step).await?,
                ScaleStep::Scaled => match timeout(monitor, self.step_after(daemon, step)).await {
                    Ok(next) => next?,
                    Err(_) => return Ok(step),
                },
                ScaleStep::PauseEnded => return Ok(step),
            };
        }
    }

    /// Watches the service until its [`ScaleStep`] differs from `current`, and returns the new
    /// step.
    async fn step_after(&mut self, daemon: &Daemon, current: ScaleStep) -> anyhow::Result<ScaleStep> {
        let (id, mut step) = (self.target.id.clone(), current);
        let mut take = |progress: pb::ServiceProgress| {
            step = step_of(&progress, &self.target.name)?;
            self.show(progress)?;
            Ok(step != current)
        };
        watch_service(daemon, &id, false, &mut take).await?;
        Ok(step)
    }

    /// Draws the progress display. Running tasks are counted regardless of their spec version.
    fn show(&mut self, progress: pb::ServiceProgress) -> anyhow::Result<()> {
        let Some(paused) = &progress.paused else { return Ok(()) };
        let (running, leftover) = (paused.serving, paused.stopping);
        let progress = pb::ServiceProgress { running, leftover, ..progress };
        if let Some(screen) = &mut self.screen {
            draw_progress(screen, &lines(&convergence::snapshot(&progress, &self.target, WaitPhase::Working)))?;
        }
        self.last = Some(progress);
        Ok(())
    }
}

/// Derives the [`ScaleStep`] from a progress message.
///
/// # Errors
/// If a task did not keep running.
fn step_of(progress: &pb::ServiceProgress, name: &str) -> anyhow::Result<ScaleStep> {
    let Some(paused) = &progress.paused else { return Ok(ScaleStep::PauseEnded) };
    if let Some(failure) = &paused.failure {
        let what = failed_task(name, failure);
        bail!("scale service {name}: {what}; its update is paused: see `skep service ps {name}`");
    }
    let is_scaled = paused.serving == progress.desired && paused.stopping == 0;
    Ok(if is_scaled { ScaleStep::Scaled } else { ScaleStep::Scaling })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(serving: u32, stopping: u32, failure: Option<pb::SlotProgress>) -> anyhow::Result<ScaleStep> {
        let paused = Some(pb::PausedProgress { serving, stopping, failure });
        step_of(&pb::ServiceProgress { desired: 3, paused, ..Default::default() }, "web")
    }

    #[test]
    fn scaling_waits_for_the_exact_replica_count() {
        for (serving, stopping) in [(2, 0), (4, 0), (3, 1)] {
            assert_eq!(step(serving, stopping, None).unwrap(), ScaleStep::Scaling);
        }
        assert_eq!(step(3, 0, None).unwrap(), ScaleStep::Scaled);
        assert_eq!(step_of(&pb::ServiceProgress::default(), "web").unwrap(), ScaleStep::PauseEnded);
    }

    #[test]
    fn scaling_of_a_paused_service_fails_if_a_task_fails() {
        let error = step(3, 0, Some(pb::SlotProgress { slot: 3, ..Default::default() })).unwrap_err();
        assert!(error.to_string().starts_with("scale service web: task web.3 did not keep running"), "{error}");
    }
}
