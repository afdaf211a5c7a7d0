//! Finds the nodes that see the data of a claim.

use std::collections::BTreeSet;

use skep_proto::model::data_mark::DataMark;
use skep_proto::model::{DataKind, Mode, Node, NodeId, NodeState, Service, Slot, Task};

use super::EarlierView;
use crate::store::state::State;
use crate::store::{DataClaim, VolumeUser};

/// Returns the mark that a node has reported for a source, or `None` if it is unknown.
pub(in crate::store) fn mark_on(node: &Node, source: &str) -> Option<DataMark> {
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
    pub(super) fn earlier_epoch_of_claims(&self) -> u64 {
        self.cluster().map_or(0, |cluster| cluster.epoch.0)
    }

    /// Returns whether a claim is from an earlier epoch, in which a user has later given up its copy.
    pub(in crate::store) fn earlier_is_given_up(&self, claim: &DataClaim) -> bool {
        let Some(id) = claim.mark.id.filter(|_| claim.epoch < self.earlier_epoch_of_claims()) else { return false };
        let holders = self.data_holders(&claim.source).filter_map(|(node, _)| self.node(node));
        let mut choices = holders.filter_map(|node| node.description.data.marks.given_up.get(&id));
        choices.any(|chosen| *chosen > (claim.epoch, claim.since))
    }

    /// Returns the slots that have a task on the node or are bound to it. Also returns the idle
    /// services, such as scheduled jobs, that the node's volumes would attract. A slot can occur twice.
    pub(in crate::store) fn earlier_volume_users(&self, node: &Node) -> Vec<VolumeUser<'_>> {
        let tasks = self.tasks_on(node.id).filter(|task| task.holds_resources());
        let mut users: Vec<_> = tasks.filter_map(|task| self.volume_user(task, node)).collect();
        for service in self.services().filter(|it| !it.removing && !it.spec.task.container.mounts.is_empty()) {
            let (revision, bound) = (service.current(), &service.placement_status.volume_nodes);
            let claimed = self.earlier_next_slots(service);
            let slots = match service.spec.mode {
                mode if mode.is_global() => Vec::new(),
                _ if !claimed.is_empty() => claimed,
                mode if mode.is_single() && !revision.task.has_slot_data() => vec![self.earlier_only_slot(service)],
                _ if bound.is_empty() => vec![Slot::Replica(1)],
                _ => bound.keys().copied().map(Slot::Replica).collect(),
            };
            let is_local = |name: &String| node.description.data.volumes.get(name) == Some(&DataKind::Local);
            let is_idle =
                || revision.task.placement.allows(node) && !self.tasks_of(service.id).any(Task::holds_resources);
            let belongs_here = |user: &VolumeUser<'_>| {
                let home = EarlierView::of(self, service, revision).home(user.slot, None);
                home.map_or_else(is_idle, |(home, _)| home == node.id)
            };
            let mounting = slots.into_iter().filter_map(|slot| VolumeUser::new(service, slot, &revision.task, node));
            users.extend(mounting.filter(|user| user.volumes.iter().any(is_local) && belongs_here(user)));
        }
        users
    }

    /// Returns the nodes that see the data of a claim at its newest generation. A node that is down
    /// counts with its last report.
    pub(in crate::store) fn earlier_nodes_with_data(&self, claim: &DataClaim) -> BTreeSet<NodeId> {
        // A node that cannot say what it has checks the identity itself before it starts a task.
        let home = self.node(claim.node).filter(|node| has_data(node, claim) != Some(false));
        let home = home.map(|node| node.id);
        if claim.mark.id.is_none() || matches!(claim.slot, Slot::Node(_)) {
            return home.into_iter().collect();
        }
        let holders = self.data_holders(&claim.source).filter_map(|(node, _)| self.node(node));
        let holders = holders.filter(|node| has_data(node, claim) == Some(true));
        if claim.is_shared {
            return holders.map(|node| node.id).chain(home).collect();
        }
        let generation = |node: &Node| mark_on(node, &claim.source).map_or(0, |mark| mark.generation);
        let heirs =
            holders.filter(|node| generation(node) > claim.mark.generation || self.earlier_has_rejoined(node, claim));
        // The clock can go back, so the time of the join alone does not find the present node of a machine.
        let heir =
            heirs.max_by_key(|node| (generation(node), node.status.state != NodeState::Down, node.meta.created_at));
        heir.map(|node| node.id).or(home).into_iter().collect()
    }

    /// Returns whether a node with the data of a claim is the claim's machine, which has joined again.
    /// The clone of a machine has the same ids, but it works beside the original, under another name.
    fn earlier_has_rejoined(&self, node: &Node, claim: &DataClaim) -> bool {
        let lost_at = match self.node(claim.node) {
            Some(home) if home.status.state == NodeState::Down => home.status.since,
            Some(_) => return false,
            None => claim.lost_at,
        };
        node.description.hostname == claim.hostname || node.meta.created_at >= lost_at
    }

    /// Returns the service of a claim, if it exists and still writes the source.
    pub(in crate::store) fn earlier_claimant(&self, claim: &DataClaim) -> Option<&Service> {
        let service = self.service_by_name(&claim.service)?;
        EarlierView::of(self, service, service.current()).writes_data_of(claim).then_some(service.as_ref())
    }

    /// Returns whether a service counts as a writer. One without replicas can return at any time, but
    /// a job counts only during a run.
    pub(in crate::store) fn earlier_may_write(&self, service: &Service) -> bool {
        !service.spec.mode.is_job() || self.tasks_of(service.id).any(|task| task.is_live())
    }

    /// Returns whether a claim keeps tasks away from other data with its name. A copy without files
    /// binds no slot of a service whose replicas mount the same name.
    pub(in crate::store) fn earlier_is_binding(&self, claim: &DataClaim) -> bool {
        let has_own_copy = |service: &Service| {
            service.spec.mode.is_single() || service.spec.mode.is_global() || service.spec.task.has_slot_data()
        };
        claim.node != DataClaim::ANY_NODE
            && !claim.is_void()
            && (claim.is_filled() || claim.mark.id.is_none() || self.earlier_claimant(claim).is_some_and(has_own_copy))
    }

    /// Returns the slots with files that a service has or would fill, of a name which all replicas mount.
    pub(in crate::store) fn earlier_next_slots(&self, service: &Service) -> Vec<Slot> {
        self.earlier_slots_by_data_age(service).into_iter().take(slot_count(service) as usize).collect()
    }

    /// Returns the slots that have left files under a name which all replicas mount. The slot with
    /// the oldest copy comes first, so a service that shrinks keeps its original data.
    pub(in crate::store) fn earlier_slots_by_data_age(&self, service: &Service) -> Vec<Slot> {
        let view = EarlierView::of(self, service, service.current());
        if !view.writes_data() || service.spec.task.has_slot_data() {
            return Vec::new();
        }
        let claims = self.claims.of_service(&service.spec.name.folded());
        let claims = claims.filter(|claim| matches!(claim.slot, Slot::Replica(_)) && claim.is_filled());
        let mut claims: Vec<&DataClaim> = claims.filter(|claim| view.writes_data_of(claim)).collect();
        // A renamed service begins with the slot of the copy that it takes over, so no copy changes its slot.
        if service.spec.mode.is_single() && self.claims.of_service(&service.spec.name.folded()).next().is_none() {
            let first = Slot::Replica(1);
            let inherited = view
                .written_targets()
                .find_map(|(it, _)| view.inherited_claim(&it, &view.source_in(&it, first), first));
            claims.extend(inherited.filter(|it| it.left > 0 && matches!(it.slot, Slot::Replica(_))));
        }
        claims.sort_by_key(|claim| claim.since);
        let mut seen = BTreeSet::new();
        claims.into_iter().map(|claim| claim.slot).filter(|slot| seen.insert(*slot)).collect()
    }
}
