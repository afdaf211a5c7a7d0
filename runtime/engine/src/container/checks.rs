//! Runs the health checks of containers.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use skep_common::task::blocking;
use skep_runtime::container::{ExecSpec, RunningExec, StreamSelection};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::early_checks::{self, is_setting_up};
use super::engine::Engine;
use super::exec_programs::KILLED;
use super::instance::{Container, RunStage};
use super::output_filter::OutputFilter;
use crate::container::health::{NO_EXIT_CODE, OUTPUT_BYTES_MAX};
use crate::container::{ContainerState, HealthCheck, HealthResult, HealthStatus};
use crate::random::random_id;

/// Maximum time to wait for more output after the end of a health check. The limit is needed
/// because a background process of the check can keep the output open.
const LAST_OUTPUT: Duration = Duration::from_millis(100);

impl Engine {
    /// Starts a background task that runs the health check regularly, until the current run ends.
    /// Does nothing if the container has no health check.
    pub(super) fn start_checks(self: &Arc<Self>, container: &Arc<Container>) {
        let (stop, check, command) = {
            let current = container.current();
            let record = &current.record;
            let (Some(command), Some(check)) = (record.check_command(), record.config.health.clone()) else { return };
            (current.run.checks.clone(), check, command)
        };
        let (engine, container) = (Arc::clone(self), Arc::clone(container));
        self.tasks.spawn(async move {
            stop.run_until_cancelled(engine.check_regularly(&container, &check, &command)).await;
        });
    }

    async fn check_regularly(&self, container: &Container, check: &HealthCheck, command: &[String]) {
        loop {
            let (status, started_ns) = {
                let mut current = container.current();
                (current.health.get_or_insert_default().status, current.lifecycle.started_ns)
            };
            let since_start = |at_ns: u64| Duration::from_nanos(at_ns.saturating_sub(started_ns));
            let delay = check.next_delay(status, since_start(self.now_ns()));
            let Some(result) = self.next_result(container, check, command, delay).await else { continue };
            let since_start = since_start(result.start_ns);
            let (record, changed) = {
                let mut current = container.current();
                let health = current.health.get_or_insert_default();
                let changed = check.record(health, result, since_start).then_some(health.status);
                (current.record.clone(), changed)
            };
            if let Some(status) = changed {
                self.publish(&record, &format!("health_status: {}", status.name()), &[]);
                self.save_health(container).await;
                container.health_changed.notify_waiters();
            }
        }
    }

    /// Runs the health check after `delay`. A starting task is also checked in the meantime, and a
    /// success then ends the wait. Returns `None` if the container is paused.
    async fn next_result(
        &self,
        container: &Container,
        check: &HealthCheck,
        command: &[String],
        delay: Duration,
    ) -> Option<HealthResult> {
        let begun = tokio::time::Instant::now();
        let rest = || delay.saturating_sub(begun.elapsed());
        let is_paused = || container.current().lifecycle.state == ContainerState::Paused;
        while let Some(pause) = self.early_pause(container).filter(|pause| *pause < rest()) {
            tokio::time::sleep(pause).await;
            let pid = container.current().run.pid;
            if is_paused() || is_setting_up(pid).await {
                continue;
            }
            let result = self.check_once(container, command, check.time_limit()).await;
            if result.exit_code == 0 && !is_setting_up(pid).await {
                return Some(result);
            }
        }
        tokio::time::sleep(rest()).await;
        if is_paused() {
            return None;
        }
        let started = tokio::time::Instant::now();
        let result = self.check_once(container, command, check.time_limit()).await;
        // A hold also suspends the check, so a failure says nothing about the program.
        (result.exit_code == 0 || !self.machine.was_held_within(&container.id, started.elapsed())).then_some(result)
    }

    /// Returns the time until the next early check, if the container is a starting task.
    fn early_pause(&self, container: &Container) -> Option<Duration> {
        let current = container.current();
        let is_starting = current.health.as_ref().is_none_or(|health| health.status == HealthStatus::Starting);
        let since_start = Duration::from_nanos(self.now_ns().saturating_sub(current.lifecycle.started_ns));
        (is_starting && current.record.has_early_run()).then(|| early_checks::pause(since_start))
    }

    /// Stores the health status of a running container, so that it survives a daemon restart.
    async fn save_health(&self, container: &Container) {
        let _change = container.change.lock().await;
        let (record, state, is_running) = {
            let current = container.current();
            (current.record.clone(), current.stored(), current.run.stage == RunStage::Running)
        };
        let saved = match is_running {
            true if record.is_transient => self.save(record, state).await,
            true => {
                let records = self.records.clone();
                blocking(move || records.save_state(&record.id, &state, false)).await
            }
            false => Ok(()),
        };
        if let Err(error) = saved {
            tracing::warn!(container.id = %container.id, %error, "the health of a container cannot be stored");
        }
    }

