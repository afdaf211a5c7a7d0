//! Decides when the scheduler searches for due claims, and stops a claim that does not settle.
//!
//! No task with data is placed while claims are due. So two rules that undo each other would hold all such tasks of
//! the swarm, if nothing bounded them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use skep_proto::model::Moment;

use crate::data::record::{DueClaims, due_claims};
use skep_manager_state::store::{Change, ClaimKey, State};

/// With fewer uses of data, a search takes less than a millisecond, and needs no pause.
const PAUSE_FROM_USES: usize = 100;

/// The pause grows by this time with each use of data, which is about twenty times its cost.
const PAUSE_PER_USE: Duration = Duration::from_micros(200);

/// The longest pause. A new task with data waits for its end.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A use of data costs as much as this number of claims that are only read.
const CLAIMS_PER_USE: usize = 10;

/// A claim that has changed in so many successive searches stays as it is, and its service waits.
const CHANGES_MAX: u32 = 20;

/// After this time, the rules may change such a claim again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// What the scheduler remembers of its searches for due claims.
#[derive(Debug, Default)]
pub(super) struct ClaimSearch {
    /// The time without a search, in which tasks with data must wait.
    pause: Range<Moment>,
    /// For each claim, the number of successive searches that have wanted to change it.
    changes: BTreeMap<ClaimKey, u32>,
    /// The time for which these numbers count.
    period: Range<Moment>,
    /// The number of writes to the claims at the last search. A proposal that has failed does not count.
    writes: u64,
}

impl ClaimSearch {
    /// Returns the end of the present pause.
    pub(super) fn pause_end(&self, now: Moment) -> Option<Moment> {
        self.pause.contains(&now).then_some(self.pause.end)
    }

    /// Returns the claims that do not settle.
    pub(super) fn unsettled(&self) -> BTreeSet<ClaimKey> {
        self.changes.iter().filter(|(_, count)| **count >= CHANGES_MAX).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the changes that the claims need. If there are none, begins a pause. A search reads all slots with
    /// data, and blocks the writers of the state. So one for each change would cost the square of their number.
    pub(super) fn due_changes(&mut self, state: &State, now: Moment) -> Vec<Change> {
        if !self.period.contains(&now) {
            self.period = now..now + RETRY_AFTER;
            self.changes.clear();
        }
        let DueClaims { changes, wanted, uses } = due_claims(state, &self.unsettled());
        let step = u32::from(self.writes != state.claims().writes());
        let count = |key: &ClaimKey| self.changes.get(key).map_or(1, |count| count.saturating_add(step));
        self.changes = wanted.iter().map(|key| (key.clone(), count(key))).collect();
        self.writes = state.claims().writes();
        let cost = uses + state.claims().iter().len() / CLAIMS_PER_USE;
        if changes.is_empty() && cost >= PAUSE_FROM_USES {
            let pause = PAUSE_PER_USE.saturating_mul(u32::try_from(cost).unwrap_or(u32::MAX));
            self.pause = now..now + pause.min(PAUSE_MAX);
        }
        changes
    }
}
