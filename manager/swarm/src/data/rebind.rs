//! Binds waiting slots to the copy that a user has chosen, or to a new, empty one.

use std::cmp::Reverse;

use crate::data::DataIdentities;
use crate::data::DataWriters;
use crate::data::GivenUpCopies;
use skep_proto::model::data::source_text;
use skep_proto::model::{DataKind, DataMount, Node, Service, Slot, Task};
use skep_proto::pb::{self, DataChoice};

use super::binding::is_placed;
use super::explain::name_of;
use super::{DataClaim, DataTie, DataView, TieCause, mark_on};
use skep_manager_state::store::{Change, State};

/// A source whose data the slot does not find on a node.
struct OpenSource<'a> {
    mount: DataMount,
    source: String,
    target: &'a str,
}

/// The slots that a request means.
enum ChosenSlots {
    /// These slots wait for their data.
    Waiting(Vec<Slot>),
    /// This slot does not wait, and the user has named a copy for it.
    Switching(Slot),
}

impl ChosenSlots {
    fn slots(&self) -> &[Slot] {
        match self {
            Self::Waiting(slots) => slots,
            Self::Switching(slot) => std::slice::from_ref(slot),
        }
    }
}

/// Sorts the nodes for the new claims of a slot. The least one is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RebindRank {
    /// The number of ties whose data the node has.
    kept_ties: Reverse<usize>,
    is_new_to_slot: bool,
    active_tasks: u32,
}

/// Returns the changes for a request, and a sentence for each slot and source.
///
/// # Errors
/// If no slot waits for its data, or if no node has suitable data.
pub fn rebind(
    state: &State,
    service: &Service,
    request: &pb::RebindDataRequest,
    node: Option<&Node>,
) -> Result<(Vec<Change>, Vec<String>), String> {
    let choice = request.choice();
    let view = DataView::of(state, service, service.current());
    let chosen = chosen_slots(&view, service, request, node)?;
    let mut found = Vec::new();
    let mut failures = Vec::new();
    for slot in chosen.slots() {
        match view.new_claims(*slot, choice, node) {
            Ok(claims) => found.push(claims),
            Err(reason) => failures.push(reason),
        }
    }
    // The chosen node may have the copies of only some slots. The others keep waiting.
    let is_enough = choice == DataChoice::UseCopy && !found.is_empty();
    if !is_enough && let Some(reason) = failures.into_iter().next() {
        return Err(reason);
    }
    let claims: Vec<DataClaim> = found.into_iter().flatten().collect();
    let sentences = claims.iter().map(|claim| sentence(state, claim)).collect();
    let stops = stop_former_tasks(state, &claims);
    let mut changes = vec![Change::SetDataClaims(claims)];
    changes.extend(stops);
    let must_restart = matches!(chosen, ChosenSlots::Switching(_)) && state.tasks_of(service.id).any(Task::is_live);
    if must_restart {
        let mut spec = Box::new(service.spec.clone());
        spec.task.force_update = spec.task.force_update.wrapping_add(1);
        changes.push(Change::UpdateService { service: service.id, if_version: service.meta.version, spec });
    }
    Ok((changes, sentences))
}

/// Stops the tasks that the waiting slots of these claims still have on lost nodes. If its node returned,
/// such a task would keep its slot, and write to data that the slot's next task does not get.
fn stop_former_tasks(state: &State, claims: &[DataClaim]) -> Vec<Change> {
    let slots = claims.iter().filter_map(|claim| Some((state.claimant(claim)?, claim.slot)));
    let waiting = slots.filter(|(service, slot)| !has_placed_task(state, service, *slot));
    state.stop_tasks_of(waiting.map(|(service, slot)| (service.id, slot)))
}

/// Returns the slots that a request means. A slot that runs can only change to a copy that the user names.
fn chosen_slots(
    view: &DataView<'_>,
    service: &Service,
    request: &pb::RebindDataRequest,
    node: Option<&Node>,
) -> Result<ChosenSlots, String> {
    let mut slots = view.slots();
    slots.extend(view.state.tasks_of(service.id).filter(|task| task.is_live()).map(|task| task.slot));
    slots.sort();
    slots.dedup();
    slots.retain(|slot| match slot {
        Slot::Replica(number) => request.slot == 0 || request.slot == *number,
        Slot::Node(own) => node.is_none_or(|node| node.id == *own),
    });
    let waits = |slot: &Slot| !has_placed_task(view.state, service, *slot) && view.reason(*slot, None).is_some();
    let waiting: Vec<Slot> = slots.iter().copied().filter(waits).collect();
    if !waiting.is_empty() {
        return Ok(ChosenSlots::Waiting(waiting));
    }
    let names_a_copy = request.choice() == DataChoice::UseCopy && node.is_some();
    if names_a_copy && let [only] = slots[..] {
        return Ok(ChosenSlots::Switching(only));
    }
    Err(format!("none of its tasks waits for data; see `skep service ps {}`", service.spec.name))
}

