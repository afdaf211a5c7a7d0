//! Answers the one question about a claim: which nodes see its data?

use std::collections::BTreeSet;

use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::model::{DataKind, Mode, Node, NodeId, NodeState, Service, Slot};
use skep_proto::pb;

use super::{DataClaim, DataView};
use crate::store::State;

/// Returns the mark that a node has reported for a source, or `None` if it is unknown.
pub(crate) fn mark_on(node: &Node, source: &str) -> Option<DataMark> {
    let data = &node.description.data;
    let is_missing = data.kind(source) == Some(DataKind::Missing);
    data.marks.sources.get(source).copied().or(is_missing.then(DataMark::default))
}

/// Returns whether a node has the data of a claim, or `None` if the node has not said so.
fn has_data(node: &Node, claim: &DataClaim) -> Option<bool> {
    if node.description.data.kind(&claim.source) == Some(DataKind::Old) {
        return Some(false);
    }
    mark_on(node, &claim.source).map(|mark| mark.satisfies(claim.mark))
}

/// Returns the number of slots of a replicated service. A service without replicas will return.
fn slot_count(service: &Service) -> u32 {
    match service.spec.mode {
        Mode::Replicated { replicas: count } | Mode::ReplicatedJob { total_completions: count, .. } => count.max(1),
        Mode::Global | Mode::GlobalJob => 0,
    }
}

impl State {
    /// Returns the nodes that see the data of a claim at its newest generation. A node that is down
    /// counts with its last report.
    pub(crate) fn nodes_with_data(&self, claim: &DataClaim) -> BTreeSet<NodeId> {
        // A node that cannot say what it has checks the identity itself before it starts a task.
        let home = self.node(claim.node).filter(|node| has_data(node, claim) != Some(false));
        let home = home.map(|node| node.id);
        let may_have_heir = claim.mark.id.is_some() || (claim.is_assumed() && self.node(claim.node).is_none());
        if !may_have_heir || matches!(claim.slot, Slot::Node(_)) {
            return home.into_iter().collect();
        }
        let holders = self.data_holders(&claim.source).filter(|(_, kind)| claim.mark.id.is_some() || kind.is_local());
        let holders = holders.filter_map(|(node, _)| self.node(node));
        let holders = holders.filter(|node| has_data(node, claim).unwrap_or(claim.is_assumed()));
        if claim.is_shared {
            return holders.map(|node| node.id).chain(home).collect();
        }
        let generation = |node: &Node| mark_on(node, &claim.source).map_or(0, |mark| mark.generation);
        let is_moved_to = |node: &Node| claim.mark.id.is_some() && generation(node) > claim.mark.generation;
        let is_empty = |node: &Node| mark_on(node, &claim.source).is_some_and(|it| it.content == DataContent::Empty);
        let heirs = holders.filter(|node| is_moved_to(node) || self.has_rejoined(node, claim));
        let heirs = heirs.filter(|node| !claim.is_assumed() || !is_empty(node));
        // The clock can go back, so the time of the join alone does not find the present node of a machine.
        let heir =
            heirs.max_by_key(|node| (generation(node), node.status.state != NodeState::Down, node.meta.created_at));
        heir.map(|node| node.id).or(home).into_iter().collect()
    }

    /// Returns whether a node with the data of a claim is the claim's machine, which has joined again.
    /// The clone of a machine has the same ids, but it works beside the original, under another name.
    fn has_rejoined(&self, node: &Node, claim: &DataClaim) -> bool {
        let lost_at = match self.node(claim.node) {
            Some(home) if home.status.state == NodeState::Down => home.status.since,
            Some(_) => return false,
            None => claim.lost_at,
        };
        node.description.hostname == claim.hostname || node.meta.created_at >= lost_at
    }

    /// Returns the service of a claim, if it exists and still writes the source.
    pub(crate) fn claimant(&self, claim: &DataClaim) -> Option<&Service> {
        let service = self.service_by_name(&claim.service)?;
        DataView::of(self, service, service.current()).writes_data_of(claim).then_some(service.as_ref())
    }

