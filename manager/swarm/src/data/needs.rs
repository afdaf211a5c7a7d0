//! Limits tasks to the nodes that have their sources.
//!
//! - **A source that exists is not invented.** A node gets no empty copy of a read-only source, an
//!   external volume, shared storage, or a path that a user has filled.
//! - **A single replica goes to the data that services write.** Services that share a source with it
//!   run on its node. Several replicas alone share the only filled copy, or else have one on each node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::data::DataBindings;
use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::data::is_path;
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{
    Availability, DataKind, DataMount, Moment, Node, NodeId, NodeState, Service, ServiceId, ServiceSpec, Slot, Task,
};

use super::rebind::has_placed_task;
use super::{DataClaim, DataView};
use skep_manager_state::store::State;

/// A source, and the nodes on which tasks find it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataNeed {
    /// The volume or path.
    pub source: String,
    /// The nodes. The set is empty if no node has the data of a slot.
    pub nodes: BTreeSet<NodeId>,
    /// Whether a node that has not reported on the source may try.
    admits_unknown: bool,
    /// Whether `--start-without-data` can end the need.
    pub may_end: bool,
}

impl DataNeed {
    /// Returns a need that only these nodes meet, and that `--start-without-data` ends.
    pub(super) fn on(source: String, nodes: BTreeSet<NodeId>) -> Self {
        Self { source, nodes, admits_unknown: false, may_end: true }
    }

    fn is_met_by(&self, node: &Node) -> bool {
        if self.nodes.contains(&node.id) {
            return true;
        }
        self.admits_unknown && node.description.data.kind(&self.source).is_none()
    }
}

/// The requirements that the sources of a revision add to its placement rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataNeeds {
    /// A node must satisfy all of these.
    pub needs: Vec<DataNeed>,
    /// The number of needs at the beginning of the list that come from the ties of the slot.
    ties: usize,
    /// The volumes of which some node has an old copy.
    moved: Vec<String>,
    /// The nodes that lack the data which other slots have used there, or where these slots come first.
    lost: BTreeMap<NodeId, String>,
    /// The services that must run together, if their node is not chosen yet. The first task that
    /// gets a node decides for all.
    pub undecided: BTreeSet<ServiceId>,
    /// The time at which one of the needs ends.
    pub ends_at: Option<Moment>,
}

impl DataNeeds {
    /// Returns a source that keeps tasks away from a node, or `None` if they may run there.
    #[must_use]
    pub fn lacking(&self, node: &Node) -> Option<&str> {
        if let Some(unmet) = self.needs.iter().find(|need| !need.is_met_by(node)) {
            return Some(&unmet.source);
        }
        if let Some(lost) = self.lost.get(&node.id) {
            return Some(lost);
        }
        let has_old_copy = |name: &&String| node.description.data.kind(name) == Some(DataKind::Old);
        self.moved.iter().find(has_old_copy).map(String::as_str)
    }

    /// Adds a need for a source that tasks find by its name. Without any node, there is no such need.
    fn add(&mut self, need: DataNeed) {
        if !need.nodes.is_empty() {
            self.needs.push(need);
        }
    }

    /// Notes that one of the needs ends at this time.
    fn note_end(&mut self, end: Moment) {
        self.ends_at = Some(self.ends_at.map_or(end, |known| known.min(end)));
    }

    /// Returns whether the slot is tied to data that it has used.
    pub(crate) fn has_ties(&self) -> bool {
        self.ties > 0
    }

    /// Returns the node with the only copy of data that the slot has used.
    pub(crate) fn tied_node(&self) -> Option<NodeId> {
        self.needs.iter().take(self.ties).find(|need| need.nodes.len() == 1)?.nodes.first().copied()
    }

    /// Returns the only node that the needs allow, if there is such a node.
    #[must_use]
    pub(crate) fn only_node(&self) -> Option<NodeId> {
        self.needs.iter().find(|need| need.nodes.len() == 1)?.nodes.first().copied()
    }
}

