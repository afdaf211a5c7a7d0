//! The addresses and feature levels that other members have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use skep_proto::model::FeatureLevel;

use crate::store::State;

/// A guard for the feature level that a member has reported on an open stream. Dropping the guard
/// removes the level from the address book.
#[derive(Debug)]
pub(super) struct ReportedLevel {
    addresses: AddressBook,
    id: u64,
    stream: StreamId,
}

impl Drop for ReportedLevel {
    fn drop(&mut self) {
        if let Some(levels) = self.addresses.newest_levels.lock().get_mut(&self.id) {
            levels.remove(&self.stream);
        }
    }
}

/// Identifies an incoming stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StreamId(u64);

impl StreamId {
    /// Returns an id that no other stream of this process has.
    fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// The addresses that the members have reported. Clones are cheap and share the data. The address
/// book stays small: it has at most one entry per member, including the members that were removed
/// since this process started.
#[derive(Clone, Debug, Default)]
pub(super) struct AddressBook {
    addresses: Arc<Mutex<BTreeMap<u64, String>>>,
    /// The newest feature level that each member supports. There is one value for each open stream
    /// of the member.
    newest_levels: Arc<Mutex<BTreeMap<u64, BTreeMap<StreamId, FeatureLevel>>>>,
    /// Members with an incompatible feature level. This set ensures that each one is logged only
    /// once.
    incompatible: Arc<Mutex<BTreeSet<u64>>>,
}

impl AddressBook {
    /// Stores the address that a member has reported.
    pub(super) fn add_address(&self, id: u64, address: &str) {
        // Ignore an address without a host. A member reports only its port if it does not know its
        // own host.
        if !address.is_empty() && !address.starts_with(':') {
            self.addresses.lock().insert(id, address.to_owned());
        }
    }

    /// Stores the newest feature level that a member has reported on a new stream. Returns a guard:
    /// drop it when the stream ends, to remove the level.
    pub(super) fn add_stream(&self, id: u64, newest: FeatureLevel) -> ReportedLevel {
        let stream = StreamId::next();
        self.newest_levels.lock().entry(id).or_default().insert(stream, newest);
        ReportedLevel { addresses: self.clone(), id, stream }
    }

    /// Returns the newest feature level that a member supports, or `None` if the member has no open
    /// stream. After a member has restarted with another version of Skep, its old stream may still
    /// be open for a short time. If the member's streams report different levels, the lowest level
    /// is returned.
    pub(super) fn newest_level(&self, id: u64) -> Option<FeatureLevel> {
        self.newest_levels.lock().get(&id)?.values().min().copied()
    }

    /// Records that a member has an incompatible feature level. Returns `true` if this was not
    /// already recorded.
    pub(super) fn mark_incompatible(&self, id: u64) -> bool {
        self.incompatible.lock().insert(id)
    }

    /// Records that a member has a compatible feature level.
    pub(super) fn mark_compatible(&self, id: u64) {
        self.incompatible.lock().remove(&id);
    }

    /// Returns the possible addresses of a member: first the address that the member has reported,
    /// then the address in the cluster state.
    #[must_use]
    pub(super) fn addresses(&self, id: u64, state: &State) -> Vec<String> {
        let reported = self.addresses.lock().get(&id).cloned();
        let stored = state.managers().filter_map(|node| node.manager.as_ref()).find(|manager| manager.raft_id == id);
        let stored = stored.map(|manager| manager.address.clone()).filter(|address| reported.as_ref() != Some(address));
        reported.into_iter().chain(stored).collect()
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{ManagerStatus, Moment};

    use super::*;
    use crate::fixture::records::{node, transaction};
    use crate::store::{Change, ChangedObjects};

    #[test]
    fn reported_address_is_tried_before_the_stored_address() {
        let mut state = State::default();
        let manager = Some(ManagerStatus { raft_id: 7, address: "10.0.0.1:2377".into() });
        let node = skep_proto::model::Node { manager, ..node(1) };
        let put = transaction(Moment(1).0, vec![Change::PutNode(Box::new(node))]);
        state.apply(1, vec![put], &mut ChangedObjects::default())[0].clone().unwrap();
        let addresses = AddressBook::default();
        assert_eq!(addresses.addresses(7, &state), ["10.0.0.1:2377"]);
        addresses.add_address(7, "10.0.0.9:2377");
        addresses.add_address(7, "");
        assert_eq!(addresses.addresses(7, &state), ["10.0.0.9:2377", "10.0.0.1:2377"]);
        assert_eq!(addresses.addresses(8, &state), Vec::<String>::new());
    }

    #[test]
    fn address_book_uses_the_lowest_feature_level_of_all_open_streams() {
        let addresses = AddressBook::default();
        assert_eq!(addresses.newest_level(7), None);
        let (old, new) = (addresses.add_stream(7, FeatureLevel(1)), addresses.add_stream(7, FeatureLevel(2)));
        assert_eq!(addresses.newest_level(7), Some(FeatureLevel(1)));
        drop(old);
        assert_eq!(addresses.newest_level(7), Some(FeatureLevel(2)));
        drop(new);
        assert_eq!(addresses.newest_level(7), None);
    }
}
