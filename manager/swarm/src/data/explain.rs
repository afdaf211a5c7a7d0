//! Explains why a slot waits for its data, and names the ways out.

use std::fmt;
use std::time::Duration;

use crate::data::DataBindings;
use crate::data::DataIdentities;
use crate::data::GivenUpCopies;
use crate::siblings::ClusterMembers;
use skep_common::duration::human_duration;
use skep_proto::model::cache::CACHE_LABEL;
use skep_proto::model::data::{image_volume_path, is_path, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::repository::RepositoryState;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    Availability, DataKind, Mode, Moment, Node, NodeId, NodeState, Service, ServiceName, ServiceSpec, Slot, TaskId,
};
use skep_proto::pb;

use super::{DataClaim, DataNeed, DataTie, DataView, TieCause, mark_on};
use skep_manager_state::store::State;

/// Maximum number of sources that the list of a node's data names.
const LISTED_MAX: usize = 10;

/// What a slot waits for.
struct Wait {
    /// The words after "waits for".
    subject: String,
    source: String,
    /// The ways to get the data back.
    cures: Vec<String>,
    /// Whether the slot can give the data up.
    may_end: bool,
}

/// Why a slot cannot start on its data, and the ways out.
pub(crate) struct DataWait<'a> {
    service: &'a ServiceName,
    /// The words after "waits for".
    subject: String,
    source: String,
    ways: Vec<WayOut>,
}

/// One way to end a wait for data.
enum WayOut {
    /// A step that brings the data back, or that makes it dispensable.
    Cure(String),
    Snapshot(SnapshotReturn),
    /// The slot starts without the data after this time.
    Outwait(Duration),
    /// Another service still writes the data.
    ShareOrStartEmpty,
    /// The node with this name has other files with the name of the source.
    UseCopy(String),
    StartEmpty,
}

/// The return to the last snapshot of data that no reachable node has.
struct SnapshotReturn {
    /// The age of the snapshot when the node was lost, because a restore loses the writes of that time.
    age: Option<Duration>,
    command: SnapshotCommand,
}

enum SnapshotCommand {
    RecoverNode(String),
    RestoreVolume(String),
}

impl fmt::Display for SnapshotReturn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("return to its last snapshot")?;
        if let Some(age) = self.age {
            write!(f, " ({} old when the node was lost)", human_duration(age).to_lowercase())?;
        }
        match &self.command {
            SnapshotCommand::RecoverNode(node) => write!(f, " with `skep node recover {}`", node.escape_debug()),
            SnapshotCommand::RestoreVolume(name) => {
                write!(f, " with `skep volume snapshot restore {}`", name.escape_debug())
            }
        }
    }
}

impl fmt::Display for DataWait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.service;
        let text = |way: &WayOut| match way {
            WayOut::Cure(text) => text.clone(),
            WayOut::Snapshot(way) => way.to_string(),
            WayOut::Outwait(time) => format!("wait: after {}s, it starts without this data", time.as_secs()),
            WayOut::ShareOrStartEmpty => format!(
                "let both write with `skep service use-copy {name}`, or give this one new data with `skep service \
                 start-empty {name}`"
            ),
            WayOut::UseCopy(node) => {
                format!("use the files on {node} with `skep service use-copy {name} --node {node}`")
            }
            WayOut::StartEmpty => format!("start without this data with `skep service start-empty {name}`"),
        };
        write!(f, "waits for {}; {}", self.subject, Vec::from_iter(self.ways.iter().map(text)).join(", or "))
    }
}

impl DataWait<'_> {
    /// Returns the choices of a user, unless the slot cannot give the data up.
    pub(crate) fn choices(&self) -> Option<pb::DataWait> {
        let mut choices = pb::DataWait { source: self.source.clone(), ..Default::default() };
        for way in &self.ways {
            match way {
                WayOut::Snapshot(SnapshotReturn { command: SnapshotCommand::RecoverNode(node), .. }) => {
                    choices.lost_node.clone_from(node);
                }
                WayOut::ShareOrStartEmpty | WayOut::UseCopy(_) => choices.has_copy = true,
                _ => {}
            }
        }
        let may_start_empty = self.ways.iter().any(|way| matches!(way, WayOut::ShareOrStartEmpty | WayOut::StartEmpty));
        may_start_empty.then_some(choices)
    }
}

