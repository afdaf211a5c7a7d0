//! Limits tasks to the nodes that have their sources.
//!
//! - **A source that exists is not invented.** A node gets no empty copy of a read-only source, an
//!   external volume, shared storage, or a path that a user has filled.
//! - **A single replica goes to the data that services write.** Services that share a source with it
//!   run on its node. Several replicas alone share the only filled copy, or else have one on each node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::is_path;
use skep_proto::model::{
    DataKind, DataMount, Moment, Node, NodeId, NodeState, Service, ServiceId, ServiceSpec, Slot, Task,
};

use super::rebind::has_placed_task;
use super::{DataClaim, DataView};
use crate::store::State;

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
        let data = &node.description.data;
        let is_met = |need: &DataNeed| {
            need.nodes.contains(&node.id) || (need.admits_unknown && data.kind(&need.source).is_none())
        };
        let unmet = self.needs.iter().find(|need| !is_met(need)).map(|need| &need.source);
        let unmet = unmet.or_else(|| self.lost.get(&node.id));
        unmet.or_else(|| self.moved.iter().find(|name| data.kind(name) == Some(DataKind::Old))).map(String::as_str)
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

impl State {
    /// Returns the nodes with the data of the other slots that have no task there yet. A new slot must
    /// not take their room.
    fn awaited_by_other_slots(&self, service: &Service, own: Slot) -> Vec<(NodeId, String)> {
        let name = service.spec.name.folded();
        let slots =
            self.next_slots(service).into_iter().filter(|slot| *slot != own && !has_placed_task(self, service, *slot));
        let claims = slots.flat_map(|slot| self.claims().of_slot(&name, slot)).filter(|claim| !claim.is_shared);
        let nodes = |claim: &DataClaim| Some((*self.nodes_with_data(claim).first()?, claim.source.clone()));
        claims.filter(|claim| self.claimant(claim).is_some()).filter_map(nodes).collect()
    }

