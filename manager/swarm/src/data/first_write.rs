//! Protects the first write of a replica that has its own copy of a common name, and that of a single replica to a
//! volume of its image.
//!
//! Such a copy binds its slot only when it has files, and a task can write the first one at any time, also
//! during its stop. So the slot leaves the node only after the task has ended. The node sends its report on
//! the data before that end, and the dispatcher stores both in this order. For a lost node, see `left_files.rs`.

use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::data::image_volume_source;
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataKind, Mode, Node, NodeId, Task, TaskState};

use super::binding::used_node;
use super::image_volumes::unwritten_paths;
use super::{DataView, is_tied_to_data, mark_on};
use skep_manager_state::store::State;

/// Local data that a task may have written, and that does not bind its slot.
#[derive(Clone, Copy, Debug)]
pub struct UnboundCopy {
    pub(crate) node: NodeId,
    /// Whether the node has reported files, so that a claim is due.
    pub(crate) has_files: bool,
}

impl DataView<'_> {
    /// Returns whether a first file binds a replica that was free before.
    pub(super) fn guards_first_writes(&self) -> bool {
        matches!(self.spec.mode, Mode::Replicated { .. }) && self.task.placement.volume_move_after.is_none()
    }

    /// Returns the content of the local sources that a task mounts, unless one of them binds its slot.
    fn unbound_mounts(&self, task: &Task, node: &Node) -> Option<DataContent> {
        let mut content = None;
        for (mount, _) in self.data_targets().filter(|(mount, _)| mount.is_written) {
            if self.own_claim(&mount, task.slot).is_some_and(|claim| self.state.is_binding(claim) && !claim.is_shared) {
                return None;
            }
            let source = self.source_on(&mount, task.slot, node.id, "");
            let is_local = !matches!(self.kind(node.id, &source), Some(DataKind::Shared | DataKind::Old));
            if is_local && self.is_mounted_by(task, &self.source_in(&mount, task.slot)) {
                content = content.max(mark_on(node, &source).map(|mark| mark.content));
            }
        }
        content
    }

    /// Returns the paths and the content of the volumes that a single replica has got from its image, and has no
    /// claim on.
    pub(super) fn unbound_image_volumes<'n>(&self, task: &Task, node: &'n Node) -> Vec<(&'n str, DataContent)> {
        let data = &node.description.data;
        if !(self.claims_image_volumes() && self.guards_first_writes() && data.reports_first_writes()) {
            return Vec::new();
        }
        let name = self.spec.name.folded();
        let prefix = image_volume_source(self.id, "");
        let unclaimed = data.marks.sources.keys().filter(|it| self.state.claims().get(it, task.slot, &name).is_none());
        let written = unclaimed.filter_map(|source| Some((source.strip_prefix(&prefix)?, DataContent::Filled)));
        let unwritten = unwritten_paths(node, self.id).map(|path| (path, DataContent::Empty));
        written.chain(unwritten).filter(|(path, _)| !self.is_cache(path)).collect()
    }
}

/// The rules for copies that may get their first files.
#[ext(FirstWrites)]
pub impl State {
    /// Returns the copy that a task has used, if its slot would be bound by files in it. A lost node does
    /// not count, because its report may never come.
    fn unbound_copy(&self, task: &Task) -> Option<UnboundCopy> {
        let node = self.node(used_node(task)?).filter(|node| node.has_contact())?;
        let service = self.service(task.service)?;
        let view = Some(DataView::of(self, service, service.current())).filter(DataView::guards_first_writes)?;
        let in_mounts = || view.unbound_mounts(task, node).filter(|_| !is_tied_to_data(service, service.current()));
        let in_image = view.unbound_image_volumes(task, node).into_iter().map(|(_, content)| content).max();
        Some(UnboundCopy { node: node.id, has_files: in_image.or_else(in_mounts)? != DataContent::Empty })
    }

    /// Returns whether a new mount takes the place of an unclaimed volume of the image. The node copies the files
    /// only if it gets their claim together with the new task.
    fn may_need_hand_over(&self, old: &Task) -> bool {
        let Some((service, node)) = self.service(old.service).zip(used_node(old).and_then(|id| self.node(id))) else {
            return false;
        };
        let view = DataView::of(self, service, service.current());
        let before = service.revision_of(old).map(|revision| DataView::of(self, service, revision));
        let is_newly_covered = |path| view.covers(path) && !before.is_some_and(|before| before.covers(path));
        view.unbound_image_volumes(old, node).into_iter().any(|(path, _)| is_newly_covered(path))
    }

    /// Returns whether a task may simply take the node of its predecessor. It may not if the node can be the
    /// cause of a failure, or if the new spec prefers other nodes.
    fn may_inherit_node(&self, new: &Task, old: &Task) -> bool {
        let preferences = |task: &Task| {
            let placement = &self.service(task.service)?.revision_of(task)?.task.placement;
            Some((&placement.spread, &placement.preferred, &placement.affinities, placement.strategy))
        };
        let has_failed = old.status.state.is_failure() && old.spec_version == new.spec_version;
        !has_failed && preferences(new) == preferences(old) && !self.may_need_hand_over(old)
    }

    /// Returns the earlier task that keeps a waiting task from other nodes, with its copy.
    fn unreported_writer(&self, waiting: &Task) -> Option<(&Task, UnboundCopy)> {
        let has_started = |task: &&Task| task.status.state == TaskState::Running || !task.is_live();
        let earlier = self.slot(waiting.service, waiting.slot).filter(|it| it.holds_resources()).filter(has_started);
        earlier.filter_map(|task| Some((task, self.unbound_copy(task)?))).last()
    }
}
