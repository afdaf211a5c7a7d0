//! An index of the slots of a replicated job. The orchestrator uses this index to skip the slots
//! that have finished their work.
//!
//! A slot is *closed* (finished) if two conditions hold. First, all its tasks have ended and are
//! marked as stopped. Second, it has a successful task for every job run that used it. All other
//! slots with tasks are *open*.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Task, TaskState};

/// A job's slots, divided into open (unfinished) and closed (successfully finished) slots.
#[derive(Clone, Debug, Default)]
pub struct JobIndex {
    open: BTreeSet<u32>,
    /// For each job run, the closed (finished) slots that have a successful task of that run. A run
    /// without such slots has no entry.
    closed: BTreeMap<u64, NumberRanges>,
}

impl JobIndex {
    /// Returns the numbers of the open (unfinished) slots, in order.
    pub fn open_slots(&self) -> impl Iterator<Item = u32> {
        self.open.iter().copied()
    }

    /// Returns the job runs that have tasks in closed (finished) slots.
    pub fn runs(&self) -> impl Iterator<Item = u64> {
        self.closed.keys().copied()
    }

    /// Returns how many closed (finished) slots have a successful task of this job run.
    #[must_use]
    pub fn successes(&self, run: u64) -> u32 {
        self.closed.get(&run).map_or(0, |slots| slots.count)
    }

    /// Returns the slot numbers from 1 to `total` that this job run still has to finish. Skips each
    /// closed (finished) slot that has a successful task of the run.
    pub fn remaining_slots(&self, run: u64, total: u32) -> impl Iterator<Item = u32> {
        let closed = self.closed.get(&run);
        let first_from = move |number: u32| match closed.and_then(|slots| slots.range_of(number)) {
            Some((_, last)) => last.checked_add(1),
            None => Some(number),
        };
        let numbers = std::iter::successors(first_from(1), move |number| first_from(number.checked_add(1)?));
        numbers.take_while(move |number| *number <= total)
    }

    /// Updates the index after a task of a slot has changed. `tasks` are all tasks of the slot.
    pub(super) fn update(&mut self, number: u32, tasks: &[&Task]) {
        if !self.open.remove(&number) {
            self.closed.values_mut().for_each(|slots| slots.remove(number));
            self.closed.retain(|_, slots| slots.count > 0);
        }
        let successful = tasks.iter().filter(|task| task.status.state == TaskState::Complete);
        let runs: BTreeSet<u64> = successful.map(|task| task.job_iteration).collect();
        let is_over = |task: &Task| !task.desired.is_live() && task.status.state.is_terminal();
        if tasks.iter().all(|task| is_over(task) && runs.contains(&task.job_iteration)) {
            runs.into_iter().for_each(|run| self.closed.entry(run).or_default().insert(number));
        } else {
            self.open.insert(number);
        }
    }
}

/// A set of numbers, stored as ranges. A job fills its slots in order, so it needs few ranges.
#[derive(Clone, Debug, Default)]
struct NumberRanges {
    /// The first and the last number of each range. Adjacent ranges are merged.
    ranges: BTreeMap<u32, u32>,
    count: u32,
}

impl NumberRanges {
    /// Returns the first and the last number of the range that contains a number.
    fn range_of(&self, number: u32) -> Option<(u32, u32)> {
        let (&first, &last) = self.ranges.range(..=number).next_back()?;
        (number <= last).then_some((first, last))
    }

    /// Adds a number that the set does not contain.
    fn insert(&mut self, number: u32) {
        let first = number.checked_sub(1).and_then(|before| self.range_of(before)).map_or(number, |(first, _)| first);
        let last = number.checked_add(1).and_then(|after| self.ranges.remove(&after)).unwrap_or(number);
        self.ranges.insert(first, last);
        self.count += 1;
    }

    fn remove(&mut self, number: u32) {
        let Some((first, last)) = self.range_of(number) else { return };
        self.ranges.remove(&first);
        self.ranges.extend((first < number).then(|| (first, number - 1)));
        self.ranges.extend((number < last).then(|| (number + 1, last)));
        self.count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_proto::model::{DesiredState, ServiceId, Slot};

    use super::*;
    use crate::fixture::pending;

    fn ended(run: u64, state: TaskState, desired: DesiredState) -> Task {
        let mut task = Task { job_iteration: run, desired, ..pending(1, ServiceId::new(1), Slot::Replica(1)) };
        task.status.state = state;
        task
    }

    #[test]
    fn job_slot_stays_open_while_it_has_unfinished_work() {
        let success = ended(1, TaskState::Complete, DesiredState::Shutdown);
        for (other, is_closed) in [
            (ended(1, TaskState::Failed, DesiredState::Shutdown), true),
            (ended(2, TaskState::Complete, DesiredState::Shutdown), true),
            (ended(2, TaskState::Failed, DesiredState::Shutdown), false),
            (ended(1, TaskState::Running, DesiredState::Shutdown), false),
            (ended(1, TaskState::Complete, DesiredState::Running), false),
        ] {
            let mut index = JobIndex::default();
            index.update(1, &[&success, &other]);
            assert_eq!((index.successes(1) == 1, index.open_slots().count() == 0), (is_closed, is_closed), "{other:?}");
        }
    }

    proptest! {
        #[test]
        fn job_index_skips_finished_slots(steps in prop::collection::vec((1_u32..12, any::<bool>()), 0..60)) {
            let success = ended(1, TaskState::Complete, DesiredState::Shutdown);
            let (mut index, mut remaining) = (JobIndex::default(), (1..=12).collect::<BTreeSet<u32>>());
            for (number, closes) in steps {
                if closes {
                    index.update(number, &[&success]);
                    remaining.remove(&number);
                } else {
                    index.update(number, &[]);
                    remaining.insert(number);
                }
                prop_assert_eq!(&index.remaining_slots(1, 12).collect::<BTreeSet<_>>(), &remaining);
                prop_assert_eq!(usize::try_from(index.successes(1)).unwrap(), 12 - remaining.len());
                prop_assert_eq!(index.runs().count(), usize::from(remaining.len() < 12));
            }
        }
    }
}
