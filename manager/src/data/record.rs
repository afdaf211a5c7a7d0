//! Derives from the reports of the nodes which data each slot has used.
//!
//! The rules compare states, so they must reach a state in which nothing is due: no rule may undo another.
//! `scheduler/claims.rs` bounds the harm if one does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::model::cache::has_only_caches;
use skep_proto::model::data::{image_volume_path, image_volume_source, is_temporary};
use skep_proto::model::data_mark::{DataContent, DataMark};
use skep_proto::model::{DataKind, DataMount, DesiredState, Node, NodeState, Revision, Service, Slot, Task, TaskState};

use super::tie::is_same_path;
use super::{DataClaim, DataView, TieCause, is_tied_to_data, mark_on};
use crate::store::{Change, ClaimKey, ClaimUpdate, State};

/// Number of updates at which a proposal is full. The next one follows at once.
const UPDATES_MAX: usize = 2_048;

/// The result of a search for the changes that the claims need.
#[derive(Debug, Default)]
pub(crate) struct DueClaims {
    /// No task with data may be placed until there are none.
    pub(crate) changes: Vec<Change>,
    /// The claims that the rules want to change, also the frozen ones.
    pub(crate) wanted: BTreeSet<ClaimKey>,
    /// The number of uses of data that the search has read.
    pub(crate) uses: usize,
}

/// Finds the next changes that the claims need, except for the `frozen` ones.
pub(crate) fn due_claims(state: &State, frozen: &BTreeSet<ClaimKey>) -> DueClaims {
    let mut batch = ClaimBatch { state, frozen, claims: BTreeMap::new(), wanted: BTreeSet::new() };
    batch.follow_reports();
    // Each step builds on the stored result of the steps before it.
    let uses = if batch.claims.is_empty() { batch.follow_tasks() } else { 0 };
    if batch.claims.is_empty() {
        batch.prepare_placements();
    }
    let update = |((source, slot, service), after): (ClaimKey, _)| ClaimUpdate {
        before: state.claims().get(&source, slot, &service).cloned(),
        after,
    };
    let changes = match batch.claims.is_empty() {
        true => state.stops_for_given_up_data(),
        false => vec![Change::UpdateClaims(batch.claims.into_iter().map(update).collect())],
    };
    DueClaims { changes, wanted: batch.wanted, uses }
}

/// Returns whether the program of a task has started.
fn has_run(task: &Task) -> bool {
    task.status.running_since.is_some() || matches!(task.status.state, TaskState::Complete | TaskState::Failed)
}

/// The updates of one proposal.
struct ClaimBatch<'a> {
    state: &'a State,
    frozen: &'a BTreeSet<ClaimKey>,
    claims: BTreeMap<ClaimKey, Option<DataClaim>>,
    wanted: BTreeSet<ClaimKey>,
}

