//! Protects the first write of a replica that has its own copy of a common name, or a volume of its image.
//!
//! Such a copy binds its slot only when it has files, and a task can write the first one at any time, also
//! during its stop. So the slot leaves the node only after the task has ended. The node sends its report on
//! the data before that end, and the dispatcher stores both in this order. For a lost node, see `left_files.rs`.

use std::time::Duration;

use skep_proto::model::data::image_volume_source;
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, Mode, Moment, Node, NodeId, Service, Slot, Task, TaskState};

use super::binding::{end_of_wait, used_node};
use super::{DataView, is_tied_to_data, mark_on};
use crate::feature;
use crate::store::State;

/// Time from the end of a task until a node of version 0.2 has reported the task's last files. It looks at once,
/// but its rate limit can delay the report by a second.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// The scheduler's reason for such a wait. It ends by itself, so a drain is not complete yet.
pub(crate) const REPORT_WAIT: &str =
    "waits for the previous task of its slot to stop, because that task may still write files";

/// Local data that a task may have written, and that does not bind its slot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnboundCopy {
    pub(crate) node: NodeId,
    /// Whether the node has reported files, so that a claim is due.
    pub(crate) has_files: bool,
    /// The time from which the node's report is final, or `None` before the end of the task.
    pub(crate) final_at: Option<Moment>,
}

impl UnboundCopy {
    /// Returns whether the copy may have files that the managers do not know. A time far in the future
    /// is from a leader with a fast clock.
    pub(crate) fn may_change(self, now: Moment) -> bool {
        self.final_at.is_none_or(|at| now < at && at <= now + 2 * REPORT_DELAY)
    }
}

