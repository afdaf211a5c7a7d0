//! Records which data each slot has used.

use std::collections::BTreeSet;

use skep_proto::model::data::image_volume_path;
use skep_proto::model::data_mark::DataMark;
use skep_proto::model::{DataKind, DataMount, DesiredState, Node, Service, Slot, Task, TaskState, VolumeMove};

use super::{EarlierCause, EarlierView, mark_on};
use crate::store::DataClaim;
use crate::store::apply::ApplyContext;
use crate::store::migrate::OldRule;
use crate::store::state::State;
use crate::store::task_table::Handle;

/// Returns whether the program of a task has started.
fn has_run(task: &Task) -> bool {
    task.status.running_since.is_some() || matches!(task.status.state, TaskState::Complete | TaskState::Failed)
}

/// One slot's use of its data on a node.
#[derive(Clone, Copy)]
struct DataUse<'a> {
    view: EarlierView<'a>,
    service: &'a Service,
    slot: Slot,
    node: &'a Node,
    has_run: bool,
    /// Whether the program uses the data now, or has done so until this transaction.
    is_current: bool,
}

impl DataUse<'_> {
    /// Returns the new claim on the source of a mount, or `None` if the stored one stays.
    fn claim(&self, state: &State, mount: &DataMount, target: &str) -> Option<DataClaim> {
        let source = self.view.source_on(mount, self.slot, self.node.id, "");
        let reported = mark_on(self.node, &source);
        let mark = reported.unwrap_or_default();
        let seen = DataClaim { mark, ..self.view.new_claim(&source, target, self.slot, self.node.id) };
        let own = self.view.own_claim(mount, self.slot).filter(|own| own.node != DataClaim::ANY_NODE);
        let known = own.or_else(|| self.view.inherited_claim(mount, &source, self.slot));
        if self.node.description.data.kind(&source) == Some(DataKind::Old) || (known.is_some() && !self.has_run) {
            return None;
        }
        let next = match known {
            None => self.first_claim(state, seen, mount)?,
            Some(known) if known.mark.id.is_none() && known.node == self.node.id => seen.with_history_of(known),
            Some(_) if !self.is_current => return None,
            Some(known) if known.mark.id.is_some() && mark.satisfies(known.mark) => {
                let mark = DataMark { content: mark.content.max(known.mark.content), ..mark };
                DataClaim { mark, ..seen }.with_history_of(known)
            }
            // The disk can vanish below a running task, so only the spec lets a slot leave its files.
            Some(known) if self.may_leave(known) && (reported.is_some() || known.node != self.node.id) => seen,
            Some(_) => return None,
        };
        let is_kept = !self.service.removing || next.is_filled();
        let left = if self.service.removing { own.map_or(state.index(), |own| own.left) } else { 0 };
        Some(DataClaim { left, ..next }).filter(|next| is_kept && Some(next) != own)
    }

    fn may_leave(&self, known: &DataClaim) -> bool {
        let is_empty = !known.is_filled() && known.mark.id.is_some();
        is_empty || self.service.spec.task.placement.volume_move_after.is_some()
    }

    /// Returns the claim of a slot that has none yet.
    fn first_claim(&self, state: &State, seen: DataClaim, mount: &DataMount) -> Option<DataClaim> {
        if image_volume_path(&seen.source).is_some() && (self.service.removing || !self.view.claims_image_volumes()) {
            return None;
        }
        // The successor of a removed service has taken this copy over already.
        let is_taken = |other: &DataClaim| other.left == 0 && other.mark.id == seen.mark.id;
        if self.service.removing && state.claims.on_source(&seen.source).any(is_taken) {
            return None;
        }
        // A node reports a path that depends on the node only after a claim has named it.
        let is_unwatched = self.view.source_in(mount, Slot::Replica(1)).contains("{{");
        let is_known = seen.mark.id.is_some() || (is_unwatched && mark_on(self.node, &seen.source).is_none());
        // The node may still reject a task that has not run, because it finds other data.
        let is_used = self.has_run || (seen.is_filled() && state.claims.on_source(&seen.source).next().is_none());
        // A service from an earlier level knows only the node of its original data.
        let original =
            state.earlier_volume_node(self.service, Slot::Replica(1)).or(self.service.placement_status.last_node);
        let is_first = || state.claims.on_node(seen.node).all(|other| other.service != seen.service);
        let since = if original == Some(seen.node) && !self.service.spec.mode.is_single() && is_first() {
            0
        } else {
            seen.since
        };
        (is_known && is_used).then_some(DataClaim { since, ..seen })
    }

    fn claims(&self, state: &State) -> Vec<DataClaim> {
        let written = self.view.written_targets();
        written.filter_map(|(mount, target)| self.claim(state, &mount, target)).collect()
    }
}