/// How the tasks of a service find a source that ties none of their slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceUse {
    /// The source is on shared storage.
    Shared,
    /// The tasks go to the one node on which the source is in use.
    Followed,
    /// No other service decides where the tasks run.
    Independent,
}

/// The services that must run on one node, because they are linked by sources.
struct LinkedServices<'a> {
    /// The first one is the service at which the search has begun.
    members: Vec<DataView<'a>>,
    sources: Vec<String>,
}

/// The data that a task needs on its node.
#[ext(NeededData)]
pub impl State {
    /// Returns the needs of a waiting task at the time `now`.
    fn data_needs(&self, service: &Service, task: &Task, now: Moment) -> DataNeeds {
        let Some(revision) = service.revision_of(task) else { return DataNeeds::default() };
        let view = DataView::of(self, service, revision);
        let home = self.home_of_single_replica(service, task, now);
        let mut all = view.needs_besides(view.tied_needs(task, now), home);
        if !all.has_ties() && !view.fits_on_one_node() {
            all.lost.extend(self.awaited_by_other_slots(service, task.slot));
        }
        let allows_moves = revision.task.placement.volume_move_after.is_some();
        if !allows_moves {
            return all;
        }
        let has_node = home.is_some() || service.spec.mode.is_global();
        for need in std::mem::take(&mut all.needs) {
            if !need.may_end {
                all.needs.push(need);
                continue;
            }
            match view.gives_up_all_at(&need.nodes, task.meta.created_at) {
                Some(end) if end <= now => continue,
                Some(end) => all.note_end(end),
                None => {}
            }
            if !has_node {
                all.needs.push(need);
            }
        }
        all
    }
}

#[ext(PrivateNeededData)]
impl State {
    /// Returns the nodes with the data of the other slots that have no task there yet. A new slot must
    /// not take their room.
    fn awaited_by_other_slots(&self, service: &Service, own: Slot) -> Vec<(NodeId, String)> {
        let name = service.spec.name.folded();
        let mut awaited = Vec::new();
        for slot in self.next_slots(service) {
            if slot == own || has_placed_task(self, service, slot) {
                continue;
            }
            for claim in self.claims().of_slot(&name, slot) {
                let is_local_data = !claim.is_shared && self.claimant(claim).is_some();
                if is_local_data && let Some(node) = self.nodes_with_data(claim).first() {
                    awaited.push((*node, claim.source.clone()));
                }
            }
        }
        awaited
    }

    /// Returns the node to which a waiting task is bound at the time `now`, if it is a single replica.
    fn home_of_single_replica(&self, service: &Service, task: &Task, now: Moment) -> Option<NodeId> {
        if !service.spec.mode.is_single() {
            return None;
        }
        let binding = self.volume_binding(service, task)?;
        if binding.holds(now) { Some(binding.node) } else { None }
    }
}

