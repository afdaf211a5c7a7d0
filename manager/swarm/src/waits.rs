//! Finds the scheduler's reason for the wait of one task. The leader keeps the reasons by groups of tasks.

use crate::data::DataBindings;
use easy_ext::ext;
use skep_proto::model::Task;

use skep_manager_state::store::{LeaderState, PlacementWait, State};

/// The reasons for which single tasks wait.
#[ext(TaskWaits)]
pub impl LeaderState {
    /// Returns the reason why the scheduler has not placed this task yet.
    fn waiting(&self, state: &State, task: &Task) -> Option<&str> {
        self.placement_wait(state, task).map(PlacementWait::text)
    }

    /// Like [`Self::waiting`], for a decision.
    fn placement_wait(&self, state: &State, task: &Task) -> Option<&PlacementWait> {
        let reason = |node| self.wait_of(&(task.service, task.spec_version, node));
        let node = task.node.or_else(|| Some(state.volume_binding(state.service(task.service)?, task)?.node));
        node.and_then(|node| reason(Some(node))).or_else(|| reason(None))
    }
}
