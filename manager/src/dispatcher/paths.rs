//! Tells an agent about which host paths it must report, and to which of its data slots are bound.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::data::DATA_BYTES_MAX;
use skep_proto::model::{FeatureLevel, NodeId};
use skep_proto::pb;

use crate::store::State;

/// The paths that a session has sent to its agent.
#[derive(Debug, Default)]
pub(super) struct SentPaths {
    paths: Option<Arc<BTreeSet<String>>>,
    copies: Option<pb::BoundCopies>,
    /// The feature level at which the paths were sent.
    level: FeatureLevel,
}

impl SentPaths {
    /// Adds the paths and the bound copies to the assignments if they have changed.
    pub(super) fn add_to(
        &mut self,
        mut pages: Vec<pb::Assignments>,
        node: NodeId,
        state: &State,
    ) -> Vec<pb::Assignments> {
        let watched_paths = self.changed_paths(state);
        let bound_copies = self.changed_copies(node, state);
        if watched_paths.is_some() || bound_copies.is_some() {
            if pages.is_empty() {
                pages.push(pb::Assignments::default());
            }
            (pages[0].watched_paths, pages[0].bound_copies) = (watched_paths, bound_copies);
        }
        pages
    }

    fn changed_paths(&mut self, state: &State) -> Option<pb::WatchedPaths> {
        let level = state.feature_level();
        // The store may have ignored a part of the node's description at the lower level.
        let describe_again = self.paths.is_some() && level != self.level;
        let wanted = state.watched_paths();
        if !describe_again && self.paths.as_ref().is_some_and(|sent| Arc::ptr_eq(sent, wanted)) {
            return None;
        }
        (self.paths, self.level) = (Some(Arc::clone(wanted)), level);
        let mut bytes = 0;
        let paths = wanted.iter().take_while(|path| {
            bytes += path.len();
            bytes <= DATA_BYTES_MAX
        });
        Some(pb::WatchedPaths { paths: paths.cloned().collect(), describe_again })
    }

    fn changed_copies(&mut self, node: NodeId, state: &State) -> Option<pb::BoundCopies> {
        let copies = Some(state.bound_copies(node));
        if copies == self.copies {
            return None;
        }
        self.copies.clone_from(&copies);
        copies
    }
}
