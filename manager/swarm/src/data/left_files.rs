//! Finds the files that a replica has left on a node, because no claim has bound it.
//!
//! A replica with an empty copy fails over, because most such copies stay empty. The managers learn of a first file
//! only when the node returns. The replica may have written other files by then, so the user must choose.

use easy_ext::ext;
use prost::Message;
use skep_proto::model::data::{ImageVolumeSource, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataKind, Node, NodeId, Service, Slot, Task, TaskState};
use skep_proto::pb;

use super::{DataView, mark_on};
use skep_manager_state::store::State;

/// Returns whether a task runs, and must go on.
fn is_up(task: &Task) -> bool {
    task.is_live() && task.status.state == TaskState::Running
}

/// Returns whether a slot has run on the node of its newest task before the task `old`.
fn has_returned_after(old: &Task, head: &Task, earlier: &[&Task]) -> bool {
    earlier.iter().take_while(|task| task.id != old.id).any(|task| task.node == head.node)
}

/// The rules for the files that a service has left.
#[ext(LeftFiles)]
pub impl State {
    /// Returns a node, and a sentence with advice, for each replica that runs without the files of an earlier task.
    fn left_files(&self, service: &Service) -> Vec<(NodeId, String)> {
        let view = DataView::of(self, service, service.current());
        if service.removing || !view.guards_first_writes() || !view.writes_data() {
            return Vec::new();
        }
        let mut all = Vec::new();
        for (slot, tasks) in self.slots(service.id) {
            let Slot::Replica(number) = slot else { continue };
            let Some((head, earlier)) = tasks.split_last() else { continue };
            if is_up(head) {
                all.extend(view.late_files(service, number, head, earlier));
            }
        }
        all
    }

    /// Returns the anonymous volumes on a node that no task and no rollback needs: their replica runs on another
    /// node, or their service is gone, also from the history of its stack.
    fn left_volumes(&self, node: NodeId) -> Vec<pb::LeftVolume> {
        let reported = self.node(node).and_then(|it| it.description.data.marks.first_writes.as_ref());
        let Some(reported) = reported else { return Vec::new() };
        let is_elsewhere = |task: &Task| is_up(task) && task.node != Some(node);
        let mut left = Vec::new();
        for (source, volumes) in &reported.written {
            let Some(id) = ImageVolumeSource::parse(source).map(|it| it.service) else { continue };
            let is_removed = self.service(id).is_none_or(|it| it.removing);
            let is_gone = is_removed && !self.may_return(volumes);
            for number in volumes.used_at.keys() {
                let slot = Slot::Replica(*number);
                let is_unused = is_gone || self.slot(id, slot).any(is_elsewhere);
                if !is_unused {
                    continue;
                }
                let is_claimed = self.claims().on_slot(source, slot).next().is_some();
                if !is_claimed {
                    left.push(pb::LeftVolume { source: source.clone(), slot: *number });
                }
            }
        }
        left
    }
}

#[ext(PrivateLeftFiles)]
impl State {
    /// Returns whether a service with the name of a removed one exists, or whether a rollback can create it.
    fn may_return(&self, volumes: &pb::ReplicaVolumes) -> bool {
        let has_namesake = !volumes.stack.is_empty() && self.service_by_name(&volumes.service).is_some();
        if has_namesake {
            return true;
        }
        let Some((_, stack)) = self.stack(&volumes.stack) else { return false };
        let snapshots =
            stack.revisions.iter().rev().filter_map(|it| pb::StackSnapshot::decode(it.snapshot.clone()).ok());
        snapshots.flat_map(|it| it.services).any(|it| it.name == volumes.service)
    }
}

impl<'a> DataView<'a> {
    /// Names the files that a node has reported after the slot had left it.
    fn late_files(&self, service: &Service, number: u32, head: &Task, earlier: &[&Task]) -> Option<(NodeId, String)> {
        let mut started = earlier.iter().filter(|old| old.status.running_since.is_some());
        let (node, source) = started.find_map(|old| self.files_left_by(service, old, head, earlier))?;
        let source = source_text(&source);
        let name = &self.spec.name;
        let host = &node.description.hostname;
        let sentence = format!(
            "{name}.{number} had left node {host} before its files in {source} counted as data; return to them with \
             `skep service use-copy {name} --slot {number} --node {host}`, or remove the stopped container \
             and the files there"
        );
        Some((node.id, sentence))
    }

    /// Returns the node of the task `old`, and a source in which that task has left files without a claim.
    fn files_left_by(
        &self,
        service: &Service,
        old: &Task,
        head: &Task,
        earlier: &[&Task],
    ) -> Option<(&'a Node, String)> {
        let node: &Node = self.state.node(old.node?)?;
        if !node.has_contact() || old.node == head.node {
            return None;
        }
        let former = DataView::of(self.state, service, service.revision_of(old)?);
        // `service use-copy` has called the slot back from this node.
        let is_called_back =
            former.task.force_update != self.task.force_update && has_returned_after(old, head, earlier);
        if is_called_back || !former.guards_first_writes() {
            return None;
        }
        for (mount, _) in self.written_targets() {
            let was_written = former.written_targets().any(|(it, _)| it.source == mount.source);
            if !was_written {
                continue;
            }
            let source = self.source_on(&mount, head.slot, node.id, "");
            if self.is_unclaimed(node, &source) {
                return Some((node, source));
            }
        }
        None
    }

    /// Returns whether a node has local files that no slot uses, and that no user has given up.
    fn is_unclaimed(&self, node: &Node, source: &str) -> bool {
        let data = &node.description.data;
        let Some(mark) = mark_on(node, source) else { return false };
        let Some(id) = mark.id else { return false };
        let has_local_files = mark.content == DataContent::Filled && data.kind(source).is_some_and(DataKind::is_local);
        if !has_local_files || data.marks.given_up.contains_key(&id) {
            return false;
        }
        // The claims of the node come first, because they usually end the search.
        let mut claims = self.state.claims().on_node(node.id).chain(self.state.claims().on_source(source));
        let is_named = claims.any(|claim| claim.mark.id == Some(id) || claim.replaces == Some(id));
        !is_named
    }
}
