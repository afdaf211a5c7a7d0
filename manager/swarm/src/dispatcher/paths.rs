//! Tells an agent about its data: the host paths to report, the bound copies, the moves and the backup jobs.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::data::DATA_BYTES_MAX;
use skep_proto::model::{FeatureLevel, NodeId};
use skep_proto::pb;

use crate::data::DataIdentities;
use crate::platform::{NodeOrders, SharedRules};
use skep_manager_state::store::State;

/// The paths that a session has sent to its agent.
#[derive(Debug, Default)]
pub(super) struct SentPaths {
    rules: SharedRules,
    paths: Option<Arc<BTreeSet<String>>>,
    copies: Option<pb::BoundCopies>,
    moves: Option<pb::VolumeOrders>,
    jobs: Option<pb::BackupJobs>,
    /// The feature level at which the node has last described itself, or was asked to.
    pub(super) level: Option<FeatureLevel>,
}

impl SentPaths {
    pub(super) fn new(rules: SharedRules) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Adds the parts that have changed to the assignments.
    pub(super) fn add_to(
        &mut self,
        mut pages: Vec<pb::Assignments>,
        node: NodeId,
        state: &State,
    ) -> Vec<pb::Assignments> {
        let watched_paths = self.changed_paths(state);
        let bound_copies = changed(&mut self.copies, state.bound_copies(node));
        let NodeOrders { moves, jobs } = self.rules.orders(state, node);
        let (volume_orders, backup_jobs) = (changed(&mut self.moves, moves), changed(&mut self.jobs, jobs));
        if watched_paths.is_some() || bound_copies.is_some() || volume_orders.is_some() || backup_jobs.is_some() {
            pages.resize_with(pages.len().max(1), Default::default);
            let first = std::mem::take(&mut pages[0]);
            pages[0] = pb::Assignments { watched_paths, bound_copies, volume_orders, backup_jobs, ..first };
        }
        pages
    }

    fn changed_paths(&mut self, state: &State) -> Option<pb::WatchedPaths> {
        let level = state.feature_level();
        // The store may have ignored a part of the node's description at the lower level.
        let describe_again = self.level.is_some_and(|described| described != level);
        let wanted = state.watched_paths();
        if !describe_again && self.paths.as_ref().is_some_and(|sent| Arc::ptr_eq(sent, wanted)) {
            return None;
        }
        (self.paths, self.level) = (Some(Arc::clone(wanted)), Some(level));
        let mut bytes = 0;
        let paths = wanted.iter().take_while(|path| {
            bytes += path.len();
            bytes <= DATA_BYTES_MAX
        });
        Some(pb::WatchedPaths { paths: paths.cloned().collect(), describe_again })
    }
}

/// Returns a part if it differs from the sent one, and records it as sent.
fn changed<T: Clone + PartialEq>(sent: &mut Option<T>, part: T) -> Option<T> {
    (sent.as_ref() != Some(&part)).then(|| sent.insert(part).clone())
}