    /// Returns the needs of a waiting task at the time `now`.
    #[must_use]
    pub fn data_needs(&self, service: &Service, task: &Task, now: Moment) -> DataNeeds {
        let Some(revision) = service.revision_of(task) else { return DataNeeds::default() };
        let view = DataView::of(self, service, revision);
        let binding = self.volume_binding(service, task).filter(|it| service.spec.mode.is_single() && it.holds(now));
        let (mut tied, mut ends_at) = (Vec::new(), None::<Moment>);
        for tie in view.ties(task.slot) {
            let end = view.end_of(&tie, task.meta.created_at);
            if end.is_none_or(|end| end > now) {
                ends_at = ends_at.into_iter().chain(end).min();
                tied.push(DataNeed { source: tie.source, nodes: tie.nodes, admits_unknown: false, may_end: false });
            }
        }
        let tied = DataNeeds { ties: tied.len(), needs: tied, ends_at, ..DataNeeds::default() };
        let mut all = view.needs_besides(tied, binding.map(|binding| binding.node));
        if !all.has_ties() && !view.fits_on_one_node() {
            all.lost.extend(self.awaited_by_other_slots(service, task.slot));
        }
        let has_node = binding.is_some() || service.spec.mode.is_global();
        let allows_moves = revision.task.placement.volume_move_after.is_some();
        all.needs.retain(|need| {
            if !need.may_end || !allows_moves {
                return true;
            }
            let ends: Option<Vec<Moment>> =
                need.nodes.iter().map(|node| view.gives_up_at(*node, task.meta.created_at)).collect();
            let end = ends.map(|ends| ends.into_iter().max().unwrap_or_default());
            all.ends_at = all.ends_at.into_iter().chain(end.filter(|end| *end > now)).min();
            !has_node && end.is_none_or(|end| end > now)
        });
        all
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

    /// Adds the needs for the sources that `all` does not have yet.
    pub(crate) fn needs_besides(&self, mut all: DataNeeds, home: Option<NodeId>) -> DataNeeds {
        let tied: Vec<String> = all.needs.iter().map(|need| need.source.clone()).collect();
        let mut joins = false;
        for (mount, source) in self.common_mounts().filter(|(_, source)| !tied.contains(source)) {
            all.lost.extend(self.lost_claims(&mount, &source).map(|claim| (claim.node, source.clone())));
            if self.state.data_holders(&source).any(|(_, kind)| kind == DataKind::Old) {
                all.moved.push(source.clone());
            }
            let is_shared = self.is_shared(&source, home);
            let is_followed = !is_shared && self.follows(&source);
            let may_end = mount.is_created && (mount.is_written || is_followed);
            let mut add = |nodes: BTreeSet<NodeId>, admits_unknown| {
                if !nodes.is_empty() {
                    all.needs.push(DataNeed { source: source.clone(), nodes, admits_unknown, may_end });
                }
            };
            // A writer stays with its own copy, but a reader must not use a copy that the writer has left.
            let is_at_home =
                mount.is_written && home.is_some_and(|node| self.kind(node, &source) != Some(DataKind::Missing));
            if is_followed && !is_at_home {
                add(self.copies(&source), false);
                joins |= home.is_none();
            }
            if !is_followed && !is_shared {
                add(self.common_node(&mount, &source).into_iter().collect(), false);
                let nodes = self.nodes_for_one_copy(&mount, &source);
                all.undecided.extend((nodes.len() > 1).then_some(self.id));
                add(nodes, false);
            }
            if is_shared && !self.spec.mode.is_global() {
                add(self.nodes_that_share(&source), false);
            }
            if is_shared || self.must_exist(&mount, &source) {
                add(self.nodes_with(&mount, &source, is_shared), true);
            }
        }
        if joins {
            self.join_partners(&mut all);
        }
        self.join_cache_users(&mut all);
        all
    }

    /// Returns the claims on a source whose nodes now have other data under this name, or none. A
    /// reader ignores the claims of removed services, because it has no way to give them up.
    pub(crate) fn lost_claims(&self, mount: &DataMount, source: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        let (state, is_written) = (self.state, mount.is_written);
        let is_strict = self.task.placement.volume_move_after.is_none();
        let counts = move |claim: &&DataClaim| state.has_lost(claim) && (is_written || state.claimant(claim).is_some());
        state.claims().on_source(source).take_while(move |_| is_strict).filter(counts)
    }

    /// Returns the nodes that see the shared storage which services write under this name.
    fn nodes_that_share(&self, source: &str) -> BTreeSet<NodeId> {
        let mut ids = BTreeSet::new();
        let claims = self.state.claims().on_source(source).filter(|claim| claim.is_shared && claim.is_filled());
        let claims = claims.filter(|claim| self.state.claimant(claim).is_some() && ids.insert(claim.mark.id));
        let nodes = claims.flat_map(|claim| self.state.nodes_with_data(claim));
        nodes.filter(|node| self.allows(*node)).collect()
    }

    /// Returns whether tasks must not get an empty source while the source exists on another node.
    fn must_exist(&self, mount: &DataMount, source: &str) -> bool {
        let is_filled_by_user = || self.state.data_holders(source).any(|(_, kind)| kind == DataKind::Local);
        match (is_path(source), self.spec.mode.is_global()) {
            (true, _) => !mount.is_created || !mount.is_written || is_filled_by_user(),
            (false, true) => mount.is_external(self.spec),
            (false, false) => {
                mount.is_external(self.spec)
                    || (!mount.is_written && self.local_holders(source).any(|it| self.allows(it)))
            }
        }
    }

    /// Returns the nodes that have reported a source. A reader avoids an empty directory if it can.
    fn nodes_with(&self, mount: &DataMount, source: &str, is_shared: bool) -> BTreeSet<NodeId> {
        let having = |fits: &dyn Fn(DataKind) -> bool| -> BTreeSet<NodeId> {
            self.state.data_holders(source).filter(|(_, kind)| fits(*kind)).map(|(node, _)| node).collect()
        };
        let best = having(&|kind| if is_shared { kind == DataKind::Shared } else { kind.is_local() });
        let is_picky = is_shared || !(mount.is_written || self.spec.mode.is_global());
        if is_picky && best.iter().any(|node| self.allows(*node)) {
            best
        } else {
            having(&|kind| kind != DataKind::Old)
        }
    }

    /// Returns the other services that mount a source and can choose their nodes.
    pub(super) fn partners(&self, source: &str) -> impl Iterator<Item = DataView<'a>> + use<'a> {
        let (state, id) = (self.state, self.id);
        let (view, others) = (*self, state.data_users(source).filter(move |other| other.id != id && !other.removing));
        others
            .filter(move |other| !other.spec.mode.is_global() && !view.avoids(&other.spec))
            .map(move |other| Self::of(state, other, other.current()))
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
        self.spec.mode.is_single() || !(is_spread || self.spec.mode.is_global())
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
        let is_there = |node: &NodeId| {
            self.kind(*node, source) != Some(DataKind::Missing) || self.local_holders(source).next().is_none()
        };
        let view = DataView::of(self.state, service, service.current());
        let mut nodes: BTreeSet<NodeId> = view.only_home().map(|(node, _)| node).filter(is_there).into_iter().collect();
        for task in self.state.tasks_of(service.id).filter(|task| task.holds_resources()) {
            if task.node.is_some_and(|node| !nodes.contains(&node)) && self.is_mounted_by(task, source) {
                nodes.extend(task.node);
            }
        }
        nodes
    }

    /// Returns the nodes on which services use a source. A partner that writes as a single replica
    /// decides alone, because the other users may have copies of their own. Only a service with several
    /// replicas also keeps its own nodes.
    fn nodes_in_use(&self, source: &str) -> BTreeSet<NodeId> {
        let users = || self.state.data_users(source).filter(|user| !user.spec.mode.is_global());
        let of = |counts: &dyn Fn(&Service) -> bool| -> BTreeSet<NodeId> {
            let nodes = users().filter(|user| counts(user)).flat_map(|user| self.nodes_of(user, source));
            nodes.filter(|node| self.can_use(*node, source)).collect()
        };
        let is_single = |user: &Service| user.spec.mode.is_single() && user.id != self.id;
        let writes = |user: &Service| DataView::of(self.state, user, user.current()).writes(source);
        let writers = of(&|user| is_single(user) && writes(user));
        let singles = if writers.is_empty() { of(&is_single) } else { writers };
        match (singles.is_empty(), self.spec.mode.is_single()) {
            (true, _) => of(&|_| true),
            (false, true) => singles,
            (false, false) => &singles | &of(&|user| user.id == self.id),
        }
    }

    /// Returns whether the placement rules let this service use the copy of a source on a node.
    fn can_use(&self, node: NodeId, source: &str) -> bool {
        let mut avoided = self.state.data_users(source).filter(|other| !other.removing && self.avoids(&other.spec));
        self.allows(node)
            && self.kind(node, source) != Some(DataKind::Old)
            && !avoided.any(|other| self.state.usage(node).by_service.contains_key(&other.id))
    }

    /// Returns the nodes with the best copies of a source, among those that the constraints allow.
    #[must_use]
    pub fn copies(&self, source: &str) -> BTreeSet<NodeId> {
        let usable = |nodes: &mut dyn Iterator<Item = NodeId>| nodes.filter(|it| self.can_use(*it, source)).collect();
        let mut empty = self.state.data_holders(source).map(|(node, _)| node);
        let left = self.state.claims().of_replicas(source).filter(|claim| claim.is_left() && claim.is_filled());
        let left = left.max_by_key(|claim| (claim.left, Reverse(claim.since)));
        let ranks: [BTreeSet<NodeId>; 5] = [
            self.nodes_in_use(source),
            usable(&mut left.into_iter().flat_map(|claim| self.state.nodes_with_data(claim))),
            usable(&mut self.local_holders(source).filter(|node| self.has_files(*node, source))),
            usable(&mut self.local_holders(source)),
            usable(&mut empty),
        ];
        ranks.into_iter().find(|nodes| !nodes.is_empty()).unwrap_or_default()
    }

    /// Looks at all services that are linked to this one by sources, also through other services.
    /// Follows them if they have a node. Otherwise, chooses among the nodes that suit all of them.
    fn join_partners(&self, all: &mut DataNeeds) {
        let (mut members, mut sources) = (vec![*self], Vec::<String>::new());
        let mut next = 0;
        while let Some(member) = members.get(next).copied() {
            next += 1;
            for (_, source) in member.common_mounts() {
                if !sources.contains(&source) && !self.is_shared(&source, None) && member.follows(&source) {
                    let is_new = |other: &Self| other.fits_on_one_node() && members.iter().all(|it| it.id != other.id);
                    members.extend(member.partners(&source).filter(is_new).collect::<Vec<_>>());
                    sources.push(source);
                }
            }
        }
        if members.len() == 1 {
            return;
        }
        let is_usable = |node: &NodeId| self.state.node(*node).is_some_and(|node| node.accepts_tasks());
        if !sources.iter().any(|source| self.nodes_in_use(source).iter().any(is_usable)) {
            all.undecided = members.iter().map(|member| member.id).collect();
        }
        let located = sources.iter().map(|source| (source, self.copies(source))).find(|(_, nodes)| nodes.len() == 1);
        let for_all = || {
            let is_limited = members[1..].iter().any(|member| member.task.placement.is_constrained());
            let suits = |node: &NodeId| members.iter().all(|member| member.allows(*node));
            let nodes = self.state.nodes().filter(|node| is_limited && node.accepts_tasks()).map(|node| node.id);
            (&sources[0], nodes.filter(suits).collect())
        };
        let (source, nodes) = located.unwrap_or_else(for_all);
        // The sources of this service itself come first.
        let can_be_met = |node: &NodeId| self.state.node(*node).is_some_and(|node| all.lacking(node).is_none());
        let is_narrower = all.needs.iter().all(|need| need.admits_unknown || need.nodes.len() > 1);
        if is_narrower && nodes.iter().any(can_be_met) {
            all.needs.push(DataNeed::on(source.clone(), nodes));
        }
    }

    /// Returns whether a node has yet to say if it has one of the paths. A node that is not ready
    /// matters only while no other node has the path.
    #[must_use]
    pub(crate) fn awaits_reports(&self) -> bool {
        let paths = self.data_targets().map(|(mount, _)| mount.source_of(self.id, self.spec, 1));
        paths.filter(|path| self.state.watched_paths().contains(path)).any(|path| {
            let is_found = self.state.data_holders(&path).next().is_some();
            self.state.nodes().any(|node| {
                let matters =
                    node.status.state == NodeState::Ready || (!is_found && node.status.state != NodeState::Down);
                matters && node.description.data.is_complete && node.description.data.kind(&path).is_none()
            })
        })
    }
}