impl ClaimBatch<'_> {
    /// Adds writes that belong together. If one of their claims has a write already, they must wait.
    fn add(&mut self, writes: Vec<(ClaimKey, Option<DataClaim>)>) {
        if self.claims.len() >= UPDATES_MAX || writes.iter().any(|(key, _)| self.claims.contains_key(key)) {
            return;
        }
        self.wanted.extend(writes.iter().map(|(key, _)| key.clone()));
        if writes.iter().all(|(key, _)| !self.frozen.contains(key)) {
            self.claims.extend(writes);
        }
    }

    /// Lets each claim follow the last report of its node, and the spec of its service.
    fn follow_reports(&mut self) {
        let state = self.state;
        for claim in state.claims().iter().map(Arc::as_ref) {
            if state.is_deleted(claim) {
                // The data that the slot had left for the deleted copy does not become its data again.
                let is_older = |it: &&DataClaim| {
                    it.is_abandoned() && !claim.is_abandoned() && it.target == claim.target && it.since < claim.since
                };
                let older = state.claims().of_slot(&claim.service, claim.slot).filter(is_older);
                self.add(older.map(DataClaim::key).chain([claim.key()]).map(|key| (key, None)).collect());
                continue;
            }
            let reported = state.node(claim.node).and_then(|node| mark_on(node, &claim.source));
            let is_shared = || state.data_holders(&claim.source).any(|it| it == (claim.node, DataKind::Shared));
            if claim.is_assumed() && (reported.is_some() || is_shared()) {
                let mark = reported.unwrap_or_default();
                let seen = mark.id.map(|_| DataClaim { mark, is_shared: is_shared(), ..claim.clone() });
                self.add(vec![(claim.key(), seen)]);
                continue;
            }
            if state.is_disowned(claim) {
                self.add(vec![(claim.key(), None)]);
                continue;
            }
            let mut next = claim.clone();
            // The restored state knows that the slot has left this copy, so a return to it needs no further decision.
            if claim.is_abandoned() && state.is_given_up(claim) {
                next = DataClaim { epoch: state.epoch_of_claims(), replaces: None, ..next };
            }
            next.mark.content =
                state.reported_mark(claim).map_or(next.mark.content, |it| it.content.max(next.mark.content));
            next.named_after = state.due_named_after(claim);
            match state.service_by_name(&claim.service) {
                // The service was removed between the decision on this claim and its commit.
                None if !claim.is_left() => next.left = state.index(),
                None => {}
                Some(_) => {
                    next.abandoned_turn = state.due_turn(claim);
                    if next.is_abandoned() && !claim.is_abandoned() {
                        // A rollback may return the service to the writers beside which it has run.
                        let others =
                            state.steady_writers(&claim.source).filter(|_| !claim.is_hold() && !claim.is_left());
                        let all: BTreeSet<&String> =
                            others.filter(|it| **it != claim.service).chain(&claim.partners).collect();
                        next.partners = all.into_iter().cloned().collect();
                    }
                }
            }
            if next != *claim {
                self.add(vec![(claim.key(), Some(next))]);
            }
        }
    }

    /// Records the data of the tasks that have a node. Returns the number of uses.
    fn follow_tasks(&mut self) -> usize {
        let state = self.state;
        let mut count = 0;
        let has_image_volumes = state.reported_sources(":").next().is_some();
        for service in state.services() {
            let has_mounts = service.revisions.values().any(|it| !it.task.container.mounts.is_empty());
            if !(has_mounts || has_image_volumes) {
                continue;
            }
            let writes_data = |it: &Arc<Revision>| DataView::of(state, service, it).writes_data();
            if !state.has_successor(service) && service.revisions.values().any(writes_data) {
                let uses = state.slots(service.id).flat_map(|(_, tasks)| DataUse::of_slot(state, service, &tasks));
                for data_use in uses {
                    count += 1;
                    data_use
                        .claims()
                        .into_iter()
                        .filter(|it| !state.is_disowned(it))
                        .for_each(|claim| self.record(claim));
                }
            }
        }
        count
    }

    /// Holds a service that would be an undeclared writer. Otherwise gives its waiting slots the claims that
    /// they take over from removed services. So a slot keeps its rank in a scale-down, also while it waits.
    fn prepare_placements(&mut self) {
        let state = self.state;
        for ((service, version), tasks) in state.unassigned() {
            let Some(service) = state.service(service).filter(|it| !it.removing) else { continue };
            let Some(revision) = service.revisions.get(&version) else { continue };
            if revision.task.container.mounts.is_empty() {
                continue;
            }
            let view = DataView::of(state, service, revision);
            let holds = view.missing_holds(service);
            if !holds.is_empty() {
                self.add(holds.into_iter().map(|hold| (hold.key(), Some(hold))).collect());
                continue;
            }
            tasks.for_each(|task| self.take_over(&view, task.slot));
        }
    }

    /// Gives a slot the claims of removed services on its data.
    fn take_over(&mut self, view: &DataView<'_>, slot: Slot) {
        for tie in view.ties(slot) {
            if let TieCause::Claim(old) = tie.cause
                && self.state.service_by_name(&old.service).is_none()
            {
                let DataClaim { mark, is_shared, lost_at, .. } = *old;
                let new = view.new_claim(&tie.source, tie.target, slot, old.node);
                let hostname = old.hostname.clone();
                let is_renamed = old.slot == slot && view.is_renamed_from(old);
                let named_after = if is_renamed { old.named_after.or(new.named_after) } else { new.named_after };
                self.record(DataClaim { hostname, mark, is_shared, lost_at, named_after, ..new }.with_history_of(old));
            }
        }
    }

    /// Adds the claim of a slot that uses its data. The slot's service takes over from the removed
    /// services that have left this data behind, with the copies of their other slots. A neighbor that
    /// mounts it at another path leaves them their claims, because these guard their return.
    fn record(&mut self, claim: DataClaim) {
        let (state, claims) = (self.state, self.state.claims());
        let is_left =
            |other: &&DataClaim| other.service != claim.service && state.service_by_name(&other.service).is_none();
        let is_same = |it: &&DataClaim| {
            it.node == claim.node || (it.mark.id.is_some() && (it.slot, it.mark.id) == (claim.slot, claim.mark.id))
        };
        let former = claims.on_source(&claim.source).filter(is_same).filter(is_left).filter(|_| !claim.is_left());
        let former: BTreeSet<&String> = former.map(|other| &other.service).collect();
        let mut writes = BTreeMap::new();
        for old in claims.on_source(&claim.source).filter(|other| former.contains(&other.service)) {
            if old.stack.is_empty() || old.stack != claim.stack || is_same_path(&old.target, &claim.target) {
                writes.insert(old.key(), None);
            }
            let is_free = claims.get(&old.source, old.slot, &claim.service).is_none();
            if is_free && old.slot != claim.slot && (old.node != claim.node || old.since > claim.since) {
                let is_renamed = old.image == claim.image && is_same_path(&old.target, &claim.target);
                let heir = DataClaim {
                    named_after: if is_renamed { old.named_after } else { None },
                    service: claim.service.clone(),
                    stack: claim.stack.clone(),
                    left: 0,
                    // Files that are reported late must not outrank the copy on which the service has begun.
                    since: if old.is_filled() { old.since } else { state.index() + 1 },
                    abandoned_turn: 0,
                    partners: Vec::new(),
                    ..old.clone()
                };
                writes.entry(heir.key()).or_insert(Some(heir));
            }
        }
        writes.insert(claim.key(), Some(claim));
        self.add(writes.into_iter().collect());
    }
}

