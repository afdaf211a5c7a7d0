//! Remembers which tasks of a watched object have changed recently, so that each watcher can catch
//! up at its own speed.

use std::collections::VecDeque;
use std::time::Duration;

use skep_proto::model::TaskId;

/// Maximum number of task changes that the store remembers for each watched object, such as a node.
/// A full list takes about two kilobytes. If a watcher misses more changes than this limit, the
/// watcher must check all tasks of the object. That case is rare, because one plan changes only a
/// few tasks of a node.
const RECENT_MAX: usize = 128;

/// The tasks that a watcher must check because they may have changed. The watcher reads the tasks
/// themselves from the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangedTasks {
    /// It is not known which tasks changed, so the watcher must check all tasks.
    Unknown,
    /// These tasks changed, in this order.
    Known(Vec<TaskId>),
}

/// The last changes of an object.
#[derive(Debug, Default)]
pub(super) struct RecentChanges {
    /// Total number of changes so far.
    count: u64,
    last: VecDeque<TaskId>,
    /// The time for which a watcher collects further changes after it was woken.
    pub(super) pause: Duration,
}

impl RecentChanges {
    /// Adds changed tasks.
    pub(super) fn add(&mut self, tasks: &[TaskId]) {
        self.count += tasks.len() as u64;
        self.last.extend(&tasks[tasks.len().saturating_sub(RECENT_MAX)..]);
        self.last.drain(..self.last.len().saturating_sub(RECENT_MAX));
    }

    /// Forgets the changes, so that all watchers must check all tasks.
    pub(super) fn forget(&mut self) {
        self.count += 1;
        self.last.clear();
    }

    /// Returns the total number of changes so far.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Returns the changes that a watcher has not seen yet. `seen` is the value of
    /// [`RecentChanges::count`] at the watcher's last check.
    pub(super) fn since(&self, seen: Option<u64>) -> ChangedTasks {
        let missed = seen.and_then(|seen| usize::try_from(self.count - seen).ok());
        match missed.filter(|missed| *missed <= self.last.len()) {
            Some(missed) => ChangedTasks::Known(self.last.range(self.last.len() - missed..).copied().collect()),
            None => ChangedTasks::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(from: u128, to: u128) -> Vec<TaskId> {
        (from..to).map(TaskId::new).collect()
    }

    #[test]
    fn watcher_gets_each_changed_task_once() {
        let mut recent = RecentChanges::default();
        assert_eq!(recent.since(None), ChangedTasks::Unknown);
        let begun = Some(recent.count());
        assert_eq!(recent.since(begun), ChangedTasks::Known(Vec::new()));
        recent.add(&ids(0, 3));
        let before = Some(recent.count());
        recent.add(&ids(3, 5));
        assert_eq!(
            (recent.since(begun), recent.since(before)),
            (ChangedTasks::Known(ids(0, 5)), ChangedTasks::Known(ids(3, 5)))
        );
        recent.add(&ids(5, 5 + 128));
        assert_eq!(
            recent.since(Some(5)),
            ChangedTasks::Known(ids(5, 5 + 128)),
            "exactly as many changes as are remembered"
        );
        assert_eq!(recent.since(before), ChangedTasks::Unknown);
        recent.add(&ids(200, 900));
        assert_eq!(recent.since(Some(5 + 128)), ChangedTasks::Unknown, "more changes than are remembered");
        let full = Some(recent.count());
        recent.forget();
        assert_eq!(recent.since(full), ChangedTasks::Unknown);
    }
}
