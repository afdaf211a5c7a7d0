//! Handles the start of a program. Also handles the state of the container after a restart of the
//! daemon.

use skep_proto::model::{Moment, TaskState};

use super::{TaskMachine, TaskStep};
use crate::order::{Exited, Fault, Recovered, Started};
use crate::task::TaskEffect;

impl TaskMachine {
    pub(super) fn started(&mut self, now: Moment, result: Result<Started, Fault>) -> Vec<TaskEffect> {
        if !self.finish(TaskStep::Start) {
            return Vec::new();
        }
        match result {
            Ok(started) => self.running(now, started),
            // The managers bind the slot of a failed task to its data, because it may have written there.
            Err(fault) if fault.is_refused_data() => self.failed(now, fault, TaskState::Rejected),
            Err(fault) => self.failed(now, fault, TaskState::Failed),
        }
    }

    fn running(&mut self, now: Moment, started: Started) -> Vec<TaskEffect> {
        self.run = Some(Box::new(started));
        self.set_state(now, TaskState::Running);
        vec![TaskEffect::Wait]
    }

    pub(super) fn ended_at_start(&mut self, now: Moment, exit: &Exited) {
        if self.finish(TaskStep::Start) {
            self.ended(now, exit);
        }
    }

    pub(super) fn recovered(&mut self, now: Moment, found: Option<Recovered>) -> Vec<TaskEffect> {
        match found {
            Some(Recovered::Running(_) | Recovered::Starting(_) | Recovered::Created) if self.state.is_terminal() => {
                self.may_still_run = true
            }
            Some(Recovered::Running(started) | Recovered::Starting(started)) if self.state == TaskState::Running => {
                self.run = Some(Box::new(started));
                return vec![TaskEffect::Wait, TaskEffect::Report];
            }
            Some(Recovered::Running(started)) => return self.running(now, started),
            // The program is already running. So the start step will only wait until the program is
            // ready.
            Some(Recovered::Starting(_)) => self.set_state(now, TaskState::Starting),
            Some(Recovered::Exited(exit)) => self.ended(now, &exit),
            Some(Recovered::Created) if self.state < TaskState::Ready => self.set_state(now, TaskState::Ready),
            Some(Recovered::Created) if self.state == TaskState::Starting => {}
            Some(Recovered::Created | Recovered::OnlyLog) | None => self.lost(now),
        }
        vec![TaskEffect::Report]
    }

    /// Handles a missing container. If the task was not started yet, the container is created
    /// again. If the task was already started, it ends in the state SHUTDOWN. The state is not
    /// FAILED, because the managers would then count the replacement task as a restart.
    fn lost(&mut self, now: Moment) {
        if (TaskState::Starting..=TaskState::Running).contains(&self.state) {
            let reason = "the container is gone: the machine was restarted, or the container was removed";
            self.end(now, TaskState::Shutdown, reason.into());
        }
    }
}
