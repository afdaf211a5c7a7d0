//! Answers the one question about a claim: which nodes see its data?

use std::collections::BTreeSet;

use crate::data::DataOwners;
use crate::data::GivenUpCopies;
use crate::data::ImageVolumes;
use crate::data::LeftFiles;
use easy_ext::ext;
use skep_proto::model::data::is_path;
use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::model::{Availability, DataKind, Mode, Moment, Node, NodeId, NodeState, Service, Slot};
use skep_proto::pb;

use super::{DataClaim, DataTie, DataView, TieCause};
use skep_manager_state::store::State;

/// Returns the mark that a node has reported for a source, or `None` if it is unknown.
pub fn mark_on(node: &Node, source: &str) -> Option<DataMark> {
    let data = &node.description.data;
    if let Some(mark) = data.marks.sources.get(source) {
        return Some(*mark);
    }
    let is_missing = data.kind(source) == Some(DataKind::Missing);
    if is_missing { Some(DataMark::default()) } else { None }
}

/// Returns the generation of the copy that a node has reported for a source, or 0.
fn generation_on(node: &Node, source: &str) -> u32 {
    mark_on(node, source).map_or(0, |mark| mark.generation)
}

/// Returns whether a claim is on a volume without files, by the newest report of a node that is connected.
fn is_empty_volume(state: &State, claim: &DataClaim) -> bool {
    let node = state.node(claim.node).filter(|node| node.status.state == NodeState::Ready);
    let mark = node.and_then(|node| mark_on(node, &claim.source)).filter(|mark| mark.id == claim.mark.id);
    !claim.is_filled() && !is_path(&claim.source) && mark.is_some_and(|mark| mark.content == DataContent::Empty)
}

/// Sorts the nodes that may have got the data of a claim. The greatest one has it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HeirRank {
    generation: u32,
    /// The clock can go back, so the time of the join alone does not find the present node of a machine.
    is_up: bool,
    joined_at: Moment,
}

impl HeirRank {
    fn of(node: &Node, source: &str) -> Self {
        Self {
            generation: generation_on(node, source),
            is_up: node.status.state != NodeState::Down,
            joined_at: node.meta.created_at,
        }
    }
}

/// Returns whether a node has the data of a claim, or `None` if the node has not said so.
fn has_data(node: &Node, claim: &DataClaim) -> Option<bool> {
    if node.description.data.kind(&claim.source) == Some(DataKind::Old) {
        return Some(false);
    }
    mark_on(node, &claim.source).map(|mark| mark.satisfies(claim.mark))
}

/// Returns whether a node has said that it does not have the data of a claim.
fn lacks_data(node: &Node, claim: &DataClaim) -> bool {
    has_data(node, claim) == Some(false)
}

/// Returns whether no two slots of a service mount the same name on one node.
fn has_copy_per_slot(service: &Service) -> bool {
    let spec = &service.spec;
    spec.mode.is_single() || spec.mode.is_global() || spec.task.has_slot_data()
}

/// Returns whether the slots of a service wait for their data without a time limit.
fn waits_forever(service: &Service) -> bool {
    !service.spec.mode.is_global() && service.spec.task.placement.volume_move_after.is_none()
}

/// Returns the number of slots of a replicated service. A service without replicas will return.
fn slot_count(service: &Service) -> u32 {
    match service.spec.mode {
        Mode::Replicated { replicas: count } | Mode::ReplicatedJob { total_completions: count, .. } => count.max(1),
        Mode::Global | Mode::GlobalJob => 0,
    }
}

/// The rules that connect claims, their services and their copies.
#[ext(DataIdentities)]
pub impl State {
    /// Returns the nodes that see the data of a claim at its newest generation. A node that is down
    /// counts with its last report.
    fn nodes_with_data(&self, claim: &DataClaim) -> BTreeSet<NodeId> {
        // A node that cannot say what it has checks the identity itself before it starts a task.
        let home = self.node(claim.node).filter(|node| !lacks_data(node, claim)).map(|node| node.id);
        if !self.may_be_on_other_nodes(claim) {
            return home.into_iter().collect();
        }
        let holders = self.holders_of(claim);
        if claim.is_shared {
            return holders.map(|node| node.id).chain(home).collect();
        }
        let heirs = holders.filter(|node| self.is_heir(node, claim));
        let heir = heirs.max_by_key(|node| HeirRank::of(node, &claim.source));
        heir.map(|node| node.id).or(home).into_iter().collect()
    }

    /// Returns the service of a claim, if it exists and still writes the source.
    fn claimant(&self, claim: &DataClaim) -> Option<&Service> {
        let service: &Service = self.service_by_name(&claim.service)?;
        let still_writes = DataView::of(self, service, service.current()).writes_data_of(claim);
        if still_writes { Some(service) } else { None }
    }

    /// Returns whether a service counts as a writer. One without replicas can return at any time, but
    /// a job counts only during a run.
    fn may_write(&self, service: &Service) -> bool {
        !service.spec.mode.is_job() || self.tasks_of(service.id).any(|task| task.is_live())
    }

