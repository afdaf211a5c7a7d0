//! Stores the set elements and the dynamic chains of an nftables table, and records their changes.

use std::collections::BTreeMap;

use super::layout::Set;
use crate::nftables::{Bytes, Expressions};

/// The old and the new value of a changed set element or chain. `None` means that the element or
/// chain does not exist.
pub(super) type Step<T> = (Option<T>, Option<T>);

/// The differences between two states of a [`TableContent`].
#[derive(Debug, Default)]
pub(crate) struct ContentChanges {
    pub(super) elements: BTreeMap<(Set, Bytes), Step<Bytes>>,
    pub(super) chains: BTreeMap<String, Step<Expressions>>,
}

impl ContentChanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.elements.is_empty() && self.chains.is_empty()
    }

    /// Merges the `later` changes into these changes.
    pub(crate) fn append(&mut self, later: &Self) {
        later.elements.iter().for_each(|(key, step)| record(&mut self.elements, key.clone(), step.clone()));
        later.chains.iter().for_each(|(name, step)| record(&mut self.chains, name.clone(), step.clone()));
    }
}

/// Merges a change with the earlier changes to the same key. If the changes cancel each other out,
/// removes the key from `steps`.
fn record<K: Ord, T: PartialEq>(steps: &mut BTreeMap<K, Step<T>>, key: K, (old, new): Step<T>) {
    let first = steps.remove(&key).map_or(old, |(first, _)| first);
    if first != new {
        steps.insert(key, (first, new));
    }
}

fn replace<K: Ord, T>(map: &mut BTreeMap<K, T>, key: K, value: Option<T>) -> Option<T> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

/// The changeable part of a table: the elements of all sets, and the dynamic chains. Each dynamic
/// chain has one rule and no hook.
#[derive(Debug, Default)]
pub(crate) struct TableContent {
    /// The elements of each set. Empty sets are omitted.
    pub(super) elements: BTreeMap<Set, BTreeMap<Bytes, Bytes>>,
    pub(super) chains: BTreeMap<String, Expressions>,
    changes: ContentChanges,
}

impl TableContent {
    pub(crate) fn is_empty(&self) -> bool {
        self.elements.is_empty() && self.chains.is_empty()
    }

    /// Sets an element, or removes it if `value` is `None`.
    pub(super) fn put(&mut self, set: Set, key: Bytes, value: Option<Bytes>) {
        let elements = self.elements.entry(set).or_default();
        let old = replace(elements, key.clone(), value.clone());
        if elements.is_empty() {
            self.elements.remove(&set);
        }
        record(&mut self.changes.elements, (set, key), (old, value));
    }

    /// Adds a key to a plain set, or removes it.
    pub(super) fn include(&mut self, set: Set, key: Bytes, is_included: bool) {
        self.put(set, key, is_included.then(Vec::new));
    }

    /// Sets the rule of a chain, or removes the chain.
    pub(super) fn put_chain(&mut self, name: String, rule: Option<Expressions>) {
        let old = replace(&mut self.chains, name.clone(), rule.clone());
        record(&mut self.changes.chains, name, (old, rule));
    }

    /// Reads a list that is stored in the map `set`. Each item's key is `prefix` followed by the
    /// item's index, starting at 0.
    pub(super) fn list(&self, set: Set, prefix: &[u8]) -> Vec<Bytes> {
        let elements = self.elements.get(&set);
        (0..).map_while(|index| elements?.get(&indexed(prefix, index)).cloned()).collect()
    }

    /// Replaces the list that is stored under `prefix` (see [`Self::list`]), and returns its old
    /// length. Values keep their index if possible, so adding or removing one value changes at most
    /// two elements.
    pub(super) fn put_list(&mut self, set: Set, prefix: &[u8], values: Vec<Bytes>) -> u32 {
        let old = self.list(set, prefix);
        let new = keep_places(&old, values);
        let mut old_count = 0;
        for (place, index) in (0..old.len().max(new.len())).zip(0..) {
            old_count += u32::from(place < old.len());
            if old.get(place) != new.get(place) {
                self.put(set, indexed(prefix, index), new.get(place).cloned());
            }
        }
        old_count
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> ContentChanges {
        std::mem::take(&mut self.changes)
    }
}

fn indexed(prefix: &[u8], index: u32) -> Bytes {
    [prefix, &index.to_ne_bytes()].concat()
}

/// Orders `values` so that as many values as possible have the same index as in `old`.
fn keep_places(old: &[Bytes], values: Vec<Bytes>) -> Vec<Bytes> {
    let count = values.len();
    let mut unplaced: BTreeMap<Bytes, usize> = BTreeMap::new();
    for value in values {
        *unplaced.entry(value).or_default() += 1;
    }
    let mut keep = |value: &Bytes| {
        *unplaced.get_mut(value).filter(|left| **left > 0)? -= 1;
        Some(value.clone())
    };
    let kept: Vec<Option<Bytes>> = (0..count).map(|place| old.get(place).and_then(&mut keep)).collect();
    let mut others = unplaced.into_iter().flat_map(|(value, left)| std::iter::repeat_n(value, left));
    kept.into_iter().filter_map(|value| value.or_else(|| others.next())).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::nftables::IpVersion;

    const BACKENDS: Set = Set::PortBackends(IpVersion::V4);

    fn values(numbers: impl IntoIterator<Item = u8>) -> Vec<Bytes> {
        numbers.into_iter().map(|number| vec![number]).collect()
    }

    #[test]
    fn removing_a_backend_changes_only_two_nftables_elements() {
        let mut content = TableContent::default();
        content.put_list(BACKENDS, b"web", values(0..200));
        content.take_changes();
        assert_eq!(content.put_list(BACKENDS, b"web", values(1..200)), 200);
        assert_eq!(content.take_changes().elements.len(), 2);
    }

    #[test]
    fn reverted_change_is_not_reported() {
        let mut content = TableContent::default();
        content.include(Set::UnencryptedVnis, vec![1], true);
        content.include(Set::UnencryptedVnis, vec![1], false);
        assert!(content.take_changes().is_empty() && content.elements.is_empty());
    }

    #[test]
    fn merged_changes_contain_the_original_and_the_final_value() {
        let (mut content, mut all) = (TableContent::default(), ContentChanges::default());
        content.put_list(BACKENDS, b"web", values([1]));
        content.take_changes();
        for list in [values([2, 3]), values([4])] {
            content.put_list(BACKENDS, b"web", list);
            all.append(&content.take_changes());
        }
        assert_eq!(all.elements.into_values().collect::<Vec<_>>(), [(Some(vec![1]), Some(vec![4]))]);
    }

    proptest! {
        #[test]
        fn writing_a_list_replaces_all_old_values(lists in prop::collection::vec(prop::collection::vec(0_u8..6, 0..9), 1..5)) {
            let mut content = TableContent::default();
            for mut numbers in lists {
                content.put_list(BACKENDS, b"web", values(numbers.clone()));
                let mut found = content.list(BACKENDS, b"web");
                found.sort();
                numbers.sort_unstable();
                prop_assert_eq!(content.elements.values().map(BTreeMap::len).sum::<usize>(), numbers.len());
                prop_assert_eq!(found, values(numbers));
            }
        }
    }
}
