//! Finds the data that ties a slot.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use skep_proto::model::data::image_volume_path;
use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::model::stack::stack_of;
use skep_proto::model::template::TaskValues;
use skep_proto::model::{DataKind, DataMount, Moment, NodeId, Service, ServiceSpec, Slot, TaskId};

use super::EarlierView;
use super::identity::mark_on;
use crate::store::migrate::OldRule;
use crate::store::{DataClaim, State};

/// Decides where a slot finds one of the sources that it writes.
#[derive(Clone, Debug)]
pub struct EarlierTie<'a> {
    /// The volume or path.
    pub(in crate::store) source: String,
    /// The path of the mount in the container.
    pub(in crate::store) target: &'a str,
    /// The nodes on which the slot may start. Without any, it waits.
    pub(in crate::store) nodes: BTreeSet<NodeId>,
    pub(in crate::store) cause: EarlierCause<'a>,
}

/// The reason for a [`EarlierTie`].
#[derive(Clone, Copy, Debug)]
pub(in crate::store) enum EarlierCause<'a> {
    /// The slot has used this data, or takes it over from another service.
    Claim(&'a DataClaim),
    /// The source would be new and empty, in place of other data.
    Replaces,
    /// A node has an old copy, and no node has the newer one.
    Moved,
    /// A rival still writes the data.
    Rival,
}

/// Returns the name of an image without its tag and digest.
pub(in crate::store) fn repository_of(spec: &ServiceSpec) -> &str {
    let name = spec.task.container.image.split('@').next().unwrap_or_default();
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// Returns the name that a service or a volume has in the files of its stack.
pub(super) fn short_name<'n>(name: &'n str, stack: &str) -> &'n str {
    name.split_at_checked(stack.len()).filter(|(start, _)| start.eq_ignore_ascii_case(stack)).map_or(name, |it| it.1)
}

/// Returns whether two stacks belong to different teams: each has tokens, and they share none.
fn are_separate_teams(state: &State, first: &str, second: &str) -> bool {
    let limited = || state.api_tokens().map(|token| &token.rights).filter(|rights| !rights.covers(None));
    let has_token = |stacks: &[&str]| limited().any(|rights| stacks.iter().all(|stack| rights.covers(Some(stack))));
    has_token(&[first]) && has_token(&[second]) && !has_token(&[first, second])
}