/// Returns the hostname of a node, or its id if it was removed.
pub fn name_of(state: &State, node: NodeId) -> String {
    state.node(node).map_or_else(|| node.to_string(), |node| node.description.hostname.clone())
}

/// Returns the source of a claim and its place, as in `volume data on node n2`.
pub(crate) fn place_of(state: &State, claim: &DataClaim) -> String {
    if claim.place().is_none() {
        return source_text(&claim.source);
    }
    let node = state.nodes_with_data(claim).first().map(|node| name_of(state, *node));
    format!("{} on node {}", source_text(&claim.source), node.as_ref().unwrap_or(&claim.hostname))
}

/// Returns the data that services can use only on this node, as in `volume data of service db`.
pub fn bound_data<'a>(claims: impl IntoIterator<Item = &'a DataClaim>) -> Vec<String> {
    let text = |claim: &DataClaim| format!("{} of service {}", source_text(&claim.source), claim.service);
    let mut all: Vec<String> = claims.into_iter().map(text).collect();
    all.sort();
    all.dedup();
    if all.len() > LISTED_MAX {
        let more = all.split_off(LISTED_MAX).len();
        all.push(format!("{more} more"));
    }
    all
}

/// Returns the node with the copy that a move has left behind, if the new node is lost before a snapshot has left it.
pub fn old_copy_node<'a>(state: &'a State, claim: &DataClaim) -> Option<&'a Node> {
    let mut homes = state.nodes_with_data(claim).into_iter().chain([claim.node]).filter_map(|id| state.node(id));
    let is_lost = homes.all(|node| node.status.state == NodeState::Down);
    let record = state.backup_of_data(claim.mark.id?);
    let is_saved = record.is_some_and(|it| it.saved_elsewhere().any(|it| it.state() != RepositoryState::Untried));
    // The other members of a cluster have newer data than the old copy.
    if !is_lost || is_saved || state.is_member(claim) {
        return None;
    }
    let old = state.data_holders(&claim.source).filter(|(_, kind)| *kind == DataKind::Old);
    let marked = old.filter_map(|(id, _)| state.node(id)).filter_map(|it| Some((it, mark_on(it, &claim.source)?)));
    let usable = marked.filter(|(node, mark)| node.has_contact() && mark.id == claim.mark.id);
    usable.max_by_key(|(_, mark)| mark.generation).map(|(node, _)| node.as_ref())
}

/// Says how to return to the copy on [`old_copy_node`].
pub fn old_copy_cure(state: &State, claim: &DataClaim) -> Option<String> {
    let node = old_copy_node(state, claim)?;
    let (host, volume, service) = (&node.description.hostname, &claim.source, &claim.service);
    let activation = match node.spec.availability {
        Availability::Active => String::new(),
        _ => format!("`skep node update --availability active {host}`, "),
    };
    Some(format!(
        "return to the complete copy that the move has left on node {host}, without the later writes, with \
         {activation}`skep volume restore --node {host} {volume}` and `skep service use-copy {service} --node {host}`"
    ))
}

/// Says how to mark the files of a service as a cache. Docker ignores the keys of Skep in a file.
pub(super) fn cache_cure(state: &State, spec: &ServiceSpec) -> String {
    let command = format!("run `skep service update --label-add {CACHE_LABEL}=true {}`", spec.name);
    match stack_of(&spec.labels).map(|stack| state.stack(stack)) {
        Some(Some(_)) => "if it is a cache, add `x-skep: {cache: true}` to the volume or the service".to_owned(),
        Some(None) => format!("if it has only caches, {command} and add this label to `deploy.labels` in its file"),
        None => format!("if it has only caches, {command}"),
    }
}