    /// Runs the health check once. The check fails if it takes longer than `limit`.
    async fn check_once(&self, container: &Container, command: &[String], limit: Duration) -> HealthResult {
        let start_ns = self.now_ns();
        let exec_id = random_id();
        let publish = |action: &str, more: &[(&str, String)]| {
            let attributes = [&[("execID", exec_id.clone())], more].concat();
            self.publish(&container.current().record.clone(), action, &attributes);
        };
        publish(&exec_action("exec_create", command), &[]);
        publish(&exec_action("exec_start", command), &[]);
        let spec = ExecSpec { command: command.to_vec(), ..ExecSpec::default() };
        let streams = StreamSelection { stdin: false, stdout: true, stderr: true };
        let filter = OutputFilter::of(container, &[]).await;
        let (exit_code, output) = match self.machine.exec(&container.id, spec, streams).await {
            Ok(running) => {
                let (exit_code, output) = finish(running, limit, filter).await;
                publish("exec_die", &[("exitCode", exit_code.unwrap_or(KILLED).to_string())]);
                let late = format!("Health check exceeded timeout ({} s)", limit.as_secs_f64());
                exit_code.map_or((NO_EXIT_CODE, late), |code| (code, output))
            }
            Err(error) => (NO_EXIT_CODE, error.to_string()),
        };
        HealthResult { start_ns, end_ns: self.now_ns(), exit_code, output }
    }
}

/// Returns the `action` field of an exec event, for example `exec_start: /bin/sh -c true`.
/// *Source:* Docker.
pub(super) fn exec_action(action: &str, command: &[String]) -> String {
    let (program, arguments) = command.split_first().map_or(("", &[][..]), |(first, rest)| (first.as_str(), rest));
    format!("{action}: {program} {}", arguments.join(" "))
}

/// Waits for a health check to finish. Returns its exit code and the start of its output. On
/// timeout, kills the check and returns `None` as the exit code.
pub(super) async fn finish(running: RunningExec, limit: Duration, filter: OutputFilter) -> (Option<i32>, String) {
    let RunningExec { pid, streams, mut exit, .. } = running;
    let pidfd = pidfd(pid);
    let output = Mutex::new(CommandOutput { filters: [filter.clone(), filter], shown: Vec::new() });
    let reading =
        async { tokio::join!(read_output(streams.stdout, 0, &output), read_output(streams.stderr, 1, &output)) };
    let exited = async { exit.wait_for(Option::is_some).await.map_or(KILLED, |code| code.unwrap_or(KILLED)) };
    let exited = tokio::time::timeout(limit, exited);
    tokio::pin!(reading, exited);
    let mut has_all_output = false;
    let code = loop {
        tokio::select! {
            code = &mut exited => break code.ok(),
            _ = &mut reading, if !has_all_output => has_all_output = true,
        }
    };
    if let (None, Some(pidfd)) = (code, pidfd) {
        let _ = pidfd_send_signal(pidfd, Signal::KILL);
    }
    if !has_all_output {
        let _ = tokio::time::timeout(LAST_OUTPUT, reading).await;
    }
    let text = output.lock().end();
    (code, text)
}

/// Returns a pidfd for the process `pid`. Must be called directly after the process has started,
/// because the kernel can reuse the id later.
fn pidfd(pid: u32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(i32::try_from(pid).ok()?)?, PidfdFlags::empty()).ok()
}

/// The start of the output of a command.
struct CommandOutput {
    /// The filters of the standard output and the standard error.
    filters: [OutputFilter; 2],
    shown: Vec<u8>,
}

impl CommandOutput {
    /// Adds a chunk of one stream. Only the first [`OUTPUT_BYTES_MAX`] bytes after the filters stay.
    fn add(&mut self, stream: usize, chunk: &[u8]) {
        if self.shown.len() < OUTPUT_BYTES_MAX {
            self.shown.extend(self.filters[stream].pass(chunk));
            self.shown.truncate(OUTPUT_BYTES_MAX);
        }
    }

    /// Returns the text, with the unfinished lines that the filters hold.
    fn end(&mut self) -> String {
        self.add(0, &[]);
        self.add(1, &[]);
        String::from_utf8_lossy(&self.shown).into_owned()
    }
}

/// Reads a stream until EOF, so that the program never blocks on a full pipe.
async fn read_output(stream: Option<OwnedFd>, number: usize, output: &Mutex<CommandOutput>) {
    let Some(mut pipe) = stream.and_then(|stream| pipe::Receiver::from_owned_fd(stream).ok()) else { return };
    let mut buffer = [0; OUTPUT_BYTES_MAX];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        output.lock().add(number, &buffer[..length]);
    }
}
