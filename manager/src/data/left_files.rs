//! Finds the files that a replica has left on a node, because no claim has bound it.
//!
//! A replica with an empty copy fails over, because most such copies stay empty. The managers learn of a first file
//! only when the node returns. The replica may have written other files by then, so the user must choose.
//!
//! Several replicas also fail over from the volumes of their image (`replica_files.rs`).

use std::collections::BTreeMap;

use skep_common::terminal::quote;
use skep_proto::model::data::{image_volume_source, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataMount, Mode, Node, NodeId, Service, Slot, Task, TaskState};

use super::replica_files::{ReplicaFiles, may_have_used};
use super::{DataView, mark_on};
use crate::store::State;

impl State {
    /// Returns a node, and a sentence with advice, for each replica that runs without the files of an earlier task.
    pub(crate) fn left_files(&self, service: &Service) -> Vec<(NodeId, String)> {
        let view = DataView::of(self, service, service.current());
        if service.spec.mode == Mode::Global && !service.removing {
            let skipped = |(_, tasks): (Slot, Vec<&Task>)| {
                tasks.split_last().and_then(|(head, earlier)| view.skipped_files(head, earlier))
            };
            return self.slots(service.id).filter_map(skipped).collect();
        }
        let mut unused = view.replica_files();
        // The mount of a single replica has got a copy of the files.
        unused.retain(|files| !view.claims_image_volumes() || view.mount_over(files.path).is_none());
        unused.retain(|files| files.node.has_contact() && !view.is_in_use(files));
        if service.removing || !view.guards_first_writes() || (!view.writes_data() && unused.is_empty()) {
            return Vec::new();
        }
        let mut found = BTreeMap::new();
        for (slot, tasks) in self.slots(service.id) {
            let (Slot::Replica(number), Some((head, earlier))) = (slot, tasks.split_last()) else { continue };
            if head.is_live() && head.status.state == TaskState::Running {
                let own = unused.iter().filter(|files| files.slot == number);
                let loose = own.filter_map(|files| view.loose_files(files, earlier));
                let all = view
                    .skipped_files(head, earlier)
                    .into_iter()
                    .chain(loose)
                    .chain(view.late_files(service, number, head, earlier));
                found.extend(all.map(|(node, sentence)| ((number, node), sentence)));
            }
        }
        found.into_iter().map(|((_, node), sentence)| (node, sentence)).collect()
    }
}

impl DataView<'_> {
    /// Names an anonymous volume that its replica no longer mounts.
    fn loose_files(&self, files: &ReplicaFiles<'_>, earlier: &[&Task]) -> Option<(NodeId, String)> {
        let has_run_there = |old: &&Task| old.status.running_since.is_some() && old.node == Some(files.node.id);
        // The user who has put a mount in their place needs no lasting reminder.
        let is_missed = self.mount_over(files.path).is_none() || earlier.iter().any(has_run_there);
        let filter = format!("label=skep.kept.path={}", files.path.escape_debug());
        let sentence = format!(
            "{}.{slot} has left files in {} on node {}; find them there with `skep volume ls -f \
             label=skep.kept.service-id={} -f label=skep.kept.slot={slot} -f {}`, save what you need, and remove \
             the stopped container and then its volume",
            self.spec.name,
            source_text(files.source),
            files.node.description.hostname,
            files.service_id(),
            quote(&filter),
            slot = files.slot
        );
        is_missed.then_some((files.node.id, sentence))
    }

    /// Names a volume that the image has ceased to declare, while the slot's history has a task that has used it.
    fn skipped_files(&self, head: &Task, earlier: &[&Task]) -> Option<(NodeId, String)> {
        let first = earlier.first().filter(|old| old.spec_version != head.spec_version)?;
        let prefix = image_volume_source(self.id, "");
        let sources = self.state.node(head.node?)?.description.data.marks.sources.keys();
        let mut skipped =
            sources.filter(|it| it.starts_with(&prefix)).filter_map(|source| self.skipped_volume(head, source));
        let files = skipped.find(|it| self.mount_over(it.path).is_none() && may_have_used(first, it.used_at))?;
        let sentence = format!(
            "{} has left files in {} on node {}, because its image has no such VOLUME; if you need them, \
             return to the former image",
            self.spec.name,
            source_text(files.source),
            files.node.description.hostname
        );
        Some((files.node.id, sentence))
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
