//! Derives the claims of a slot from one of its tasks, and from the report of that task's node.

use std::collections::BTreeSet;

use crate::data::DataIdentities;
use skep_proto::model::data::{image_volume_path, image_volume_source, is_temporary};
use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::model::{DataKind, DataMount, DesiredState, Node, NodeState, Service, Slot, Task, TaskState};

use super::tie::{depends_on_node, has_placeholder};
use super::{DataClaim, DataView, mark_on};
use skep_manager_state::store::State;

/// Returns whether the last report of a lost node counts no longer. A restore can take the files of a global
/// service away from such a node.
pub(super) fn is_outdated(node: &Node, slot: Slot) -> bool {
    matches!(slot, Slot::Node(_)) && node.status.state == NodeState::Down
}

/// Returns whether the program of a task has started.
fn has_run(task: &Task) -> bool {
    task.status.running_since.is_some() || matches!(task.status.state, TaskState::Complete | TaskState::Failed)
}

fn is_about_to_run(task: &Task) -> bool {
    !has_run(task) && task.holds_resources()
}

/// Returns whether a slot has gone on from a task to a later one.
fn has_moved_on(task: &Task, later: &Task) -> bool {
    // A lost node can return soon after its task has started elsewhere. Its task then stays.
    let is_cancelled = task.is_live() && later.desired == DesiredState::Remove;
    let is_placed_elsewhere = later.holds_resources() && later.node != task.node;
    !is_cancelled && (has_run(later) || is_placed_elsewhere)
}

/// Returns the oldest fitting task of a slot, among those from which the slot has not gone on.
fn first_current_task<'a>(tasks: &[&'a Task], fits: fn(&Task) -> bool) -> Option<&'a Task> {
    for (position, task) in tasks.iter().copied().enumerate() {
        let later_tasks = &tasks[position + 1..];
        if fits(task) && !later_tasks.iter().any(|later| has_moved_on(task, later)) {
            return Some(task);
        }
    }
    None
}

/// One slot's use of its data on a node.
#[derive(Clone, Copy)]
pub(super) struct DataUse<'a> {
    view: DataView<'a>,
    service: &'a Service,
    slot: Slot,
    node: &'a Node,
    task: &'a Task,
}

