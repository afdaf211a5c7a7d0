//! Finds the files that a replica has left on a node, because no claim has bound it.
//!
//! A replica with an empty copy fails over, because most such copies stay empty. The managers learn of a first file
//! only when the node returns. The replica may have written other files by then, so the user must choose.

use prost::Message;
use skep_proto::model::data::{ImageVolumeSource, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataMount, Node, NodeId, Service, Slot, Task, TaskState};
use skep_proto::pb;

use super::{DataView, mark_on};
use crate::store::State;

impl State {
    /// Returns a node, and a sentence with advice, for each replica that runs without the files of an earlier task.
    pub(crate) fn left_files(&self, service: &Service) -> Vec<(NodeId, String)> {
        let view = DataView::of(self, service, service.current());
        if service.removing || !view.guards_first_writes() || !view.writes_data() {
            return Vec::new();
        }
        let of_slot = |(slot, tasks): (Slot, Vec<&Task>)| {
            let (Slot::Replica(number), Some((head, earlier))) = (slot, tasks.split_last()) else { return None };
            let runs = head.is_live() && head.status.state == TaskState::Running;
            view.late_files(service, number, head, earlier).filter(|_| runs)
        };
        self.slots(service.id).filter_map(of_slot).collect()
    }

    /// Returns the anonymous volumes on a node that no task and no rollback needs: their replica runs on another
    /// node, or their service is gone, also from the history of its stack.
    pub(super) fn left_volumes(&self, node: NodeId) -> Vec<pb::LeftVolume> {
        let reported = self.node(node).and_then(|it| it.description.data.marks.first_writes.as_ref());
        let mut left = Vec::new();
        for (source, volumes) in reported.into_iter().flat_map(|it| &it.written) {
            let Some(id) = ImageVolumeSource::parse(source).map(|it| it.service) else { continue };
            let is_data = |slot: u32| self.claims().on_slot(source, Slot::Replica(slot)).next().is_some();
            let is_gone = self.service(id).is_none_or(|it| it.removing) && !self.may_return(volumes);
            let is_elsewhere =
                |it: &Task| it.is_live() && it.status.state == TaskState::Running && it.node != Some(node);
            let slots =
                volumes.used_at.keys().filter(|slot| is_gone || self.slot(id, Slot::Replica(**slot)).any(is_elsewhere));
            left.extend(
                slots
                    .filter(|slot| !is_data(**slot))
                    .map(|slot| pb::LeftVolume { source: source.clone(), slot: *slot }),
            );
        }
        left
    }

    /// Returns whether a service with the name of a removed one exists, or whether a rollback can create it.
    fn may_return(&self, volumes: &pb::ReplicaVolumes) -> bool {
        let revisions = self.stack(&volumes.stack).into_iter().flat_map(|(_, stack)| &stack.revisions);
        let snapshots = revisions.rev().filter_map(|it| pb::StackSnapshot::decode(it.snapshot.clone()).ok());
        (!volumes.stack.is_empty() && self.service_by_name(&volumes.service).is_some())
            || snapshots.flat_map(|it| it.services).any(|it| it.name == volumes.service)
    }
}

impl DataView<'_> {
    /// Names the files that a node has reported after the slot had left it.
    fn late_files(&self, service: &Service, number: u32, head: &Task, earlier: &[&Task]) -> Option<(NodeId, String)> {
        let has_returned_after =
            |old: &Task| earlier.iter().take_while(|it| it.id != old.id).any(|it| it.node == head.node);
        let left_by = |old: &&Task| {
            let node = self.state.node(old.node?).filter(|node| node.has_contact() && Some(node.id) != head.node)?;
            let former = DataView::of(self.state, service, service.revision_of(old)?);
            // `service use-copy` has called the slot back from this node.
            if former.task.force_update != self.task.force_update && has_returned_after(old) {
                return None;
            }
            let was_written = |mount: &DataMount| former.written_targets().any(|(it, _)| it.source == mount.source);
            let mounts = self.written_targets().map(|(mount, _)| mount).filter(was_written);
            let mut sources = mounts.map(|mount| self.source_on(&mount, head.slot, node.id, ""));
            let source = sources.find(|source| former.guards_first_writes() && self.is_unclaimed(node, source))?;
            Some((node, source_text(&source)))
        };
        let (node, source) = earlier.iter().filter(|old| old.status.running_since.is_some()).find_map(left_by)?;
        let name = &self.spec.name;
        let host = &node.description.hostname;
        let sentence = format!(
            "{name}.{number} had left node {host} before its files in {source} counted as data; return to them with \
             `skep service use-copy {name} --slot {number} --node {host}`, or remove the stopped container \
             and the files there"
        );
        Some((node.id, sentence))
    }

    /// Returns whether a node has local files that no slot uses, and that no user has given up.
    fn is_unclaimed(&self, node: &Node, source: &str) -> bool {
        let data = &node.description.data;
        let filled = mark_on(node, source).filter(|mark| mark.content == DataContent::Filled);
        let Some(id) = filled.and_then(|mark| mark.id) else { return false };
        // The claims of the node come first, because they usually end the search.
        let mut claims = self.state.claims().on_node(node.id).chain(self.state.claims().on_source(source));
        data.kind(source).is_some_and(|kind| kind.is_local())
            && !data.marks.given_up.contains_key(&id)
            && claims.all(|claim| ![claim.mark.id, claim.replaces].contains(&Some(id)))
    }
}
