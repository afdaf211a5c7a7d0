//! Finds the data that a slot has used last at a path.
//!
//! The spec does not tell. After a rollback, no task may have run on its data yet. And after a failed update, a task
//! of the earlier spec goes on with other data. So the claims at one path are ordered by the runs of their tasks.
//! Feature level 5 stores no such order. The tasks tell there, and after their deletion the age of the claims.
//! Version 0.2 has not kept these ages in order. The history then tells, and after a removal nothing does.

use std::collections::BTreeMap;

use skep_proto::model::data::image_volume_path;
use skep_proto::model::{Mode, Service, Slot, SpecOutcome, SpecRecord, Task, TaskState, UpdateState};

use super::record::has_run;
use super::tie::is_same_path;
use super::{DataClaim, DataView};
use crate::feature;
use crate::store::{Change, State};

impl State {
    /// Returns the `abandoned_turn` that a claim must have now.
    pub(super) fn due_turn(&self, claim: &DataClaim) -> u64 {
        let others = || self.claims_in_place_of(claim);
        let next = || others().map(|other| other.abandoned_turn).max().unwrap_or(0) + 1;
        if !claim.is_abandoned() {
            let is_idle = || claim.is_filled() && self.live_tasks_on(claim).next().is_none();
            // The second case carries the order of feature level 5 over.
            let is_later = |other: &DataClaim| {
                self.is_in_use(other) || (!other.is_abandoned() && self.recency(other) > self.recency(claim))
            };
            let is_outrun = || others().any(is_later) && is_idle();
            let earlier = || others().filter(|it| !it.is_abandoned() && self.recency(it) < self.recency(claim));
            return if self.claimant(claim).is_none() || is_outrun() { next() + earlier().count() as u64 } else { 0 };
        }
        let is_later = |other: &DataClaim| other.abandoned_turn >= claim.abandoned_turn && !self.is_in_use(other);
        match self.is_in_use(claim) {
            true if self.claimant(claim).is_some() => 0,
            true if others().any(is_later) => next(),
            _ => claim.abandoned_turn,
        }
    }

    /// Returns the claim that a slot has used last at the path of a claim which its spec mounts.
    pub(super) fn last_used<'a>(&'a self, mounted: &'a DataClaim) -> &'a DataClaim {
        // The leader can miss the short run of a job.
        let is_job = self.service_by_name(&mounted.service).is_some_and(|it| it.spec.mode.is_job());
        if is_job || self.is_in_use(mounted) {
            return mounted;
        }
        let others = self.claims_in_place_of(mounted).filter(|it| it.is_filled() && it.rival.is_empty());
        others.chain([mounted]).max_by_key(|it| self.recency(it)).unwrap_or(mounted)
    }

    /// Returns a key that sorts the claims of a slot at one path by their last use, also before that is stored.
    pub(super) fn recency(&self, claim: &DataClaim) -> impl Ord + use<> {
        let is_paused = |it: &Service| it.update_status.as_ref().is_some_and(|it| it.state == UpdateState::Paused);
        let is_current = !claim.is_abandoned() && self.claimant(claim).is_some_and(|it| !is_paused(it));
        let runs = self.tasks_on_source(claim).filter(|task| !claim.is_abandoned() && has_run(task));
        let last_run = runs.map(|task| task.meta.created_at).max();
        let has_returned = !claim.is_abandoned() && self.has_returned_to(claim);
        (self.is_in_use(claim), last_run, has_returned, is_current, claim.last_use())
    }