impl State {
    /// Returns whether the leader is about to derive a first claim from the tasks of a slot.
    pub(crate) fn awaits_first_claim(&self, service: &Service, tasks: &[&Task]) -> bool {
        let is_first =
            |it: DataClaim| self.claims().get(&it.source, it.slot, &it.service).is_none() && !self.is_disowned(&it);
        let may_have_files = |task: &&Task| {
            service.revision_of(task).is_some_and(|it| is_tied_to_data(service, it))
                || self.unbound_copy(task).is_some_and(|copy| copy.has_files)
        };
        tasks.iter().any(may_have_files)
            && !self.has_successor(service)
            && DataUse::of_slot(self, service, tasks).iter().flat_map(DataUse::claims).any(is_first)
    }

    /// Returns whether the files of a claim are no data under the present spec of its service.
    fn is_disowned(&self, claim: &DataClaim) -> bool {
        let Some(service) = self.service_by_name(&claim.service) else { return false };
        let view = DataView::of(self, service, service.current());
        if image_volume_path(&claim.source).is_some() {
            return view.is_cache(&claim.target) || (view.has_several_replicas() && !view.covers(&claim.target));
        }
        let mut mounts =
            service.spec.task.data_targets().filter(|(mount, _)| view.is_mount_of(mount, claim)).peekable();
        has_only_caches(&service.spec.labels) || (mounts.peek().is_some() && mounts.all(|(_, at)| view.is_cache(at)))
    }

    /// Returns whether the node of a claim has said that a user has deleted the data.
    fn is_deleted(&self, claim: &DataClaim) -> bool {
        let Some(data) = self.node(claim.node).map(|node| &node.description.data) else { return false };
        let is_there =
            data.marks.sources.get(&claim.source).is_some_and(|it| it.id.is_some() && it.id == claim.mark.id);
        // The list of deleted copies has no anonymous volumes.
        let is_listed = match image_volume_path(&claim.source) {
            Some(_) => data.is_complete && (claim.is_abandoned() || (claim.is_left() && claim.mark.id.is_some())),
            None => claim.mark.id.is_some_and(|id| data.marks.deleted.contains(&id)),
        };
        is_listed && !is_there
    }

    /// Returns what the node of a claim has reported on its data, if the claim must follow that.
    pub(crate) fn reported_mark(&self, claim: &DataClaim) -> Option<DataMark> {
        let node = self.node(claim.node).filter(|node| !is_outdated(node, claim.slot))?;
        let mark = node.description.data.marks.sources.get(&claim.source)?;
        let is_news = mark.id.is_some() && mark.id == claim.mark.id && mark.content > claim.mark.content;
        (is_news && !self.has_left_empty_copy(claim)).then_some(*mark)
    }

