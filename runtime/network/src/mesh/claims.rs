//! A map in which several owners can set a value for the same key.
//!
//! An address can move from one owner to another, and the two owners can be updated in any order.
//! So the map stores a separate value (a claim) for each owner, and the newest claim wins. Removing
//! the old claim does not affect the new one.

use std::collections::{BTreeMap, BTreeSet};

/// The values of all owners, and the keys that have changed.
#[derive(Debug)]
pub(super) struct Claims<K, V> {
    /// The claims for each key. The newest claim is the last.
    by_key: BTreeMap<K, Vec<(String, V)>>,
    by_owner: BTreeMap<String, BTreeSet<K>>,
    changed: BTreeSet<K>,
}

impl<K, V> Default for Claims<K, V> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), by_owner: BTreeMap::new(), changed: BTreeSet::new() }
    }
}

impl<K: Copy + Ord, V: PartialEq> Claims<K, V> {
    /// Replaces all values (claims) that `owner` has set.
    pub(super) fn set(&mut self, owner: &str, values: BTreeMap<K, V>) {
        let keys: BTreeSet<K> = values.keys().copied().collect();
        for key in self.by_owner.remove(owner).unwrap_or_default().difference(&keys) {
            self.withdraw(owner, *key);
        }
        for (key, value) in values {
            let claims = self.by_key.entry(key).or_default();
            if !claims.iter().any(|(name, old)| name == owner && *old == value) {
                claims.retain(|(name, _)| name != owner);
                claims.push((owner.to_owned(), value));
                self.changed.insert(key);
            }
        }
        if !keys.is_empty() {
            self.by_owner.insert(owner.to_owned(), keys);
        }
    }

    fn withdraw(&mut self, owner: &str, key: K) {
        let claims = self.by_key.entry(key).or_default();
        claims.retain(|(name, _)| name != owner);
        if claims.is_empty() {
            self.by_key.remove(&key);
        }
        self.changed.insert(key);
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.by_key.get(key)?.last().map(|(_, value)| value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.by_key.iter().filter_map(|(key, claims)| Some((*key, &claims.last()?.1)))
    }

    /// Marks every key whose value meets `condition` as changed.
    pub(super) fn touch(&mut self, condition: impl Fn(&V) -> bool) {
        let keys: Vec<K> = self.iter().filter(|(_, value)| condition(value)).map(|(key, _)| key).collect();
        self.changed.extend(keys);
    }

    /// Returns the keys that have changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<K> {
        std::mem::take(&mut self.changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_an_old_claim_keeps_the_newer_claim() {
        let mut claims = Claims::default();
        claims.set("old", [(1, 'a'), (2, 'b')].into());
        claims.set("new", [(1, 'c')].into());
        claims.set("old", [(1, 'a'), (2, 'b')].into());
        assert_eq!(claims.get(&1), Some(&'c'));
        claims.set("old", [].into());
        assert_eq!(claims.iter().collect::<Vec<_>>(), [(1, &'c')]);
    }

    #[test]
    fn only_added_modified_or_removed_keys_are_reported_as_changed() {
        let mut claims = Claims::default();
        claims.set("web", [(1, 'a'), (2, 'b'), (3, 'c')].into());
        claims.take_changed();
        claims.set("web", [(1, 'a'), (2, 'x'), (4, 'd')].into());
        assert_eq!(claims.take_changed(), [2, 3, 4].into());
    }
}
