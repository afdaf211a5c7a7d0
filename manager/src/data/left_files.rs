//! Finds the files that a replica has left on a node, because no claim has bound it.
//!
//! A replica with an empty copy fails over, because most such copies stay empty. The managers learn of a first file
//! only when the node returns. The replica may have written other files by then, so the user must choose.
//!
//! Several replicas are not bound to the volumes of their image, because they exist to outlive a node.

use std::collections::BTreeMap;

use skep_common::terminal::quote;
use skep_proto::model::data::{image_volume_path, image_volume_source, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataMount, Mount, MountKind, Node, NodeId, Service, Slot, Task, TaskState};

use super::tie::is_same_path;
use super::{DataView, mark_on};
use crate::store::State;

impl State {
    /// Returns a node, and a sentence with advice, for each replica that runs without the files of an earlier task.
    pub(crate) fn left_files(&self, service: &Service) -> Vec<(NodeId, String)> {
        let view = DataView::of(self, service, service.current());
        let has_loose_files = view.loose_sources().next().is_some();
        if service.removing || !view.guards_first_writes() || !(view.writes_data() || has_loose_files) {
            return Vec::new();
        }
        let mut found = BTreeMap::new();
        for (slot, tasks) in self.slots(service.id) {
            let (Slot::Replica(number), Some((head, earlier))) = (slot, tasks.split_last()) else { continue };
            if head.is_live() && head.status.state == TaskState::Running {
                let loose = earlier.iter().filter(|_| has_loose_files).filter_map(|old| view.loose_files(number, old));
                let all = loose.chain(view.late_files(service, number, head, earlier));
                found.extend(all.map(|(node, sentence)| ((number, node), sentence)));
            }
        }
        found.into_iter().map(|((_, node), sentence)| (node, sentence)).collect()
    }

    /// Returns each node and source at which one of several replicas has files in a volume of its image.
    pub(crate) fn loose_copies(&self, service: &Service) -> Vec<(&Node, String)> {
        let view = DataView::of(self, service, service.current());
        let mut all = Vec::new();
        for source in view.loose_sources() {
            let nodes = self.nodes().filter(|node| view.may_use(node, source) && view.is_unclaimed(node, source));
            all.extend(nodes.map(|node| (node.as_ref(), source.to_owned())));
        }
        all
    }
}

impl DataView<'_> {
    fn mount_at(&self, source: &str) -> Option<&Mount> {
        let path = image_volume_path(source)?;
        self.task.container.mounts.iter().find(|mount| is_same_path(&mount.target, path))
    }

    fn loose_sources(&self) -> impl Iterator<Item = &str> {
        let is_cache = |source: &str| self.mount_at(source).is_some_and(|it| matches!(it.kind, MountKind::Tmpfs(_)));
        let applies = self.guards_first_writes() && !self.claims_image_volumes();
        self.state.reported_sources(&image_volume_source(self.id, "")).filter(move |it| applies && !is_cache(it))
    }

    /// Returns whether a task on a node may mount this volume of the image. A report does not name the slot.
    fn may_use(&self, node: &Node, source: &str) -> bool {
        self.state.usage(node.id).by_service.get(&self.id).is_some_and(|count| *count > 0)
            && self.mount_at(source).is_none_or(|mount| mount.source.is_empty())
    }

    /// Names the anonymous volume of an earlier task, unless a task on its node may use it.
    fn loose_files(&self, number: u32, old: &Task) -> Option<(NodeId, String)> {
        let node =
            self.state.node(old.node?).filter(|node| node.has_contact() && old.status.running_since.is_some())?;
        let source = self.loose_sources().find(|it| !self.may_use(node, it) && self.is_unclaimed(node, it))?;
        let filter = format!("label=skep.kept.path={}", image_volume_path(source)?.escape_debug());
        let sentence = format!(
            "{}.{number} has left files in {} on node {}; find them there with `skep volume ls -f \
             label=skep.kept.service-id={} -f {}`, save what you need, and remove the stopped container and the volume",
            self.spec.name,
            source_text(source),
            node.description.hostname,
            self.id,
            quote(&filter)
        );
        Some((node.id, sentence))
    }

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
            "{name}.{number} had left node {host} before that node reported files in {source}; return to them with \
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
