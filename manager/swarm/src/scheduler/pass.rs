//! Turns the plan of a pass into a transaction, and decides when the next pass runs.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::platform::SharedRules;
use skep_proto::model::{Moment, NodeId, Seed};

use super::claims::ClaimSearch;
use super::plan::{PassFacts, SchedulePlan, plan_with};
use skep_manager_state::store::{Change, ChangedObjects, PlacementWait, State, Transaction, WaitingGroup};

/// Maximum time between two passes, even if nothing changes. If the notification about a change is
/// lost, tasks wait at most this long.
pub const FULL_SCAN_EVERY: Duration = Duration::from_secs(30);

/// Pause after a failed proposal.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);

/// State that the scheduler keeps between two passes.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// The reasons why tasks wait, from the last complete pass.
    reasons: Vec<(WaitingGroup, PlacementWait)>,
    claims: ClaimSearch,
    rules: SharedRules,
    /// The nodes that the others cannot reach. They get new tasks last.
    pub(super) unreachable: BTreeSet<NodeId>,
    /// The images that nodes have fetched, if this leader orders that.
    pub(super) fetches: Option<std::sync::Arc<skep_manager_state::store::Fetches>>,
}

/// The results of a pass, which the scheduler's loop must process.
#[derive(Debug)]
pub struct SchedulePass {
    /// The reasons why tasks wait, if they have changed.
    pub reasons: Option<Vec<(WaitingGroup, PlacementWait)>>,
    /// The transaction to propose, if any task was placed or preempted, or if claims are due.
    pub transaction: Option<Transaction>,
    /// Maximum time until the next pass if nothing changes.
    pub wait: Duration,
}

impl Scheduler {
    /// Creates the scheduler of a new leader.
    #[must_use]
    pub fn new(rules: SharedRules) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Returns whether these changes could make a new placement possible.
    #[must_use]
    pub fn needs_pass(changes: &ChangedObjects) -> bool {
        changes.all || changes.scheduling || !changes.nodes.is_empty()
    }

    /// Runs one pass. It also records the claims on data, so no task is placed before they are stored.
    pub fn run_pass(&mut self, state: &State, now: Moment, seed: Seed) -> SchedulePass {
        let pause_end = self.claims.pause_end(now);
        let claims = if pause_end.is_none() { self.claims.due_changes(state, now) } else { Vec::new() };
        let SchedulePlan { placed, waiting, complete, preempted, wake_at } = plan_with(
            state,
            now,
            seed,
            pause_end.is_some() || !claims.is_empty(),
            PassFacts {
                rules: &*self.rules,
                unsettled: &self.claims.unsettled(),
                unreachable: &self.unreachable,
                fetches: self.fetches.as_deref(),
            },
        );
        let complete = complete && claims.is_empty();
        let assign = (!placed.is_empty()).then_some(Change::Assign(placed));
        let changes: Vec<Change> = claims.into_iter().chain(assign).chain(preempted).collect();
        let may_wait = complete || (pause_end.is_some() && changes.is_empty());
        let wake_at = wake_at.into_iter().chain(pause_end).min();
        let wait = wake_at.map_or(FULL_SCAN_EVERY, |at| at.since(now).min(FULL_SCAN_EVERY));
        let changed = complete && waiting != self.reasons;
        if changed {
            self.reasons.clone_from(&waiting);
        }
        SchedulePass {
            reasons: changed.then_some(waiting),
            transaction: (!changes.is_empty()).then_some(Transaction { changes, at: now }),
            wait: if may_wait { wait } else { Duration::ZERO },
        }
    }
}