impl<'a> DataView<'a> {
    /// Returns the service that has this name before the change.
    pub(super) fn live(&self) -> Option<&'a Service> {
        self.state.service_by_name(self.spec.name.as_str()).map(AsRef::as_ref)
    }

    /// Returns the slots that the spec asks for.
    pub(crate) fn slots(&self) -> Vec<Slot> {
        let service = self.state.service_by_name(self.spec.name.as_str());
        match self.spec.mode {
            Mode::Global | Mode::GlobalJob => {
                let nodes = self.state.nodes().filter(|node| node.accepts_tasks() && self.task.placement.allows(node));
                nodes.map(|node| Slot::Node(node.id)).collect()
            }
            Mode::Replicated { replicas: count } | Mode::ReplicatedJob { total_completions: count, .. } => {
                let mut slots = service.map(|service| self.state.slots_by_data_age(service)).unwrap_or_default();
                if let Some(service) = service.filter(|_| self.spec.mode.is_single() && !self.task.has_slot_data()) {
                    slots.insert(0, self.state.remaining_slot(service));
                }
                let taken: std::collections::BTreeSet<Slot> = slots.iter().copied().collect();
                let free = (1..=count.max(1)).map(Slot::Replica).filter(|slot| !taken.contains(slot));
                slots.into_iter().chain(free).take(count.max(1) as usize).collect()
            }
        }
    }

    /// Returns the sentence of [`Self::wait`].
    pub(crate) fn reason(&self, slot: Slot, replaced: Option<TaskId>) -> Option<String> {
        self.wait(slot, replaced).map(|wait| wait.to_string())
    }

    /// Returns why a slot cannot start because of its data. `replaced` is the task that the slot's next task replaces.
    pub(crate) fn wait(&self, slot: Slot, replaced: Option<TaskId>) -> Option<DataWait<'a>> {
        let ties = self.ties(slot);
        let wait = ties.iter().find_map(|tie| self.wait_for_tie(tie));
        let Wait { subject, source, cures, may_end } = wait.or_else(|| self.wait_by_name(slot, replaced, &ties))?;
        let has_rival = ties.iter().any(|tie| matches!(tie.cause, TieCause::Rival(_)));
        let mut ways = Vec::from_iter(cures.into_iter().map(WayOut::Cure));
        let snapshot = ties.iter().filter(|tie| tie.source == source).find_map(|tie| self.snapshot_return(tie));
        let old_copy = ties.iter().filter(|tie| tie.source == source).find_map(|tie| match tie.cause {
            TieCause::Claim(claim) => old_copy_cure(self.state, claim),
            _ => None,
        });
        ways.extend(old_copy.map(WayOut::Cure));
        ways.extend(snapshot.map(WayOut::Snapshot));
        match self.task.placement.volume_move_after {
            _ if !may_end => {}
            _ if has_rival => ways.push(WayOut::ShareOrStartEmpty),
            // The task does not wait for this data, so the scheduler has the real reason.
            Some(Duration::ZERO) => return None,
            Some(after) => ways.push(WayOut::Outwait(after)),
            None => {
                ways.extend(self.other_copy(slot, &source).map(|node| WayOut::UseCopy(name_of(self.state, node))));
                ways.push(WayOut::StartEmpty);
                ways.push(WayOut::Cure(cache_cure(self.state, self.spec)));
            }
        }
        Some(DataWait { service: &self.spec.name, subject, source, ways })
    }

    /// Names the restore of data that no reachable node has.
    pub(super) fn restore_cure(&self, tie: &DataTie<'_>) -> Option<String> {
        self.snapshot_return(tie).map(|way| way.to_string())
    }

    fn snapshot_return(&self, tie: &DataTie<'_>) -> Option<SnapshotReturn> {
        let TieCause::Claim(claim) = tie.cause else { return None };
        let is_reachable = tie.nodes.iter().filter_map(|id| self.state.node(*id)).any(|node| node.has_contact());
        if is_reachable {
            return None;
        }
        let record = self.state.backup_of_data(claim.mark.id?)?;
        let lost_at = match self.state.node(claim.node) {
            Some(node) if node.status.state == NodeState::Down => Some(node.status.since),
            Some(_) => None,
            None => Some(claim.lost_at),
        };
        let is_lost = lost_at.is_some();
        let saved_at = if is_lost { record.saved_elsewhere().map(|it| it.saved_at).max() } else { record.saved_at() };
        let saved_at = Moment(saved_at?);
        // The other members of its cluster have newer data than any snapshot.
        if is_lost && self.state.is_member(claim) {
            return None;
        }
        let waits_for_user = matches!(claim.slot, Slot::Replica(_)) && self.task.placement.volume_move_after.is_none();
        let command = if is_lost && waits_for_user {
            SnapshotCommand::RecoverNode(claim.hostname.clone())
        } else {
            let namesakes = self.state.volume_backups().filter(|it| it.volume == record.volume && !it.is_replaced);
            SnapshotCommand::RestoreVolume(if namesakes.count() > 1 { &record.name } else { &record.volume }.clone())
        };
        Some(SnapshotReturn { age: lost_at.map(|at| at.since(saved_at)), command })
    }

    /// Returns why a node takes no task of this revision for the time being, and the cure.
    fn absence(&self, node: NodeId) -> Option<(&'static str, &'static str)> {
        match self.state.node(node) {
            None => Some(("was removed", "join the machine to the swarm again")),
            Some(node) if node.status.state == NodeState::Down => Some(("is down", "start the node")),
            Some(node) if node.spec.availability == Availability::Drain => Some(("is drained", "make the node active")),
            Some(node) if !self.task.placement.allows(node) => {
                Some(("does not satisfy the constraints", "change the constraints"))
            }
            Some(_) => None,
        }
    }

    /// Returns whether a slot can use the data of a tie now.
    pub(super) fn is_available(&self, tie: &DataTie<'_>) -> bool {
        tie.nodes.iter().any(|node| self.absence(*node).is_none())
    }

    /// Returns a usable node with files under this name.
    fn other_copy(&self, slot: Slot, source: &str) -> Option<NodeId> {
        let is_usable =
            |node: &NodeId| self.absence(*node).is_none() && !matches!(slot, Slot::Node(own) if own != *node);
        let holders = self.state.data_holders(source).map(|(node, _)| node);
        let claim = self.state.claims().get(source, slot, &self.spec.name.folded());
        let stale = claim.filter(|it| self.state.is_given_up(it)).map(|it| self.state.nodes_with_data(it));
        let stale = stale.unwrap_or_default();
        let is_full = |node: NodeId| {
            let others =
                self.state.tasks_on(node).filter(|it| it.service == self.id && it.is_live() && it.slot != slot);
            self.task.placement.max_replicas_per_node.is_some_and(|limit| others.count() >= limit as usize)
        };
        holders
            .filter(is_usable)
            .filter(|node| !is_full(*node))
            .find(|node| !stale.contains(node) && self.has_files_for(slot, *node, source))
    }

    fn wait_for_node(&self, node: NodeId, hostname: &str, source: &str) -> Option<Wait> {
        let (what, cure) = self.absence(node)?;
        let mut cures = vec![cure.to_owned()];
        let can_move = !is_path(source) && image_volume_path(source).is_none();
        if can_move && self.state.node(node).is_some_and(|node| node.has_contact()) {
            let from = self.local_holders(source).nth(1).map(|_| format!(" --from {hostname}")).unwrap_or_default();
            cures.push(format!("move the data with `skep volume move {}{from} --to NODE`", source.escape_debug()));
        }
        let subject = format!("node {hostname}, which has {} and {what}", source_text(source));
        Some(Wait { subject, source: source.to_owned(), cures, may_end: true })
    }

    fn wait_for_tie(&self, tie: &DataTie<'_>) -> Option<Wait> {
        let text = source_text(&tie.source);
        let (subject, cure) = match (tie.cause, tie.nodes.first()) {
            _ if self.is_available(tie) => return None,
            (TieCause::HandsOver(old), node) => {
                let wait = node.and_then(|node| self.wait_for_node(*node, &name_of(self.state, *node), &old.source));
                return wait.or_else(|| self.wait_for_lost(old));
            }
            (_, Some(node)) => return self.wait_for_node(*node, &name_of(self.state, *node), &tie.source),
            (TieCause::Claim(claim), _) if self.state.is_given_up(claim) => (
                format!(
                    "a decision, because the managers have an older state, and {} was given up since then",
                    place_of(self.state, claim)
                ),
                format!(
                    "find the newer data with `skep volume ls --cluster`, and deploy the files that mount it if it has \
                     another name, or go on with a copy of this name with `skep service use-copy {}`",
                    self.spec.name
                ),
            ),
            (TieCause::Claim(claim), _) => return self.wait_for_lost(claim),
            (TieCause::Moved(node), _) => return Some(self.wait_for_newer(node, &tie.source)),
            (TieCause::Replaces(old), _) => (
                format!(
                    "a decision, because {text} is new and empty, and its data is in {}",
                    place_of(self.state, old)
                ),
                "mount that data again".to_owned(),
            ),
            (TieCause::Rival(claim), _) => (
                format!("service {}, which still writes {}", claim.rival, place_of(self.state, claim)),
                format!("remove it with `skep service rm {}`, or deploy both services in the same files", claim.rival),
            ),
        };
        Some(Wait { subject, source: tie.source.clone(), cures: vec![cure], may_end: true })
    }

    /// Describes data that no node sees.
    fn wait_for_lost(&self, claim: &DataClaim) -> Option<Wait> {
        let source = &claim.source;
        // The machine of a removed node may have joined again, but without its disk.
        let successor = || self.state.nodes().find(|node| node.description.hostname == claim.hostname);
        let Some(node) = self.state.node(claim.node).or_else(successor) else {
            return self.wait_for_node(claim.node, &claim.hostname, source);
        };
        if node.description.data.kind(source) == Some(DataKind::Old) {
            return Some(self.wait_for_newer(node.id, source));
        }
        let mark = mark_on(node, source).unwrap_or_default();
        let found = match mark.id {
            None => "is missing",
            Some(_) if mark.id == claim.mark.id && mark.content == DataContent::Empty => "is empty again",
            Some(_) if mark.content == DataContent::Empty => "is only an empty directory with the same name",
            Some(_) => "is other data with the same name",
        };
        let (age, first) = match node.status.state {
            NodeState::Down => (" by its last report, and the node is down", "start the node, and "),
            _ => ("", ""),
        };
        let subject = format!("its data: {} on node {} {found}{age}", source_text(source), node.description.hostname);
        let cures = vec![format!("{first}mount its disk if it has one")];
        Some(Wait { subject, source: source.clone(), cures, may_end: true })
    }

    fn wait_for_newer(&self, old: NodeId, source: &str) -> Wait {
        let host = name_of(self.state, old);
        let subject =
            format!("the node to which {} has moved, because {host} has only an old copy", source_text(source));
        let restore = format!("make the old copy usable with `skep volume restore --node {host} {source}`");
        Wait {
            subject,
            source: source.to_owned(),
            cures: vec!["start or join that node".into(), restore],
            may_end: true,
        }
    }

    /// Describes the wait for a source that the slot finds by its name.
    fn wait_by_name(&self, slot: Slot, replaced: Option<TaskId>, ties: &[DataTie<'_>]) -> Option<Wait> {
        let is_tied = |source: &str| ties.iter().any(|tie| tie.source == source);
        let untied = || self.common_mounts().filter(|(_, source)| !is_tied(source));
        let lost: Vec<&DataClaim> = untied().flat_map(|(mount, source)| self.lost_claims(&mount, &source)).collect();
        let wait_for_partner = |claim: &DataClaim| {
            let is_written = untied().any(|(mount, source)| mount.is_written && source == claim.source);
            Some(Wait { may_end: is_written, ..self.wait_for_lost(claim)? })
        };
        if let Slot::Node(node) = slot {
            return wait_for_partner(lost.into_iter().find(|claim| claim.node == node)?);
        }
        if let Some((node, source)) = self.home(slot, replaced) {
            let here = lost.into_iter().find(|claim| claim.node == node);
            let away = self.wait_for_node(node, &name_of(self.state, node), &source).filter(|_| !is_tied(&source));
            return away.or_else(|| wait_for_partner(here?));
        }
        let needs = self.needs(None);
        let is_away =
            |need: &&DataNeed| !is_tied(&need.source) && need.nodes.iter().all(|it| self.absence(*it).is_some());
        if let Some((need, node)) =
            needs.needs.iter().filter(is_away).find_map(|need| Some((need, *need.nodes.first()?)))
        {
            let mut wait = self.wait_for_node(node, &name_of(self.state, node), &need.source)?;
            let is_written = untied().any(|(mount, source)| mount.is_written && source == need.source);
            wait.may_end = need.may_end && (is_written || self.task.placement.volume_move_after.is_some());
            wait.cures.extend((!need.may_end).then(|| "create it on another node".to_owned()));
            return Some(wait);
        }
        let has_node =
            || self.state.nodes().any(|node| self.absence(node.id).is_none() && needs.lacking(node).is_none());
        wait_for_partner(lost.first().filter(|_| !has_node())?)
    }
}
