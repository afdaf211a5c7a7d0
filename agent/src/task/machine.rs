//! The decision logic for one task.

mod disconnect;
mod start;

use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{DesiredState, Moment, TaskState, TaskStatus};

use super::message::{TaskEffect, TaskInput};
use super::status::{exit_reason, state_text};
use crate::order::{Exited, Fault, FaultKind, Started};

/// Maximum number of retries after a temporary failure, such as a failed fork. Ten retries take ten
/// seconds. Then the task fails, and the managers replace it.
pub const TRIES_MAX: u32 = 10;

/// Delay before a failed step is retried.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum delay between two attempts to stop a container. The agent never gives up, because it
/// must not report a running task as stopped.
pub const STOP_RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The steps of a task. At most one step is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskStep {
    Prepare,
    Start,
    Stop,
    Remove,
}

/// The state machine of one task.
#[derive(Clone, Debug)]
pub struct TaskMachine {
    desired: DesiredState,
    generation: u64,
    state: TaskState,
    since: Moment,
    error: Box<str>,
    exit_code: Option<i32>,
    run: Option<Box<Started>>,
    step: Option<TaskStep>,
    tries: u32,
    retry_at: Option<Moment>,
    /// `Some` if the task must be removed. `Some(true)` also kills the program immediately.
    forget: Option<bool>,
    /// Whether the container may still run, or hold its addresses, although the task is already in a final state.
    may_still_run: bool,
    start_allowed: bool,
    /// The error text for the user. Set when the node was disconnected for too long.
    disconnected: Option<Box<str>>,
}

impl TaskMachine {
    /// Creates a new task. The task does nothing before the first [`TaskMachine::step`].
    #[must_use]
    pub fn new(desired: DesiredState, generation: u64, now: Moment) -> Self {
        Self {
            desired,
            generation,
            state: TaskState::Accepted,
            since: now,
            error: "".into(),
            exit_code: None,
            run: None,
            step: None,
            tries: 0,
            retry_at: None,
            forget: None,
            may_still_run: false,
            start_allowed: true,
            disconnected: None,
        }
    }

    /// Restores a task from disk. If the task was not started yet, it begins again with the prepare
    /// step. The first input must be [`TaskInput::Recovered`].
    #[must_use]
    pub fn restored(desired: DesiredState, generation: u64, status: &TaskStatus) -> Self {
        let mut task = Self::new(desired, generation, status.at);
        let begun = status.state >= TaskState::Starting;
        task.state = if begun { status.state } else { TaskState::Accepted };
        task.error = shorten(&status.error, REASON_BYTES_MAX).into();
        task.exit_code = status.exit_code;
        if !status.container_id.is_empty() {
            let (pid, container_id) = (status.pid, status.container_id.to_string());
            task.run = Some(Box::new(Started { pid, container_id, ports: status.ports.clone() }));
        }
        task
    }

    /// Returns the desired state.
    #[must_use]
    pub fn desired(&self) -> DesiredState {
        self.desired
    }

    /// Returns the generation of the newest assignment.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the state.
    #[must_use]
    pub fn state(&self) -> TaskState {
        self.state
    }

    /// Returns whether the task is being removed.
    #[must_use]
    pub(crate) fn is_forgetting(&self) -> bool {
        self.forget.is_some()
    }

    /// Returns the status to report to the managers.
    #[must_use]
    pub fn status(&self) -> TaskStatus {
        TaskStatus { message: state_text(self.state).into(), ..self.stored_status() }
    }

    /// Returns the status to store in the task list. The message is omitted, because it can be
    /// derived from the state.
    #[must_use]
    pub(crate) fn stored_status(&self) -> TaskStatus {
        let mut status = TaskStatus::new(self.state, self.since, "");
        if !self.error.is_empty() {
            status.error = self.error.clone();
            status.cause = crate::order::cause_of(&self.error);
        }
        status.exit_code = self.exit_code;
        if let Some(run) = &self.run {
            status.pid = if self.state == TaskState::Running { run.pid } else { 0 };
            status.container_id = run.container_id.as_str().into();
            status.ports.clone_from(&run.ports);
        }
        status
    }