impl<'a> EarlierView<'a> {
    /// Returns the ties of a slot.
    pub fn ties(&self, slot: Slot) -> Vec<EarlierTie<'a>> {
        self.written_targets().filter_map(|(mount, target)| self.tie(&mount, target, slot)).collect()
    }

    /// Returns the mounts that tasks write, each with its path in the container.
    pub(in crate::store) fn written_targets(&self) -> impl Iterator<Item = (DataMount, &'a str)> + use<'a> {
        self.task.data_targets().filter(|(mount, _)| mount.is_written).chain(self.image_volumes())
    }

    fn tie(&self, mount: &DataMount, target: &'a str, slot: Slot) -> Option<EarlierTie<'a>> {
        // A wait for a rival that had no data yet says nothing about the copy to use afterwards.
        let own = self.own_claim(mount, slot).filter(|own| own.rival.is_empty() || own.node != DataClaim::ANY_NODE);
        let source = own.map_or_else(|| self.source_in(mount, slot), |claim| claim.source.clone());
        let cause = match (self.hold(mount), own) {
            (Some(_), _) => EarlierCause::Rival,
            (None, Some(own)) if self.state.earlier_is_binding(own) => EarlierCause::Claim(own),
            (None, Some(_)) => return None,
            (None, None) => self.first_cause(mount, &source, target, slot)?,
        };
        let nodes = match cause {
            EarlierCause::Claim(claim) if !self.state.earlier_is_given_up(claim) => {
                self.state.earlier_nodes_with_data(claim)
            }
            _ => BTreeSet::new(),
        };
        Some(EarlierTie { source, target, nodes, cause })
    }

    /// Returns what ties a slot to a source that it has never used.
    fn first_cause(&self, mount: &DataMount, source: &str, target: &str, slot: Slot) -> Option<EarlierCause<'a>> {
        if let Some(claim) = self.inherited_claim(mount, source, slot) {
            return Some(EarlierCause::Claim(claim));
        }
        if self.moved_from(source).is_some() && !self.spec.mode.is_global() {
            return Some(EarlierCause::Moved);
        }
        // A user who changes a mount of a single service names the new source on purpose.
        stack_of(&self.spec.labels).filter(|_| self.state.follows(OldRule::ApplyMakesClaims))?;
        let replaced = |slot| self.replaced_claim(source, target, slot, &|_| false);
        // A further replica must not make the decision for which the first one waits.
        let is_further = matches!(slot, Slot::Replica(2..)) && !mount.is_per_slot;
        replaced(slot).or_else(|| replaced(Slot::Replica(1)).filter(|_| is_further)).map(|_| EarlierCause::Replaces)
    }

    /// Returns the source of a mount in a slot. It keeps the placeholders of an unknown node.
    pub(in crate::store) fn source_in(&self, mount: &DataMount, slot: Slot) -> String {
        match slot {
            Slot::Replica(number) => mount.source_of(self.id, self.spec, number),
            Slot::Node(node) => self.source_on(mount, slot, node, ""),
        }
    }

    /// Returns the source of a mount on a node. `hostname` stands in for a node that was removed.
    pub(in crate::store) fn source_on(&self, mount: &DataMount, slot: Slot, node: NodeId, hostname: &str) -> String {
        if !mount.source.contains("{{") {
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

    fn is_mount_of(&self, mount: &DataMount, claim: &DataClaim) -> bool {
        self.source_on(mount, claim.slot, claim.node, &claim.hostname) == claim.source
    }

    /// Returns whether the claim's slot writes the claim's source under this spec.
    pub(in crate::store) fn writes_data_of(&self, claim: &DataClaim) -> bool {
        self.written_targets().any(|(mount, _)| self.is_mount_of(&mount, claim))
    }

    /// Returns the claim of a slot on the source of a mount.
    pub(in crate::store) fn own_claim(&self, mount: &DataMount, slot: Slot) -> Option<&'a DataClaim> {
        let claims = self.state.claims.of_slot(&self.spec.name.folded(), slot);
        claims.filter(|claim| !claim.is_void() && self.is_mount_of(mount, claim)).max_by_key(|claim| claim.since)
    }

    /// Returns the claim that keeps all slots of this service away from the data of a rival.
    fn hold(&self, mount: &DataMount) -> Option<&'a DataClaim> {
        let claim = self.own_claim(mount, Slot::Replica(1)).filter(|claim| !claim.rival.is_empty())?;
        let rival = self.state.service_by_name(&claim.rival)?;
        let writes = EarlierView::of(self.state, rival, rival.current()).writes_data_of(claim);
        (writes && self.state.earlier_may_write(rival)).then_some(claim)
    }

    /// Returns the claim of another service whose data a new slot uses: that of a single replica
    /// with the same source, or else the last one that a service has left behind.
    pub(in crate::store) fn inherited_claim(
        &self,
        mount: &DataMount,
        source: &str,
        slot: Slot,
    ) -> Option<&'a DataClaim> {
        let claims = &self.state.claims;
        let is_alone = !self.spec.mode.is_global() && (self.spec.mode.is_single() || mount.is_per_slot);
        let candidates: Vec<&DataClaim> =
            if is_alone { claims.on_source(source).collect() } else { claims.on_slot(source, slot).collect() };
        let rank = |claim: &'a DataClaim| {
            let owner = self.state.earlier_claimant(claim).filter(|owner| owner.id != self.id);
            let is_partner = |owner: &Service| {
                let has_one_copy = owner.spec.mode.is_single() || owner.spec.task.has_slot_data();
                is_alone && has_one_copy && !self.avoids(&owner.spec) && self.is_current_claim(owner, claim)
            };
            let is_allowed = match self.state.node(claim.node) {
                Some(node) => claim.is_shared || self.task.placement.allows(node),
                None => !self.task.placement.is_constrained(),
            };
            let is_own = claim.service == self.spec.name.folded();
            let fits = owner.map_or(claim.is_filled(), is_partner) && (is_allowed || is_own);
            (fits && self.state.earlier_is_binding(claim)).then_some((
                is_own,
                owner.is_some(),
                claim.left,
                Reverse(claim.since),
            ))
        };
        let ranked = candidates.into_iter().filter_map(|claim| Some((rank(claim)?, claim)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, claim)| claim)
    }

    /// Returns whether a service uses the copy of this claim, and not only did so with more replicas.
    fn is_current_claim(&self, owner: &Service, claim: &DataClaim) -> bool {
        let current = self.state.earlier_slots_by_data_age(owner).first().copied();
        owner.spec.task.has_slot_data() || claim.slot == current.unwrap_or_else(|| self.state.earlier_only_slot(owner))
    }

    /// Returns whether a node has files under this name. An unknown content counts as files.
    pub(in crate::store) fn has_files(&self, node: NodeId, source: &str) -> bool {
        let mark = self.state.node(node).and_then(|node| mark_on(node, source));
        let exists = self.kind(node, source).is_some_and(|kind| kind.is_local() || kind == DataKind::Shared);
        exists && mark.is_none_or(|mark| mark.content != DataContent::Empty)
    }

    /// Returns a node with an old copy of a volume, if the newer copy is on no node and was not deleted.
    fn moved_from(&self, source: &str) -> Option<NodeId> {
        let holders = || self.state.data_holders(source);
        let id_on = |node: NodeId| mark_on(self.state.node(node)?, source)?.id;
        let (old, _) = holders().find(|(node, kind)| *kind == DataKind::Old && id_on(*node).is_some())?;
        let id = id_on(old)?;
        let is_newer = |node: NodeId| self.has_files(node, source) || id_on(node) == Some(id);
        let is_found = holders().any(|(node, kind)| kind != DataKind::Old && is_newer(node));
        let is_deleted = || self.state.nodes().any(|node| node.description.data.marks.deleted.contains(&id));
        (!is_found && !is_deleted()).then_some(old)
    }

    /// Counts the signs that this service of a stack is the service of a claim under a new name: the
    /// same stack or name in the files, the same name of the source there, and the same image.
    pub(in crate::store) fn likeness(&self, old: &DataClaim, source: &str) -> usize {
        let Some(stack) = stack_of(&self.spec.labels).filter(|_| !old.stack.is_empty()) else { return 0 };
        let signs = [
            old.stack == stack || short_name(&old.service, &old.stack) == short_name(&self.spec.name.folded(), stack),
            short_name(&old.source, &old.stack) == short_name(source, stack),
            old.image == repository_of(self.spec),
        ];
        signs.into_iter().filter(|sign| *sign).count()
    }

    /// Returns the data that a slot has had at this place in its container, if the new source is
    /// empty. It may have had it under another name, in this stack or in a removed one. `leaves` says
    /// which services no longer count as the users of their data.
    pub(in crate::store) fn replaced_claim(
        &self,
        source: &str,
        target: &str,
        slot: Slot,
        leaves: &dyn Fn(&str) -> bool,
    ) -> Option<&'a DataClaim> {
        let claims = &self.state.claims;
        let name = self.spec.name.folded();
        let stack = stack_of(&self.spec.labels).unwrap_or_default();
        let is_replaced = |old: &&DataClaim| {
            old.slot == slot
                && Path::new(&old.target) == Path::new(target)
                && old.is_filled()
                && !self.writes_data_of(old)
        };
        let is_renamed = |old: &&DataClaim| {
            let is_left = self.state.service_by_name(&old.service).is_none() || leaves(&old.service);
            is_left && self.likeness(old, source) >= 2 && !are_separate_teams(self.state, &old.stack, stack)
        };
        let own = claims.of_slot(&name, slot).filter(is_replaced).max_by_key(|old| old.since);
        // One slot is enough to notice a new name, and the search reads all claims.
        let others = claims.iter().map(AsRef::as_ref).take_while(|_| slot == Slot::Replica(1) && !stack.is_empty());
        let old = own.or_else(|| others.filter(is_replaced).filter(is_renamed).max_by_key(|old| old.left))?;
        let is_usable = |node: NodeId| self.allows(node) && !matches!(slot, Slot::Node(own) if own != node);
        // The files that a new slot has written are not the old data.
        let is_new_slot =
            |it: &DataClaim| it.service == name && claims.of_slot(&name, it.slot).all(|it| it.source == source);
        let is_provided = |node: NodeId| self.has_files(node, source) && !claims.on_node(node).any(is_new_slot);
        let is_filled = self.state.data_holders(source).any(|(node, _)| is_usable(node) && is_provided(node));
        let is_allowed = claims.get(source, slot, &name).is_some_and(|own| !own.is_void())
            || self.task.placement.volume_move_after.is_some();
        (!is_filled && !is_allowed && !source.contains("{{") && image_volume_path(source).is_none()).then_some(old)
    }

    /// Returns a claim of a slot on whatever a node has under the name of a source.
    pub(in crate::store) fn new_claim(&self, source: &str, target: &str, slot: Slot, node: NodeId) -> DataClaim {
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
            epoch: self.state.earlier_epoch_of_claims(),
            replaces: None,
            lost_at: Moment(0),
            left: 0,
            rival: String::new(),
            abandoned_turn: 0,
            partners: Vec::new(),
            stack_shape: 0,
            named_after: None,
        }
    }
}
