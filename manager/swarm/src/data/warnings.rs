//! Tells users where the data of a service is, and what keeps its tasks away from it.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::{is_path, source_text};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataMount, NodeId, Service, ServiceId, ServiceSpec, Task};

use super::DataView;
use super::binding::is_placed;
use super::explain::{DataWait, name_of};
use super::losses::is_stopped;
use skep_manager_state::store::State;

/// Maximum number of nodes, and of slots, that a message names.
const NAMED_MAX: usize = 3;

/// Maximum number of slots that the warnings of a service look at. Each task has its own reason, too.
const CHECKED_MAX: usize = 256;

/// Returns why a task waits for its data, if it does.
pub(crate) fn wait_reason<'a>(state: &'a State, service: &'a Service, task: &Task) -> Option<DataWait<'a>> {
    let revision = service.revision_of(task)?;
    let view = DataView::of(state, service, revision);
    if revision.task.data_mounts().next().is_none() && !view.writes_data() {
        return None;
    }
    view.wait(task.slot, task.replaces)
}

/// Returns whether a user has given other data to the slot of a task since its end. Its error then says
/// nothing about its successor.
pub(crate) fn has_chosen_since(state: &State, ended: &Task) -> bool {
    let Some(service) = state.service(ended.service) else { return false };
    let mut claims = state.claims().of_slot(&service.spec.name.folded(), ended.slot);
    claims.any(|claim| claim.replaces.is_some() && claim.since >= ended.meta.version)
}

/// Returns the first hostnames, as in `nodes n1, n2`.
pub(super) fn names(state: &State, nodes: &BTreeSet<NodeId>) -> String {
    let mut names: Vec<String> = nodes.iter().take(NAMED_MAX).map(|node| name_of(state, *node)).collect();
    names.sort();
    let more = if nodes.len() > NAMED_MAX { format!(" and {} more", nodes.len() - NAMED_MAX) } else { String::new() };
    format!("node{} {}{more}", if nodes.len() == 1 { "" } else { "s" }, names.join(", "))
}

/// Returns the warnings about the data of a service. `planned` contains the specs of the stack that
/// is deployed with it.
pub fn data_warnings(state: &State, (id, spec): (ServiceId, &ServiceSpec), planned: &[&ServiceSpec]) -> Vec<String> {
    if spec.task.data_mounts().next().is_none() || is_stopped(spec) {
        return Vec::new();
    }
    let view = DataView::of_spec(state, id, spec);
    let mut all = view.absences();
    all.extend(view.start_first_warning());
    let mut seen = BTreeSet::new();
    for (mount, source) in view.common_mounts() {
        if !view.is_shared(&source, None) && seen.insert(source.clone()) {
            all.extend(view.warning(&mount, &source, planned));
        }
    }
    all
}

impl<'a> DataView<'a> {
    /// Returns a warning for the first slots that wait for their data.
    fn absences(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        for slot in self.slots().into_iter().take(CHECKED_MAX) {
            let Some(reason) = self.reason(slot, None) else { continue };
            if !reasons.contains(&reason) {
                reasons.push(reason);
            }
            if reasons.len() == NAMED_MAX {
                break;
            }
        }
        reasons.iter().map(|reason| format!("service {} {reason}", self.spec.name)).collect()
    }

    fn start_first_warning(&self) -> Option<String> {
        if !self.spec.update.start_first {
            return None;
        }
        let written = self.spec.task.owned_mounts(self.spec.mode).find(|it| it.is_written && self.is_data(it))?;
        let source = source_text(&written.source);
        Some(format!(
            "an update of service {} runs two tasks on {source} at the same time; a database needs the update order \
             stop-first",
            self.spec.name
        ))
    }

