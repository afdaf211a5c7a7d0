//! Stops, restarts, kills and suspends containers.

use std::sync::Arc;
use std::time::Duration;

use skep_runtime::RuntimeError;
use skep_runtime::container::STOP_GRACE_MAX;
use tokio::sync::oneshot;

use super::containers::StopRequest;
use super::engine::Engine;
use super::exec_programs::check_running;
use super::instance::{Awaited, Container, RunStage};
use crate::container::lifecycle::{EndReason, RunAtStop};
use crate::container::{ContainerError, ContainerState, WaitedExit, defaults};

/// Default time between the stop signal and SIGKILL. *Source:* Docker.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

impl Engine {
    /// Stops a container and waits for its end. Returns `false` if it was not running.
    pub(super) async fn stop(
        self: Arc<Self>,
        container: Arc<Container>,
        request: StopRequest,
    ) -> Result<bool, ContainerError> {
        let found = self.end_run(&container, &request, EndReason::Stop).await?;
        if container.current().record.config.auto_remove {
            // With `auto_remove`, another tokio task may be removing the container while it holds
            // this lock. Wait for the lock, so that the container name can be reused as soon as
            // `stop` returns.
            drop(container.change.lock().await);
        }
        Ok(found != RunAtStop::None)
    }

    /// Stops a container if it runs, and then starts it.
    pub(super) async fn restart(
        self: Arc<Self>,
        container: Arc<Container>,
        request: StopRequest,
    ) -> Result<(), ContainerError> {
        let found = self.end_run(&container, &request, EndReason::Restart).await?;
        let _change = container.change.lock().await;
        self.check_not_removed(&container, "restart")?;
        let (is_running, has_ended) = {
            let lifecycle = &container.current().lifecycle;
            (lifecycle.is_running(), !lifecycle.is_active())
        };
        if is_running {
            // Another call has already started the container again.
            return Ok(());
        }
        if found != RunAtStop::None && has_ended {
            let cause = "another call has stopped it meanwhile";
            return Err(ContainerError::Interrupted { action: "restart", id: container.id.to_string(), cause });
        }
        self.start_for_user(&container).await?;
        self.publish(&container.current().record.clone(), "restart", &[]);
        Ok(())
    }

    /// Sends the stop signal to the program, and kills it after the timeout.
    async fn end_run(
        &self,
        container: &Container,
        request: &StopRequest,
        reason: EndReason,
    ) -> Result<RunAtStop, ContainerError> {
        let action = if reason == EndReason::Restart { "restart" } else { "stop" };
        let change = container.change.lock().await;
        self.check_not_removed(container, action)?;
        let record = container.current().record.clone();
        let signal = request.signal.as_deref().map_or(Ok(record.stop_signal), defaults::signal_number)?;
        let (found, lifecycle, mut ended) = {
            let mut current = container.current();
            let found = current.lifecycle.request_end(reason);
            (found, current.lifecycle.clone(), current.wait_for(Awaited::Exit))
        };
        if found != RunAtStop::None {
            self.save_lifecycle(container, &lifecycle).await;
        }
        if found == RunAtStop::BetweenRuns && reason == EndReason::Stop {
            self.publish(&record, "stop", &[]);
            container.current().notify(&[Awaited::Exit, Awaited::Rest], "");
        }
        if found != RunAtStop::Running {
            return Ok(found);
        }
        match self.machine.ask_to_stop(&container.id, signal).await {
            Ok(()) => self.publish(&record, "kill", &[("signal", signal.to_string())]),
            // The program may have ended just now.
            Err(error) => tracing::debug!(container.id = %container.id, %error, "the stop signal was not sent"),
        }
        self.continue_for_signal(container).await;
        drop(change);
        let timeout = request.timeout.or(record.config.stop_timeout).unwrap_or(STOP_TIMEOUT).min(STOP_GRACE_MAX);
        let number = container.current().run.number;
        if tokio::time::timeout(timeout, self.until_ended(container, action, &mut ended))
            .await
            .is_ok_and(|end| end.is_ok())
        {
            return Ok(found);
        }
        self.kill_after_timeout(container, number).await?;
        self.until_ended(container, action, &mut ended).await?;
        Ok(found)
    }

    async fn kill_after_timeout(&self, container: &Container, number: u64) -> Result<(), ContainerError> {
        let _change = container.change.lock().await;
        let still_runs = {
            let run = &container.current().run;
            run.stage == RunStage::Running && run.number == number
        };
        if still_runs && !self.stop.is_cancelled() { self.kill_program(container).await } else { Ok(()) }
    }