impl<'a> DataUse<'a> {
    /// Returns the uses of the last task of a slot that has run, and of a task that is about to run.
    pub(super) fn of_slot(state: &'a State, service: &'a Service, tasks: &[&'a Task]) -> Vec<Self> {
        let last = first_current_task(tasks, has_run);
        let next = first_current_task(tasks, is_about_to_run);
        last.into_iter().chain(next).filter_map(|task| Self::of_task(state, service, task)).collect()
    }

    fn of_task(state: &'a State, service: &'a Service, task: &'a Task) -> Option<Self> {
        let view = DataView::of(state, service, service.revision_of(task)?);
        Some(Self { view, service, slot: task.slot, node: state.node(task.node?)?, task })
    }

    fn is_running(&self) -> bool {
        has_run(self.task) && self.task.desired.is_live() && self.task.holds_resources()
    }

    /// Returns the claims that differ from the stored ones.
    pub(super) fn claims(&self) -> Vec<DataClaim> {
        let mut claims = Vec::new();
        let mut seen = BTreeSet::new();
        for (mount, target) in self.view.written_targets() {
            // The node renames the volume of a former service when the task takes it.
            if self.is_of_former_service(&mount.source) {
                continue;
            }
            let is_new_source = seen.insert(self.view.source_on(&mount, self.slot, self.node.id, ""));
            if is_new_source {
                claims.extend(self.claim(&mount, target));
            }
        }
        claims
    }

    /// Returns whether a source is the volume of an image, and has the id of another service.
    fn is_of_former_service(&self, source: &str) -> bool {
        image_volume_path(source).is_some_and(|path| source != image_volume_source(self.service.id, path))
    }

    /// Returns the new claim on the source of a mount, or `None` if the stored one stays.
    fn claim(&self, mount: &DataMount, target: &str) -> Option<DataClaim> {
        let state = self.view.state;
        let seen = self.seen_claim(mount, target);
        let stored = state.claims().get(&seen.source, self.slot, &seen.service);
        let is_old_copy = self.node.description.data.kind(&seen.source) == Some(DataKind::Old);
        let is_held = stored.is_some_and(|it| it.is_hold()) && !self.is_running();
        if is_old_copy || is_held {
            return None;
        }
        let own = self.view.own_claim(mount, self.slot).filter(|own| own.place().is_some());
        let mut next = match own {
            Some(own) => self.claim_after(own, seen)?,
            None => self.claim_without_own(mount, seen)?,
        };
        if self.service.removing && !next.is_filled() {
            return None;
        }
        next.left = if self.service.removing { own.map_or(state.index(), |own| own.left) } else { 0 };
        if let Some(stored) = stored {
            let is_used = self.is_running() && state.claimant(&next).is_some();
            next.abandoned_turn = if is_used { 0 } else { stored.abandoned_turn };
            next.partners.clone_from(&stored.partners);
            next.stack_shape = stored.stack_shape;
        }
        if stored == Some(&next) { None } else { Some(next) }
    }

    /// Returns a claim on the copy that the node has for a mount, without any history.
    fn seen_claim(&self, mount: &DataMount, target: &str) -> DataClaim {
        let source = self.view.source_on(mount, self.slot, self.node.id, "");
        let mark = match mark_on(self.node, &source) {
            Some(reported) => reported,
            None if self.has_written_unseen(mount, &source) => DataClaim::ASSUMED,
            None => DataMark::default(),
        };
        let since = self.view.state.index() + 1;
        DataClaim { mark, since, ..self.view.new_claim(&source, target, self.slot, self.node.id) }
    }

    /// Returns the claim of a slot that has none on a copy. It continues the claim that the slot inherits, if any.
    fn claim_without_own(&self, mount: &DataMount, seen: DataClaim) -> Option<DataClaim> {
        let inherited = self.view.inherited_claim(mount, &seen.source, self.slot);
        let Some(inherited) = inherited.filter(|other| !self.has_run_apart_from(other, &seen)) else {
            return self.first_claim(seen, mount);
        };
        if self.service.removing { None } else { self.claim_after(inherited, seen) }
    }

    /// Returns the claim that follows a known one, or `None` if the use of the seen copy changes nothing.
    fn claim_after(&self, known: &DataClaim, seen: DataClaim) -> Option<DataClaim> {
        if !has_run(self.task) || is_outdated(self.node, self.slot) {
            return None;
        }
        let is_same_node = known.node == self.node.id;
        let takes_any_copy = known.mark.id.is_none() && is_same_node;
        if takes_any_copy {
            return Some(seen.with_history_of(known));
        }
        if !self.is_newer_than(known, seen.mark) {
            return None;
        }
        let is_same_copy = known.mark.id.is_some() && seen.mark.satisfies(known.mark);
        if is_same_copy {
            let mark = DataMark { content: seen.mark.content.max(known.mark.content), ..seen.mark };
            return Some(DataClaim { mark, ..seen }.with_history_of(known));
        }
        // The disk can vanish below a running task, so only the spec lets a slot leave its files.
        let is_other_copy = !is_same_node || mark_on(self.node, &seen.source).is_some();
        if is_other_copy && self.may_leave(known, seen.mark) { Some(seen) } else { None }
    }

    /// Returns whether the slot owns a source that it has used, and that the report of its node leaves out.
    fn has_written_unseen(&self, mount: &DataMount, source: &str) -> bool {
        let is_owned = self.view.task.owned_mounts(self.service.spec.mode).any(|it| it == *mount);
        let may_be_local = self.view.kind(self.node.id, source).is_none_or(DataKind::is_local);
        let may_hold_data = may_be_local && !is_temporary(source.as_ref());
        is_owned && may_hold_data && has_run(self.task) && !depends_on_node(mount)
    }

    /// Returns whether the task has run on a copy of its own, because it got its node before another service's claim.
    fn has_run_apart_from(&self, other: &DataClaim, seen: &DataClaim) -> bool {
        if !has_run(self.task) || other.service == seen.service {
            return false;
        }
        let has_other_id = seen.mark.id.is_some() && other.mark.id != seen.mark.id;
        let is_other_copy = other.node != seen.node && has_other_id;
        // An empty directory can be the mount point of shared storage.
        let may_fill = self.is_running() && !other.is_shared;
        is_other_copy && (seen.is_filled() || may_fill)
    }

    /// Returns whether the task has used its data after a claim was made. The leader may see a short task
    /// only after its end. It then counts if it has left files, and no user has chosen other data.
    fn is_newer_than(&self, known: &DataClaim, seen: DataMark) -> bool {
        let is_later = self.task.meta.version > known.since;
        let is_chosen_by_user = known.replaces.is_some();
        if self.is_running() {
            let is_chosen_elsewhere = is_chosen_by_user && known.node != self.node.id;
            return is_later || !is_chosen_elsewhere;
        }
        let has_left_files = seen.content != DataContent::Empty;
        is_later && has_left_files && !is_chosen_by_user && known.mark.id.is_some()
    }

    fn may_leave(&self, known: &DataClaim, seen: DataMark) -> bool {
        // A replaced copy that returns can hide files whose report the claim has not followed yet.
        let has_returned = known.node == self.node.id && known.replaces.is_some() && known.replaces == seen.id;
        let is_empty = !known.is_filled() && known.mark.id.is_some() && !has_returned;
        is_empty || self.service.spec.task.placement.volume_move_after.is_some()
    }

    /// Returns whether this slot is the single replica, and not one that a scale-down removes.
    fn is_only_replica(&self) -> bool {
        if !self.view.claims_image_volumes() {
            return false;
        }
        let mut others = self.view.state.tasks_of(self.service.id).filter(|it| it.slot != self.slot);
        if self.task.is_live() { others.all(|other| !other.is_live()) } else { others.next().is_none() }
    }

    /// Returns the claim of a slot that has none yet.
    fn first_claim(&self, seen: DataClaim, mount: &DataMount) -> Option<DataClaim> {
        let (state, service) = (self.view.state, self.service);
        // Only a stack returns to the volume of its image after a removal.
        let is_final = service.removing && seen.stack.is_empty();
        if image_volume_path(&seen.source).is_some() && (is_final || !self.is_only_replica()) {
            return None;
        }
        // The successor of a removed service has taken this copy over already.
        let is_taken = |other: &DataClaim| !other.is_left() && other.mark.id == seen.mark.id;
        if service.removing && state.claims().on_source(&seen.source).any(is_taken) {
            return None;
        }
        // A task that has failed to get the files of its image's volume must leave them to the next one.
        if self.awaits_hand_over(&seen) {
            return None;
        }
        // A node reports a path that depends on the node only after a claim has named it.
        let is_unwatched = has_placeholder(&self.view.source_in(mount, Slot::Replica(1)))
            && mark_on(self.node, &seen.source).is_none();
        let is_known = seen.mark.id.is_some() || seen.is_assumed() || is_unwatched;
        // The node may still reject a task that has not run, because it finds other data.
        let has_unclaimed_files = || seen.is_filled() && state.claims().on_source(&seen.source).next().is_none();
        let is_used = has_run(self.task) || has_unclaimed_files();
        if is_known && is_used { Some(seen) } else { None }
    }

    /// Returns whether the node has yet to copy a volume of the image into the seen copy.
    fn awaits_hand_over(&self, seen: &DataClaim) -> bool {
        if seen.is_filled() || self.task.status.running_since.is_some() {
            return false;
        }
        let old = self.view.replaced_claim(&seen.source, &seen.target, self.slot);
        old.is_some_and(|old| self.view.can_hand_over(old))
    }
}