    /// Returns whether a claim keeps tasks away from other data with its name. A copy without files
    /// binds no slot of a service whose replicas mount the same name, and no slot that a drain has stopped.
    fn is_binding(&self, claim: &DataClaim) -> bool {
        if claim.place().is_none() || claim.is_void() {
            return false;
        }
        let is_known_empty = !claim.is_filled() && claim.mark.id.is_some();
        let is_released = |user: &Service| {
            let is_drained = self.node(claim.node).is_some_and(|node| node.spec.availability == Availability::Drain);
            is_drained
                && is_empty_volume(self, claim)
                && !self.slot(user.id, claim.slot).any(|task| task.holds_resources())
        };
        !is_known_empty || self.claimant(claim).is_some_and(|user| has_copy_per_slot(user) && !is_released(user))
    }

    /// Returns whether a drain frees a slot from its node, unless its task writes a file until its end.
    fn has_only_empty_volumes(&self, service: &Service, slot: Slot) -> bool {
        let ties = DataView::of(self, service, service.current()).ties(slot);
        let is_left = |tie: &DataTie<'_>| matches!(tie.cause, TieCause::Claim(claim) if is_empty_volume(self, claim));
        !ties.is_empty() && ties.iter().all(is_left)
    }

    /// Returns whether a node lacks the data that slots have used there under this name.
    fn has_lost(&self, claim: &DataClaim) -> bool {
        let Some(node) = self.node(claim.node) else { return false };
        if !lacks_data(node, claim) || !self.is_binding(claim) {
            return false;
        }
        let mut others = self.claims().on_node(node.id).filter(|other| other.source == claim.source);
        others.all(|other| lacks_data(node, other))
    }

    /// Returns the claims whose services can run only on this node, and would wait for it forever.
    fn claims_bound_to(&self, node: NodeId) -> Vec<&DataClaim> {
        let mut claims = self.claims_concerning(node);
        claims.retain(|claim| {
            self.is_only_on(claim, node) && self.is_binding(claim) && self.claimant(claim).is_some_and(waits_forever)
        });
        claims
    }

    /// Like [`State::claims_bound_to`], without the slots that a scale-down has removed.
    fn claims_needed_on(&self, node: NodeId) -> Vec<&DataClaim> {
        let mut claims = self.claims_bound_to(node);
        claims.retain(|claim| self.is_slot_needed(claim));
        claims
    }

    /// Returns the slots with files that a service has or would fill, of a name which all replicas mount.
    fn next_slots(&self, service: &Service) -> Vec<Slot> {
        self.slots_by_data_age(service).into_iter().take(slot_count(service) as usize).collect()
    }

    /// Returns the claims that were made on a node, and those whose data the node sees.
    fn claims_concerning(&self, id: NodeId) -> Vec<&DataClaim> {
        let mut all: Vec<&DataClaim> = self.claims().on_node(id).collect();
        let Some(node) = self.node(id) else { return all };
        for (source, mark) in &node.description.data.marks.sources {
            for claim in self.claims().of_replicas(source) {
                let is_same_copy = mark.id.is_some() && claim.mark.id == mark.id;
                if is_same_copy && claim.node != id {
                    all.push(claim);
                }
            }
        }
        all
    }

    /// Returns the list with which a node checks and protects its data.
    fn bound_copies(&self, node: NodeId) -> pb::BoundCopies {
        let mut claims = self.claims_concerning(node);
        claims.extend(self.claims_arriving_on(node));
        claims.retain(|claim| !self.is_handed_over(claim));
        let restored = pb::CopyEvent::list(&self.restored_copies(&claims));
        let mut copies = Vec::new();
        let mut seen = BTreeSet::new();
        for claim in claims {
            if !claim.is_void() && seen.insert((&claim.source, &claim.service, claim.mark.id, claim.mark.content)) {
                copies.push(self.bound_copy(claim));
            }
        }
        // The machine may have joined again without its disk. A prune must keep the data when it returns.
        for former in self.former_nodes_of(node) {
            for claim in self.claims().on_node(former).filter(|claim| claim.is_filled()) {
                let is_listed = copies.iter().any(|known| known.source == claim.source);
                if !is_listed {
                    copies.push(pb::BoundCopy { id: 0, ..self.bound_copy(claim) });
                }
            }
        }
        let given_up = pb::CopyEvent::list(&self.given_up_copies(node));
        pb::BoundCopies { copies, given_up, restored, owners: self.lost_owners(node), left: self.left_volumes(node) }
    }

    /// Returns whether a slot of the service has left files on the disk of a node.
    fn has_local_data(&self, service: &Service) -> bool {
        let mut claims = self.claims().of_service(&service.spec.name.folded());
        claims.any(|claim| claim.is_filled() && !claim.is_shared && self.claimant(claim).is_some())
    }