/// Returns whether the newest task of a slot has a node. An older one may be on a node that is down.
pub(super) fn has_placed_task(state: &State, service: &Service, slot: Slot) -> bool {
    state.slot(service.id, slot).last().is_some_and(is_placed)
}

/// Returns the number of ties whose data a node has.
fn kept_ties(ties: &[DataTie<'_>], node: &Node) -> usize {
    ties.iter().filter(|tie| tie.nodes.contains(&node.id)).count()
}

/// Returns whether a slot has used the data of one of its ties on a node.
fn is_former_node(ties: &[DataTie<'_>], node: &Node) -> bool {
    ties.iter().any(|tie| match tie.cause {
        TieCause::Claim(claim) | TieCause::Replaces(claim) | TieCause::HandsOver(claim) => claim.node == node.id,
        TieCause::Moved(_) | TieCause::Rival(_) => false,
    })
}

/// Returns whether a node has something under this name that cannot hold data.
fn holds_no_data(node: &Node, source: &str) -> bool {
    // A node that reports identities gives none to a socket, a device or `/tmp`.
    let data = &node.description.data;
    let reports_identities = !data.marks.sources.is_empty();
    reports_identities && data.kind(source).is_some() && mark_on(node, source).is_none()
}

fn sentence(state: &State, claim: &DataClaim) -> String {
    let slot = if let Slot::Replica(number) = claim.slot { format!(".{number}") } else { String::new() };
    let what = if claim.is_filled() { "uses the files in" } else { "starts with an empty" };
    let node = claim.place().map(|node| format!(" on node {}", name_of(state, node)));
    format!("{}{slot} {what} {}{}", claim.service, source_text(&claim.source), node.unwrap_or_default())
}

impl<'a> DataView<'a> {
    /// Returns the claims that let a slot start. The error says why no node is suitable.
    pub(super) fn new_claims(
        &self,
        slot: Slot,
        choice: DataChoice,
        node: Option<&Node>,
    ) -> Result<Vec<DataClaim>, String> {
        let ties = self.ties(slot);
        let node = self.choose_node(slot, &ties, choice, node)?;
        let mut claims = Vec::new();
        for open in self.open_sources(slot, &ties, node) {
            let mut claim = self.new_claim(&open.source, open.target, slot, node.id);
            if self.has_files_for(slot, node.id, &open.source) {
                claim.mark = mark_on(node, &open.source).unwrap_or_default();
            }
            match ties.iter().find(|tie| tie.target == open.target).map(|tie| tie.cause) {
                Some(TieCause::Claim(old)) => {
                    claim.replaces = old.mark.id.or(old.replaces);
                    // The slot keeps its rank, so a scale-down does not prefer the copy of another replica.
                    if claim.is_filled() && self.state.claims().of_service(&old.service).any(|it| it.slot != slot) {
                        claim.since = old.since + 1;
                    }
                    claims.extend(self.partners_of(old, &claim));
                }
                Some(TieCause::Rival(hold)) if hold.slot != slot => {
                    claims.push(self.state.released(hold));
                }
                _ => {}
            }
            claims.push(claim);
        }
        Ok(claims)
    }

    /// Returns new claims for the idle services of the same stack that have shared the data of `old`.
    fn partners_of(&self, old: &DataClaim, new: &DataClaim) -> Vec<DataClaim> {
        let DataClaim { node, mark, is_shared, .. } = *new;
        let mut claims = Vec::new();
        for other in self.state.claims().on_source(&old.source) {
            let is_same_copy = other.node == old.node && other.mark.id == old.mark.id;
            let is_neighbor = other.service != new.service && other.stack == new.stack;
            let can_follow = matches!(other.slot, Slot::Replica(_)) || other.node == new.node;
            if is_same_copy && is_neighbor && can_follow && self.is_idle(other) {
                let hostname = new.hostname.clone();
                claims.push(DataClaim { node, hostname, mark, is_shared, ..other.clone() }.with_history_of(new));
            }
        }
        claims
    }

    /// Returns whether the slot of a claim has no placed task that needs the data.
    fn is_idle(&self, claim: &DataClaim) -> bool {
        self.state.claimant(claim).is_none_or(|service| !has_placed_task(self.state, service, claim.slot))
    }

    /// Returns the sources of a slot whose data is not on a node.
    fn open_sources(&self, slot: Slot, ties: &[DataTie<'_>], node: &Node) -> Vec<OpenSource<'a>> {
        let mut open = Vec::new();
        for (mount, target) in self.written_targets() {
            let is_there = ties.iter().any(|tie| tie.target == target && tie.nodes.contains(&node.id));
            if is_there {
                continue;
            }
            let source = self.source_on(&mount, slot, node.id, "");
            let is_tied = ties.iter().any(|tie| tie.target == target);
            if is_tied || !holds_no_data(node, &source) {
                open.push(OpenSource { mount, source, target });
            }
        }
        open
    }

    /// Returns the node that the user has named, or else the best suitable one.
    fn choose_node<'n>(
        &self,
        slot: Slot,
        ties: &[DataTie<'_>],
        choice: DataChoice,
        named: Option<&'n Node>,
    ) -> Result<&'n Node, String>
    where
        'a: 'n,
    {
        let own = if let Slot::Node(own) = slot { self.state.node(own).map(AsRef::as_ref) } else { None };
        if let Some(node) = named.or(own) {
            self.check_node(slot, ties, choice, node)?;
            return Ok(node);
        }
        let mut nodes = self.ranked_nodes(slot, ties, choice);
        let best = *nodes.first().ok_or("no node takes its tasks; see `skep node ls`")?;
        // The slot keeps the data that it can still use.
        nodes.retain(|node| kept_ties(ties, node) == kept_ties(ties, best));
        nodes.retain(|node| self.check_node(slot, ties, choice, node).is_ok());
        match nodes[..] {
            [] => self.check_node(slot, ties, choice, best).map(|()| best),
            [first, second, ..] if choice == DataChoice::UseCopy && !self.is_shared_on(slot, ties, first) => {
                Err(format!(
                    "nodes {} and {} each have a copy; choose one with --node",
                    first.description.hostname, second.description.hostname
                ))
            }
            [first, ..] => Ok(first),
        }
    }

    /// Returns the nodes that take a task of a slot, the best one first.
    fn ranked_nodes(&self, slot: Slot, ties: &[DataTie<'_>], choice: DataChoice) -> Vec<&'a Node> {
        let mut nodes: Vec<&Node> = self.state.nodes().map(AsRef::as_ref).collect();
        nodes.retain(|node| self.is_open(node));
        // The data then binds the slot to its node, so the other replicas must leave room there.
        if choice != DataChoice::UseCopy {
            nodes.retain(|node| !self.is_full_without(slot, node));
        }
        nodes.sort_by_key(|node| RebindRank {
            kept_ties: Reverse(kept_ties(ties, node)),
            is_new_to_slot: !is_former_node(ties, node),
            active_tasks: self.state.usage(node.id).active,
        });
        nodes
    }

    /// Returns whether the other slots have as many tasks on a node as the spec allows.
    fn is_full_without(&self, slot: Slot, node: &Node) -> bool {
        let Some(max) = self.task.placement.max_replicas_per_node else { return false };
        let is_own = |task: &&Task| self.state.service(task.service).is_some_and(|it| it.spec.name == self.spec.name);
        let others = self.state.tasks_on(node.id).filter(is_own).filter(|task| task.is_live() && task.slot != slot);
        others.count() >= max as usize
    }

    /// Returns whether all nodes with files under the open sources see the same files as this node.
    fn is_shared_on(&self, slot: Slot, ties: &[DataTie<'_>], node: &Node) -> bool {
        self.open_sources(slot, ties, node).iter().all(|open| self.is_same_everywhere(&open.source, node))
    }

    /// Returns whether all nodes with files in a source report the same id as this node.
    fn is_same_everywhere(&self, source: &str, node: &Node) -> bool {
        let id_on = |node: &Node| mark_on(node, source).and_then(|mark| mark.id);
        let Some(id) = id_on(node) else { return false };
        let mut others = self.state.nodes().filter(|other| self.has_files(other.id, source));
        others.all(|other| id_on(other) == Some(id))
    }

    fn check_node(&self, slot: Slot, ties: &[DataTie<'_>], choice: DataChoice, node: &Node) -> Result<(), String> {
        let (host, name) = (&node.description.hostname, &self.spec.name);
        if !self.is_open(node) {
            return Err(format!("node {host} takes no task of it; see `skep node ls` and its constraints"));
        }
        let open = self.open_sources(slot, ties, node);
        let kind = |open: &OpenSource<'_>| node.description.data.kind(&open.source);
        if let Some(old) = open.iter().find(|it| kind(it) == Some(DataKind::Old)).map(|it| &it.source) {
            return Err(format!(
                "node {host} has an old copy of volume {old}; make it usable with `skep volume restore --node {host} \
                 {old}`, or choose another node"
            ));
        }
        if let Some(open) = open.iter().find(|it| !it.mount.is_created && kind(it) == Some(DataKind::Missing)) {
            return Err(format!("node {host} has no {}; create it first", source_text(&open.source)));
        }
        let Some(first) = open.first() else { return Err(format!("it writes no data that node {host} lacks")) };
        match (choice, open.iter().find(|it| self.has_files_for(slot, node.id, &it.source))) {
            (DataChoice::UseCopy, None) => Err(format!(
                "node {host} has no files in {}; put them there, or run `skep service start-empty {name}`",
                source_text(&first.source)
            )),
            (DataChoice::StartEmpty, Some(filled)) => Err(format!(
                "node {host} has files in {}; use them with `skep service use-copy {name} --node {host}`, or remove \
                 them, or choose another node",
                source_text(&filled.source)
            )),
            _ => Ok(()),
        }
    }
}
