//! Finds containers by id and by name.

use std::collections::BTreeMap;

use super::ContainerError;

/// Maps ids to containers, and names to ids. An id and a name can be reserved before the container
/// exists.
#[derive(Debug)]
pub(super) struct ContainerIndex<T> {
    /// The containers by id. The value is `None` while the container is being created.
    containers: BTreeMap<String, Option<T>>,
    /// The ids of the containers by name.
    names: BTreeMap<String, String>,
}

impl<T> Default for ContainerIndex<T> {
    fn default() -> Self {
        Self { containers: BTreeMap::new(), names: BTreeMap::new() }
    }
}

impl<T: Clone> ContainerIndex<T> {
    /// Finds a container by its id, its name, or a unique prefix of its id, in this order.
    pub(super) fn find(&self, reference: &str) -> Result<T, ContainerError> {
        let not_found = || ContainerError::NotFound { reference: reference.to_owned() };
        let name = reference.strip_prefix('/').unwrap_or(reference);
        let by_id = |id: &str| self.containers.get(id).and_then(Option::as_ref);
        if let Some(container) = by_id(reference).or_else(|| by_id(self.names.get(name)?)) {
            return Ok(container.clone());
        }
        if reference.is_empty() {
            return Err(not_found());
        }
        let from_prefix = self.containers.range(reference.to_owned()..);
        let mut matches =
            from_prefix.take_while(|(id, _)| id.starts_with(reference)).filter_map(|(_, container)| container.as_ref());
        match (matches.next(), matches.next()) {
            (Some(container), None) => Ok(container.clone()),
            (None, _) => Err(not_found()),
            (Some(_), Some(_)) => Err(ContainerError::Ambiguous { reference: reference.to_owned() }),
        }
    }

    /// Returns all containers, sorted by id.
    pub(super) fn all(&self) -> Vec<T> {
        self.containers.values().flatten().cloned().collect()
    }

    /// Reserves a name for a container.
    pub(super) fn reserve_name(&mut self, name: &str, id: &str) -> Result<(), ContainerError> {
        match self.names.get(name) {
            Some(owner) if owner != id => Err(ContainerError::NameInUse { name: name.to_owned(), id: owner.clone() }),
            _ => {
                self.names.insert(name.to_owned(), id.to_owned());
                Ok(())
            }
        }
    }

    /// Releases a name if it belongs to this container.
    pub(super) fn release_name(&mut self, name: &str, id: &str) {
        if self.names.get(name).is_some_and(|owner| owner == id) {
            self.names.remove(name);
        }
    }

    /// Reserves an id. Returns `false` if it is in use.
    pub(super) fn reserve_id(&mut self, id: &str) -> bool {
        let is_free = !self.containers.contains_key(id);
        if is_free {
            self.containers.insert(id.to_owned(), None);
        }
        is_free
    }

    /// Adds a container.
    pub(super) fn insert(&mut self, id: &str, container: T) {
        self.containers.insert(id.to_owned(), Some(container));
    }

    /// Removes a container or a reserved id, and releases its names.
    pub(super) fn remove(&mut self, id: &str) {
        self.containers.remove(id);
        self.names.retain(|_, owner| owner != id);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    fn index() -> ContainerIndex<u8> {
        let mut index = ContainerIndex::default();
        for (number, id, name) in [(0, "abc1", "web"), (1, "abd2", "abc"), (2, "f0", "db")] {
            index.reserve_name(name, id).unwrap();
            index.insert(id, number);
        }
        index
    }

    #[test]
    fn container_is_found_by_id_or_by_name() {
        let index = index();
        for (reference, expected) in
            [("abc1", 0), ("web", 0), ("/web", 0), ("abc", 1), ("abd", 1), ("f", 2), ("/db", 2)]
        {
            assert_eq!(index.find(reference).unwrap(), expected, "{reference}");
        }
        assert_matches!(index.find("ab"), Err(ContainerError::Ambiguous { .. }));
        for reference in ["", "/", "x", "abc12", "/abc1"] {
            assert!(matches!(index.find(reference), Err(ContainerError::NotFound { .. })), "{reference}");
        }
    }

    #[test]
    fn container_lookup_ignores_reserved_ids() {
        let mut index = index();
        assert!(index.reserve_id("abc2") && !index.reserve_id("abc2") && !index.reserve_id("f0"));
        assert!(index.find("abc2").is_err());
        assert_eq!((index.find("abc1").unwrap(), index.all().len()), (0, 3));
        index.remove("abc2");
        assert!(index.reserve_id("abc2"));
    }

    #[test]
    fn two_containers_cannot_have_the_same_name() {
        let mut index = index();
        assert_matches!(index.reserve_name("web", "f0"), Err(ContainerError::NameInUse { id, .. }) if id == "abc1");
        index.release_name("web", "f0");
        assert!(index.find("web").is_ok(), "another container cannot release the name");
        index.remove("abc1");
        index.reserve_name("web", "f0").unwrap();
        assert_eq!(index.find("web").unwrap(), 2);
    }

    proptest! {
        #[test]
        fn container_is_found_by_a_unique_id_prefix(ids in prop::collection::btree_set("[ab]{3,5}", 1..8)) {
            let mut index = ContainerIndex::default();
            ids.iter().for_each(|id| index.insert(id, id.clone()));
            for id in &ids {
                prop_assert_eq!(&index.find(id).unwrap(), id);
                for length in 1..id.len() {
                    let prefix = &id[..length];
                    let matches = ids.iter().filter(|id| id.starts_with(prefix)).count();
                    prop_assert_eq!(index.find(prefix).is_ok(), matches == 1 || ids.contains(prefix));
                }
            }
        }
    }
}