    /// Returns whether the last spec with tasks has failed in the slot of a claim, and the spec before it has this data.
    fn has_returned_to(&self, claim: &DataClaim) -> bool {
        let Some(service) = self.service_by_name(&claim.service) else { return false };
        let current = service.current_record();
        let records = Vec::from_iter(service.history.past.iter().map(AsRef::as_ref).chain([&current]));
        let has_tasks = |it: &&SpecRecord| it.spec.mode != Mode::Replicated { replicas: 0 };
        let Some(last) = records.iter().rposition(has_tasks) else { return false };
        let failure = service.update_status.as_ref().and_then(|it| it.failure.as_ref());
        let is_slot = records[last].spec.mode.is_single() || failure.is_some_and(|it| it.slot == claim.slot);
        let mut good =
            records[..=last].iter().copied().filter(has_tasks).filter(|it| it.outcome == SpecOutcome::Completed);
        is_slot
            && records[last..].iter().any(|it| it.outcome == SpecOutcome::Failed)
            && good.next_back().is_some_and(|it| DataView::of_spec(self, service.id, &it.spec).writes_data_of(claim))
    }

    /// Returns the data that a removed service has had in place of a claim, if nobody knows which it has used last.
    pub(super) fn unordered_with<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a DataClaim> {
        let is_open = move |it: &DataClaim| {
            let is_passed_over = it.is_abandoned() || it.image.is_empty();
            it.is_filled() && !is_passed_over && it.rival.is_empty() && image_volume_path(&it.source).is_none()
        };
        let is_removed = claim.left > 0 && self.service_by_name(&claim.service).is_none();
        self.claims_in_place_of(claim).filter(move |other| is_removed && is_open(claim) && is_open(other))
    }

    /// Returns whether a slot has gone on with the data of a claim, because an update has failed or has not come to it.
    /// The spec has another source at its path, in which the slot has no files.
    pub(super) fn is_unreplaced(&self, view: &DataView<'_>, claim: &DataClaim) -> bool {
        let has_stopped =
            || self.has_returned_to(claim) && !self.claims_in_place_of(claim).any(|it| self.is_in_use(it));
        (self.is_in_use(claim) || has_stopped())
            && view.written_targets().any(|(_, target)| is_same_path(target, &claim.target))
            && !self.claims_in_place_of(claim).any(|other| other.is_filled() && view.writes_data_of(other))
    }