    /// Returns whether a slot was placed on another node while its copy was empty. Files that appear in
    /// the copy afterwards must not call the slot back from the data that it writes there.
    fn has_left_empty_copy(&self, claim: &DataClaim) -> bool {
        let is_elsewhere = |task: &Task| task.is_live() && task.holds_resources() && task.node != Some(claim.node);
        !self.is_binding(claim) && self.claimant(claim).is_some_and(|it| self.slot(it.id, claim.slot).any(is_elsewhere))
    }

    /// Returns whether a later service has taken the name of a removed one, and with it the claims.
    fn has_successor(&self, service: &Service) -> bool {
        let name = service.spec.name.as_str();
        let is_later =
            |it: &Service| it.spec.name.as_str().eq_ignore_ascii_case(name) && it.meta.version > service.meta.version;
        service.removing && (self.service_by_name(name).is_some() || self.removed_services().any(is_later))
    }
}

/// Returns whether the last report of a lost node counts no longer. A restore can take the files of a global
/// service away from such a node.
fn is_outdated(node: &Node, slot: Slot) -> bool {
    matches!(slot, Slot::Node(_)) && node.status.state == NodeState::Down
}

/// One slot's use of its data on a node.
#[derive(Clone, Copy)]
struct DataUse<'a> {
    view: DataView<'a>,
    service: &'a Service,
    slot: Slot,
    node: &'a Node,
    task: &'a Task,
}

impl<'a> DataUse<'a> {
    /// Returns the uses of the last task of a slot that has run, and of a task that is about to run.
    fn of_slot(state: &'a State, service: &'a Service, tasks: &[&'a Task]) -> Vec<Self> {
        let counts = |position: usize| {
            let task = tasks[position];
            // A lost node can return soon after its task has started elsewhere. Its task then stays.
            let is_cancelled = |next: &Task| task.is_live() && next.desired == DesiredState::Remove;
            let has_moved_on = |next: &&Task| {
                !is_cancelled(next) && (has_run(next) || (next.holds_resources() && next.node != task.node))
            };
            (!tasks[position + 1..].iter().any(has_moved_on)).then_some(task)
        };
        let counted = || (0..tasks.len()).filter_map(counts);
        let last = counted().find(|task| has_run(task));
        let next = counted().find(|task| !has_run(task) && task.holds_resources());
        let used = |task: &'a Task| {
            let view = DataView::of(state, service, service.revision_of(task)?);
            Some(Self { view, service, slot: task.slot, node: state.node(task.node?)?, task })
        };
        last.into_iter().chain(next).filter_map(used).collect()
    }

    fn is_running(&self) -> bool {
        has_run(self.task) && self.task.desired.is_live() && self.task.holds_resources()
    }

    /// Returns the claims that differ from the stored ones.
    fn claims(&self) -> Vec<DataClaim> {
        let mut seen = BTreeSet::new();
        // The node renames the volume of a former service when the task takes it.
        let is_former = |source: &str| {
            image_volume_path(source).is_some_and(|path| source != image_volume_source(self.service.id, path))
        };
        let written = self.view.written_targets().filter(|(it, _)| !is_former(&it.source));
        let written = written.filter(|(mount, _)| seen.insert(self.view.source_on(mount, self.slot, self.node.id, "")));
        written.filter_map(|(mount, target)| self.claim(&mount, target)).collect()
    }

    /// Returns the new claim on the source of a mount, or `None` if the stored one stays.
    fn claim(&self, mount: &DataMount, target: &str) -> Option<DataClaim> {
        let state = self.view.state;
        let source = self.view.source_on(mount, self.slot, self.node.id, "");
        let reported = mark_on(self.node, &source);
        let mark = match reported {
            None if self.has_written_unseen(mount, &source) => DataClaim::ASSUMED,
            _ => reported.unwrap_or_default(),
        };
        let seen = DataClaim {
            mark,
            since: state.index() + 1,
            ..self.view.new_claim(&source, target, self.slot, self.node.id)
        };
        let stored = state.claims().get(&source, self.slot, &seen.service);
        let own = self.view.own_claim(mount, self.slot).filter(|own| own.place().is_some());
        let inherited = || self.view.inherited_claim(mount, &source, self.slot);
        let known = own.or_else(|| inherited().filter(|other| !self.has_run_apart_from(other, &seen)));
        let is_held = stored.is_some_and(|it| it.is_hold()) && !self.is_running();
        if self.node.description.data.kind(&source) == Some(DataKind::Old) || is_held {
            return None;
        }
        let next = match known {
            None => self.first_claim(seen, mount)?,
            Some(_) if !has_run(self.task) || is_outdated(self.node, self.slot) => return None,
            Some(_) if self.service.removing && own.is_none() => return None,
            Some(known) if known.mark.id.is_none() && known.node == self.node.id => seen.with_history_of(known),
            Some(known) if !self.is_newer_than(known, mark) => return None,
            Some(known) if known.mark.id.is_some() && mark.satisfies(known.mark) => {
                let mark = DataMark { content: mark.content.max(known.mark.content), ..mark };
                DataClaim { mark, ..seen }.with_history_of(known)
            }
            // The disk can vanish below a running task, so only the spec lets a slot leave its files.
            Some(known) if self.may_leave(known, mark) && (reported.is_some() || known.node != self.node.id) => seen,
            Some(_) => return None,
        };
        let is_kept = !self.service.removing || next.is_filled();
        let is_used = self.is_running() && state.claimant(&next).is_some();
        let next = DataClaim {
            left: if self.service.removing { own.map_or(state.index(), |own| own.left) } else { 0 },
            abandoned_turn: stored.filter(|_| !is_used).map_or(0, |it| it.abandoned_turn),
            partners: stored.map(|it| it.partners.clone()).unwrap_or_default(),
            stack_shape: stored.map_or(0, |it| it.stack_shape),
            ..next
        };
        (is_kept && Some(&next) != stored).then_some(next)
    }

