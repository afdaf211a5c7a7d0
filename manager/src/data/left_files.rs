//! Finds the files that a replica has left on a node, because no claim has bound it.
//!
//! A replica with an empty copy fails over, because most such copies stay empty. The managers learn of a first file
//! only when the node returns. The replica may have written other files by then, so the user must choose.

use std::collections::BTreeSet;

use skep_common::kept_volume::KEPT_SERVICE_ID;
use skep_proto::model::data::{image_volume_source, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataMount, Node, NodeId, Service, Slot, Task, TaskState};

use super::explain::cache_cure;
use super::warnings::names;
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

    /// Names the nodes on which several replicas have left files in a volume of their image. No task waits for them.
    pub(crate) fn left_image_files(&self, service: &Service) -> Option<String> {
        let view = Some(DataView::of(self, service, service.current())).filter(DataView::has_several_replicas);
        // With start-first, each release leaves such files, as the warning about the `VOLUME` has said.
        let view = view.filter(|_| !service.spec.update.start_first)?;
        let prefix = image_volume_source(service.id, "");
        let mut sources = self.reported_sources(&prefix).filter(|it| !view.is_cache(&it[prefix.len()..]));
        sources.find_map(|source| {
            let is_left = |node: &NodeId| {
                let is_elsewhere = |task: &Task| task.is_live() && task.node.is_some_and(|other| other != *node);
                view.slots_with_files(*node, source).any(|slot| self.slot(service.id, slot).any(is_elsewhere))
            };
            let nodes: BTreeSet<NodeId> = view.local_holders(source).filter(is_left).collect();
            nodes.first()?;
            Some(format!(
                "replicas of service {} have left files in {} on {}; find them there with `skep volume ls --filter \
                 label={KEPT_SERVICE_ID}={}`, or {}",
                service.spec.name,
                source_text(source),
                names(self, &nodes),
                service.id,
                cache_cure(self, &service.spec)
            ))
        })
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
