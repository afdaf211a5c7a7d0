//! The rule: a slot starts on the data that it has used, or it waits.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use crate::data::DataBindings;
use crate::data::DataIdentities;
use crate::data::GivenUpCopies;
use crate::data::KeptHostnames;
use crate::data::LastUses;
use skep_proto::model::data::{image_volume_path, is_path};
use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::model::image_volumes::image_repository;
use skep_proto::model::stack::stack_of;
use skep_proto::model::template::TaskValues;
use skep_proto::model::{DataKind, DataMount, Moment, NodeId, Service, ServiceSpec, Slot, TaskId};

use super::binding::end_of_wait;
use super::identity::mark_on;
use super::overlap::is_database;
use super::{DataClaim, DataView};

/// Decides where a slot finds one of the sources that it writes.
#[derive(Clone, Debug)]
pub(crate) struct DataTie<'a> {
    /// The volume or path.
    pub(crate) source: String,
    /// The path of the mount in the container.
    pub(crate) target: &'a str,
    /// The nodes on which the slot may start. Without any, it waits.
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) cause: TieCause<'a>,
}

/// The reason for a [`DataTie`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum TieCause<'a> {
    /// The slot has used this data, or takes it over from another service.
    Claim(&'a DataClaim),
    /// The source would be new and empty, in place of this data.
    Replaces(&'a DataClaim),
    /// The node copies this volume of the image into the source, before the slot starts.
    HandsOver(&'a DataClaim),
    /// This node has an old copy, and no node has the newer one.
    Moved(NodeId),
    /// The rival in this claim still writes the data.
    Rival(&'a DataClaim),
}

/// Sorts the claims that a new slot can inherit. It takes the greatest one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct InheritanceRank {
    /// Whether the claim has the name of the slot's service.
    is_own: bool,
    /// Whether another service still writes the data.
    has_owner: bool,
    /// The Raft index at which the service of the claim was removed.
    left: u64,
    /// An older copy has the higher rank.
    since: Reverse<u64>,
}

/// Returns the name of an image without its tag and digest.
pub(crate) fn repository_of(spec: &ServiceSpec) -> &str {
    image_repository(&spec.task.container.image)
}

/// Returns the name that a service or a volume has in the files of its stack.
pub(super) fn short_name<'n>(name: &'n str, stack: &str) -> &'n str {
    let Some((start, rest)) = name.split_at_checked(stack.len()) else { return name };
    let has_prefix = start.eq_ignore_ascii_case(stack) && rest.starts_with(['_', '/', '-']);
    if has_prefix { rest } else { name }
}

/// Returns whether a source is a volume with a name.
pub(super) fn is_named_volume(source: &str) -> bool {
    !is_path(source) && image_volume_path(source).is_none()
}

/// Returns whether the source of a mount has another name on each node.
pub(super) fn depends_on_node(mount: &DataMount) -> bool {
    mount.source.contains(".Node.")
}

/// Returns whether the name of a source still has a placeholder.
pub(super) fn has_placeholder(source: &str) -> bool {
    source.contains("{{")
}

/// Returns whether two paths in a container are equal, apart from their spelling.
pub(super) fn is_same_path(first: &str, second: &str) -> bool {
    Path::new(first) == Path::new(second)
}

