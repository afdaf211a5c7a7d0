//! Decides when the task list is written. Changes are batched: each write contains all changes
//! since the previous write began. So fifty new tasks need only one fsync. Changes during a write
//! go into the next write.

use std::time::Duration;

use skep_proto::model::Moment;

/// Maximum delay of a non-urgent write of the task list. A write is non-urgent if no status report
/// waits for it. A daemon crash during this delay loses nothing, because the daemon can read the
/// task states from the containers. But after a power failure during this delay, a task that had
/// just started may be started again.
pub(crate) const LAZY_DELAY: Duration = Duration::from_millis(500);

/// Schedules and counts the writes of the task list. The writes are numbered from 1, and only one
/// write is in progress at a time. If a write fails, the next write has a new number and also
/// contains the changes of the failed write.
#[derive(Debug, Default)]
pub struct WriteSchedule {
    begun: u64,
    written: u64,
    is_in_progress: bool,
    due: Option<Moment>,
}

impl WriteSchedule {
    /// Records a change of the task list. `soon` means that a report waits for the write, so the
    /// write has no delay.
    pub fn mark_changed(&mut self, now: Moment, soon: bool) {
        let due = if soon { now } else { now + LAZY_DELAY };
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }

    /// Returns the sequence number of the disk write that will contain all changes made so far.
    #[must_use]
    pub(crate) fn covering_write(&self) -> u64 {
        if self.due.is_some() { self.begun + 1 } else { self.begun }
    }

    /// Begins a write if a write is due and no other write is in progress. Returns whether a write
    /// has begun.
    pub fn begin(&mut self, now: Moment) -> bool {
        let ready = !self.is_in_progress && self.due.is_some_and(|due| due <= now);
        if ready {
            self.begun += 1;
            self.is_in_progress = true;
            self.due = None;
        }
        ready
    }

    /// Records that the current write has succeeded.
    pub fn end(&mut self) {
        self.written = self.begun;
        self.is_in_progress = false;
    }

    /// Records that the current write has failed. The next write begins at `retry_at`.
    pub fn fail(&mut self, retry_at: Moment) {
        self.is_in_progress = false;
        self.due = Some(retry_at);
    }

    /// Returns the number of the last successful write.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Returns whether all changes are on disk.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.due.is_none() && !self.is_in_progress
    }

    /// Returns the time when [`WriteSchedule::begin`] must be called next.
    #[must_use]
    pub fn wake_at(&self) -> Option<Moment> {
        self.due.filter(|_| !self.is_in_progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_made_during_a_disk_write_is_saved_by_the_next_write() {
        let mut schedule = WriteSchedule::default();
        schedule.mark_changed(Moment(1), true);
        schedule.mark_changed(Moment(1), true);
        assert_eq!(schedule.covering_write(), 1);
        assert!(schedule.begin(Moment(1)));
        assert_eq!(schedule.covering_write(), 1);
        schedule.mark_changed(Moment(1), true);
        assert_eq!(schedule.covering_write(), 2);
        assert!(!schedule.begin(Moment(1)), "one at a time");
        schedule.end();
        assert_eq!(schedule.written(), 1);
        assert!(schedule.begin(Moment(1)));
        schedule.end();
        assert!(schedule.is_clean());
    }

    #[test]
    fn urgent_change_is_written_without_delay() {
        let mut schedule = WriteSchedule::default();
        schedule.mark_changed(Moment(0), false);
        assert!(!schedule.begin(Moment(1)));
        assert_eq!(schedule.wake_at(), Some(Moment(0) + LAZY_DELAY));
        schedule.mark_changed(Moment(2), true);
        assert!(schedule.begin(Moment(2)));
    }

    #[test]
    fn changes_are_written_again_after_a_disk_error() {
        let mut schedule = WriteSchedule::default();
        schedule.mark_changed(Moment(0), true);
        let before = schedule.covering_write();
        assert!(schedule.begin(Moment(0)));
        schedule.mark_changed(Moment(0), true);
        let meanwhile = schedule.covering_write();
        schedule.fail(Moment(10));
        assert!(!schedule.begin(Moment(9)));
        assert!(schedule.begin(Moment(10)));
        schedule.end();
        assert!(schedule.written() >= before && schedule.written() >= meanwhile);
        assert!(schedule.is_clean());
    }

    #[test]
    fn disk_write_is_needed_only_after_a_change() {
        assert_eq!(WriteSchedule::default().covering_write(), WriteSchedule::default().written());
    }
}
