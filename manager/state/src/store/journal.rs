//! A bounded list of the latest changes. Many readers can follow this list, and each reader has its
//! own position.

use std::collections::{BTreeSet, VecDeque};

/// Minimum number of changes that a journal keeps. If an agent session needs changes that were
/// already dropped, it sends a full update instead.
const JOURNAL_MIN: usize = 1_024;

/// The keys that have changed recently. Each key is stored with the position of its change.
#[derive(Clone, Debug)]
pub(super) struct Journal<K> {
    entries: VecDeque<(u64, K)>,
    /// The journal has all changes after this position.
    complete_after: u64,
}

impl<K> Default for Journal<K> {
    fn default() -> Self {
        Self { entries: VecDeque::new(), complete_after: 0 }
    }
}

impl<K: Copy + Ord> Journal<K> {
    /// Creates an empty journal that starts after `position`.
    pub(super) fn begin(position: u64) -> Self {
        Self { entries: VecDeque::new(), complete_after: position }
    }

    /// Adds a change, and drops the oldest changes if the journal is too long. `keys` is the total
    /// number of keys that exist. The journal does not need more entries than that, because sending
    /// all keys is cheaper than replaying a longer journal.
    pub(super) fn add(&mut self, position: u64, key: K, keys: usize) {
        self.entries.push_back((position, key));
        while self.entries.len() > JOURNAL_MIN.max(keys) {
            self.complete_after = self.entries.pop_front().map_or(position, |(lost, _)| lost);
        }
    }

    /// Returns the keys that changed after `position`, or `None` if the journal has already dropped
    /// some of these changes.
    pub(super) fn since(&self, position: u64) -> Option<BTreeSet<K>> {
        let newer = self.entries.iter().rev().take_while(|(at, _)| *at > position);
        (position >= self.complete_after).then(|| newer.map(|(_, key)| *key).collect())
    }
}