impl State {
    /// Returns the claims that a task adds or changes. Only the last task of a slot that has run counts.
    fn claims_of_task(&self, task: &Task, is_reported: bool) -> Vec<DataClaim> {
        let find = || {
            let service = self.service(task.service)?;
            let revision = service.revision_of(task).filter(|it| EarlierView::of(self, service, it).writes_data())?;
            let mut later = self.slot(service.id, task.slot).skip_while(|other| other.id != task.id).skip(1);
            let is_replaced = service.removing && self.service_by_name(service.spec.name.as_str()).is_some();
            let is_cancelled = |next: &Task| task.is_live() && next.desired == DesiredState::Remove;
            let has_moved_on = |next: &Task| {
                !is_cancelled(next) && (has_run(next) || (next.holds_resources() && next.node != task.node))
            };
            let counts = (has_run(task) || task.holds_resources()) && !is_replaced && !later.any(has_moved_on);
            // A task that was stopped before the report of its start has still used the data last.
            let is_last =
                || !self.slot(service.id, task.slot).any(|it| it.id != task.id && it.is_live() && has_run(it));
            counts.then_some(DataUse {
                view: EarlierView::of(self, service, revision),
                service,
                slot: task.slot,
                node: self.node(task.node?)?,
                has_run: has_run(task),
                is_current: if task.desired.is_live() {
                    is_reported || task.holds_resources()
                } else {
                    is_reported && is_last()
                },
            })
        };
        find().map(|it| it.claims(self)).unwrap_or_default()
    }

    /// Returns whether a slot was placed on another node while its copy was empty. Files that appear in
    /// the copy afterwards must not call the slot back from the data that it writes there.
    fn earlier_has_left_empty_copy(&self, claim: &DataClaim) -> bool {
        let is_elsewhere = |task: &Task| task.is_live() && task.holds_resources() && task.node != Some(claim.node);
        !self.earlier_is_binding(claim)
            && self.earlier_claimant(claim).is_some_and(|it| self.slot(it.id, claim.slot).any(is_elsewhere))
    }

    /// Returns whether the removal of a service ends the wait in a claim that names it as the rival.
    pub(in crate::store) fn earlier_ends_wait(&self, removed: &Service, claim: &DataClaim) -> bool {
        let view = EarlierView::of(self, removed, removed.current());
        let mut sources = view.written_targets().map(|(mount, _)| view.source_in(&mount, Slot::Replica(1)));
        claim.slot == Slot::Replica(1) && sources.any(|source| source == claim.source)
    }

    /// Returns whether a claim outlives its service.
    pub(in crate::store) fn earlier_is_left_behind(&self, removed: &Service, claim: &DataClaim) -> bool {
        let is_last_used = || claim.left > 0 || EarlierView::of(self, removed, removed.current()).writes_data_of(claim);
        let matters = image_volume_path(&claim.source).is_none()
            || (!claim.stack.is_empty() && self.earlier_has_image_volume(claim) && is_last_used());
        claim.mark.id.is_some() && matters
    }

