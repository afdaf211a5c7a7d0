//! Merges several sorted sources into one sequence in chronological order. Managers and agents use
//! this module for log lines. The module does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Merges the items of several sources in chronological order.
///
/// The merge delays an item as long as any source could still deliver an older item. The merge does
/// not wait for a source that has *caught up*, which means that the source has delivered all its
/// existing items. All future items of such a source will be newer than the buffered items.
#[derive(Debug)]
pub struct Merge<K, T> {
    sources: BTreeMap<K, Source<T>>,
    /// The timestamp of each source's oldest buffered item, paired with the source.
    heads: BTreeSet<(u64, K)>,
    /// The sources for which the merge is waiting. The merge returns nothing until each of these
    /// sources has delivered an item.
    awaited: BTreeSet<K>,
}

#[derive(Debug)]
struct Source<T> {
    items: VecDeque<(u64, T)>,
    is_behind: bool,
    is_closed: bool,
}

/// An item with its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged<K, T> {
    /// The source of the item.
    pub source: K,
    /// The item.
    pub item: T,
    /// Whether this was the last buffered item of its source. If so, the caller should read more
    /// items from that source.
    pub is_last: bool,
}

impl<K, T> Default for Merge<K, T> {
    fn default() -> Self {
        Self { sources: BTreeMap::new(), heads: BTreeSet::new(), awaited: BTreeSet::new() }
    }
}

impl<K: Copy + Ord, T> Merge<K, T> {
    /// Adds a source. If `is_behind` is true, the source may still deliver old items, so the merge
    /// waits for this source.
    pub fn open(&mut self, source: K, is_behind: bool) {
        self.sources.insert(source, Source { items: VecDeque::new(), is_behind, is_closed: false });
        self.settle(source);
    }

    /// Adds items of a source, each with its time. Items of a source that is not open are dropped.
    pub fn push(&mut self, source: K, items: impl IntoIterator<Item = (u64, T)>) {
        let Some(found) = self.sources.get_mut(&source) else { return };
        let was_empty = found.items.is_empty();
        found.items.extend(items);
        if let (true, Some((at, _))) = (was_empty, found.items.front()) {
            self.heads.insert((*at, source));
        }
        self.settle(source);
    }

    /// Marks that the source has delivered all existing items.
    pub fn caught_up(&mut self, source: K) {
        if let Some(found) = self.sources.get_mut(&source) {
            found.is_behind = false;
        }
        self.settle(source);
    }

    /// Records that the source will deliver no more items. The buffered items of the source are
    /// still returned.
    pub fn close(&mut self, source: K) {
        let Some(found) = self.sources.get_mut(&source) else { return };
        found.is_closed = true;
        if found.items.is_empty() {
            self.sources.remove(&source);
        }
        self.settle(source);
    }

    /// Removes a source with all items that were not returned yet.
    pub fn discard(&mut self, source: K) {
        let removed = self.sources.remove(&source);
        if let Some((at, _)) = removed.and_then(|mut found| found.items.pop_front()) {
            self.heads.remove(&(at, source));
        }
        self.settle(source);
    }

    /// Returns whether the merge is blocked until this source delivers an item.
    #[must_use]
    pub fn waits_for(&self, source: K) -> bool {
        self.awaited.contains(&source)
    }

    /// Returns whether any source has not caught up yet.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.sources.values().any(|source| source.is_behind && !source.is_closed)
    }

    /// Returns the oldest item, or `None` if a source may still deliver an older one.
    pub fn take(&mut self) -> Option<Merged<K, T>> {
        if !self.awaited.is_empty() {
            return None;
        }
        let (_, source) = self.heads.pop_first()?;
        let found = self.sources.get_mut(&source)?;
        let (_, item) = found.items.pop_front()?;
        let next = found.items.front().map(|(at, _)| (*at, source));
        let is_over = next.is_none() && found.is_closed;
        self.heads.extend(next);
        if is_over {
            self.sources.remove(&source);
        }
        self.settle(source);
        Some(Merged { source, item, is_last: next.is_none() })
    }

    fn settle(&mut self, source: K) {
        let is_awaited = |source: &Source<T>| source.is_behind && !source.is_closed && source.items.is_empty();
        if self.sources.get(&source).is_some_and(is_awaited) {
            self.awaited.insert(source);
        } else {
            self.awaited.remove(&source);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn taken(merge: &mut Merge<u8, u64>) -> Vec<u64> {
        std::iter::from_fn(|| merge.take()).map(|merged| merged.item).collect()
    }

    fn items(times: &[u64]) -> Vec<(u64, u64)> {
        times.iter().map(|at| (*at, *at)).collect()
    }

    #[test]
    fn merge_waits_for_a_source_that_may_have_older_items() {
        let mut merge = Merge::default();
        merge.open(1, true);
        merge.open(2, true);
        merge.push(1, items(&[3, 5]));
        assert!(taken(&mut merge).is_empty() && merge.waits_for(2) && !merge.waits_for(1));
        merge.push(2, items(&[1, 4]));
        assert_eq!(taken(&mut merge), [1, 3, 4], "source 2 can still deliver an item older than 5");
        merge.close(2);
        assert_eq!(taken(&mut merge), [5]);
        assert!(merge.is_behind());
    }

    #[test]
    fn merge_does_not_wait_for_an_up_to_date_source() {
        let mut merge = Merge::default();
        merge.open(1, true);
        merge.open(2, true);
        merge.caught_up(2);
        merge.push(1, items(&[7]));
        assert_eq!(taken(&mut merge), [7]);
        merge.caught_up(1);
        merge.push(2, items(&[2]));
        assert_eq!(taken(&mut merge), [2]);
        assert!(!merge.is_behind());
    }

    #[test]
    fn items_of_a_discarded_source_are_ignored() {
        let mut merge = Merge::default();
        merge.open(1, true);
        merge.open(2, true);
        merge.push(1, items(&[1]));
        merge.push(2, items(&[2]));
        merge.discard(1);
        merge.push(1, items(&[3]));
        assert_eq!(taken(&mut merge), [2]);
    }

    #[test]
    fn merge_marks_the_last_item_of_a_source() {
        let mut merge = Merge::default();
        merge.open(1, false);
        merge.push(1, items(&[1, 2]));
        let marks: Vec<bool> = std::iter::from_fn(|| merge.take()).map(|merged| merged.is_last).collect();
        assert_eq!(marks, [false, true]);
    }

    proptest! {
        #[test]
        fn sorted_sources_become_one_sorted_list(mut lists in prop::collection::vec(prop::collection::vec(0..100_u64, 0..20), 0..6), step in 1..5_usize) {
            let mut merge = Merge::default();
            (0..).zip(&mut lists).for_each(|(source, list)| {
                list.sort_unstable();
                merge.open(source, true);
                merge.push(source, items(&list[..list.len().min(1)]));
            });
            let mut all = Vec::new();
            let mut places = vec![1; lists.len()];
            loop {
                all.extend(taken(&mut merge));
                let Some(source) = (0..lists.len()).find(|source| merge.waits_for(u8::try_from(*source).unwrap())) else { break };
                let (key, list, place) = (u8::try_from(source).unwrap(), &lists[source], &mut places[source]);
                let next = list.get(*place..).unwrap_or_default();
                match next {
                    [] => merge.close(key),
                    more => merge.push(key, items(&more[..more.len().min(step)])),
                }
                *place += step;
            }
            let mut wanted = lists.concat();
            wanted.sort_unstable();
            prop_assert_eq!(all, wanted);
        }
    }
}