    /// Returns whether a service counts as a writer. One without replicas can return at any time, but
    /// a job counts only during a run.
    pub(crate) fn may_write(&self, service: &Service) -> bool {
        !service.spec.mode.is_job() || self.tasks_of(service.id).any(|task| task.is_live())
    }

    /// Returns whether a claim keeps tasks away from other data with its name. A copy without files
    /// binds no slot of a service whose replicas mount the same name.
    pub(crate) fn is_binding(&self, claim: &DataClaim) -> bool {
        let has_own_copy = |service: &Service| {
            service.spec.mode.is_single() || service.spec.mode.is_global() || service.spec.task.has_slot_data()
        };
        claim.place().is_some()
            && !claim.is_void()
            && (claim.is_filled() || claim.mark.id.is_none() || self.claimant(claim).is_some_and(has_own_copy))
    }

    /// Returns whether a node lacks the data that slots have used there under this name.
    pub(super) fn has_lost(&self, claim: &DataClaim) -> bool {
        let Some(node) = self.node(claim.node) else { return false };
        let is_unmet = |claim: &DataClaim| has_data(node, claim) == Some(false);
        let mut others = self.claims().on_node(node.id).filter(|other| other.source == claim.source);
        is_unmet(claim) && self.is_binding(claim) && others.all(is_unmet)
    }

    /// Returns the claims whose services can run only on this node, and would wait for it forever.
    pub(crate) fn claims_bound_to(&self, node: NodeId) -> Vec<&DataClaim> {
        let waits = |service: &Service| {
            !service.spec.mode.is_global() && service.spec.task.placement.volume_move_after.is_none()
        };
        let is_bound = |claim: &&DataClaim| {
            let nodes = self.nodes_with_data(claim);
            let is_only_here = nodes.iter().all(|other| *other == node) && (claim.node == node || !nodes.is_empty());
            is_only_here && self.is_binding(claim) && self.claimant(claim).is_some_and(waits)
        };
        self.claims_concerning(node).into_iter().filter(is_bound).collect()
    }

    /// Like [`State::claims_bound_to`], without the slots that a scale-down has removed.
    pub(crate) fn claims_needed_on(&self, node: NodeId) -> Vec<&DataClaim> {
        let is_needed = |claim: &&DataClaim| {
            let Some(service) = self.claimant(claim) else { return false };
            let is_occupied = self.slot(service.id, claim.slot).any(|task| task.is_live());
            match claim.slot {
                Slot::Replica(number) if service.spec.task.has_slot_data() => number <= slot_count(service),
                slot => is_occupied || self.next_slots(service).contains(&slot),
            }
        };
        self.claims_bound_to(node).into_iter().filter(is_needed).collect()
    }

    /// Returns the slots with files that a service has or would fill, of a name which all replicas mount.
    pub(crate) fn next_slots(&self, service: &Service) -> Vec<Slot> {
        self.slots_by_data_age(service).into_iter().take(slot_count(service) as usize).collect()
    }

    /// Returns the claims that were made on a node, and those whose data the node sees.
    pub(super) fn claims_concerning(&self, id: NodeId) -> Vec<&DataClaim> {
        let mut all: Vec<&DataClaim> = self.claims().on_node(id).collect();
        for (source, mark) in self.node(id).iter().flat_map(|node| &node.description.data.marks.sources) {
            let claims = self.claims().of_replicas(source);
            all.extend(claims.filter(|claim| claim.node != id && mark.id.is_some() && claim.mark.id == mark.id));
        }
        all
    }

