//! Finds the scheduler's reason for the wait of one task. The leader keeps the reasons by groups of tasks.

use skep_proto::model::Task;

use crate::store::{LeaderState, PlacementWait, State};

impl LeaderState {
    /// Returns the reason why the scheduler has not placed this task yet.
    #[must_use]
    pub fn waiting(&self, state: &State, task: &Task) -> Option<&str> {
        self.placement_wait(state, task).map(PlacementWait::text)
    }

    /// Like [`Self::waiting`], for a decision.
    pub(crate) fn placement_wait(&self, state: &State, task: &Task) -> Option<&PlacementWait> {
        let reason = |node| self.wait_of(&(task.service, task.spec_version, node));
        let node = task.node.or_else(|| Some(state.volume_binding(state.service(task.service)?, task)?.node));
        node.and_then(|node| reason(Some(node))).or_else(|| reason(None))
    }
}
