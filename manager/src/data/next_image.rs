//! Finds the files that a service keeps only if its next image declares their path as a `VOLUME`.
//!
//! A client may have read that image. Otherwise the leader asks the nodes (`images/service/volumes.rs`).

use std::collections::BTreeSet;

use skep_proto::model::stack::stack_of;
use skep_proto::model::{NodeId, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::DataClaim;
use super::explain::DataStory;
use super::losses::{DataLoss, whereabouts};
use super::tie::is_same_path;
use crate::store::State;

impl State {
    /// Returns the nodes on which files depend on the image of a spec, also those that are not saved yet.
    /// `id` counts only if no service has the name.
    pub(crate) fn nodes_that_need_volumes(&self, id: ServiceId, spec: &ServiceSpec) -> BTreeSet<NodeId> {
        let id = self.service_by_name(spec.name.as_str()).map_or(id, |live| live.id);
        let story = DataStory::of_spec(self, id, spec);
        let Some(before) = story.before_new_image() else { return BTreeSet::new() };
        let used = self.tasks_of(id).filter_map(|task| self.node(task.node?));
        let unsaved = used.filter(|node| self.unwritten_paths(node, id).next().is_some());
        let files = story.files_of_image(&before);
        let holders = files.iter().flat_map(|old| self.data_holders(&old.source)).map(|(node, _)| node);
        holders.chain(unsaved.map(|node| node.id)).collect()
    }
}

impl DataStory<'_> {
    /// Returns the files that the service has in a `VOLUME` which its next image is not known to have.
    pub(super) fn lost_volumes(&self, image: &pb::VolumePaths) -> Vec<DataLoss> {
        let mut all = self.before_new_image().map(|before| self.files_of_image(&before)).unwrap_or_default();
        all.retain(|old| !image.paths.iter().any(|path| is_same_path(path, &old.target)));
        let loss = |old: &DataClaim| {
            let at = old.target.escape_debug();
            let place = whereabouts(self.state, old);
            let (message, cure) = match image.error.as_str() {
                "" => (
                    format!("no volume at {at}, because its image has no such VOLUME, while the data is in {place}"),
                    "keep the former image until the data is in a named volume",
                ),
                error => (
                    format!("an image that cannot be read ({error}), and that needs a VOLUME for the data in {place}"),
                    "correct the image, or try again when that node can get it",
                ),
            };
            // A node of version 0.2 does not say whether an earlier image has left these files already.
            DataLoss::new(message, self.state.node_hands_over(old).then(|| cure.to_owned()))
        };
        all.iter().map(loss).collect()
    }

    /// Returns the last files in volumes of the image, at the paths where the spec mounts nothing.
    fn files_of_image(&self, before: &pb::FormerService) -> Vec<DataClaim> {
        let mut all = self.state.last_files_of(before);
        all.retain(|old| {
            self.state.has_image_volume(old)
                && self.view.mount_over(&old.target).is_none()
                && !before.unused_paths.iter().any(|path| is_same_path(path, &old.target))
        });
        all
    }

    /// Returns the loss if a global service returns to a node of version 0.2, which passes no files on.
    pub(super) fn stuck_files(&self) -> Option<DataLoss> {
        let before = (self.live().is_none() && self.spec.mode.is_global()).then(|| self.before_new_image())??;
        let is_stuck = |old: &DataClaim| !self.state.node_hands_over(old) && !self.view.is_cache(&old.target);
        let old = self.state.unclaimed_files_of(&before).into_iter().find(is_stuck)?;
        Some(DataLoss::new(
            format!("none of the files in {}", whereabouts(self.state, &old)),
            Some(self.cure(&old, "")),
        ))
    }

    /// Describes the service as it has last run, unless it goes on with the same image or may start without its data.
    fn before_new_image(&self) -> Option<pb::FormerService> {
        if self.task.placement.volume_move_after.is_some() {
            return None;
        }
        if let Some(live) = self.live() {
            let [old, new] = [&live.spec.task.container, &self.task.container].map(|it| (&it.image, &it.image_digest));
            return (old != new).then(|| self.state.as_former(live));
        }
        // An earlier deploy or an earlier version may have removed the service. Its files still have its name.
        let stack = stack_of(&self.spec.labels)?;
        Some(self.former().cloned().unwrap_or_else(|| pb::FormerService {
            stack: stack.to_owned(),
            name: self.spec.name.folded(),
            id: self.view.id.to_bytes(),
            keeps_data: !self.spec.mode.is_job(),
            unused_paths: Vec::from_iter(self.view.abandoned_paths()),
            ..Default::default()
        }))
    }
}