impl DataView<'_> {
    /// Returns whether a first file binds a replica that was free before.
    pub(super) fn guards_first_writes(&self) -> bool {
        matches!(self.spec.mode, Mode::Replicated { .. })
            && self.task.placement.volume_move_after.is_none()
            && self.state.feature_level() >= feature::DATA_IDENTITY
    }

    /// Returns the content of the local sources that a task mounts, unless one of them binds its slot.
    fn unbound_mounts(&self, task: &Task, node: &Node) -> Option<DataContent> {
        let mut content = None;
        for mount in self.task.data_mounts().filter(|mount| mount.is_written) {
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

    /// Returns the content of the volumes that a single replica has got from its image, and has no claim on.
    fn unbound_image_volumes(&self, task: &Task, node: &Node) -> Option<DataContent> {
        let marks = &node.description.data.marks;
        self.state.unwritten_sources(node).filter(|_| self.claims_image_volumes())?;
        let name = self.spec.name.folded();
        let prefix = image_volume_source(self.id, "");
        let mut written = marks.sources.keys().filter(|source| source.starts_with(&prefix));
        if written.any(|source| self.state.claims().get(source, task.slot, &name).is_none()) {
            return Some(DataContent::Filled);
        }
        self.state.unwritten_paths(node, self.id).next().map(|_| DataContent::Empty)
    }
}

impl State {
    /// Returns the copy that a task has used, if its slot would be bound by files in it. A lost node does
    /// not count, because its report may never come.
    pub(crate) fn unbound_copy(&self, task: &Task) -> Option<UnboundCopy> {
        let node = self.node(used_node(task)?).filter(|node| node.has_contact())?;
        let service = self.service(task.service)?;
        let view = DataView::of(self, service, service.current());
        if !view.guards_first_writes() {
            return None;
        }
        let in_mounts = || view.unbound_mounts(task, node).filter(|_| !is_tied_to_data(service, service.current()));
        let content = match view.claims_image_volumes() {
            true => view.unbound_image_volumes(task, node).or_else(in_mounts),
            false => view.loose_content(task, node).max(in_mounts()),
        }?;
        let is_ordered = node.description.data.reports_first_writes();
        let delay = if is_ordered { Duration::ZERO } else { REPORT_DELAY };
        let final_at = (!task.holds_resources()).then(|| end_of_wait(task.status.applied_at, delay));
        Some(UnboundCopy { node: node.id, has_files: content != DataContent::Empty, final_at })
    }

    /// Returns whether a task has a volume of its image that will bind its slot if it has files in the end.
    pub(crate) fn has_unbound_image_volume(&self, task: &Task) -> bool {
        let Some(node) = used_node(task).and_then(|node| self.node(node)) else { return false };
        let view = self.service(task.service).map(|service| DataView::of(self, service, service.current()));
        view.is_some_and(|view| view.guards_first_writes() && view.unbound_image_volumes(task, node).is_some())
    }

    /// Returns the volumes that a task of a removed stack may have got from its image, on a node of version 0.2.
    /// Such a node reports them only after their first file, and without the name of their service.
    pub(crate) fn nameless_copy(&self, task: &Task) -> Option<UnboundCopy> {
        let service = self.service(task.service).filter(|it| it.removing && stack_of(&it.spec.labels).is_some())?;
        self.unknown_copy(task)
            .filter(|copy| DataView::of(self, service, service.current()).claims_at_removal(copy.node))
    }

    /// Returns the copy that any replica on a node of version 0.2 may have, also before its inspection.
    pub(crate) fn unknown_copy(&self, task: &Task) -> Option<UnboundCopy> {
        let node =
            self.node(used_node(task)?).filter(|node| node.has_contact() && node.description.data.is_complete)?;
        let final_at = (!task.holds_resources()).then(|| end_of_wait(task.status.applied_at, REPORT_DELAY));
        let is_due = self.feature_level() >= feature::DATA_IDENTITY && matches!(task.slot, Slot::Replica(_));
        is_due.then_some(UnboundCopy { node: node.id, has_files: false, final_at })
    }

    /// Returns whether a task follows one on a node of version 0.2 that may save to a volume of its image.
    pub(crate) fn follows_inspected_task(&self, task: &Task) -> bool {
        let nodes = self.slot(task.service, task.slot).filter_map(|old| self.node(old.node?));
        let mut older = nodes.filter(|node| !node.description.data.reports_first_writes());
        older.any(|node| self.unwritten_paths(node, task.service).next().is_some())
    }

    /// Returns a removed service with this name, while it has such a task.
    pub(crate) fn unreported_namesake(&self, name: &str) -> Option<(&Service, UnboundCopy)> {
        let mut former = self.removed_services().filter(|it| it.spec.name.as_str() == name);
        former.find_map(|it| Some((it, self.tasks_of(it.id).find_map(|task| self.nameless_copy(task))?)))
    }

    /// Returns whether a new mount may take the place of such a volume. The node copies the files only if it
    /// gets their claim together with the new task.
    pub(crate) fn may_need_hand_over(&self, new: &Task, old: &Task) -> bool {
        let mounts = |task: &Task| Some(&self.service(task.service)?.revision_of(task)?.task.container.mounts);
        mounts(new) != mounts(old) && self.has_unbound_image_volume(old)
    }

    /// Returns whether a task may simply take the node of its predecessor. It may not if the node can be the
    /// cause of a failure, or if the new spec prefers other nodes.
    pub(crate) fn may_inherit_node(&self, new: &Task, old: &Task) -> bool {
        let preferences = |task: &Task| {
            let placement = &self.service(task.service)?.revision_of(task)?.task.placement;
            Some((&placement.spread, &placement.preferred, &placement.affinities, placement.strategy))
        };
        let has_failed = old.status.state.is_failure() && old.spec_version == new.spec_version;
        !has_failed && preferences(new) == preferences(old) && !self.may_need_hand_over(new, old)
    }

    /// Returns the earlier task that keeps a waiting task from other nodes, with its copy.
    pub(crate) fn unreported_writer(&self, waiting: &Task, now: Moment) -> Option<(&Task, UnboundCopy)> {
        let has_started = |task: &&Task| task.status.state == TaskState::Running || !task.is_live();
        let earlier = self.slot(waiting.service, waiting.slot).filter(has_started);
        earlier.filter_map(|task| Some((task, self.unbound_copy(task).filter(|copy| copy.may_change(now))?))).last()
    }
}