    /// Handles one input and returns the resulting actions.
    ///
    /// # Panics
    /// If the task returns to an earlier state, which is a bug.
    pub fn step(&mut self, now: Moment, input: TaskInput) -> Vec<TaskEffect> {
        let (state, desired, was_wanted) = (self.state, self.desired, !self.should_stop());
        let mut effects = self.take(now, input);
        let is_cancelled =
            was_wanted && self.should_stop() && matches!(self.step, Some(TaskStep::Prepare | TaskStep::Start));
        effects.extend(is_cancelled.then_some(TaskEffect::CancelStep));
        self.choose_step(now, &mut effects);
        assert!(self.state >= state, "the state of a task went back from {state:?} to {:?}", self.state);
        if self.state != state {
            self.report_change(&mut effects);
        } else if self.desired != desired {
            effects.push(TaskEffect::Persist(false));
        }
        effects
    }

    /// Reports a new task state. A final state is written to disk before it is reported, because an
    /// ended task must never run again, even after a crash. Other states can be reported first and
    /// written later, because a restarted daemon can read them from the container.
    fn report_change(&self, effects: &mut Vec<TaskEffect>) {
        if self.state >= TaskState::Running {
            effects.push(TaskEffect::Persist(self.state.is_terminal()));
        }
        if self.forget.is_none() {
            effects.push(TaskEffect::Report);
        }
    }

    fn take(&mut self, now: Moment, input: TaskInput) -> Vec<TaskEffect> {
        match input {
            TaskInput::Desired(desired, generation) => self.order(desired, generation),
            TaskInput::Forget(hurry) => return self.forget(hurry),
            TaskInput::Refused(reason) => self.refuse(now, reason),
            TaskInput::Prepared(result) => return self.prepared(now, result),
            TaskInput::Started(result) => return self.started(now, result),
            TaskInput::EndedAtStart(exit) => self.ended_at_start(now, &exit),
            TaskInput::Exited(exit) if self.state == TaskState::Running => self.ended(now, &exit),
            TaskInput::Exited(_) => {}
            TaskInput::Stopped(result) => return self.stopped(now, result),
            TaskInput::Removed(result) => return self.removed(now, result),
            TaskInput::Recovered(found) => return self.recovered(now, found),
            TaskInput::StartAllowed(open) => self.start_allowed = open,
            TaskInput::Disconnected(reason) => self.disconnect(reason),
            TaskInput::Tick => self.retry_at = self.retry_at.filter(|at| *at > now),
        }
        Vec::new()
    }

    fn order(&mut self, desired: DesiredState, generation: u64) {
        if generation < self.generation {
            return;
        }
        self.generation = generation;
        if desired > self.desired {
            self.desired = desired;
            self.retry_at = None;
        }
    }

    fn forget(&mut self, hurry: bool) -> Vec<TaskEffect> {
        let hurried = self.forget == Some(true);
        self.forget = Some(hurry || hurried);
        self.retry_at = None;
        let again = hurry && !hurried && self.step == Some(TaskStep::Stop);
        if again { vec![TaskEffect::Stop(true)] } else { Vec::new() }
    }

    fn refuse(&mut self, now: Moment, reason: String) {
        if self.state < TaskState::Starting && self.step.is_none() {
            self.end(now, TaskState::Rejected, reason);
        }
    }

    fn prepared(&mut self, now: Moment, result: Result<(), Fault>) -> Vec<TaskEffect> {
        if !self.finish(TaskStep::Prepare) {
            return Vec::new();
        }
        match result {
            Ok(()) => self.set_state(now, TaskState::Ready),
            Err(fault) => return self.failed(now, fault, TaskState::Rejected),
        }
        Vec::new()
    }

    /// Handles a failed prepare or start step. The failure is ignored if the task is being stopped
    /// anyway.
    fn failed(&mut self, now: Moment, fault: Fault, state: TaskState) -> Vec<TaskEffect> {
        if self.should_stop() {
            return Vec::new();
        }
        if fault.kind == FaultKind::Temporary && self.tries < TRIES_MAX {
            return self.retry(now, RETRY_DELAY);
        }
        self.may_still_run = state == TaskState::Failed || self.state == TaskState::Starting;
        self.end(now, state, fault.reason);
        Vec::new()
    }

    fn retry(&mut self, now: Moment, delay: Duration) -> Vec<TaskEffect> {
        self.tries += 1;
        self.retry_at = Some(now + delay);
        vec![TaskEffect::WakeAt(now + delay)]
    }

    fn ended(&mut self, now: Moment, exit: &Exited) {
        if self.state.is_terminal() {
            return;
        }
        self.exit_code = Some(exit.code);
        let state = match (self.should_stop() || exit.is_halted(), exit) {
            (true, _) => TaskState::Shutdown,
            (false, Exited { code: 0, error: None, .. }) => TaskState::Complete,
            (false, _) => TaskState::Failed,
        };
        let is_killed = exit.is_killed_at_stop() && self.disconnected.is_none();
        let has_own_reason = state == TaskState::Failed || exit.is_halted() || is_killed;
        let error = if has_own_reason { exit_reason(exit) } else { self.stop_reason() };
        self.end(now, state, error);
    }