    /// Returns the slots that have left files under a name which all replicas mount. The slot with
    /// the oldest copy comes first, so a service that shrinks keeps its original data.
    fn slots_by_data_age(&self, service: &Service) -> Vec<Slot> {
        let view = DataView::of(self, service, service.current());
        if !view.writes_data() || service.spec.task.has_slot_data() {
            return Vec::new();
        }
        let name = service.spec.name.folded();
        let is_of_replica = |claim: &DataClaim| matches!(claim.slot, Slot::Replica(_));
        let mut claims = Vec::new();
        for claim in self.claims().of_service(&name) {
            if is_of_replica(claim) && claim.is_filled() && view.writes_data_of(claim) {
                claims.push(claim);
            }
        }
        // A renamed service begins with the slot of the copy that it takes over, so no copy changes its slot.
        let may_be_renamed = service.spec.mode.is_single() && self.claims().of_service(&name).next().is_none();
        if may_be_renamed
            && let Some(inherited) = view.first_inherited_claim()
            && inherited.is_left()
            && is_of_replica(inherited)
        {
            claims.push(inherited);
        }
        claims.sort_by_key(|claim| claim.since);
        let mut seen = BTreeSet::new();
        claims.into_iter().map(|claim| claim.slot).filter(|slot| seen.insert(*slot)).collect()
    }
}

#[ext(PrivateDataIdentities)]
impl State {
    /// Returns whether the data of a claim can be found on another node than the claim's own.
    fn may_be_on_other_nodes(&self, claim: &DataClaim) -> bool {
        if matches!(claim.slot, Slot::Node(_)) {
            return false;
        }
        let may_have_rejoined = claim.is_assumed() && self.node(claim.node).is_none();
        claim.mark.id.is_some() || may_have_rejoined
    }

    /// Returns the nodes whose copy of the source fits a claim. Without an id, each local copy does.
    fn holders_of<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a Node> {
        let has_id = claim.mark.id.is_some();
        let holders = self.data_holders(&claim.source).filter(move |(_, kind)| has_id || kind.is_local());
        let nodes = holders.filter_map(|(node, _)| self.node(node)).map(AsRef::as_ref);
        nodes.filter(|node| has_data(node, claim).unwrap_or(claim.is_assumed()))
    }

    /// Returns whether a node with a fitting copy takes the place of the claim's node.
    fn is_heir(&self, node: &Node, claim: &DataClaim) -> bool {
        let is_moved_there = claim.mark.id.is_some() && generation_on(node, &claim.source) > claim.mark.generation;
        if !is_moved_there && !self.has_rejoined(node, claim) {
            return false;
        }
        let lacks_assumed_files =
            claim.is_assumed() && mark_on(node, &claim.source).is_some_and(|it| it.content == DataContent::Empty);
        !lacks_assumed_files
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

    /// Returns whether only this node sees the data of a claim. If no node does, the claim's node counts.
    fn is_only_on(&self, claim: &DataClaim, node: NodeId) -> bool {
        let nodes = self.nodes_with_data(claim);
        if nodes.is_empty() { claim.node == node } else { nodes.iter().all(|other| *other == node) }
    }

    /// Returns whether the service of a claim has the claim's slot, or would fill it.
    fn is_slot_needed(&self, claim: &DataClaim) -> bool {
        let Some(service) = self.claimant(claim) else { return false };
        if let Slot::Replica(number) = claim.slot
            && service.spec.task.has_slot_data()
        {
            return number <= slot_count(service);
        }
        let is_occupied = self.slot(service.id, claim.slot).any(|task| task.is_live());
        is_occupied || self.next_slots(service).contains(&claim.slot)
    }

    /// Returns the claims from other nodes whose slots are about to start on this one. The node must check
    /// them even if it has lost their data since the placement.
    fn claims_arriving_on(&self, node: NodeId) -> Vec<&DataClaim> {
        let mut all: Vec<&DataClaim> = Vec::new();
        if self.claims().iter().len() == 0 {
            return all;
        }
        for task in self.starting_on(node) {
            let Some(service) = self.service(task.service) else { continue };
            let has_mounts = !service.spec.task.container.mounts.is_empty();
            if has_mounts {
                all.extend(self.claims().of_slot(&service.spec.name.folded(), task.slot));
            }
        }
        all.retain(|claim| claim.node != node && claim.is_filled());
        all
    }

    /// Returns a claim as a node gets it. Only a binding claim tells the node which copy to expect.
    fn bound_copy(&self, claim: &DataClaim) -> pb::BoundCopy {
        let id = match claim.mark.id {
            Some(id) if self.is_binding(claim) => id.get(),
            _ => 0,
        };
        pb::BoundCopy {
            source: claim.source.clone(),
            service: claim.service.clone(),
            id,
            is_filled: claim.mark.content == DataContent::Filled,
            is_in_use: self.claimant(claim).is_some(),
        }
    }

    /// Returns the lost and the removed nodes that claims have named with the hostname of this node.
    fn former_nodes_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let hostname = self.node(node).map_or("", |node| &node.description.hostname);
        let is_away = move |id: NodeId| self.node(id).is_none_or(|it| !it.has_contact());
        self.claims().nodes_named(hostname).filter(move |id| *id != node && is_away(*id))
    }
}
