//! Decides which task statuses are sent to the managers. Only the newest status of a task matters.
//! So this module stores only task ids, and the caller adds the statuses when it sends a batch.

use std::collections::BTreeMap;

use skep_proto::model::TaskId;

/// Maximum number of tasks in one message. With a hundred bytes per task, a message stays far below
/// all size limits.
pub const BATCH_MAX: usize = 1_000;

/// Maximum number of unacknowledged batches. At this limit, new changes are held back, and only the
/// newest status of each task is kept. This reduces the number of messages to a busy manager.
pub(crate) const UNACKNOWLEDGED_MAX: u64 = 4;

/// The content of one report message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportBatch {
    /// Number of the message. The acknowledgement contains the same number.
    pub seq: u64,
    /// The tasks whose newest statuses are sent.
    pub tasks: Vec<TaskId>,
}

/// The tasks whose status must still be sent.
#[derive(Debug, Default)]
pub struct Reporter {
    /// Maps each task to the sequence number of the disk write that stores its status. The status
    /// is sent only after that write has succeeded.
    pending: BTreeMap<TaskId, u64>,
    seq: u64,
    acked: u64,
}

impl Reporter {
    /// Records that the status of a task has changed. `write` is the sequence number of a disk
    /// write. The status is sent only after this write has succeeded.
    pub(crate) fn status_changed(&mut self, task: TaskId, write: u64) {
        let after = self.pending.entry(task).or_default();
        *after = write.max(*after);
    }

    /// Removes a task, because its status is no longer needed.
    pub fn forget(&mut self, task: TaskId) {
        self.pending.remove(&task);
    }

    /// Begins a new session. All statuses are sent again. A status that waits for a write of the
    /// task list continues to wait.
    pub fn begin_session(&mut self, tasks: impl Iterator<Item = TaskId>) {
        for task in tasks {
            self.pending.entry(task).or_default();
        }
        (self.seq, self.acked) = (0, 0);
    }

    /// Returns the next message, or `None` if there is nothing to send or too many messages are
    /// unacknowledged. `written` is the number of the last successful write of the task list.
    pub(crate) fn next_batch(&mut self, written: u64) -> Option<ReportBatch> {
        if self.seq - self.acked >= UNACKNOWLEDGED_MAX {
            return None;
        }
        let free = self.pending.iter().filter(|(_, after)| **after <= written);
        let tasks: Vec<TaskId> = free.map(|(task, _)| *task).take(BATCH_MAX).collect();
        if tasks.is_empty() {
            return None;
        }
        for task in &tasks {
            self.pending.remove(task);
        }
        self.seq += 1;
        Some(ReportBatch { seq: self.seq, tasks })
    }

    /// Returns whether the managers have stored all statuses.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.pending.is_empty() && self.acked == self.seq
    }

    /// Records that the manager has stored all messages up to `seq`. If `seq` is too high, it is
    /// capped at the last number that was sent.
    pub fn ack(&mut self, seq: u64) {
        self.acked = self.acked.max(seq.min(self.seq));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(bits: u32) -> TaskId {
        TaskId::new(bits.into())
    }

    #[test]
    fn two_changes_of_a_task_are_merged_into_one_report() {
        let mut reporter = Reporter::default();
        reporter.status_changed(id(1), 0);
        reporter.status_changed(id(1), 0);
        assert_eq!(reporter.next_batch(0), Some(ReportBatch { seq: 1, tasks: vec![id(1)] }));
        assert_eq!(reporter.next_batch(0), None);
    }

    #[test]
    fn task_status_is_reported_only_after_it_is_persisted() {
        let mut reporter = Reporter::default();
        reporter.status_changed(id(1), 7);
        reporter.status_changed(id(1), 0);
        reporter.status_changed(id(2), 0);
        assert_eq!(reporter.next_batch(6).unwrap().tasks, [id(2)]);
        assert_eq!(reporter.next_batch(6), None);
        assert_eq!(reporter.next_batch(7).unwrap().tasks, [id(1)]);
    }

    #[test]
    fn all_persisted_task_statuses_are_sent_again_in_a_new_session() {
        let mut reporter = Reporter::default();
        reporter.status_changed(id(1), 0);
        reporter.status_changed(id(2), 9);
        reporter.next_batch(0).unwrap();
        reporter.begin_session([id(1), id(2), id(3)].into_iter());
        assert_eq!(reporter.next_batch(0), Some(ReportBatch { seq: 1, tasks: vec![id(1), id(3)] }));
    }

    #[test]
    fn agent_limits_the_number_of_unacknowledged_batches() {
        let mut reporter = Reporter::default();
        for n in 0..10_000 {
            reporter.status_changed(id(n), 0);
        }
        for seq in 1..=UNACKNOWLEDGED_MAX {
            let batch = reporter.next_batch(0).unwrap();
            assert_eq!((batch.seq, batch.tasks.len()), (seq, BATCH_MAX));
        }
        assert_eq!(reporter.next_batch(0), None);
        reporter.ack(2);
        assert!(reporter.next_batch(0).is_some());
        assert!(reporter.next_batch(0).is_some());
        assert_eq!(reporter.next_batch(0), None);
    }

    #[test]
    fn acknowledgement_of_an_unsent_batch_is_ignored() {
        let mut reporter = Reporter::default();
        reporter.ack(1_000_000);
        for n in 0..10 {
            reporter.status_changed(id(n), 0);
            assert_eq!(reporter.next_batch(0).is_some(), n < 4);
        }
    }
}
