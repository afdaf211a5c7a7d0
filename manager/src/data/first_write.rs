//! Protects the first write of a replica that has its own copy of a common name.
//!
//! Such a copy binds its slot only when it has files, and a task can write the first one at any time, also
//! during its stop. So the slot leaves the node only after the task has ended, and the node has reported again.

use std::time::Duration;

use skep_proto::model::data_mark::DataContent;
use skep_proto::model::{DataKind, Mode, Moment, NodeId, Task, TaskState};

use super::binding::used_node;
use super::{DataView, is_tied_to_data, mark_on};
use crate::feature;
use crate::store::State;

/// Time from the end of a task until its node has reported the task's last files. A node looks at once, but
/// its rate limit can delay the report by a second.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// The scheduler's reason for such a wait. It ends by itself, so a drain is not complete yet.
pub(crate) const REPORT_WAIT: &str =
    "waits for the previous task of its slot to stop, and to leave no files on its node";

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

impl State {
    /// Returns the copy that a task has used, if its slot would be bound by files in it. A lost node does
    /// not count, because its report may never come.
    pub(crate) fn unbound_copy(&self, task: &Task) -> Option<UnboundCopy> {
        let node = self.node(used_node(task)?).filter(|node| node.has_contact())?;
        let service = self.service(task.service)?;
        let view = DataView::of(self, service, service.current());
        let is_guarded = matches!(service.spec.mode, Mode::Replicated { .. })
            && view.task.placement.volume_move_after.is_none()
            && !is_tied_to_data(service, service.current())
            && self.feature_level() >= feature::DATA_IDENTITY;
        let mut content = None;
        for mount in view.task.data_mounts().filter(|mount| is_guarded && mount.is_written) {
            if view.own_claim(&mount, task.slot).is_some_and(|claim| self.is_binding(claim) && !claim.is_shared) {
                return None;
            }
            let source = view.source_on(&mount, task.slot, node.id, "");
            let is_local = !matches!(view.kind(node.id, &source), Some(DataKind::Shared | DataKind::Old));
            if is_local && view.is_mounted_by(task, &view.source_in(&mount, task.slot)) {
                content = content.max(mark_on(node, &source).map(|mark| mark.content));
            }
        }
        let final_at = (!task.holds_resources()).then(|| task.status.applied_at + REPORT_DELAY);
        Some(UnboundCopy { node: node.id, has_files: content? != DataContent::Empty, final_at })
    }

    /// Returns whether a task may simply take the node of its predecessor. It may not if the node can be the
    /// cause of a failure, or if the new spec prefers other nodes.
    pub(crate) fn may_inherit_node(&self, new: &Task, old: &Task) -> bool {
        let preferences = |task: &Task| {
            let placement = &self.service(task.service)?.revision_of(task)?.task.placement;
            Some((&placement.spread, &placement.preferred, &placement.affinities, placement.strategy))
        };
        let has_failed = old.status.state.is_failure() && old.spec_version == new.spec_version;
        !has_failed && preferences(new) == preferences(old)
    }

    /// Returns the earlier task that keeps a waiting task from other nodes, with its copy.
    pub(crate) fn unreported_writer(&self, waiting: &Task, now: Moment) -> Option<(&Task, UnboundCopy)> {
        let has_started = |task: &&Task| task.status.state == TaskState::Running || !task.is_live();
        let earlier = self.slot(waiting.service, waiting.slot).filter(has_started);
        earlier.filter_map(|task| Some((task, self.unbound_copy(task).filter(|copy| copy.may_change(now))?))).last()
    }
}
