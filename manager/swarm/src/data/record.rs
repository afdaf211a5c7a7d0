//! Derives from the reports of the nodes which data each slot has used.
//!
//! The rules compare states, so they must reach a state in which nothing is due: no rule may undo another.
//! `scheduler/claims.rs` bounds the harm if one does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::data::DataIdentities;
use crate::data::DataWriters;
use crate::data::FirstWrites;
use crate::data::GivenUpCopies;
use crate::data::KeptHostnames;
use crate::data::LastUses;
use easy_ext::ext;
use skep_proto::model::data::image_volume_path;
use skep_proto::model::data_mark::DataMark;
use skep_proto::model::{DataKind, Service, Slot, Task};

use super::binding::is_placed;
use super::tie::is_same_path;
use super::uses::{DataUse, is_outdated};
use super::{DataClaim, DataView, TieCause, is_tied_to_data, mark_on};
use skep_manager_state::store::{Change, ClaimKey, ClaimUpdate, State};

/// Number of updates at which a proposal is full. The next one follows at once.
const UPDATES_MAX: usize = 2_048;

/// The result of a search for the changes that the claims need.
#[derive(Debug, Default)]
pub struct DueClaims {
    /// No task with data may be placed until there are none.
    pub changes: Vec<Change>,
    /// The claims that the rules want to change, also the frozen ones.
    pub(crate) wanted: BTreeSet<ClaimKey>,
    /// The number of uses of data that the search has read.
    pub(crate) uses: usize,
}

/// Finds the next changes that the claims need, except for the `frozen` ones.
pub fn due_claims(state: &State, frozen: &BTreeSet<ClaimKey>) -> DueClaims {
    let mut batch = ClaimBatch { state, frozen, claims: BTreeMap::new(), wanted: BTreeSet::new() };
    batch.follow_reports();
    // Each step builds on the stored result of the steps before it.
    let uses = if batch.claims.is_empty() { batch.follow_tasks() } else { 0 };
    if batch.claims.is_empty() {
        batch.prepare_placements();
    }
    if batch.claims.is_empty() {
        return DueClaims { changes: state.stops_for_given_up_data(), wanted: batch.wanted, uses };
    }
    let mut updates = Vec::new();
    for ((source, slot, service), after) in batch.claims {
        let before = state.claims().get(&source, slot, &service).cloned();
        updates.push(ClaimUpdate { before, after });
    }
    DueClaims { changes: vec![Change::UpdateClaims(updates)], wanted: batch.wanted, uses }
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
        let is_full = self.claims.len() >= UPDATES_MAX;
        if is_full || writes.iter().any(|(key, _)| self.claims.contains_key(key)) {
            return;
        }
        self.wanted.extend(writes.iter().map(|(key, _)| key.clone()));
        let has_frozen_claim = writes.iter().any(|(key, _)| self.frozen.contains(key));
        if !has_frozen_claim {
            self.claims.extend(writes);
        }
    }

    /// Lets each claim follow the last report of its node, and the spec of its service.
    fn follow_reports(&mut self) {
        let state = self.state;
        for claim in state.claims().iter().map(Arc::as_ref) {
            if state.is_deleted(claim) {
                self.remove_deleted(claim);
            } else if let Some(seen) = state.first_report_on(claim) {
                let has_copy = seen.mark.id.is_some();
                self.add(vec![(claim.key(), if has_copy { Some(seen) } else { None })]);
            } else if state.is_disowned(claim) {
                self.add(vec![(claim.key(), None)]);
            } else {
                let next = state.updated_claim(claim);
                if next != *claim {
                    self.add(vec![(claim.key(), Some(next))]);
                }
            }
        }
    }

    /// Removes the claim on a deleted copy.
    fn remove_deleted(&mut self, claim: &DataClaim) {
        let mut removals = Vec::new();
        // The data that the slot had left for the deleted copy does not become its data again.
        if !claim.is_abandoned() {
            for other in self.state.claims().of_slot(&claim.service, claim.slot) {
                let is_older = other.is_abandoned() && other.target == claim.target && other.since < claim.since;
                if is_older {
                    removals.push((other.key(), None));
                }
            }
        }
        removals.push((claim.key(), None));
        self.add(removals);
    }

    /// Records the data of the tasks that have a node. Returns the number of uses.
    fn follow_tasks(&mut self) -> usize {
        let state = self.state;
        let mut count = 0;
        let has_image_volumes = state.reported_sources(":").next().is_some();
        for service in state.services() {
            let has_mounts = service.revisions.values().any(|it| !it.task.container.mounts.is_empty());
            let may_have_data = has_mounts || has_image_volumes;
            if !may_have_data || state.has_successor(service) {
                continue;
            }
            let writes_data = service.revisions.values().any(|it| DataView::of(state, service, it).writes_data());
            if !writes_data {
                continue;
            }
            for (_, tasks) in state.slots(service.id) {
                for data_use in DataUse::of_slot(state, service, &tasks) {
                    count += 1;
                    self.record_use(&data_use);
                }
            }
        }
        count
    }

    fn record_use(&mut self, data_use: &DataUse<'_>) {
        for claim in data_use.claims() {
            if !self.state.is_disowned(&claim) {
                self.record(claim);
            }
        }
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
            for task in tasks {
                self.take_over(&view, task.slot);
            }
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
        let claims = self.state.claims();
        let former = self.state.former_users_of(&claim);
        let mut writes = BTreeMap::new();
        for old in claims.on_source(&claim.source).filter(|other| former.contains(&other.service)) {
            let is_same_stack = !old.stack.is_empty() && old.stack == claim.stack;
            let is_neighbor = is_same_stack && !is_same_path(&old.target, &claim.target);
            if !is_neighbor {
                writes.insert(old.key(), None);
            }
            let is_free = claims.get(&old.source, old.slot, &claim.service).is_none();
            let is_separate_use = old.node != claim.node || old.since > claim.since;
            if is_free && old.slot != claim.slot && is_separate_use {
                let heir = self.state.claim_for_heir(old, &claim);
                writes.entry(heir.key()).or_insert(Some(heir));
            }
        }
        writes.insert(claim.key(), Some(claim));
        self.add(writes.into_iter().collect());
    }
}

