//! The state of a container, and the rules by which it changes.
//!
//! [`ContainerState::Restarting`] covers two cases here. Either the restart policy is waiting
//! before the next start, or `docker restart` has stopped the container and not started it yet. In
//! the second case, the field `end_reason` is [`EndReason::Restart`].

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_runtime::{ContainerExit, ContainerInfo, ContainerStatus};

use super::policy::{LastRun, restart_delay, starts_after_reboot};
use super::{ContainerState, RestartPolicy};

/// Exit code of a container whose real exit code is unknown, for example because the machine lost
/// power. *Source:* Docker.
pub(super) const EXIT_CODE_UNKNOWN: i32 = 255;

const REBOOT: &str = "the machine lost power or was restarted while the container was running";
const LOST: &str = "the processes of the container were removed from outside";

/// The command that a user has given to end a running container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndReason {
    /// `docker kill`, with a signal that ends the program.
    Kill,
    /// `docker stop`.
    Stop,
    /// `docker restart`, which starts the container again afterwards.
    Restart,
}

/// What a container was doing when a user asked to stop, kill or restart it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunAtStop {
    /// The container was not running, and no restart was pending.
    None,
    /// The container was waiting to restart, so the caller has no program to stop.
    BetweenRuns,
    /// The program runs. The caller must end it.
    Running,
}

/// The next step for a container after a run ends or the daemon starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The container does not start again by itself.
    Rest,
    /// The restart policy starts the container after this time.
    StartAfter(Duration),
    /// `docker restart` has stopped the container, and will also start it again.
    StartByCall,
    /// The program is running, or its exit was not recorded yet. The engine must wait for the exit.
    AwaitExit,
}

/// The part of a container's state that changes with each run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Lifecycle {
    pub(super) state: ContainerState,
    /// Last exit code, or the code of a failed start.
    pub(super) exit_code: i32,
    /// The reason why the last start failed, or why the program was terminated.
    pub(super) error: String,
    pub(super) oom_killed: bool,
    /// Time of the last start in Unix nanoseconds, or 0.
    pub(super) started_ns: u64,
    /// Time of the last exit in Unix nanoseconds, or 0.
    pub(super) finished_ns: u64,
    /// Number of restarts by the policy since a user has started the container.
    pub(super) restarts: u32,
    /// How long the restart policy waited before the last start. 0 if a user has started the
    /// container.
    pub(super) delay: Duration,
    /// Whether a user stopped the last run.
    pub(super) was_stopped: bool,
    /// The command that a user has given to end the current run. `None` if there was no such
    /// command.
    #[serde(skip)]
    pub(super) end_reason: Option<EndReason>,
}

impl Lifecycle {
    /// Returns the lifecycle to assume for a container whose stored state was lost. The container
    /// is treated as running, so its restart policy decides whether it starts again.
    pub(super) fn unknown() -> Self {
        Self { state: ContainerState::Running, started_ns: 1, ..Self::default() }
    }

