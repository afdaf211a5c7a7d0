//! Tells an agent about which host paths it must report.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::data::DATA_BYTES_MAX;
use skep_proto::pb;

use crate::feature;
use crate::store::State;

/// The paths that a session has sent to its agent.
#[derive(Debug, Default)]
pub(super) struct SentPaths {
    paths: Option<Arc<BTreeSet<String>>>,
    /// Whether the store has ignored the node's reports, because the feature level was too low.
    was_ignored: bool,
}

impl SentPaths {
    /// Adds the paths to the assignments if they have changed.
    pub(super) fn add_to(&mut self, mut pages: Vec<pb::Assignments>, state: &State) -> Vec<pb::Assignments> {
        if state.feature_level() < feature::LOCAL_DATA {
            self.was_ignored = true;
            return pages;
        }
        let wanted = state.watched_paths();
        if self.paths.as_ref().is_some_and(|sent| Arc::ptr_eq(sent, wanted)) {
            return pages;
        }
        self.paths = Some(Arc::clone(wanted));
        let mut bytes = 0;
        let paths = wanted.iter().take_while(|path| {
            bytes += path.len();
            bytes <= DATA_BYTES_MAX
        });
        let describe_again = std::mem::take(&mut self.was_ignored);
        let watched_paths = Some(pb::WatchedPaths { paths: paths.cloned().collect(), describe_again });
        match pages.first_mut() {
            Some(page) => page.watched_paths = watched_paths,
            None => pages.push(pb::Assignments { watched_paths, ..Default::default() }),
        }
        pages
    }
}