/// The rules by which the leader records claims.
#[ext(ClaimRecords)]
pub(crate) impl State {
    /// Returns whether the leader is about to derive a first claim from the tasks of a slot.
    fn awaits_first_claim(&self, service: &Service, tasks: &[&Task]) -> bool {
        if !tasks.iter().any(|task| self.may_have_left_files(service, task)) || self.has_successor(service) {
            return false;
        }
        for data_use in DataUse::of_slot(self, service, tasks) {
            for claim in data_use.claims() {
                let is_first = self.claims().get(&claim.source, claim.slot, &claim.service).is_none();
                if is_first && !self.is_disowned(&claim) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns what the node of a claim has reported on its data, if the claim must follow that.
    fn reported_mark(&self, claim: &DataClaim) -> Option<DataMark> {
        let node = self.node(claim.node).filter(|node| !is_outdated(node, claim.slot))?;
        let mark = node.description.data.marks.sources.get(&claim.source)?;
        let is_same_copy = mark.id.is_some() && mark.id == claim.mark.id;
        let is_news = is_same_copy && mark.content > claim.mark.content;
        if is_news && !self.has_left_empty_copy(claim) { Some(*mark) } else { None }
    }
}

#[ext(PrivateClaimRecords)]
impl State {
    /// Returns whether a task owns data, or its node has reported files in its copy.
    fn may_have_left_files(&self, service: &Service, task: &Task) -> bool {
        let owns_data = service.revision_of(task).is_some_and(|it| is_tied_to_data(service, it));
        owns_data || self.unbound_copy(task).is_some_and(|copy| copy.has_files)
    }

    /// Returns an assumed claim with the mark that its node reports. Returns `None` for other claims, and until the
    /// node has said what it has.
    fn first_report_on(&self, claim: &DataClaim) -> Option<DataClaim> {
        if !claim.is_assumed() {
            return None;
        }
        let reported = self.node(claim.node).and_then(|node| mark_on(node, &claim.source));
        let is_shared = self.data_holders(&claim.source).any(|it| it == (claim.node, DataKind::Shared));
        if reported.is_none() && !is_shared {
            return None;
        }
        Some(DataClaim { mark: reported.unwrap_or_default(), is_shared, ..claim.clone() })
    }

    /// Returns a claim as the last report of its node and the spec of its service require it.
    fn updated_claim(&self, claim: &DataClaim) -> DataClaim {
        let mut next = claim.clone();
        // The restored state knows that the slot has left this copy, so a return to it needs no further decision.
        if claim.is_abandoned() && self.is_given_up(claim) {
            next.epoch = self.epoch_of_claims();
            next.replaces = None;
        }
        if let Some(reported) = self.reported_mark(claim) {
            next.mark.content = reported.content.max(claim.mark.content);
        }
        next.named_after = self.due_named_after(claim);
        if self.service_by_name(&claim.service).is_none() {
            // The service was removed between the decision on this claim and its commit.
            if !claim.is_left() {
                next.left = self.index();
            }
            return next;
        }
        next.abandoned_turn = self.due_turn(claim);
        if let Some(chosen) = self.choice_of_only_replica(claim).filter(|it| it.slot != claim.slot) {
            next.since = claim.since.max(chosen.since + 1);
        }
        let is_newly_abandoned = next.is_abandoned() && !claim.is_abandoned();
        if is_newly_abandoned {
            next.partners = self.partners_at_leaving(claim);
        }
        next
    }

    /// Returns the claim on the same source that a user or a restore has given to the only replica of a service.
    /// The oldest copy goes to the next service with this data, so the copies of former replicas must rank behind it.
    fn choice_of_only_replica(&self, claim: &DataClaim) -> Option<&DataClaim> {
        let service = self.service_by_name(&claim.service).filter(|it| it.spec.mode.is_single())?;
        let mut slots = self.tasks_of(service.id).filter(|task| task.is_live()).map(|task| task.slot);
        let slot = slots.next().filter(|first| slots.all(|other| other == *first))?;
        let own = self.claims().get(&claim.source, slot, &claim.service)?;
        (own.replaces.is_some() && own.is_filled()).then_some(own)
    }

    /// Returns the partners of a claim that its slot leaves.
    fn partners_at_leaving(&self, claim: &DataClaim) -> Vec<String> {
        let mut all: BTreeSet<&String> = claim.partners.iter().collect();
        // A rollback may return the service to the writers beside which it has run.
        let was_writer = !claim.is_hold() && !claim.is_left();
        if was_writer {
            all.extend(self.steady_writers(&claim.source).filter(|name| **name != claim.service));
        }
        all.into_iter().cloned().collect()
    }

    /// Returns the names of the removed services that have left the data of a new claim behind.
    fn former_users_of(&self, claim: &DataClaim) -> BTreeSet<&String> {
        let mut names = BTreeSet::new();
        if claim.is_left() {
            return names;
        }
        for other in self.claims().on_source(&claim.source) {
            let has_same_id = other.mark.id.is_some() && other.mark.id == claim.mark.id;
            let is_same_copy = other.node == claim.node || (has_same_id && other.slot == claim.slot);
            if is_same_copy && other.service != claim.service && self.service_by_name(&other.service).is_none() {
                names.insert(&other.service);
            }
        }
        names
    }

    /// Returns the claim `old` of a removed service, passed on to the service of the claim `new`.
    fn claim_for_heir(&self, old: &DataClaim, new: &DataClaim) -> DataClaim {
        let is_renamed = old.image == new.image && is_same_path(&old.target, &new.target);
        DataClaim {
            named_after: if is_renamed { old.named_after } else { None },
            service: new.service.clone(),
            stack: new.stack.clone(),
            left: 0,
            // Files that are reported late must not outrank the copy on which the service has begun.
            since: if old.is_filled() { old.since } else { self.index() + 1 },
            abandoned_turn: 0,
            partners: Vec::new(),
            ..old.clone()
        }
    }

    /// Returns whether the files of a claim are no data under the present spec of its service.
    fn is_disowned(&self, claim: &DataClaim) -> bool {
        let Some(service) = self.service_by_name(&claim.service) else { return false };
        let view = DataView::of(self, service, service.current());
        if image_volume_path(&claim.source).is_some() {
            let is_left_to_replicas = view.has_several_replicas() && !view.covers(&claim.target);
            return view.is_cache(&claim.target) || is_left_to_replicas;
        }
        let mut mounts =
            service.spec.task.data_targets().filter(|(mount, _)| view.is_mount_of(mount, claim)).peekable();
        service.spec.settings().has_only_caches()
            || (mounts.peek().is_some() && mounts.all(|(_, at)| view.is_cache(at)))
    }

    /// Returns whether the node of a claim has said that a user has deleted the data.
    fn is_deleted(&self, claim: &DataClaim) -> bool {
        let Some(node) = self.node(claim.node) else { return false };
        let data = &node.description.data;
        let reported_id = data.marks.sources.get(&claim.source).and_then(|mark| mark.id);
        let is_there = reported_id.is_some() && reported_id == claim.mark.id;
        if is_there {
            return false;
        }
        // The list of deleted copies has no anonymous volumes.
        if image_volume_path(&claim.source).is_some() {
            let is_unused = claim.is_abandoned() || (claim.is_left() && claim.mark.id.is_some());
            return data.is_complete && is_unused;
        }
        claim.mark.id.is_some_and(|id| data.marks.deleted.contains(&id))
    }

    /// Returns whether a slot was placed on another node while its copy was empty. Files that appear in
    /// the copy afterwards must not call the slot back from the data that it writes there.
    fn has_left_empty_copy(&self, claim: &DataClaim) -> bool {
        if self.is_binding(claim) {
            return false;
        }
        let Some(service) = self.claimant(claim) else { return false };
        self.slot(service.id, claim.slot).any(|task| is_placed(task) && task.node != Some(claim.node))
    }

    /// Returns whether a later service has taken the name of a removed one, and with it the claims.
    fn has_successor(&self, service: &Service) -> bool {
        if !service.removing {
            return false;
        }
        let name = service.spec.name.as_str();
        let is_later_namesake =
            |it: &Service| it.spec.name.as_str().eq_ignore_ascii_case(name) && it.meta.version > service.meta.version;
        self.service_by_name(name).is_some() || self.removed_services().any(is_later_namesake)
    }
}
