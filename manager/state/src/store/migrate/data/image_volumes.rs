//! Treats the anonymous volume at a `VOLUME` of an image as a mount, once a single replica has written to it.

use std::collections::BTreeSet;

use skep_proto::model::data::{image_volume_path, image_volume_source};
use skep_proto::model::mount::clean_path;
use skep_proto::model::{DataMount, Mount, MountKind};

use super::EarlierView;
use crate::store::{DataClaim, State};

impl State {
    /// Returns whether a claim is on the volume of an image, and the last report of its node shows that volume.
    pub(in crate::store) fn earlier_has_image_volume(&self, claim: &DataClaim) -> bool {
        image_volume_path(&claim.source).is_some()
            && self.node(claim.node).is_some_and(|node| node.description.data.marks.sources.contains_key(&claim.source))
    }
}

impl<'a> EarlierView<'a> {
    /// Returns whether a slot gets a claim on the volumes of its image.
    pub(in crate::store) fn claims_image_volumes(&self) -> bool {
        self.spec.mode.is_single() && !self.spec.mode.is_job()
    }

    /// Returns the written volumes of the image at which the spec mounts nothing, with their paths.
    pub(in crate::store) fn image_volumes(&self) -> Vec<(DataMount, &'a str)> {
        let state = self.state;
        let with_prefix = |prefix: &str| state.claims.sources_with(prefix).chain(state.data.sources_with(prefix));
        // Most clusters have no such volume, and this function runs for each task.
        if with_prefix(":").next().is_none() {
            return Vec::new();
        }
        let prefix = image_volume_source(self.id, "");
        let sources: BTreeSet<&str> = match self.claims_image_volumes() {
            true => with_prefix(&prefix).collect(),
            false => state.claims.sources_with(&prefix).collect(),
        };
        let is_anonymous = |mount: &Mount| matches!(mount.kind, MountKind::Volume(_)) && mount.source.is_empty();
        let mount = |source: &'a str| {
            let path = image_volume_path(source)?;
            let is_covered =
                self.task.container.mounts.iter().any(|it| !is_anonymous(it) && clean_path(&it.target) == path);
            let source = source.to_owned();
            let mount =
                DataMount { source, is_written: true, is_per_slot: false, is_created: true, is_unlabelled: false };
            (!is_covered).then_some((mount, path))
        };
        sources.into_iter().filter_map(mount).collect()
    }

    /// Returns whether tasks write to a volume or a path.
    pub(in crate::store) fn writes_data(&self) -> bool {
        self.written_targets().next().is_some()
    }
}