impl<'a> DataView<'a> {
    /// Returns the mounts that all slots have in common, each with its source.
    pub(crate) fn common_mounts(&self) -> impl Iterator<Item = (DataMount, String)> + use<'a> {
        let (id, spec) = (self.id, self.spec);
        self.data_targets().filter(|(mount, _)| !mount.is_per_slot).map(move |(mount, _)| {
            let source = mount.source_of(id, spec, 1);
            (mount, source)
        })
    }

    /// Returns the needs, without regard to `--start-without-data`. `home` is the node to which a single
    /// replica is bound.
    #[must_use]
    pub fn needs(&self, home: Option<NodeId>) -> DataNeeds {
        self.needs_besides(DataNeeds::default(), home)
    }

    /// Returns the needs that come from the ties of a task's slot, and that have not ended at the time `now`.
    fn tied_needs(&self, task: &Task, now: Moment) -> DataNeeds {
        let mut tied = DataNeeds::default();
        for tie in self.ties(task.slot) {
            match self.end_of(&tie, task.meta.created_at) {
                Some(end) if end <= now => continue,
                Some(end) => tied.note_end(end),
                None => {}
            }
            tied.needs.push(DataNeed { source: tie.source, nodes: tie.nodes, admits_unknown: false, may_end: false });
        }
        tied.ties = tied.needs.len();
        tied
    }

    /// Adds the needs for the sources that `all` does not have yet.
    pub(crate) fn needs_besides(&self, mut all: DataNeeds, home: Option<NodeId>) -> DataNeeds {
        let tied: Vec<String> = all.needs.iter().map(|need| need.source.clone()).collect();
        let mut follows_a_source = false;
        for (mount, source) in self.common_mounts().filter(|(_, source)| !tied.contains(source)) {
            all.lost.extend(self.lost_claims(&mount, &source).map(|claim| (claim.node, source.clone())));
            let has_old_copy = self.state.data_holders(&source).any(|(_, kind)| kind == DataKind::Old);
            if has_old_copy {
                all.moved.push(source.clone());
            }
            if self.add_source_needs(&mut all, &mount, &source, home) == SourceUse::Followed {
                follows_a_source = true;
            }
        }
        if follows_a_source && home.is_none() {
            self.join_partners(&mut all);
        }
        self.join_cache_users(&mut all);
        all
    }

    fn use_of(&self, source: &str, home: Option<NodeId>) -> SourceUse {
        if self.is_shared(source, home) {
            SourceUse::Shared
        } else if self.follows(source) {
            SourceUse::Followed
        } else {
            SourceUse::Independent
        }
    }

    /// Adds the needs for one source, and returns how the tasks find it.
    fn add_source_needs(
        &self,
        all: &mut DataNeeds,
        mount: &DataMount,
        source: &str,
        home: Option<NodeId>,
    ) -> SourceUse {
        let usage = self.use_of(source, home);
        let may_end = mount.is_created && (mount.is_written || usage == SourceUse::Followed);
        let need_on = |nodes| DataNeed { source: source.to_owned(), nodes, admits_unknown: false, may_end };
        match usage {
            SourceUse::Shared => {
                if !self.spec.mode.is_global() {
                    all.add(need_on(self.nodes_that_share(source)));
                }
            }
            SourceUse::Followed => {
                // A writer stays with its own copy, but a reader must not use a copy that the writer has left.
                let is_at_home =
                    mount.is_written && home.is_some_and(|node| self.kind(node, source) != Some(DataKind::Missing));
                if !is_at_home {
                    all.add(need_on(self.copies(source)));
                }
            }
            SourceUse::Independent => {
                if let Some(node) = self.common_node(mount, source) {
                    all.add(need_on(BTreeSet::from([node])));
                }
                let nodes = self.nodes_for_one_copy(mount, source);
                if nodes.len() > 1 {
                    all.undecided.insert(self.id);
                }
                all.add(need_on(nodes));
            }
        }
        if usage == SourceUse::Shared || self.must_exist(mount, source) {
            all.add(DataNeed { admits_unknown: true, ..need_on(self.nodes_with(mount, source, usage)) });
        }
        usage
    }

    /// Returns whether a node exists, and satisfies all needs.
    pub(super) fn meets(&self, all: &DataNeeds, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| all.lacking(node).is_none())
    }

    /// Returns the claims on a source whose nodes now have other data under this name, or none. A
    /// reader ignores the claims of removed services, because it has no way to give them up.
    pub(crate) fn lost_claims(&self, mount: &DataMount, source: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        let mut lost = Vec::new();
        let waits_for_data = self.task.placement.volume_move_after.is_none();
        if waits_for_data {
            for claim in self.state.claims().on_source(source) {
                if self.state.has_lost(claim) && (mount.is_written || self.state.claimant(claim).is_some()) {
                    lost.push(claim);
                }
            }
        }
        lost.into_iter()
    }

    /// Returns the nodes that see the shared storage which services write under this name.
    fn nodes_that_share(&self, source: &str) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        let mut seen = BTreeSet::new();
        for claim in self.state.claims().on_source(source) {
            let is_written = claim.is_shared && claim.is_filled() && self.state.claimant(claim).is_some();
            if is_written && seen.insert(claim.mark.id) {
                nodes.extend(self.state.nodes_with_data(claim));
            }
        }
        nodes.retain(|node| self.allows(*node));
        nodes
    }

    /// Returns whether tasks must not get an empty source while the source exists on another node.
    fn must_exist(&self, mount: &DataMount, source: &str) -> bool {
        if is_path(source) {
            let is_filled_by_user = || self.state.data_holders(source).any(|(_, kind)| kind == DataKind::Local);
            return !mount.is_created || !mount.is_written || is_filled_by_user();
        }
        if mount.is_external(self.spec) {
            return true;
        }
        self.is_reading_replica(mount) && self.allowed_holder(source).is_some()
    }

    /// Returns whether the tasks only read a mount, and can choose their nodes.
    fn is_reading_replica(&self, mount: &DataMount) -> bool {
        !mount.is_written && !self.spec.mode.is_global()
    }

    /// Returns the nodes that have reported a source. A reader avoids an empty directory if it can.
    fn nodes_with(&self, mount: &DataMount, source: &str, usage: SourceUse) -> BTreeSet<NodeId> {
        let best = if usage == SourceUse::Shared {
            self.holders_with(source, |kind| kind == DataKind::Shared)
        } else if self.is_reading_replica(mount) {
            self.holders_with(source, DataKind::is_local)
        } else {
            BTreeSet::new()
        };
        if best.iter().any(|node| self.allows(*node)) {
            return best;
        }
        self.holders_with(source, |kind| kind != DataKind::Old)
    }

    /// Returns the nodes that have reported a source with a fitting kind.
    fn holders_with(&self, source: &str, fits: fn(DataKind) -> bool) -> BTreeSet<NodeId> {
        self.state.data_holders(source).filter(|(_, kind)| fits(*kind)).map(|(node, _)| node).collect()
    }

    /// Returns the other services that mount a source and can choose their nodes.
    pub(super) fn partners(&self, source: &str) -> impl Iterator<Item = DataView<'a>> + use<'a> {
        let view = *self;
        let partners = self.state.data_users(source).filter(move |other| view.can_run_beside(other));
        partners.map(move |other| Self::of(view.state, other, other.current()))
    }

    /// Returns whether another service can choose its nodes, and may share one with this service.
    fn can_run_beside(&self, other: &Service) -> bool {
        other.id != self.id && !other.removing && !other.spec.mode.is_global() && !self.avoids(&other.spec)
    }

    /// Returns whether an anti-affinity keeps this service and another one apart.
    #[must_use]
    pub fn avoids(&self, other: &ServiceSpec) -> bool {
        let names = |a: &ServiceSpec, b: &ServiceSpec| {
            a.task.placement.avoided_services().any(|name| name.eq_ignore_ascii_case(b.name.as_str()))
        };
        names(self.spec, other) || names(other, self.spec)
    }

    /// Returns whether all tasks of this service fit on one node.
    #[must_use]
    pub(crate) fn fits_on_one_node(&self) -> bool {
        let is_spread = self.task.placement.max_replicas_per_node.is_some()
            || self.task.has_slot_data()
            || !State::host_ports(&self.spec.ports).is_empty();
        let needs_several_nodes = is_spread || self.spec.mode.is_global();
        self.spec.mode.is_single() || !needs_several_nodes
    }

    /// Returns whether this service goes to the one node on which a source is in use. That needs a
    /// writer, and a single replica among the users.
    fn follows(&self, source: &str) -> bool {
        let users = || self.partners(source).chain([*self]);
        self.fits_on_one_node()
            && users().any(|user| user.spec.mode.is_single())
            && users().any(|user| user.writes(source))
    }

    fn writes(&self, source: &str) -> bool {
        self.common_mounts().any(|(mount, own)| mount.is_written && own == source)
    }

    /// Returns the nodes on which a service uses a source, or has used it as a single replica.
    fn nodes_of(&self, service: &Service, source: &str) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        if let Some((home, _)) = DataView::of(self.state, service, service.current()).only_home() {
            let is_elsewhere =
                self.kind(home, source) == Some(DataKind::Missing) && self.local_holders(source).next().is_some();
            if !is_elsewhere {
                nodes.insert(home);
            }
        }
        for task in self.state.tasks_of(service.id).filter(|task| task.holds_resources()) {
            let Some(node) = task.node else { continue };
            if !nodes.contains(&node) && self.is_mounted_by(task, source) {
                nodes.insert(node);
            }
        }
        nodes
    }

    /// Returns the nodes on which services use a source. A partner that writes as a single replica
    /// decides alone, because the other users may have copies of their own. Only a service with several
    /// replicas also keeps its own nodes.
    fn nodes_in_use(&self, source: &str) -> BTreeSet<NodeId> {
        let is_single_partner = |user: &Service| user.spec.mode.is_single() && user.id != self.id;
        let writes = |user: &Service| DataView::of(self.state, user, user.current()).writes(source);
        let mut nodes = self.nodes_of_users(source, |user| is_single_partner(user) && writes(user));
        if nodes.is_empty() {
            nodes = self.nodes_of_users(source, is_single_partner);
        }
        if nodes.is_empty() {
            return self.nodes_of_users(source, |_| true);
        }
        if !self.spec.mode.is_single() {
            nodes.extend(self.nodes_of_users(source, |user| user.id == self.id));
        }
        nodes
    }

    /// Returns the nodes on which the chosen services use a source, and on which this service can use it too.
    fn nodes_of_users(&self, source: &str, is_chosen: impl Fn(&Service) -> bool) -> BTreeSet<NodeId> {
        let users = self.state.data_users(source).filter(|user| !user.spec.mode.is_global() && is_chosen(user));
        self.usable(users.flat_map(|user| self.nodes_of(user, source)), source)
    }

    /// Returns those of the nodes whose copy of a source this service can use.
    fn usable(&self, nodes: impl IntoIterator<Item = NodeId>, source: &str) -> BTreeSet<NodeId> {
        nodes.into_iter().filter(|node| self.can_use(*node, source)).collect()
    }

    /// Returns whether the placement rules let this service use the copy of a source on a node.
    fn can_use(&self, node: NodeId, source: &str) -> bool {
        if !self.allows(node) || self.kind(node, source) == Some(DataKind::Old) {
            return false;
        }
        let mut avoided = self.state.data_users(source).filter(|other| !other.removing && self.avoids(&other.spec));
        let has_avoided_user = avoided.any(|other| self.state.usage(node).by_service.contains_key(&other.id));
        !has_avoided_user
    }

    /// Returns the nodes with the best copies of a source, among those that the constraints allow.
    #[must_use]
    pub fn copies(&self, source: &str) -> BTreeSet<NodeId> {
        let in_use = self.nodes_in_use(source);
        if !in_use.is_empty() {
            return in_use;
        }
        let left_behind = self.usable(self.nodes_with_left_files(source), source);
        if !left_behind.is_empty() {
            return left_behind;
        }
        let with_files = self.usable(self.local_holders(source).filter(|node| self.has_files(*node, source)), source);
        if !with_files.is_empty() {
            return with_files;
        }
        let attracts = |node: &NodeId| !self.is_drained_and_empty(*node, source);
        let local = self.usable(self.local_holders(source).filter(attracts), source);
        if !local.is_empty() {
            return local;
        }
        self.usable(self.state.data_holders(source).map(|(node, _)| node).filter(attracts), source)
    }

    /// Returns whether a drained node reports that it has no file in a volume.
    fn is_drained_and_empty(&self, node: NodeId, source: &str) -> bool {
        let is_drained = self
            .state
            .node(node)
            .is_some_and(|node| node.spec.availability == Availability::Drain && node.status.state == NodeState::Ready);
        is_drained && !is_path(source) && self.mark(node, source).is_some_and(|it| it.content == DataContent::Empty)
    }

    /// Returns the nodes with the oldest copy of the service that was removed last and has left files in a source.
    fn nodes_with_left_files(&self, source: &str) -> BTreeSet<NodeId> {
        let left = self.state.claims().of_replicas(source).filter(|claim| claim.is_left() && claim.is_filled());
        match left.max_by_key(|claim| (claim.left, Reverse(claim.since))) {
            Some(last) => self.state.nodes_with_data(last),
            None => BTreeSet::new(),
        }
    }

    /// Looks at all services that are linked to this one by sources, also through other services.
    /// Follows them if they have a node. Otherwise, chooses among the nodes that suit all of them.
    fn join_partners(&self, all: &mut DataNeeds) {
        let linked = self.linked_services();
        if linked.members.len() == 1 {
            return;
        }
        let accepts_tasks = |node: &NodeId| self.state.node(*node).is_some_and(|node| node.accepts_tasks());
        let has_node = linked.sources.iter().any(|source| self.nodes_in_use(source).iter().any(accepts_tasks));
        if !has_node {
            all.undecided = linked.members.iter().map(|member| member.id).collect();
        }
        let need = self.common_need(&linked);
        // The sources of this service itself come first.
        let has_choice = all.needs.iter().all(|own| own.admits_unknown || own.nodes.len() > 1);
        if has_choice && need.nodes.iter().any(|node| self.meets(all, *node)) {
            all.needs.push(need);
        }
    }

    /// Returns this service, and all that are linked to it by sources which their users follow.
    fn linked_services(&self) -> LinkedServices<'a> {
        let mut members = vec![*self];
        let mut sources: Vec<String> = Vec::new();
        let mut next = 0;
        while let Some(member) = members.get(next).copied() {
            next += 1;
            for (_, source) in member.common_mounts() {
                if sources.contains(&source) || member.use_of(&source, None) != SourceUse::Followed {
                    continue;
                }
                for partner in member.partners(&source) {
                    if partner.fits_on_one_node() && members.iter().all(|known| known.id != partner.id) {
                        members.push(partner);
                    }
                }
                sources.push(source);
            }
        }
        LinkedServices { members, sources }
    }

    /// Returns the need for the first source with one best copy, or else for the nodes that suit all linked services.
    /// The need has no node if the partners have no constraints.
    fn common_need(&self, linked: &LinkedServices<'_>) -> DataNeed {
        for source in &linked.sources {
            let copies = self.copies(source);
            if copies.len() == 1 {
                return DataNeed::on(source.clone(), copies);
            }
        }
        let mut nodes = BTreeSet::new();
        let has_constrained_partner = linked.members[1..].iter().any(|member| member.task.placement.is_constrained());
        if has_constrained_partner {
            for node in self.state.nodes() {
                if node.accepts_tasks() && linked.members.iter().all(|member| member.allows(node.id)) {
                    nodes.insert(node.id);
                }
            }
        }
        DataNeed::on(linked.sources[0].clone(), nodes)
    }

    /// Returns whether a node has yet to say if it has one of the paths. A node that is not ready
    /// matters only while no other node has the path.
    #[must_use]
    pub(crate) fn awaits_reports(&self) -> bool {
        let mut sources = self.data_targets().map(|(mount, _)| mount.source_of(self.id, self.spec, 1));
        sources.any(|source| self.state.watched_paths().contains(&source) && self.awaits_report_on(&source))
    }

    fn awaits_report_on(&self, path: &str) -> bool {
        let is_found = self.state.data_holders(path).next().is_some();
        for node in self.state.nodes() {
            let matters = match node.status.state {
                NodeState::Ready => true,
                NodeState::Down => false,
                _ => !is_found,
            };
            let data = &node.description.data;
            if matters && data.is_complete && data.kind(path).is_none() {
                return true;
            }
        }
        false
    }
}
