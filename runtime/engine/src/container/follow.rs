//! Waits for each run to exit, and restarts containers according to their restart policy.

use std::sync::Arc;
use std::time::Duration;

use skep_runtime::ContainerExit;

use super::engine::Engine;
use super::instance::{Awaited, Container, CurrentState, RunStage};
use super::start::failure;
use crate::container::lifecycle::{EXIT_CODE_UNKNOWN, EndReason, NextStep};
use crate::container::{ContainerState, HealthStatus};

impl Engine {
    /// Spawns a background task that waits for the container's program to exit.
    pub(super) fn follow_run(self: &Arc<Self>, container: &Arc<Container>) {
        let (engine, container) = (Arc::clone(self), Arc::clone(container));
        self.tasks.spawn(async move { engine.await_exit(&container).await });
    }

    async fn await_exit(self: &Arc<Self>, container: &Arc<Container>) {
        let number = container.current().run.number;
        let Some(exit) = self.stop.run_until_cancelled(self.machine.wait(&container.id)).await else { return };
        // An error means that another part of the daemon has removed the run from the runtime.
        let is_lost = exit.is_err();
        let lost = || ContainerExit {
            code: EXIT_CODE_UNKNOWN,
            oom_killed: false,
            at_ms: self.now_ns() / 1_000_000,
            error: None,
        };
        let exit = exit.unwrap_or_else(|_| lost());
        let change = container.change.lock().await;
        let is_current = {
            let current = container.current();
            current.run.number == number && current.run.stage == RunStage::Running
        };
        if !is_current {
            return;
        }
        match self.record_exit(container, &exit).await {
            NextStep::StartAfter(delay) => {
                drop(change);
                self.restart_after(container, delay).await;
            }
            NextStep::Rest => self.remove_at_end(container, is_lost).await,
            // Do nothing: `docker restart` has ended this run, and starts the next run itself.
            NextStep::StartByCall | NextStep::AwaitExit => {}
        }
    }

    /// Records that the container's program has exited, and removes this run from the runtime. Then
    /// publishes the events in Docker's order, and notifies the waiting clients.
    async fn record_exit(&self, container: &Container, exit: &ContainerExit) -> NextStep {
        let (record, mut lifecycle) = {
            let current = container.current();
            current.run.checks.cancel();
            (current.record.clone(), current.lifecycle.clone())
        };
        let has_stop_event = lifecycle.state != ContainerState::Removing
            && matches!(lifecycle.end_reason, Some(EndReason::Stop | EndReason::Restart));
        let next = lifecycle.exited(exit, record.config.restart);
        if exit.oom_killed {
            self.publish(&record, "oom", &[]);
        }
        // Store the exit before the run is removed. Otherwise, the next daemon could miss the exit.
        self.save_lifecycle(container, &lifecycle).await;
        if record.is_transient {
            container.current().run.stage = RunStage::Ended;
        } else if let Err(error) = self.remove_run(container).await {
            tracing::warn!(container.id = %container.id, %error, "the parts of an ended run cannot be removed; the next start tries again");
        }
        self.end_use(&record).await;
        let length_s = lifecycle.finished_ns.saturating_sub(lifecycle.started_ns) / 1_000_000_000;
        {
            let mut current = container.current();
            current.lifecycle = lifecycle;
            if let Some(health) = &mut current.health {
                health.status = HealthStatus::Unhealthy;
            }
        }
        if has_stop_event {
            self.publish(&record, "stop", &[]);
        }
        let attributes = [("exitCode", exit.code.to_string()), ("execDuration", length_s.to_string())];
        self.publish(&record, "die", &attributes);
        let ended = if next == NextStep::Rest { [Awaited::Exit, Awaited::Rest].as_slice() } else { &[Awaited::Exit] };
        container.current().notify(ended, "");
        next
    }

    /// Removes an ended container if it has the option `auto_remove`, or if its files are lost. The
    /// caller must hold the lock [`Container::change`].
    async fn remove_at_end(&self, container: &Container, is_lost: bool) {
        let is_wanted = {
            let CurrentState { record, lifecycle, .. } = &*container.current();
            let has_no_files = is_lost && record.is_transient;
            (record.config.auto_remove || has_no_files) && lifecycle.state != ContainerState::Removing
        };
        if is_wanted && let Err(error) = self.erase(container, true).await {
            tracing::warn!(container.id = %container.id, %error, "an ended container cannot be removed");
        }
    }

    /// Spawns a background task that starts the container after a delay.
    pub(super) fn restart_later(self: &Arc<Self>, container: &Arc<Container>, delay: Duration) {
        let (engine, container) = (Arc::clone(self), Arc::clone(container));
        self.tasks.spawn(async move { engine.restart_after(&container, delay).await });
    }

    /// Starts a container after a delay, unless a user has changed the container's state meanwhile.
    /// A failed start is treated like an exit, so the restart policy decides whether to try again.
    async fn restart_after(self: &Arc<Self>, container: &Arc<Container>, mut delay: Duration) {
        let number = container.current().run.number;
        while self.stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_some()
            && let Some(longer) = self.starts.run(Box::pin(self.try_restart(container, number))).await
        {
            delay = longer;
        }
    }

    /// Starts the run after the run `number`. Returns the delay before the next attempt, if there
    /// must be one.
    async fn try_restart(self: &Arc<Self>, container: &Arc<Container>, number: u64) -> Option<Duration> {
        let _change = container.change.lock().await;
        let (is_wanted, policy) = {
            let current = container.current();
            let waits = current.lifecycle.state == ContainerState::Restarting
                && !current.lifecycle.is_restarting_by_user()
                && current.run.number == number;
            (waits && !self.stop.is_cancelled(), current.record.config.restart)
        };
        if !is_wanted {
            return None;
        }
        let error = self.start_run(container, false).await.err()?;
        let (code, text) = failure(&error);
        tracing::warn!(container.id = %container.id, error = text, "the restart policy cannot start a container");
        let (next, lifecycle) = {
            let mut current = container.current();
            (current.lifecycle.restart_failed(code, text, policy), current.lifecycle.clone())
        };
        self.save_lifecycle(container, &lifecycle).await;
        if let NextStep::StartAfter(longer) = next {
            return Some(longer);
        }
        container.current().notify(&[Awaited::Exit, Awaited::Rest], "");
        None
    }
}