impl<'a> DataView<'a> {
    /// Returns the ties of a slot. A source without a tie is found by its name (`needs.rs`).
    pub(crate) fn ties(&self, slot: Slot) -> Vec<DataTie<'a>> {
        self.written_targets().filter_map(|(mount, target)| self.tie(&mount, target, slot)).collect()
    }

    /// Returns the mounts that tasks write, each with its path in the container.
    pub fn written_targets(&self) -> impl Iterator<Item = (DataMount, &'a str)> + use<'a> {
        self.data_targets().filter(|(mount, _)| mount.is_written).chain(self.image_volumes())
    }

    fn tie(&self, mount: &DataMount, target: &'a str, slot: Slot) -> Option<DataTie<'a>> {
        // A wait for a rival that had no data yet says nothing about the copy to use afterwards.
        let own = self.own_claim(mount, slot).filter(|own| !own.only_waits());
        let source = match own {
            Some(claim) => claim.source.clone(),
            None => self.source_in(mount, slot),
        };
        let cause = match (self.hold(mount), own) {
            (Some(hold), _) => TieCause::Rival(hold),
            (None, Some(own)) if self.state.is_binding(own) => TieCause::Claim(own),
            (None, Some(_)) => TieCause::Claim(self.common_copy(mount, &source)?),
            (None, None) => self.first_cause(mount, &source, target, slot)?,
        };
        let nodes = match cause {
            TieCause::Claim(claim) | TieCause::HandsOver(claim) if !self.state.is_given_up(claim) => {
                self.state.nodes_with_data(claim)
            }
            _ => BTreeSet::new(),
        };
        Some(DataTie { source, target, nodes, cause })
    }

    /// Returns what ties a slot to a source that it has never used.
    fn first_cause(&self, mount: &DataMount, source: &str, target: &str, slot: Slot) -> Option<TieCause<'a>> {
        if let Some(claim) = self.inherited_claim(mount, source, slot).or_else(|| self.common_copy(mount, source)) {
            return Some(TieCause::Claim(claim));
        }
        if !self.spec.mode.is_global()
            && let Some(node) = self.moved_from(source)
        {
            return Some(TieCause::Moved(node));
        }
        // A further replica must not make the decision for which the first one waits.
        let is_further = matches!(slot, Slot::Replica(2..)) && !mount.is_per_slot;
        let old = match self.replaced_claim(source, target, slot) {
            Some(old) => old,
            None if is_further => self.replaced_claim(source, target, Slot::Replica(1))?,
            None => return None,
        };
        if self.can_hand_over(old) {
            return Some(TieCause::HandsOver(old));
        }
        // A user who changes a mount of a single service names the new source on purpose.
        let waits = stack_of(&self.spec.labels).is_some() && self.task.placement.volume_move_after.is_none();
        if waits { Some(TieCause::Replaces(old)) } else { None }
    }

    /// Returns whether the replicas may all run beside one copy of a volume.
    pub(super) fn stays_together(&self, mount: &DataMount, source: &str) -> bool {
        if !self.has_several_replicas() {
            return false;
        }
        if !is_named_volume(source) || depends_on_node(mount) {
            return false;
        }
        let placement = &self.task.placement;
        let must_spread = !placement.spread.is_empty() || self.avoids(self.spec) || !self.fits_on_one_node();
        if must_spread || placement.volume_move_after.is_some() {
            return false;
        }
        let has_database = self.task.data_targets().any(|(_, target)| is_database(self.spec, target));
        !has_database
    }

    /// Returns the node with the only files under the name of a volume, if all replicas may run there. Unlike
    /// [`Self::common_copy`], this also finds a copy that no slot has used, such as a restored one.
    pub(super) fn common_node(&self, mount: &DataMount, source: &str) -> Option<NodeId> {
        let is_filled = |node: &NodeId| self.mark(*node, source).is_some_and(|it| it.content == DataContent::Filled);
        let mut filled = self.local_holders(source).filter(is_filled);
        let first = filled.next()?;
        let is_only_choice = self.allows(first) && filled.next().is_none();
        if is_only_choice && mount.is_written && self.stays_together(mount, source) { Some(first) } else { None }
    }

    /// Returns the mark that a node has reported for a source, or `None` if it is unknown.
    pub(super) fn mark(&self, node: NodeId, source: &str) -> Option<DataMark> {
        mark_on(self.state.node(node)?, source)
    }

    /// Returns the only copy with files of a volume that all replicas mount, if they may all run beside it.
    pub(super) fn common_copy(&self, mount: &DataMount, source: &str) -> Option<&'a DataClaim> {
        if !self.stays_together(mount, source) {
            return None;
        }
        let claims = self.state.claims().of_service(&self.spec.name.folded());
        let mut filled = claims.filter(|it| it.source == source && it.is_filled());
        let first = filled.next()?;
        if first.is_shared || matches!(first.slot, Slot::Node(_)) {
            return None;
        }
        let is_only_copy = filled.all(|other| other.mark.id == first.mark.id);
        if is_only_copy { Some(first) } else { None }
    }

    /// Returns the source of a mount in a slot. It keeps the placeholders of an unknown node.
    pub fn source_in(&self, mount: &DataMount, slot: Slot) -> String {
        match slot {
            Slot::Replica(number) => mount.source_of(self.id, self.spec, number),
            Slot::Node(node) => self.source_on(mount, slot, node, ""),
        }
    }

    /// Returns the source of a mount on a node. `hostname` stands in for a node that was removed.
    pub(crate) fn source_on(&self, mount: &DataMount, slot: Slot, node: NodeId, hostname: &str) -> String {
        if !has_placeholder(&mount.source) {
            return mount.source.clone();
        }
        let description = self.state.node(node).map(|node| &node.description);
        let values = TaskValues {
            service: self.id,
            service_name: self.spec.name.as_str(),
            service_labels: &self.spec.labels,
            node,
            hostname: description.map_or(hostname, |it| &it.hostname),
            architecture: description.map_or("", |it| &it.platform.architecture),
            task: TaskId::new(0),
            slot: if let Slot::Replica(number) = slot { number } else { 0 },
        };
        values.expand(&mount.source).unwrap_or_else(|_| mount.source.clone())
    }

    pub(super) fn is_mount_of(&self, mount: &DataMount, claim: &DataClaim) -> bool {
        self.source_on(mount, claim.slot, claim.node, &claim.hostname) == claim.source
    }

    /// Returns whether the claim's slot writes the claim's source under this spec.
    pub(crate) fn writes_data_of(&self, claim: &DataClaim) -> bool {
        self.written_targets().any(|(mount, _)| self.is_mount_of(&mount, claim))
    }

    /// Returns the claim of a slot on the source of a mount.
    pub(crate) fn own_claim(&self, mount: &DataMount, slot: Slot) -> Option<&'a DataClaim> {
        let claims = self.state.claims().of_slot(&self.spec.name.folded(), slot);
        claims.filter(|claim| !claim.is_void() && self.is_mount_of(mount, claim)).max_by_key(|claim| claim.since)
    }

    /// Returns the claim that keeps all slots of this service away from the data of a rival.
    pub(super) fn hold(&self, mount: &DataMount) -> Option<&'a DataClaim> {
        let claim = self.own_claim(mount, Slot::Replica(1)).filter(|claim| claim.is_hold())?;
        let rival = self.state.service_by_name(&claim.rival)?;
        let writes = DataView::of(self.state, rival, rival.current()).writes_data_of(claim);
        if writes && self.state.may_write(rival) { Some(claim) } else { None }
    }

    /// Returns the claim of another service whose data a new slot uses: that of a single replica
    /// with the same source, or else the last one that a service has left behind.
    pub(super) fn inherited_claim(&self, mount: &DataMount, source: &str, slot: Slot) -> Option<&'a DataClaim> {
        let claims = self.state.claims();
        let candidates: Vec<&DataClaim> = if self.is_alone_on(mount) {
            claims.on_source(source).collect()
        } else {
            claims.on_slot(source, slot).collect()
        };
        let ranked = candidates.into_iter().filter_map(|claim| Some((self.inheritance_rank(mount, claim)?, claim)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, claim)| claim)
    }

    /// Returns the first claim that the first replica inherits for one of its mounts.
    pub(super) fn first_inherited_claim(&self) -> Option<&'a DataClaim> {
        let first = Slot::Replica(1);
        self.written_targets()
            .find_map(|(mount, _)| self.inherited_claim(&mount, &self.source_in(&mount, first), first))
    }

    /// Returns whether only one slot of this service uses the source of a mount.
    fn is_alone_on(&self, mount: &DataMount) -> bool {
        !self.spec.mode.is_global() && (self.spec.mode.is_single() || mount.is_per_slot)
    }

    /// Returns the rank of a claim for a new slot, or `None` if the slot cannot inherit it.
    fn inheritance_rank(&self, mount: &DataMount, claim: &DataClaim) -> Option<InheritanceRank> {
        let owner = self.state.claimant(claim).filter(|owner| owner.id != self.id);
        let is_offered = match owner {
            Some(owner) => self.is_alone_on(mount) && self.can_share_copy(owner, claim),
            None => claim.is_filled(),
        };
        if !is_offered {
            return None;
        }
        let is_own = claim.service == self.spec.name.folded();
        let may_go_there = is_own || self.allows_place_of(claim);
        if !may_go_there || !self.state.is_binding(claim) {
            return None;
        }
        Some(InheritanceRank { is_own, has_owner: owner.is_some(), left: claim.left, since: Reverse(claim.since) })
    }

    /// Returns whether a slot of this service can run beside the owner of a claim, on the same copy.
    fn can_share_copy(&self, owner: &Service, claim: &DataClaim) -> bool {
        let has_one_copy = owner.spec.mode.is_single() || owner.spec.task.has_slot_data();
        has_one_copy && !self.avoids(&owner.spec) && self.is_current_claim(owner, claim)
    }

    /// Returns whether the constraints let tasks reach the data of a claim.
    fn allows_place_of(&self, claim: &DataClaim) -> bool {
        match self.state.node(claim.node) {
            Some(node) => claim.is_shared || self.task.placement.allows(node),
            None => !self.task.placement.is_constrained(),
        }
    }

    /// Returns whether a service uses the copy of this claim, and not only did so with more replicas.
    fn is_current_claim(&self, owner: &Service, claim: &DataClaim) -> bool {
        if owner.spec.task.has_slot_data() {
            return true;
        }
        let oldest = self.state.slots_by_data_age(owner).first().copied();
        claim.slot == oldest.unwrap_or_else(|| self.state.only_slot(owner))
    }

    /// Returns whether a node has files under this name. An unknown content counts as files.
    pub(crate) fn has_files(&self, node: NodeId, source: &str) -> bool {
        let exists = self.kind(node, source).is_some_and(|kind| kind.is_local() || kind == DataKind::Shared);
        let is_empty = self.mark(node, source).is_some_and(|mark| mark.content == DataContent::Empty);
        exists && !is_empty
    }

    /// Returns whether any node has files under this name.
    pub(super) fn is_filled(&self, source: &str) -> bool {
        self.state.data_holders(source).any(|(node, _)| self.has_files(node, source))
    }

    /// Returns a node with an old copy of a volume, if the newer copy is on no node and was not deleted.
    fn moved_from(&self, source: &str) -> Option<NodeId> {
        let id_on = |node: NodeId| self.mark(node, source)?.id;
        let mut old_copies = self.state.data_holders(source).filter(|(_, kind)| *kind == DataKind::Old);
        let (old, id) = old_copies.find_map(|(node, _)| Some((node, id_on(node)?)))?;
        for (node, kind) in self.state.data_holders(source) {
            let has_newer_copy = kind != DataKind::Old && (self.has_files(node, source) || id_on(node) == Some(id));
            if has_newer_copy {
                return None;
            }
        }
        let is_deleted = self.state.nodes().any(|node| node.description.data.marks.deleted.contains(&id));
        if is_deleted { None } else { Some(old) }
    }

    /// Returns the data that a slot has had at this place in its container, if the new source is empty.
    pub(super) fn replaced_claim(&self, source: &str, target: &str, slot: Slot) -> Option<&'a DataClaim> {
        let claims = self.state.claims();
        let name = self.spec.name.folded();
        let is_replaced =
            |old: &&DataClaim| is_same_path(&old.target, target) && old.is_filled() && !self.writes_data_of(old);
        let old = claims.of_slot(&name, slot).filter(is_replaced).max_by_key(|old| self.state.recency(old))?;
        let is_plain_source = !has_placeholder(source) && image_volume_path(source).is_none();
        let is_permitted = claims.get(source, slot, &name).is_some_and(|own| !own.is_void());
        if !is_plain_source || is_permitted || self.has_provided_files(source, slot) {
            return None;
        }
        Some(old)
    }

    /// Returns whether a node on which a slot may run has files in a source that can be the slot's old data.
    fn has_provided_files(&self, source: &str, slot: Slot) -> bool {
        let claims = self.state.claims();
        let name = self.spec.name.folded();
        // The files that a new slot has written are not the old data.
        let is_of_new_slot =
            |it: &DataClaim| it.service == name && claims.of_slot(&name, it.slot).all(|it| it.source == source);
        for (node, _) in self.state.data_holders(source) {
            let is_of_other_slot = matches!(slot, Slot::Node(own) if own != node);
            if is_of_other_slot || !self.allows(node) {
                continue;
            }
            if self.has_files(node, source) && !claims.on_node(node).any(is_of_new_slot) {
                return true;
            }
        }
        false
    }

    /// Returns the time at which a slot stops waiting for its data, if its spec allows that.
    pub(super) fn end_of(&self, tie: &DataTie<'_>, waits_since: Moment) -> Option<Moment> {
        let after = self.task.placement.volume_move_after?;
        if matches!(tie.cause, TieCause::Rival(_)) {
            return None;
        }
        if tie.nodes.is_empty() {
            return Some(end_of_wait(waits_since, after));
        }
        self.gives_up_all_at(&tie.nodes, waits_since)
    }

    /// Returns the time at which a task has given up each of these nodes, or `None` if it keeps waiting for one.
    pub(super) fn gives_up_all_at(&self, nodes: &BTreeSet<NodeId>, waits_since: Moment) -> Option<Moment> {
        let mut last = Moment::default();
        for node in nodes {
            last = last.max(self.gives_up_at(*node, waits_since)?);
        }
        Some(last)
    }

    /// Returns a claim of a slot on whatever a node has under the name of a source.
    pub fn new_claim(&self, source: &str, target: &str, slot: Slot, node: NodeId) -> DataClaim {
        DataClaim {
            source: source.to_owned(),
            slot,
            service: self.spec.name.folded(),
            stack: stack_of(&self.spec.labels).unwrap_or_default().to_owned(),
            image: repository_of(self.spec).to_owned(),
            target: target.to_owned(),
            node,
            hostname: self.state.node(node).map(|node| node.description.hostname.clone()).unwrap_or_default(),
            mark: DataMark::default(),
            is_shared: self.kind(node, source) == Some(DataKind::Shared),
            is_external: self.task.data_mounts().any(|mount| mount.source == source && mount.is_external(self.spec)),
            since: self.state.index(),
            epoch: self.state.epoch_of_claims(),
            replaces: None,
            lost_at: Moment(0),
            left: 0,
            rival: String::new(),
            abandoned_turn: 0,
            partners: Vec::new(),
            stack_shape: 0,
            named_after: self.state.slot_named_after(&self.spec.name.folded(), slot),
        }
    }
}
