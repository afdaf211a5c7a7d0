//! Treats the anonymous volume at a `VOLUME` of an image as a mount, once a single replica has written to it.
//!
//! The managers know such a volume from the report of a node, or from a claim. For an unwritten one, see
//! `first_write.rs`. Several replicas own no such volume, because they exist to outlive a node. They only prefer
//! the node of their predecessor.
//!
//! The source names the id of its service. A node hands the volume over to the next service of a stack with
//! the same name, and copies it into a named volume that is mounted in its place.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::DataIdentities;
use crate::data::LastUses;
use easy_ext::ext;
use skep_proto::model::data::{image_volume_path, image_volume_source};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataMount, Mode, Mount, MountKind, Node, NodeId, Service, ServiceId, Slot, Task};

use super::overlap::holds_state;
use super::tie::is_same_path;
use super::{DataClaim, DataView, TieCause};
use skep_manager_state::store::State;

/// Returns the paths at which the tasks of a service have volumes of their image on a node, without files.
pub(super) fn unwritten_paths(node: &Node, service: ServiceId) -> impl Iterator<Item = &str> {
    let prefix = image_volume_source(service, "");
    let sources = node.description.data.marks.first_writes.iter().flat_map(|it| &it.unwritten);
    sources.filter_map(move |source| source.strip_prefix(&prefix))
}

/// Returns whether a mount is a whole volume without options for its driver.
fn is_plain_volume(mount: &Mount) -> bool {
    let MountKind::Volume(options) = &mount.kind else { return false };
    options.driver_options.is_empty() && mount.subpath.is_empty()
}

/// Returns whether a node has a volume that a task of a service has got from its image.
pub(crate) fn has_image_volume_of(node: &Node, service: ServiceId) -> bool {
    node.description.data.marks.kept_for.contains(&service) || unwritten_paths(node, service).next().is_some()
}

/// The rules for the volumes that images declare.
#[ext(ImageVolumes)]
pub(crate) impl State {
    /// Returns whether a task must stop before its successor can get a volume of the image. With `start-first`, both
    /// use a claimed volume at once. But two servers must not share their files, and a copy needs files at rest.
    fn must_release_image_volume(&self, service: &Service, task: &Task) -> bool {
        let Some(node) = task.node.and_then(|node| self.node(node)) else { return false };
        let view = DataView::of(self, service, service.current());
        let has_server_files = |path: &str| holds_state(&service.spec, path) && !view.covers(path);
        for tie in view.ties(task.slot) {
            let is_exclusive = match tie.cause {
                TieCause::HandsOver(_) => true,
                TieCause::Claim(claim) => self.has_image_volume(claim) && has_server_files(tie.target),
                _ => false,
            };
            if is_exclusive {
                return true;
            }
        }
        view.unbound_image_volumes(task, node).iter().any(|(path, _)| has_server_files(path))
    }

    /// Returns whether a slot has got other data in place of the volume of its image. Its node must then
    /// never copy that volume again.
    fn is_handed_over(&self, claim: &DataClaim) -> bool {
        let is_image_volume = image_volume_path(&claim.source).is_some();
        if !is_image_volume || self.claimant(claim).is_some() {
            return false;
        }
        let is_successor = |other: &DataClaim| other.last_use() >= claim.last_use() || !other.is_abandoned();
        self.claims_in_place_of(claim).any(is_successor)
    }

    /// Returns whether a claim is on the volume of an image, and the last report of its node shows that volume.
    fn has_image_volume(&self, claim: &DataClaim) -> bool {
        image_volume_path(&claim.source).is_some()
            && self.node(claim.node).is_some_and(|node| node.description.data.marks.sources.contains_key(&claim.source))
    }
}

impl<'a> DataView<'a> {
    /// Returns whether a slot gets a claim on the volumes of its image.
    pub(super) fn claims_image_volumes(&self) -> bool {
        self.spec.mode.is_single() && !self.spec.mode.is_job()
    }

    /// Returns whether the service has several replicas, and so owns no volume of its image.
    pub(super) fn has_several_replicas(&self) -> bool {
        matches!(self.spec.mode, Mode::Replicated { replicas: 2.. })
    }