    /// Returns the claims on the files that a living service has used last.
    pub(super) fn last_used_by<'a>(&'a self, service: &Service) -> Vec<&'a DataClaim> {
        self.last_used_among(service, self.claims().of_service(&service.spec.name.folded()))
    }

    fn last_used_among<'a>(
        &'a self,
        service: &Service,
        own: impl Iterator<Item = &'a DataClaim>,
    ) -> Vec<&'a DataClaim> {
        let view = DataView::of(self, service, service.current());
        let last = |claim| match view.writes_data_of(claim) {
            true => Some(self.last_used(claim)),
            false => self.is_unreplaced(&view, claim).then_some(claim),
        };
        own.filter(|it| it.is_filled()).filter_map(last).collect()
    }

    /// Returns the change that keeps the order of a slot's data at feature level 5, before its tasks are deleted.
    pub(crate) fn order_of_last_use(&self, service: &Service, slot: Slot) -> Option<Change> {
        if self.feature_level() != feature::DATA_IDENTITY {
            return None;
        }
        let last = self.last_used_among(service, self.claims().of_slot(&service.spec.name.folded(), slot));
        let claims: Vec<_> = last.into_iter().flat_map(|claim| self.as_youngest(claim)).collect();
        (!claims.is_empty()).then_some(Change::SetDataClaims(claims))
    }

    /// Returns the changes that remove a service, and store which data it has used last. Its spec and tasks go with it.
    pub(crate) fn service_removal(&self, service: &Service) -> Vec<Change> {
        let removal = Change::RemoveService { service: service.id, if_version: service.meta.version };
        let has_turns = self.feature_level() >= feature::LEADER_CLAIMS;
        let last = self.last_used_by(service);
        let claims = match has_turns {
            true => last.into_iter().flat_map(|claim| self.as_unabandoned(claim)).collect(),
            false => self.as_last_left(service, &last),
        };
        match claims.is_empty() {
            true => vec![removal],
            false if has_turns => vec![removal, Change::SetDataClaims(claims)],
            // Only the removal marks the claims as left.
            false => vec![Change::SetDataClaims(claims), removal],
        }
    }

    /// Returns the changed claims with which only one at its path is not abandoned.
    fn as_unabandoned(&self, claim: &DataClaim) -> Vec<DataClaim> {
        if !claim.is_abandoned() {
            return Vec::new();
        }
        let others = self.claims_in_place_of(claim).filter(|it| !it.is_abandoned());
        let others = others.map(|it| DataClaim { abandoned_turn: 1, ..it.clone() });
        others.chain([DataClaim { abandoned_turn: 0, ..claim.clone() }]).collect()
    }

    /// Like [`Self::as_youngest`], for a removal. Passed-over claims lose their image, to show that the order is known.
    fn as_last_left(&self, service: &Service, last: &[&DataClaim]) -> Vec<DataClaim> {
        let ordered = last.iter().flat_map(|claim| self.as_youngest(claim));
        let mut changed: BTreeMap<_, _> = ordered.map(|it| (it.key(), it)).collect();
        let is_passed_over = |it: &&DataClaim| self.claims_in_place_of(it).next().is_some() && !last.contains(it);
        for claim in self.claims().of_service(&service.spec.name.folded()).filter(is_passed_over) {
            changed.entry(claim.key()).or_insert_with(|| claim.clone()).image.clear();
        }
        changed.into_values().collect()
    }

    /// Returns the changed claims with which one is the youngest at its path. The others become older, because
    /// its own age ranks its slot in a scale-down.
    fn as_youngest(&self, claim: &DataClaim) -> Vec<DataClaim> {
        let since = claim.since.max(1);
        let younger = self.claims_in_place_of(claim).filter(|it| it.since >= since);
        let mut changed: Vec<_> = younger.map(|it| DataClaim { since: since - 1, ..it.clone() }).collect();
        if since != claim.since && !changed.is_empty() {
            changed.push(DataClaim { since, ..claim.clone() });
        }
        changed
    }

    /// Returns whether a program runs on the data of a claim. It can write before its health check has passed.
    pub(crate) fn is_in_use(&self, claim: &DataClaim) -> bool {
        let is_there = |task: &Task| claim.is_shared || task.node == Some(claim.node);
        self.live_tasks_on(claim).any(|task| task.status.state >= TaskState::Starting && is_there(task))
    }

    /// Returns whether the start of a task decides which of several sources its slot has used last. Its state STARTING
    /// must then be stored.
    pub(crate) fn has_choice_of_data(&self, task: &Task) -> bool {
        let service = self.service(task.service).filter(|_| self.feature_level() >= feature::LEADER_CLAIMS);
        let Some(name) = service.map(|it| it.spec.name.folded()) else { return false };
        self.claims().of_slot(&name, task.slot).any(|claim| self.claims_in_place_of(claim).next().is_some())
    }

    /// Returns the live tasks of a claim's slot that mount its source.
    fn live_tasks_on<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a Task> {
        self.tasks_on_source(claim).filter(|task| task.is_live())
    }

    /// Like [`Self::live_tasks_on`], with the earlier tasks.
    fn tasks_on_source<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a Task> {
        self.service_by_name(&claim.service).into_iter().flat_map(move |service| {
            let mounts = move |task: &&Task| {
                service.revision_of(task).is_some_and(|it| DataView::of(self, service, it).writes_data_of(claim))
            };
            self.slot(service.id, claim.slot).filter(mounts)
        })
    }

    /// Returns the other claims that the slot of a claim has at the same path.
    pub(super) fn claims_in_place_of<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a DataClaim> {
        let own = self.claims().of_slot(&claim.service, claim.slot);
        own.filter(|other| other.source != claim.source && is_same_path(&other.target, &claim.target))
    }
}