    fn stopped(&mut self, now: Moment, result: Result<Option<Exited>, Fault>) -> Vec<TaskEffect> {
        if !self.finish(TaskStep::Stop) {
            return Vec::new();
        }
        match result {
            Ok(Some(exit)) => self.ended(now, &exit),
            Ok(None) if !self.state.is_terminal() => self.end(now, TaskState::Shutdown, self.stop_reason()),
            Ok(None) => {}
            Err(_) => return self.retry(now, stop_delay(self.tries)),
        }
        self.may_still_run = false;
        Vec::new()
    }

    /// Handles the result of an attempt to remove the container. After too many failures, the agent
    /// gives up. The container is then removed at the next start of the daemon.
    fn removed(&mut self, now: Moment, result: Result<(), Fault>) -> Vec<TaskEffect> {
        if self.step != Some(TaskStep::Remove) {
            return Vec::new();
        }
        if result.is_err() && self.tries < TRIES_MAX {
            self.step = None;
            return self.retry(now, RETRY_DELAY);
        }
        vec![TaskEffect::Forgotten]
    }

    /// Chooses the next step, unless a step or a delay is in progress.
    fn choose_step(&mut self, now: Moment, effects: &mut Vec<TaskEffect>) {
        if self.step.is_some() || self.retry_at.is_some() {
            return;
        }
        if self.state.is_terminal() {
            self.clean_up(effects);
        } else if self.should_stop() {
            self.wind_down(now, effects);
        } else {
            self.advance(now, effects);
        }
    }

    fn advance(&mut self, now: Moment, effects: &mut Vec<TaskEffect>) {
        match self.state {
            TaskState::Accepted | TaskState::Preparing => {
                self.set_state(now, TaskState::Preparing);
                self.begin(TaskStep::Prepare, TaskEffect::Prepare, effects);
            }
            TaskState::Ready if self.desired >= DesiredState::Running && self.start_allowed => {
                self.set_state(now, TaskState::Starting);
                self.begin(TaskStep::Start, TaskEffect::Start, effects);
            }
            TaskState::Starting if self.start_allowed => self.begin(TaskStep::Start, TaskEffect::Start, effects),
            _ => {}
        }
    }

    fn wind_down(&mut self, now: Moment, effects: &mut Vec<TaskEffect>) {
        if self.state > TaskState::Accepted {
            self.begin(TaskStep::Stop, TaskEffect::Stop(self.forget == Some(true)), effects);
        } else {
            self.end(now, TaskState::Shutdown, String::new());
            self.clean_up(effects);
        }
    }

    fn clean_up(&mut self, effects: &mut Vec<TaskEffect>) {
        if self.may_still_run {
            self.begin(TaskStep::Stop, TaskEffect::Stop(true), effects);
        } else if self.forget.is_some() {
            self.begin(TaskStep::Remove, TaskEffect::Remove, effects);
        }
    }

    fn should_stop(&self) -> bool {
        self.forget.is_some() || !self.desired.is_live() || self.disconnected.is_some()
    }

    fn begin(&mut self, step: TaskStep, effect: TaskEffect, effects: &mut Vec<TaskEffect>) {
        self.step = Some(step);
        effects.push(effect);
    }

    /// Records the end of a step. Returns `false` if this step was not in progress.
    fn finish(&mut self, step: TaskStep) -> bool {
        let expected = self.step == Some(step);
        if expected {
            self.step = None;
        }
        expected
    }

    /// Changes the state. A new state resets the number of attempts.
    fn set_state(&mut self, now: Moment, state: TaskState) {
        if self.state != state {
            (self.state, self.since, self.tries) = (state, now, 0);
        }
    }

    fn end(&mut self, now: Moment, state: TaskState, error: String) {
        self.set_state(now, state);
        self.error = shorten(&error, REASON_BYTES_MAX).into();
        self.retry_at = None;
    }
}

/// Returns the delay before the next stop attempt. The delay starts at one second, and doubles with
/// every attempt.
fn stop_delay(tries: u32) -> Duration {
    DoublingDelay { first: RETRY_DELAY, max: STOP_RETRY_DELAY_MAX }.nth(tries)
}