    /// Returns whether a claim follows a move of its volume.
    pub(in crate::store) fn earlier_is_moved(&self, claim: &DataClaim, it: &VolumeMove) -> bool {
        self.node(it.source).is_some_and(|node| mark_on(node, &claim.source).is_some())
            && self.earlier_nodes_with_data(claim).contains(&it.source)
    }

    /// Returns the claims for the slots that an earlier level has bound to a node, and that have no task.
    fn claims_of_idle_slots(&self, node: &Node) -> Vec<DataClaim> {
        let mut all = Vec::new();
        let names_node =
            |service: &Service| service.placement_status.volume_nodes.values().any(|it| it.node == node.id);
        for service in self.services().filter(|service| !service.removing && names_node(service)) {
            let view = EarlierView::of(self, service, service.current());
            for slot in service.placement_status.volume_nodes.keys().copied().map(Slot::Replica) {
                let is_idle = self.slot(service.id, slot).next().is_none()
                    && (service.spec.task.has_slot_data() || self.tasks_of(service.id).next().is_none());
                if is_idle && self.earlier_volume_node(service, slot) == Some(node.id) {
                    all.extend(DataUse { view, service, slot, node, has_run: true, is_current: false }.claims(self));
                }
            }
        }
        all
    }
}

impl ApplyContext<'_> {
    fn makes_claims(&self) -> bool {
        self.state.follows(OldRule::ApplyMakesClaims) && !self.state.follows(OldRule::NoDataIdentity)
    }

    fn put_claim(&mut self, claim: DataClaim) {
        self.write_claim(claim.key(), Some(claim));
    }

    /// Stores the claim of a slot that uses its data. The slot's service takes over from the removed
    /// services that have left this data behind, with the copies of their other slots.
    fn record(&mut self, claim: DataClaim) {
        let state = &*self.state;
        let is_left =
            |other: &&DataClaim| other.service != claim.service && state.service_by_name(&other.service).is_none();
        let here = state.claims.on_node(claim.node).filter(|other| other.source == claim.source);
        let same = state.claims.on_slot(&claim.source, claim.slot).filter(|other| other.mark.id == claim.mark.id);
        let former: BTreeSet<&String> = here.chain(same).filter(is_left).map(|other| &other.service).collect();
        let left = former.into_iter().flat_map(|name| state.claims.of_service(name));
        let left: Vec<DataClaim> = left.filter(|other| other.source == claim.source).cloned().collect();
        for old in left {
            self.write_claim(old.key(), None);
            let is_free = self.state.claims.get(&old.source, old.slot, &claim.service).is_none();
            if is_free && old.slot != claim.slot && (old.node != claim.node || old.since > claim.since) {
                self.put_claim(DataClaim {
                    service: claim.service.clone(),
                    stack: claim.stack.clone(),
                    left: 0,
                    // Files that are reported late must not outrank the copy on which the service has begun.
                    since: if old.is_filled() { old.since } else { self.state.index },
                    ..old
                });
            }
        }
        self.put_claim(claim);
    }

    /// Gives the slot of a new task the claims that it takes over from removed services. So the slot
    /// keeps its rank in a scale-down, also if it must wait for this data.
    pub(in crate::store) fn inherit_claims(&mut self, handle: Handle) {
        if !self.state.follows(OldRule::ApplyMakesClaims) {
            return;
        }
        let (state, task) = (&*self.state, self.state.tasks.get(handle));
        let Some(service) = state.service(task.service) else { return };
        let Some(revision) = service.revision_of(task).filter(|it| !it.task.container.mounts.is_empty()) else {
            return;
        };
        let view = EarlierView::of(state, service, revision);
        let inherited = view.ties(task.slot).into_iter().filter_map(|tie| match tie.cause {
            EarlierCause::Claim(old) if state.service_by_name(&old.service).is_none() => {
                let DataClaim { mark, is_shared, lost_at, .. } = *old;
                let new = view.new_claim(&tie.source, tie.target, task.slot, old.node);
                Some(DataClaim { hostname: old.hostname.clone(), mark, is_shared, lost_at, ..new }.with_history_of(old))
            }
            _ => None,
        });
        inherited.collect::<Vec<_>>().into_iter().for_each(|claim| self.record(claim));
    }

    /// Records the data of a task whose state a node has reported.
    pub(in crate::store) fn record_data_of_task(&mut self, handle: Handle) {
        if self.makes_claims() {
            let claims = self.state.claims_of_task(self.state.tasks.get(handle), true);
            claims.into_iter().for_each(|claim| self.record(claim));
        }
    }

    /// Returns a slot to the data of its older task, if that task stays in place of this one. This happens
    /// when a lost node returns soon after its task has started elsewhere.
    pub(in crate::store) fn record_data_of_predecessor(&mut self, handle: Handle) {
        let task = self.state.tasks.get(handle);
        if self.makes_claims() && task.desired == DesiredState::Remove {
            let older = self.state.slot(task.service, task.slot).take_while(|other| other.id != task.id);
            let staying = older.filter(|other| other.is_live()).last();
            let claims = staying.map(|other| self.state.claims_of_task(other, false)).unwrap_or_default();
            claims.into_iter().for_each(|claim| self.record(claim));
        }
    }

    /// Updates the claims after a node has reported other data than `before`.
    pub(in crate::store) fn record_data_of_node(&mut self, before: &Node) {
        if !self.state.follows(OldRule::ApplyMakesClaims) {
            return;
        }
        let Some(node) = self.state.node(before.id).cloned() else { return };
        let marks = &node.description.data.marks;
        let deleted: BTreeSet<_> = marks.deleted.iter().collect();
        for claim in self.state.claims.on_node(node.id).cloned().collect::<Vec<_>>() {
            let mark = marks.sources.get(&claim.source).filter(|mark| mark.id.is_some() && mark.id == claim.mark.id);
            // The list of deleted copies has no anonymous volumes.
            let is_gone = claim.left > 0
                && image_volume_path(&claim.source).is_some()
                && mark.is_none()
                && node.description.data.is_complete;
            if is_gone || claim.mark.id.is_some_and(|id| deleted.contains(&id)) {
                self.write_claim(claim.key(), None);
            } else if let Some(content) = mark.map(|mark| mark.content).filter(|it| *it > claim.mark.content)
                && !self.state.earlier_has_left_empty_copy(&claim)
            {
                self.put_claim(DataClaim { mark: DataMark { content, ..claim.mark }, ..claim });
            }
        }
        let tasks = self.state.tasks_on(node.id);
        let mut claims: Vec<_> = tasks.flat_map(|task| self.state.claims_of_task(task, false)).collect();
        let had_paths = before.description.data.marks.sources.keys().any(|source| source.starts_with('/'));
        if before.description.data.marks.sources.is_empty() || (!had_paths && !node.description.data.paths.is_empty()) {
            claims.extend(self.state.claims_of_idle_slots(&node));
        }
        claims.into_iter().for_each(|claim| self.record(claim));
        if marks.given_up != before.description.data.marks.given_up {
            self.stop_tasks_on_given_up_data();
        }
    }

    /// Stops the tasks that restored managers have placed before they heard of a user's choice.
    fn stop_tasks_on_given_up_data(&mut self) {
        let state = &*self.state;
        let mut stale = Vec::new();
        for claim in state.claims.iter().filter(|claim| state.earlier_is_given_up(claim)) {
            let tasks =
                state.earlier_claimant(claim).into_iter().flat_map(|service| state.slot(service.id, claim.slot));
            stale.extend(tasks.filter(|it| it.is_live() && it.holds_resources()).map(|it| (it.id, it.meta.version)));
        }
        for (task, version) in stale {
            // The second claim of a slot finds its task stopped already.
            let _ = self.set_desired(task, version, DesiredState::Shutdown);
        }
    }
}