    /// Returns the other services that mount a source.
    fn other_users(&self, source: &str, planned: &[&'a ServiceSpec]) -> Vec<&'a ServiceSpec> {
        let stored = self.state.data_users(source).filter(|other| !other.removing).map(|other| &other.spec);
        // A plan has all services that its stack keeps.
        let is_outside = |other: &&ServiceSpec| stack_of(&other.labels) != stack_of(&self.spec.labels);
        let stored = stored.filter(|other| planned.is_empty() || is_outside(other));
        let mut by_name: BTreeMap<String, &ServiceSpec> =
            stored.chain(planned.iter().copied()).map(|spec| (spec.name.folded(), spec)).collect();
        by_name.remove(&self.spec.name.folded());
        by_name.into_values().filter(|other| self.mounts_of(other, source).next().is_some()).collect()
    }

    /// Returns the mounts that another service has on a source. A name with the id of that service is its own.
    fn mounts_of(&self, other: &ServiceSpec, source: &str) -> impl Iterator<Item = DataMount> {
        let common = other.task.data_mounts().filter(|mount| !mount.source.contains(".Service.ID"));
        common.filter(move |mount| mount.source_of(self.id, other, 1) == source)
    }

    /// Returns the most important warning about one source that is not on shared storage.
    fn warning(&self, mount: &DataMount, source: &str, planned: &[&'a ServiceSpec]) -> Option<String> {
        if self.spec.mode.is_global() {
            return None;
        }
        let partners = self.other_users(source, planned);
        let writes = |other: &&ServiceSpec| self.mounts_of(other, source).any(|it| it.is_written);
        let has_writer = mount.is_written || partners.iter().any(writes);
        let holders: BTreeSet<NodeId> = self.local_holders(source).collect();
        // A path about which no node has reported may be on shared storage.
        let may_be_shared = is_path(source) && holders.is_empty();
        if !has_writer || may_be_shared {
            return None;
        }
        for other in &partners {
            if let Some(why) = self.separation(other, source) {
                let (name, text) = (&self.spec.name, source_text(source));
                return Some(format!(
                    "services {name} and {} share {text}, but cannot run together because {why}; each node has its \
                     own copy",
                    other.name
                ));
            }
        }
        if !self.spec.mode.is_single() {
            return Some(self.replicas_sentence(mount, source, &partners));
        }
        match self.only_home() {
            Some((home, _)) => self.namesakes_sentence(source, home, holders),
            None => self.choice_sentence(source, &holders),
        }
    }

    /// Names the other nodes on which a single replica could use a volume with the name of its own.
    fn namesakes_sentence(&self, source: &str, home: NodeId, holders: BTreeSet<NodeId>) -> Option<String> {
        if is_path(source) || !holders.contains(&home) {
            return None;
        }
        let others: BTreeSet<NodeId> = holders.into_iter().filter(|node| *node != home && self.allows(*node)).collect();
        if others.is_empty() {
            return None;
        }
        let (name, text) = (&self.spec.name, source_text(source));
        let (home, others) = (name_of(self.state, home), names(self.state, &others));
        Some(format!("service {name} uses {text} on node {home}, and not the other data with this name on {others}"))
    }

    /// Says that a single replica without a home can use none of the copies of a source, or several.
    fn choice_sentence(&self, source: &str, holders: &BTreeSet<NodeId>) -> Option<String> {
        if holders.is_empty() {
            return None;
        }
        let (name, text) = (&self.spec.name, source_text(source));
        let copies = self.copies(source);
        match copies.len() {
            0 => Some(format!(
                "the constraints keep service {name} away from {text} on {}; it does not get this data",
                names(self.state, holders)
            )),
            1 => None,
            _ => Some(format!(
                "{} each have a copy of {text}, and service {name} stays with one of them; choose it with a constraint",
                names(self.state, &copies)
            )),
        }
    }

    /// Says which copies of a source the replicas use.
    fn replicas_sentence(&self, mount: &DataMount, source: &str, partners: &[&ServiceSpec]) -> String {
        let (name, text) = (&self.spec.name, source_text(source));
        if let Some(other) = partners.iter().find(|other| other.mode.is_single()) {
            return format!("all tasks of service {name} run beside {}, because they share {text}", other.name);
        }
        if self.runs_on_only_copy(mount, source) || !self.nodes_for_one_copy(mount, source).is_empty() {
            return format!("all replicas of service {name} share {text}, so they run on one node");
        }
        let effect = if self.spec.routes.is_empty() {
            format!(
                "tasks of service {name} on different nodes do not see the same files, while tasks on one node write \
                 the same copy"
            )
        } else {
            format!("visitors of service {name} will see different files")
        };
        format!("each node has its own copy of {text}, so {effect}; use one replica, or shared storage")
    }

    /// Returns whether the replicas write a source with one filled copy, and none of them is on another node.
    fn runs_on_only_copy(&self, mount: &DataMount, source: &str) -> bool {
        if !mount.is_written {
            return false;
        }
        let claimed = || self.common_copy(mount, source).map(|copy| copy.node);
        let Some(node) = self.common_node(mount, source).or_else(claimed) else { return false };
        self.state.tasks_of(self.id).filter(|task| is_placed(task)).all(|task| task.node == Some(node))
    }

    /// Returns why this service and another one cannot use the same copy of a source.
    fn separation(&self, other: &ServiceSpec, source: &str) -> Option<&'static str> {
        if other.mode.is_global() {
            return if is_path(source) { None } else { Some("one of them runs on every node") };
        }
        if !self.spec.mode.is_single() && !other.mode.is_single() {
            return Some("both have several replicas");
        }
        let other_id = self.state.service_by_name(other.name.as_str()).map_or(self.id, |service| service.id);
        let other_view = DataView::of_spec(self.state, other_id, other);
        if !self.fits_on_one_node() || !other_view.fits_on_one_node() {
            return Some("the replicas need several nodes");
        }
        if self.avoids(other) {
            return Some("an anti-affinity forbids it");
        }
        let own_home = self.only_home().map(|(node, _)| node);
        let other_exists = other_id != self.id;
        let other_home = if other_exists { other_view.only_home().map(|(node, _)| node) } else { None };
        if let (Some(own), Some(other)) = (own_home, other_home)
            && own != other
        {
            return Some("their data is on different nodes");
        }
        let is_constrained = self.spec.task.placement.is_constrained() || other.task.placement.is_constrained();
        if is_constrained && !self.has_node_for_both(other, own_home.or(other_home)) {
            return Some("their constraints differ");
        }
        None
    }

    /// Returns whether the constraints of this service and another one allow a common node. It must be `home`, if set.
    fn has_node_for_both(&self, other: &ServiceSpec, home: Option<NodeId>) -> bool {
        let mut nodes = self.state.nodes().filter(|node| home.is_none_or(|home| home == node.id));
        nodes.any(|node| self.spec.task.placement.allows(node) && other.task.placement.allows(node))
    }
}