    /// Waits until the program's exit is recorded.
    pub(super) async fn until_ended(
        &self,
        container: &Container,
        action: &'static str,
        ended: &mut oneshot::Receiver<WaitedExit>,
    ) -> Result<(), ContainerError> {
        let cause = "the daemon ends, and the container may still be running";
        let stopping = || ContainerError::Interrupted { action, id: container.id.to_string(), cause };
        match self.stop.run_until_cancelled(ended).await {
            Some(Ok(_)) => Ok(()),
            _ => Err(stopping()),
        }
    }

    /// Kills the program of a running container, and waits until all its processes have ended. The
    /// exit is recorded later, when the caller has released the lock [`Container::change`].
    pub(super) async fn kill_program(&self, container: &Container) -> Result<(), ContainerError> {
        let record = container.current().record.clone();
        self.publish(&record, "kill", &[("signal", libc::SIGKILL.to_string())]);
        let is_paused = container.current().lifecycle.state == ContainerState::Paused;
        if is_paused {
            // A frozen process cannot exit, so unpause the container after sending SIGKILL. Sending
            // the signal can fail if the program exited just before the container was paused. That
            // error is harmless.
            let _ = self.machine.signal(&container.id, libc::SIGKILL).await;
            self.continue_for_signal(container).await;
        }
        match self.machine.kill(&container.id).await {
            Ok(_) | Err(RuntimeError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a signal to the program of a container. After SIGKILL, waits until the container has
    /// ended.
    pub(super) async fn kill(self: Arc<Self>, container: Arc<Container>, signal: String) -> Result<(), ContainerError> {
        let signal = if signal.is_empty() { libc::SIGKILL } else { defaults::signal_number(&signal)? };
        let not_running = || ContainerError::NotRunning { action: "kill", id: container.id.to_string() };
        let change = container.change.lock().await;
        let record = container.current().record.clone();
        let ends = signal == libc::SIGKILL || signal == record.stop_signal;
        let (found, lifecycle, mut ended) = {
            let mut current = container.current();
            let lifecycle = &mut current.lifecycle;
            let found = match lifecycle.state {
                ContainerState::Running | ContainerState::Paused if !ends => RunAtStop::Running,
                _ if !ends => RunAtStop::None,
                _ => lifecycle.request_end(EndReason::Kill),
            };
            (found, current.lifecycle.clone(), current.wait_for(Awaited::Exit))
        };
        if found != RunAtStop::None && ends {
            self.save_lifecycle(&container, &lifecycle).await;
        }
        match found {
            RunAtStop::None => return Err(not_running()),
            RunAtStop::BetweenRuns => {
                container.current().notify(&[Awaited::Exit, Awaited::Rest], "");
                return Ok(());
            }
            RunAtStop::Running => {}
        }
        if signal == libc::SIGKILL {
            self.kill_program(&container).await?;
            drop(change);
            return self.until_ended(&container, "kill", &mut ended).await;
        }
        match self.machine.signal(&container.id, signal).await {
            Err(RuntimeError::WrongState { .. } | RuntimeError::NotFound { .. }) => return Err(not_running()),
            sent => sent?,
        }
        self.publish(&record, "kill", &[("signal", signal.to_string())]);
        if ends {
            self.continue_for_signal(&container).await;
        }
        Ok(())
    }

    /// Suspends all processes of a container.
    pub(super) async fn pause(self: Arc<Self>, container: Arc<Container>) -> Result<(), ContainerError> {
        let _change = container.change.lock().await;
        check_running(&container, "pause")?;
        self.machine.pause(&container.id).await?;
        self.set_paused(&container, ContainerState::Paused, "pause");
        Ok(())
    }

    /// Resumes all processes of a paused container.
    pub(super) async fn unpause(self: Arc<Self>, container: Arc<Container>) -> Result<(), ContainerError> {
        let _change = container.change.lock().await;
        let state = container.current().lifecycle.state;
        if state != ContainerState::Paused {
            return Err(ContainerError::NotPaused { id: container.id.to_string() });
        }
        self.machine.unpause(&container.id).await?;
        self.set_paused(&container, ContainerState::Running, "unpause");
        Ok(())
    }

    /// Resumes the processes of a paused container, so that they can handle a signal.
    async fn continue_for_signal(&self, container: &Container) {
        let state = container.current().lifecycle.state;
        if state == ContainerState::Paused {
            if let Err(error) = self.machine.unpause(&container.id).await {
                // The signal may already have ended or resumed the processes.
                tracing::debug!(container.id = %container.id, %error, "the processes of a paused container do not continue");
            }
            self.set_paused(container, ContainerState::Running, "unpause");
        }
    }

    fn set_paused(&self, container: &Container, state: ContainerState, event: &str) {
        let record = {
            let mut current = container.current();
            current.lifecycle.state = state;
            current.record.clone()
        };
        self.publish(&record, event, &[]);
    }
}
