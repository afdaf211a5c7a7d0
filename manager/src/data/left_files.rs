//! Finds the files that a replica has written while its node was lost.
//!
//! A replica with an empty copy fails over, because most such copies stay empty. The managers learn of a first file
//! only when the node returns. The replica may have written other files by then, so the user must choose.

use skep_proto::model::data::source_text;
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataMount, Node, Service, Slot, Task, TaskState};

use super::{DataView, mark_on};
use crate::store::State;

impl State {
    /// Returns a sentence with advice for each replica that runs without the files of one of its earlier tasks.
    pub(crate) fn left_files(&self, service: &Service) -> Vec<String> {
        let view = DataView::of(self, service, service.current());
        if service.removing || !view.guards_first_writes() || !view.writes_data() {
            return Vec::new();
        }
        self.slots(service.id).filter_map(|(_, tasks)| view.left_files(service, &tasks)).collect()
    }
}

impl DataView<'_> {
    fn left_files(&self, service: &Service, tasks: &[&Task]) -> Option<String> {
        let (head, earlier) = tasks.split_last()?;
        let Slot::Replica(number) = head.slot else { return None };
        if !head.is_live() || head.status.state != TaskState::Running {
            return None;
        }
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
            Some((&node.description.hostname, source_text(&source)))
        };
        let (host, source) = earlier.iter().filter(|old| old.status.running_since.is_some()).find_map(left_by)?;
        let name = &self.spec.name;
        Some(format!(
            "{name}.{number} had left node {host} before that node reported files in {source}; return to them with \
             `skep service use-copy {name} --slot {number} --node {host}`, or remove the stopped container \
             and the files there"
        ))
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
