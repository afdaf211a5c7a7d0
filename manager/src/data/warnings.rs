//! Tells users where the data of a service is, and what keeps its tasks away from it.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::{is_path, source_text};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataMount, Mode, NodeId, Service, ServiceId, ServiceSpec, Task};

use super::DataView;
use super::explain::name_of;
use crate::store::State;

/// Maximum number of nodes, and of slots, that a message names.
const NAMED_MAX: usize = 3;

/// Maximum number of slots that the warnings of a service look at. Each task has its own reason, too.
const CHECKED_MAX: usize = 256;

/// Returns a message if a task waits for its data.
pub(crate) fn wait_reason(state: &State, service: &Service, task: &Task) -> Option<String> {
    let revision = service.revision_of(task)?;
    let view = DataView::of(state, service, revision);
    if revision.task.data_mounts().next().is_none() && !view.writes_data() {
        return None;
    }
    view.reason(task.slot, task.replaces)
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
pub(crate) fn data_warnings(
    state: &State,
    (id, spec): (ServiceId, &ServiceSpec),
    planned: &[&ServiceSpec],
) -> Vec<String> {
    if spec.task.data_mounts().next().is_none() || spec.mode == (Mode::Replicated { replicas: 0 }) {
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
        let mut seen = BTreeSet::new();
        let reasons = self.slots().into_iter().take(CHECKED_MAX).filter_map(|slot| self.reason(slot, None));
        let reasons = reasons.filter(|reason| seen.insert(reason.clone()));
        reasons.take(NAMED_MAX).map(|reason| format!("service {} {reason}", self.spec.name)).collect()
    }

    fn start_first_warning(&self) -> Option<String> {
        let is_data = |mount: &DataMount| mount.is_written && self.data_targets().any(|(it, _)| it == *mount);
        let mut written = self.spec.task.owned_mounts(self.spec.mode).filter(is_data);
        let source = source_text(&written.next().filter(|_| self.spec.update.start_first)?.source);
        Some(format!(
            "an update of service {} runs two tasks on {source} at the same time; a database needs the update order \
             stop-first",
            self.spec.name
        ))
    }

    /// Returns the other services that mount a source, and whether one of them writes it.
    fn other_users(&self, source: &str, planned: &[&'a ServiceSpec]) -> (Vec<&'a ServiceSpec>, bool) {
        let stored = self.state.data_users(source).filter(|other| !other.removing).map(|other| &other.spec);
        // A plan has all services that its stack keeps.
        let is_outside = |other: &&ServiceSpec| stack_of(&other.labels) != stack_of(&self.spec.labels);
        let stored = stored.filter(|other| planned.is_empty() || is_outside(other));
        let mut by_name: BTreeMap<String, &ServiceSpec> =
            stored.chain(planned.iter().copied()).map(|spec| (spec.name.folded(), spec)).collect();
        by_name.remove(&self.spec.name.folded());
        let mounts = |spec: &ServiceSpec, must_write: bool| {
            let mut mounts = spec.task.data_mounts().filter(|mount| !mount.source.contains(".Service.ID"));
            mounts.any(|mount| (mount.is_written || !must_write) && mount.source_of(self.id, spec, 1) == source)
        };
        let partners: Vec<&ServiceSpec> = by_name.into_values().filter(|spec| mounts(spec, false)).collect();
        let has_writer = partners.iter().any(|spec| mounts(spec, true));
        (partners, has_writer)
    }

    /// Returns the most important warning about one source that is not on shared storage.
    fn warning(&self, mount: &DataMount, source: &str, planned: &[&'a ServiceSpec]) -> Option<String> {
        let is_written = mount.is_written;
        let (partners, has_writer) = self.other_users(source, planned);
        let (name, text) = (&self.spec.name, source_text(source));
        let holders: BTreeSet<NodeId> = self.local_holders(source).collect();
        // A path about which no node has reported may be on shared storage.
        if self.spec.mode.is_global() || !(is_written || has_writer) || (is_path(source) && holders.is_empty()) {
            return None;
        }
        if let Some((other, why)) = partners.iter().find_map(|other| Some((other, self.separation(other, source)?))) {
            return Some(format!(
                "services {name} and {} share {text}, but cannot run together because {why}; each node has its own copy",
                other.name
            ));
        }
        if !self.spec.mode.is_single() {
            return Some(self.replicas_sentence(mount, source, &partners));
        }
        let copies = self.copies(source);
        if let Some((home, _)) = self.only_home() {
            if !holders.contains(&home) {
                return None;
            }
            let is_choice = |node: &NodeId| *node != home && self.allows(*node);
            let others: BTreeSet<NodeId> =
                holders.into_iter().filter(|node| !is_path(source) && is_choice(node)).collect();
            return (!others.is_empty()).then(|| {
                let (home, others) = (name_of(self.state, home), names(self.state, &others));
                format!("service {name} uses {text} on node {home}, and not the other data with this name on {others}")
            });
        }
        if holders.is_empty() || copies.len() == 1 {
            return None;
        }
        Some(if copies.is_empty() {
            format!(
                "the constraints keep service {name} away from {text} on {}; it does not get this data",
                names(self.state, &holders)
            )
        } else {
            format!(
                "{} each have a copy of {text}, and service {name} stays with one of them; choose it with a constraint",
                names(self.state, &copies)
            )
        })
    }

    /// Says which copies of a source the replicas use.
    fn replicas_sentence(&self, mount: &DataMount, source: &str, partners: &[&ServiceSpec]) -> String {
        let (name, text) = (&self.spec.name, source_text(source));
        if let Some(other) = partners.iter().find(|other| other.mode.is_single()) {
            return format!("all tasks of service {name} run beside {}, because they share {text}", other.name);
        }
        let runs_only_on = |node: &NodeId| {
            let mut placed = self.state.tasks_of(self.id).filter(|task| task.is_live() && task.holds_resources());
            placed.all(|task| task.node == Some(*node))
        };
        let claimed = self.common_copy(mount, source).filter(|_| mount.is_written).map(|copy| copy.node);
        let node = self.common_node(mount, source).or(claimed).filter(runs_only_on);
        if node.is_some() || !self.nodes_for_one_copy(mount, source).is_empty() {
            return format!("all replicas of service {name} share {text}, so they run on one node");
        }
        let effect = match self.spec.routes.is_empty() {
            true => format!(
                "tasks of service {name} on different nodes do not see the same files, while tasks on one node write \
                 the same copy"
            ),
            false => format!("visitors of service {name} will see different files"),
        };
        format!("each node has its own copy of {text}, so {effect}; use one replica, or shared storage")
    }

    /// Returns why this service and another one cannot use the same copy of a source.
    fn separation(&self, other: &ServiceSpec, source: &str) -> Option<&'static str> {
        let both = [self.spec, other];
        let other_id = self.state.service_by_name(other.name.as_str()).map_or(self.id, |service| service.id);
        let other_view = DataView::of_spec(self.state, other_id, other);
        let own_home = self.only_home().map(|(node, _)| node);
        let other_home = other_view.only_home().filter(|_| other_id != self.id).map(|(node, _)| node);
        let suits_both = self.state.nodes().any(|node| {
            own_home.or(other_home).is_none_or(|home| home == node.id)
                && both.iter().all(|it| it.task.placement.allows(node))
        });
        let table = [
            (other.mode.is_global(), (!is_path(source)).then_some("one of them runs on every node")),
            (both.iter().all(|spec| !spec.mode.is_single()), Some("both have several replicas")),
            (!self.fits_on_one_node() || !other_view.fits_on_one_node(), Some("the replicas need several nodes")),
            (self.avoids(other), Some("an anti-affinity forbids it")),
            (own_home.zip(other_home).is_some_and(|(a, b)| a != b), Some("their data is on different nodes")),
            (
                !suits_both && both.iter().any(|spec| spec.task.placement.is_constrained()),
                Some("their constraints differ"),
            ),
        ];
        table.into_iter().find(|(applies, _)| *applies)?.1
    }
}