    /// Returns whether the slot owns a source that it has used, and that the report of its node leaves out.
    fn has_written_unseen(&self, mount: &DataMount, source: &str) -> bool {
        let is_owned = self.view.task.owned_mounts(self.service.spec.mode).any(|it| it == *mount);
        let may_be_local = self.view.kind(self.node.id, source).is_none_or(DataKind::is_local);
        is_owned
            && may_be_local
            && !is_temporary(source.as_ref())
            && has_run(self.task)
            && !mount.source.contains(".Node.")
    }

    /// Returns whether the task has run on a copy of its own, because it got its node before another service's claim.
    fn has_run_apart_from(&self, other: &DataClaim, seen: &DataClaim) -> bool {
        let is_other_copy = other.node != seen.node && seen.mark.id.is_some_and(|id| other.mark.id != Some(id));
        // An empty directory can be the mount point of shared storage.
        let may_fill = self.is_running() && !other.is_shared;
        has_run(self.task) && other.service != seen.service && is_other_copy && (seen.is_filled() || may_fill)
    }

    /// Returns whether the task has used its data after a claim was made. The leader may see a short task
    /// only after its end. It then counts if it has left files, and no user has chosen other data.
    fn is_newer_than(&self, known: &DataClaim, seen: DataMark) -> bool {
        let is_later = self.task.meta.version > known.since;
        match self.is_running() {
            true => is_later || known.replaces.is_none() || known.node == self.node.id,
            false => {
                is_later && known.replaces.is_none() && known.mark.id.is_some() && seen.content != DataContent::Empty
            }
        }
    }

    fn may_leave(&self, known: &DataClaim, seen: DataMark) -> bool {
        // A replaced copy that returns can hide files whose report the claim has not followed yet.
        let has_returned = known.node == self.node.id && known.replaces.is_some() && known.replaces == seen.id;
        let is_empty = !known.is_filled() && known.mark.id.is_some() && !has_returned;
        is_empty || self.service.spec.task.placement.volume_move_after.is_some()
    }

    /// Returns whether this slot is the single replica, and not one that a scale-down removes.
    fn is_only_replica(&self) -> bool {
        let mut others = self.view.state.tasks_of(self.service.id).filter(|it| it.slot != self.slot);
        let stays = self.task.is_live();
        self.view.claims_image_volumes() && others.all(|other| stays && !other.is_live())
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
        let awaits_files = || {
            let old = self.view.replaced_claim(&seen.source, &seen.target, self.slot);
            old.is_some_and(|old| self.view.can_hand_over(old))
        };
        if !seen.is_filled() && self.task.status.running_since.is_none() && awaits_files() {
            return None;
        }
        // A node reports a path that depends on the node only after a claim has named it.
        let is_unwatched = self.view.source_in(mount, Slot::Replica(1)).contains("{{");
        let is_known =
            seen.mark.id.is_some() || seen.is_assumed() || (is_unwatched && mark_on(self.node, &seen.source).is_none());
        // The node may still reject a task that has not run, because it finds other data.
        let is_used =
            has_run(self.task) || (seen.is_filled() && state.claims().on_source(&seen.source).next().is_none());
        (is_known && is_used).then_some(seen)
    }
}