    /// Returns whether a mount takes the place of the anonymous volume at a path.
    pub(super) fn covers(&self, path: &str) -> bool {
        let is_anonymous = |it: &Mount| matches!(it.kind, MountKind::Volume(_)) && it.source.is_empty();
        self.task.container.mounts.iter().any(|it| is_same_path(&it.target, path) && !is_anonymous(it))
    }

    /// Returns the replicas that have written to a volume of the image on a node. Each has its own.
    pub(super) fn slots_with_files(&self, node: NodeId, source: &str) -> impl Iterator<Item = Slot> + use<'a> {
        let report =
            self.state.node(node).and_then(|it| it.description.data.marks.first_writes.as_ref()?.written.get(source));
        report.into_iter().flat_map(|it| it.used_at.keys()).map(|number| Slot::Replica(*number))
    }

    /// Returns whether a slot would find files in a source on a node.
    pub(super) fn has_files_for(&self, slot: Slot, node: NodeId, source: &str) -> bool {
        let writers: Vec<Slot> = self.slots_with_files(node, source).collect();
        let belongs_to_others = !writers.is_empty() && !writers.contains(&slot);
        self.has_files(node, source) && !belongs_to_others
    }

    /// Returns the written volumes of the image at which the spec mounts nothing, with their paths.
    pub fn image_volumes(&self) -> Vec<(DataMount, &'a str)> {
        // Most clusters have no such volume, and this function runs for each task.
        let mut in_cluster = self.state.claims().sources_with(":").chain(self.state.reported_sources(":"));
        if in_cluster.next().is_none() {
            return Vec::new();
        }
        let mut volumes = Vec::new();
        for source in self.image_volume_sources() {
            let Some(path) = image_volume_path(source) else { continue };
            if self.covers(path) || self.is_cache(path) {
                continue;
            }
            let source = source.to_owned();
            let mount =
                DataMount { source, is_written: true, is_per_slot: false, is_created: true, is_unlabelled: false };
            volumes.push((mount, path));
        }
        volumes
    }

    /// Returns the sources of the written volumes of the image. A volume from before a removal of the service counts
    /// only at a path that has no other one.
    fn image_volume_sources(&self) -> BTreeSet<&'a str> {
        let prefix = image_volume_source(self.id, "");
        let mut sources: BTreeSet<&str> = self.state.claims().sources_with(&prefix).collect();
        if self.claims_image_volumes() {
            sources.extend(self.state.reported_sources(&prefix));
        }
        let mut former = self.former_image_volumes();
        former.retain(|path, _| !sources.contains(image_volume_source(self.id, path).as_str()));
        sources.extend(former.into_values());
        sources
    }

    /// Returns the last source for each path, among the volumes of an image that this service has written
    /// before its removal.
    fn former_image_volumes(&self) -> BTreeMap<&'a str, &'a str> {
        let stack = stack_of(&self.spec.labels).filter(|_| matches!(self.spec.mode, Mode::Replicated { .. }));
        let Some(stack) = stack else { return BTreeMap::new() };
        let is_former = |it: &&DataClaim| it.source.starts_with(':') && it.stack == stack && !it.is_abandoned();
        let mut claims: Vec<&DataClaim> =
            self.state.claims().of_service(&self.spec.name.folded()).filter(is_former).collect();
        claims.sort_by_key(|it| it.since);
        claims.into_iter().filter_map(|it| Some((image_volume_path(&it.source)?, it.source.as_str()))).collect()
    }

    /// Returns whether the node of a claim copies its volume of the image into the mount at the same path.
    pub(super) fn can_hand_over(&self, old: &DataClaim) -> bool {
        if !self.claims_image_volumes() || !self.state.has_image_volume(old) {
            return false;
        }
        let mounts = &self.task.container.mounts;
        mounts.iter().any(|mount| is_same_path(&mount.target, &old.target) && is_plain_volume(mount))
    }

    /// Returns whether tasks write to a volume or a path.
    pub(crate) fn writes_data(&self) -> bool {
        self.written_targets().next().is_some()
    }
}