    /// Returns the claims from other nodes whose slots are about to start on this one. The node must check
    /// them even if it has lost their data since the placement.
    fn claims_arriving_on(&self, node: NodeId) -> Vec<&DataClaim> {
        let mut all: Vec<&DataClaim> = Vec::new();
        if self.claims().iter().len() == 0 {
            return all;
        }
        for task in self.starting_on(node) {
            if let Some(service) = self.service(task.service).filter(|it| !it.spec.task.container.mounts.is_empty()) {
                all.extend(self.claims().of_slot(&service.spec.name.folded(), task.slot));
            }
        }
        all.retain(|claim| claim.node != node && claim.is_filled());
        all
    }

    /// Returns the list with which a node checks and protects its data.
    pub(crate) fn bound_copies(&self, node: NodeId) -> pb::BoundCopies {
        let mut seen = BTreeSet::new();
        let mut claims = self.claims_concerning(node);
        claims.extend(self.claims_arriving_on(node));
        claims.retain(|claim| !self.is_handed_over(claim));
        let restored = pb::CopyEvent::list(&self.restored_copies(&claims));
        claims.retain(|claim| {
            !claim.is_void() && seen.insert((&claim.source, &claim.service, claim.mark.id, claim.mark.content))
        });
        let copy = |claim: &DataClaim| pb::BoundCopy {
            source: claim.source.clone(),
            service: claim.service.clone(),
            id: claim.mark.id.filter(|_| self.is_binding(claim)).map_or(0, Into::into),
            is_filled: claim.mark.content == DataContent::Filled,
            is_in_use: self.claimant(claim).is_some(),
        };
        let mut copies: Vec<pb::BoundCopy> = claims.into_iter().map(copy).collect();
        // The machine may have joined again without its disk. A prune must keep the data when it returns.
        let hostname = self.node(node).map_or("", |node| &node.description.hostname);
        let former = self.claims().nodes_named(hostname).filter(|id| self.node(*id).is_none_or(|it| !it.has_contact()));
        for claim in
            former.filter(|id| *id != node).flat_map(|id| self.claims().on_node(id)).filter(|it| it.is_filled())
        {
            if !copies.iter().any(|known| known.source == claim.source) {
                copies.push(pb::BoundCopy { id: 0, ..copy(claim) });
            }
        }
        let given_up = pb::CopyEvent::list(&self.given_up_copies(node));
        pb::BoundCopies { copies, given_up, restored, owners: self.lost_owners(node), left: self.left_volumes(node) }
    }

    /// Returns whether a slot of the service has left files on the disk of a node.
    pub(crate) fn has_local_data(&self, service: &Service) -> bool {
        let mut claims = self.claims().of_service(&service.spec.name.folded());
        claims.any(|claim| claim.is_filled() && !claim.is_shared && self.claimant(claim).is_some())
    }

    /// Returns the slots that have left files under a name which all replicas mount. The slot with
    /// the oldest copy comes first, so a service that shrinks keeps its original data.
    pub(crate) fn slots_by_data_age(&self, service: &Service) -> Vec<Slot> {
        let view = DataView::of(self, service, service.current());
        if !view.writes_data() || service.spec.task.has_slot_data() {
            return Vec::new();
        }
        let claims = self.claims().of_service(&service.spec.name.folded());
        let claims = claims.filter(|claim| matches!(claim.slot, Slot::Replica(_)) && claim.is_filled());
        let mut claims: Vec<&DataClaim> = claims.filter(|claim| view.writes_data_of(claim)).collect();
        // A renamed service begins with the slot of the copy that it takes over, so no copy changes its slot.
        if service.spec.mode.is_single() && self.claims().of_service(&service.spec.name.folded()).next().is_none() {
            let first = Slot::Replica(1);
            let inherited = view
                .written_targets()
                .find_map(|(it, _)| view.inherited_claim(&it, &view.source_in(&it, first), first));
            claims.extend(inherited.filter(|it| it.is_left() && matches!(it.slot, Slot::Replica(_))));
        }
        claims.sort_by_key(|claim| claim.since);
        let mut seen = BTreeSet::new();
        claims.into_iter().map(|claim| claim.slot).filter(|slot| seen.insert(*slot)).collect()
    }
}
