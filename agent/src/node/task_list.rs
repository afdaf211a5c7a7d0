//! Writes the task list to disk. Some steps and reports must wait until this write is complete.

use std::time::Duration;

use skep_proto::model::{Moment, TaskId};

use super::{NodeEffect, NodeMachine};
use crate::order::{Fault, FaultKind};
use crate::record::EncodedList;
use crate::task::TaskInput;

/// Delay before a failed write is retried.
const REWRITE_DELAY: Duration = Duration::from_secs(1);

impl NodeMachine {
    /// Starts a task now if it is in the task list on disk. Otherwise, the task starts after the
    /// next write.
    ///
    /// Waiting for the write prevents a task from starting twice. Suppose that the daemon crashed
    /// after the start but before the write. The restarted daemon would remove the unknown
    /// container. The managers would then assign the task again, and it would start a second time.
    pub(super) fn start(&mut self, task: TaskId) -> Option<NodeEffect> {
        let is_written = self.unwritten.get(&task).is_none_or(|write| *write <= self.writes.written());
        if is_written {
            return Some(NodeEffect::Start(task));
        }
        self.waiting_starts.insert(task);
        None
    }

    /// Returns the list to write, if a write is due. The driver must report the result with
    /// [`NodeMachine::written`] before the next write can begin.
    pub fn begin_write(&mut self, now: Moment) -> Option<EncodedList> {
        self.writes.begin(now).then(|| self.worker.encoded_list())
    }

    /// Handles the end of a write. If the write failed, each task that waited for the write gets a
    /// temporary start failure.
    pub fn written(&mut self, now: Moment, is_done: bool) -> Vec<NodeEffect> {
        if is_done {
            self.writes.end();
            let written = self.writes.written();
            self.unwritten.retain(|_, write| *write > written);
        } else {
            self.writes.fail(now + REWRITE_DELAY);
        }
        let waiting_starts = std::mem::take(&mut self.waiting_starts);
        waiting_starts.into_iter().flat_map(|task| self.release(now, task, is_done)).collect()
    }

    /// Handles a full disk. Each waiting task gets a temporary start failure. The agent soon writes
    /// the list again to check whether the disk has free space.
    pub fn disk_full(&mut self, now: Moment) -> Vec<NodeEffect> {
        self.writes.mark_changed(now + REWRITE_DELAY, true);
        let waiting_starts = std::mem::take(&mut self.waiting_starts);
        waiting_starts.into_iter().flat_map(|task| self.release(now, task, false)).collect()
    }

    fn release(&mut self, now: Moment, task: TaskId, is_done: bool) -> Vec<NodeEffect> {
        let reason = match (is_done, self.worker.may_start(task)) {
            (false, _) => "the task list cannot be written to disk",
            (true, false) => "there is no contact with a leader",
            (true, true) => {
                let is_stopping = self.ending() == Some(false);
                return if is_stopping { Vec::new() } else { self.start(task).into_iter().collect() };
            }
        };
        let fault = Fault { kind: FaultKind::Temporary, reason: reason.into() };
        self.step(now, task, TaskInput::Started(Err(fault)))
    }
}
