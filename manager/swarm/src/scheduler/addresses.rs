//! Ensures that a scheduling pass places only as many tasks as the overlay networks have free
//! addresses. The scheduler only counts the addresses. The store assigns them later, when it
//! applies the placements.

use std::collections::BTreeMap;

use skep_proto::model::network::overlays;
use skep_proto::model::{ObjectId, Revision};

use skep_manager_state::store::State;

/// The number of tasks that one pass has placed on each network.
#[derive(Debug, Default)]
pub(super) struct AddressBudget {
    planned: BTreeMap<ObjectId, u128>,
}

impl AddressBudget {
    /// Returns how many more tasks of the revision can get an address on each of their networks.
    pub(super) fn room(&self, state: &State, revision: &Revision) -> usize {
        let free = overlays(&revision.task.networks).map(|id| state.free_addresses(id, self.planned(id)).unwrap_or(0));
        free.min().and_then(|free| usize::try_from(free).ok()).unwrap_or(usize::MAX)
    }

    /// Records that the pass has placed `count` tasks of the revision.
    pub(super) fn spend(&mut self, revision: &Revision, count: usize) {
        overlays(&revision.task.networks).for_each(|id| *self.planned.entry(id).or_default() += count as u128);
    }

    /// Returns an error message if a network of the revision has no address for another task.
    pub(super) fn explain(&self, state: &State, revision: &Revision) -> Option<String> {
        let refusal = overlays(&revision.task.networks).find_map(|id| state.free_addresses(id, self.planned(id)).err());
        refusal.map(|refusal| format!("failed to {refusal}"))
    }

    fn planned(&self, network: ObjectId) -> u128 {
        self.planned.get(&network).copied().unwrap_or(0)
    }
}
