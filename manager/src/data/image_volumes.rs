//! Treats the anonymous volume at a `VOLUME` of an image as a mount, once a single replica has written to it.
//!
//! The managers know such a volume from the report of a node, or from a claim. For an unwritten one, see
//! `first_write.rs`, and for several replicas `replica_files.rs`.
//!
//! The source names the id of its service. A node hands the volume over to the next service of a stack with
//! the same name, and copies it into a named volume that is mounted in its place.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::{image_volume_path, image_volume_source};
use skep_proto::model::mount::clean_path;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataMount, Mode, Mount, MountKind, Service, Slot};

use super::tie::is_same_path;
use super::{DataClaim, DataView, TieCause};
use crate::store::State;

impl State {
    /// Returns whether a slot must pass a volume of its image on to its next task. Two running tasks never
    /// share one, so the old task must stop first.
    pub(crate) fn owns_image_volume(&self, service: &Service, slot: Slot) -> bool {
        let mut claims = self.claims().of_slot(&service.spec.name.folded(), slot);
        let hands_over = || {
            let ties = DataView::of(self, service, service.current()).ties(slot);
            ties.iter().any(|tie| matches!(tie.cause, TieCause::HandsOver(_)))
        };
        claims.any(|claim| self.has_image_volume(claim) && (self.claimant(claim).is_some() || hands_over()))
            || self.slot(service.id, slot).any(|task| task.is_live() && self.has_loose_image_volume(task))
    }

    /// Returns whether a slot has got other data in place of the volume of its image. Its node must then
    /// never copy that volume again.
    pub(super) fn is_handed_over(&self, claim: &DataClaim) -> bool {
        image_volume_path(&claim.source).is_some()
            && self.claimant(claim).is_none()
            && self.claims_in_place_of(claim).any(|other| other.last_use() >= claim.last_use() || !other.is_abandoned())
    }

    /// Returns whether the node of a claim can pass the volume of an image on. A node of version 0.2 cannot.
    pub(super) fn node_hands_over(&self, claim: &DataClaim) -> bool {
        self.node(claim.node).is_none_or(|node| node.description.data.marks.hands_over)
    }

    /// Returns whether a claim is on the volume of an image, and the last report of its node shows that volume.
    pub(crate) fn has_image_volume(&self, claim: &DataClaim) -> bool {
        image_volume_path(&claim.source).is_some()
            && self.node(claim.node).is_some_and(|node| node.description.data.marks.sources.contains_key(&claim.source))
    }
}

impl<'a> DataView<'a> {
    /// Returns whether a slot gets a claim on the volumes of its image.
    pub(super) fn claims_image_volumes(&self) -> bool {
        self.spec.mode.is_single() && !self.spec.mode.is_job()
    }

    /// Returns the written volumes of the image at which the spec mounts nothing, with their paths.
    pub(crate) fn image_volumes(&self) -> Vec<(DataMount, &'a str)> {
        let state = self.state;
        let with_prefix = |prefix: &str| state.claims().sources_with(prefix).chain(state.reported_sources(prefix));
        // Most clusters have no such volume, and this function runs for each task.
        if with_prefix(":").next().is_none() {
            return Vec::new();
        }
        let prefix = image_volume_source(self.id, "");
        let mut sources: BTreeSet<&str> = match self.claims_image_volumes() {
            true => with_prefix(&prefix).collect(),
            false => state.claims().sources_with(&prefix).collect(),
        };
        let is_claimed = |source: &&str| state.data_holders(source).any(|(node, _)| self.claims_at_removal(node));
        if state.service(self.id).is_some_and(|it| it.removing) {
            sources.extend(state.reported_sources(&prefix).filter(is_claimed));
        }
        let mut former = self.former_image_volumes();
        former.retain(|path, _| !sources.contains(image_volume_source(self.id, path).as_str()));
        sources.extend(former.into_values());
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

    /// Returns the last source for each path, among the volumes of an image that this service has written
    /// before its removal.
    fn former_image_volumes(&self) -> BTreeMap<&'a str, &'a str> {
        let stack = stack_of(&self.spec.labels).filter(|_| matches!(self.spec.mode, Mode::Replicated { .. }));
        let Some(stack) = stack else { return BTreeMap::new() };
        let is_former = |it: &&DataClaim| {
            it.source.starts_with(':') && it.stack == stack && !it.is_abandoned() && self.state.node_hands_over(it)
        };
        let mut claims: Vec<&DataClaim> =
            self.state.claims().of_service(&self.spec.name.folded()).filter(is_former).collect();
        claims.retain(|it| !self.has_taken_over(it));
        claims.sort_by_key(|it| it.since);
        claims.into_iter().filter_map(|it| Some((image_volume_path(&it.source)?, it.source.as_str()))).collect()
    }

    /// Returns whether the volume of a claim has got the id of this service. Several replicas make no new claim on it.
    fn has_taken_over(&self, old: &DataClaim) -> bool {
        let source = image_volume_source(self.id, &old.target);
        !self.state.has_image_volume(old) && self.state.data_holders(&source).any(|(node, _)| node == old.node)
    }

    /// Returns whether the node of a claim copies its volume of the image into the mount at the same path.
    pub(super) fn can_hand_over(&self, old: &DataClaim) -> bool {
        let is_plain_volume = |mount: &Mount| {
            matches!(&mount.kind, MountKind::Volume(options) if options.driver_options.is_empty())
                && mount.subpath.is_empty()
        };
        self.claims_image_volumes()
            && self.state.has_image_volume(old)
            && self.state.node_hands_over(old)
            && self.task.container.mounts.iter().any(|it| is_same_path(&it.target, &old.target) && is_plain_volume(it))
    }

    /// Returns whether tasks write to a volume or a path.
    pub(crate) fn writes_data(&self) -> bool {
        self.written_targets().next().is_some()
    }
}