    /// Returns whether the program runs or is suspended.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.state, ContainerState::Running | ContainerState::Paused)
    }

    /// Returns whether the container is running or will restart automatically.
    pub(super) fn is_active(&self) -> bool {
        self.is_running() || self.state == ContainerState::Restarting
    }

    /// Returns whether `docker restart` has stopped the container and will start it again.
    pub(super) fn is_restarting_by_user(&self) -> bool {
        self.is_active() && self.end_reason == Some(EndReason::Restart)
    }

    /// Returns the state that users see.
    pub(super) fn shown_state(&self) -> ContainerState {
        if self.is_restarting_by_user() { ContainerState::Running } else { self.state }
    }

    /// Records a user's request to stop, kill or restart the container. If there are several
    /// requests, the last `stop` or `restart` decides whether the container starts again. A later
    /// `kill` does not change that decision.
    pub(super) fn request_end(&mut self, reason: EndReason) -> RunAtStop {
        match self.state {
            ContainerState::Running | ContainerState::Paused => {
                let kept = self.end_reason.filter(|_| reason == EndReason::Kill).unwrap_or(reason);
                self.end_reason = Some(kept);
                self.was_stopped = kept != EndReason::Restart;
                RunAtStop::Running
            }
            ContainerState::Restarting if reason == EndReason::Restart => {
                self.end_reason = Some(reason);
                RunAtStop::BetweenRuns
            }
            ContainerState::Restarting => {
                (self.state, self.end_reason, self.was_stopped) = (ContainerState::Exited, None, true);
                RunAtStop::BetweenRuns
            }
            _ => RunAtStop::None,
        }
    }

    /// Records a start. `by_user` is false if the restart policy has started the container.
    pub(super) fn started(&mut self, at_ns: u64, by_user: bool) {
        (self.state, self.end_reason, self.was_stopped) = (ContainerState::Running, None, false);
        (self.exit_code, self.oom_killed, self.started_ns) = (0, false, at_ns);
        self.error.clear();
        if by_user {
            (self.restarts, self.delay) = (0, Duration::ZERO);
        }
    }

    /// Records that a manual start has failed. A container that has never run keeps the state
    /// `Created`.
    pub(super) fn start_failed(&mut self, exit_code: i32, error: String) {
        (self.exit_code, self.error, self.end_reason) = (exit_code, error, None);
        if self.state != ContainerState::Created {
            self.state = ContainerState::Exited;
        }
    }

    /// Records that an automatic restart has failed. The failure is treated like an exit of the
    /// program.
    pub(super) fn restart_failed(&mut self, exit_code: i32, error: String, policy: RestartPolicy) -> NextStep {
        (self.exit_code, self.error) = (exit_code, error);
        self.follow_policy(policy, Duration::ZERO)
    }

    /// Records the exit of the program.
    pub(super) fn exited(&mut self, exit: &ContainerExit, policy: RestartPolicy) -> NextStep {
        self.finished_ns = exit.at_ms.saturating_mul(1_000_000);
        self.record_exit(exit.code, exit.error.as_deref().unwrap_or_default(), exit.oom_killed);
        match (self.state, self.end_reason) {
            (ContainerState::Removing, _) => NextStep::Rest,
            (_, Some(EndReason::Restart)) => {
                self.state = ContainerState::Restarting;
                NextStep::StartByCall
            }
            (_, Some(EndReason::Kill | EndReason::Stop)) => {
                (self.state, self.end_reason) = (ContainerState::Exited, None);
                NextStep::Rest
            }
            (_, None) if self.was_stopped => {
                self.state = ContainerState::Exited;
                NextStep::Rest
            }
            (_, None) => {
                let length = Duration::from_nanos(self.finished_ns.saturating_sub(self.started_ns));
                self.follow_policy(policy, length)
            }
        }
    }

    fn record_exit(&mut self, code: i32, error: &str, oom_killed: bool) {
        (self.exit_code, self.error, self.oom_killed) = (code, error.to_owned(), oom_killed);
    }

    fn last_run(&self, length: Duration) -> LastRun {
        LastRun { exit_code: self.exit_code, length, restarts: self.restarts, delay: self.delay }
    }

    fn follow_policy(&mut self, policy: RestartPolicy, length: Duration) -> NextStep {
        match restart_delay(policy, &self.last_run(length)) {
            Some(delay) => {
                (self.state, self.delay) = (ContainerState::Restarting, delay);
                self.restarts = self.restarts.saturating_add(1);
                NextStep::StartAfter(delay)
            }
            None => {
                self.state = ContainerState::Exited;
                NextStep::Rest
            }
        }
    }

    /// Reconciles the stored state with the runtime after a daemon restart. `run` is the runtime's
    /// information about the container. `is_first` is true for the first daemon start since boot.
    pub(super) fn recover(
        &mut self,
        run: Option<&ContainerInfo>,
        is_first: bool,
        policy: RestartPolicy,
        now_ns: u64,
    ) -> NextStep {
        if matches!(self.state, ContainerState::Removing | ContainerState::Dead) {
            // The previous daemon exited while it was removing the container. It is safe to keep
            // the container, because no client was told that the removal succeeded. The user can
            // retry the removal.
            (self.state, self.was_stopped) = (ContainerState::Exited, true);
        }
        match run.map(|run| (run.status, run.paused)) {
            Some((ContainerStatus::Running, is_paused)) => {
                self.state = if is_paused { ContainerState::Paused } else { ContainerState::Running };
                return NextStep::AwaitExit;
            }
            Some((ContainerStatus::Exited, _)) if self.is_running() => return NextStep::AwaitExit,
            _ => {}
        }
        let had_run = self.is_running();
        if had_run {
            self.record_exit(EXIT_CODE_UNKNOWN, if is_first { REBOOT } else { LOST }, false);
            (self.state, self.finished_ns) = (ContainerState::Exited, now_ns);
        }
        match self.state {
            ContainerState::Restarting => NextStep::StartAfter(Duration::ZERO),
            _ if is_first => self.recover_after_reboot(policy),
            _ if had_run && !self.was_stopped => self.follow_policy(policy, Duration::ZERO),
            _ => NextStep::Rest,
        }
    }

    fn recover_after_reboot(&mut self, policy: RestartPolicy) -> NextStep {
        let last = self.last_run(Duration::ZERO);
        if self.started_ns == 0 || !starts_after_reboot(policy, &last, self.was_stopped) {
            return NextStep::Rest;
        }
        (self.state, self.restarts, self.delay) = (ContainerState::Restarting, 0, Duration::ZERO);
        NextStep::StartAfter(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests;
