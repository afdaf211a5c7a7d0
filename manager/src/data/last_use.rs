//! Finds the data that a slot has used last at a path.
//!
//! The spec does not tell. After a rollback, no task may have run on its data yet. And after a failed update, a task
//! of the earlier spec goes on with other data. So each claim that a slot leaves gets the next turn at its path.

use std::collections::BTreeSet;

use skep_proto::model::{Service, Task, TaskState};

use super::tie::is_same_path;
use super::{DataClaim, DataView};
use crate::store::{Change, State};

impl State {
    /// Returns the `abandoned_turn` that a claim must have now.
    pub(super) fn due_turn(&self, claim: &DataClaim) -> u64 {
        let others = || self.claims_in_place_of(claim);
        let next = || others().map(|other| other.abandoned_turn).max().unwrap_or(0) + 1;
        if !claim.is_abandoned() {
            let is_idle = || claim.is_filled() && self.live_tasks_on(claim).next().is_none();
            let is_outrun = || others().any(|other| self.is_in_use(other)) && is_idle();
            return if self.claimant(claim).is_none() || is_outrun() { next() } else { 0 };
        }
        let is_later = |other: &DataClaim| other.abandoned_turn >= claim.abandoned_turn && !self.is_in_use(other);
        match self.is_in_use(claim) {
            true if self.claimant(claim).is_some() => 0,
            true if others().any(is_later) => next(),
            _ => claim.abandoned_turn,
        }
    }

    /// Returns a key that sorts the claims of a slot at one path by their last use, also before that is stored.
    pub(super) fn recency(&self, claim: &DataClaim) -> impl Ord + use<> {
        (self.is_in_use(claim), !claim.is_abandoned() && self.claimant(claim).is_some(), claim.last_use())
    }

    /// Returns the claims on the files that the service with this name has used last, also before its removal.
    pub(super) fn last_files_of(&self, name: &str) -> Vec<&DataClaim> {
        // The claim follows the report of a first file a moment later.
        let has_files = |it: &&DataClaim| !it.is_hold() && (it.is_filled() || self.reported_mark(it).is_some());
        let others = |claim| self.claims_in_place_of(claim).filter(has_files);
        let own = self.claims().of_service(name).filter(has_files);
        let Some(service) = self.service_by_name(name) else {
            return own
                .filter(|it| !it.is_abandoned() && others(it).all(|other| other.last_use() < it.last_use()))
                .collect();
        };
        let view = DataView::of(self, service, service.current());
        let last = |claim| {
            if view.writes_data_of(claim) {
                // The leader can miss the short run of a job.
                let rivals = others(claim).filter(|_| !service.spec.mode.is_job());
                return rivals.chain([claim]).max_by_key(|it| self.recency(it));
            }
            // An update to a source without files has failed, or has not come to this slot.
            let has_source = view.written_targets().any(|(_, target)| is_same_path(target, &claim.target));
            (self.is_in_use(claim) && has_source && !others(claim).any(|it| view.writes_data_of(it))).then_some(claim)
        };
        own.filter_map(last).collect()
    }

    /// Returns the changes that remove a service, and store which data it has used last. Its spec and tasks go with it.
    pub(crate) fn service_removal(&self, service: &Service) -> Vec<Change> {
        let removal = Change::RemoveService { service: service.id, if_version: service.meta.version };
        let mut claims = Vec::new();
        for last in self.last_files_of(&service.spec.name.folded()).into_iter().filter(|it| it.is_abandoned()) {
            let others = self.claims_in_place_of(last).filter(|it| !it.is_abandoned());
            claims.extend(others.map(|it| DataClaim { abandoned_turn: 1, ..it.clone() }));
            claims.push(DataClaim { abandoned_turn: 0, ..last.clone() });
        }
        if claims.is_empty() {
            return vec![removal];
        }
        // These claims get their time of leaving later. So must the other copies, or a successor would take a wrong one.
        let sources: BTreeSet<&String> = claims.iter().map(|it| &it.source).collect();
        let own = self.claims().of_service(&service.spec.name.folded());
        let copies = own.filter(|it| it.is_filled() && !it.is_hold() && sources.contains(&it.source)).cloned();
        vec![removal, Change::SetDataClaims(copies.chain(claims.clone()).collect())]
    }

    /// Returns whether a program runs on the data of a claim. It can write before its health check has passed.
    pub(crate) fn is_in_use(&self, claim: &DataClaim) -> bool {
        let is_there = |task: &Task| claim.is_shared || task.node == Some(claim.node);
        self.live_tasks_on(claim).any(|task| task.status.state >= TaskState::Starting && is_there(task))
    }

    /// Returns whether the start of a task decides which of several sources its slot has used last. Its state STARTING
    /// must then be stored.
    pub(crate) fn has_choice_of_data(&self, task: &Task) -> bool {
        let Some(name) = self.service(task.service).map(|it| it.spec.name.folded()) else { return false };
        self.claims().of_slot(&name, task.slot).any(|claim| self.claims_in_place_of(claim).next().is_some())
    }

    /// Returns the live tasks of a claim's slot that mount its source.
    fn live_tasks_on<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a Task> {
        self.service_by_name(&claim.service).into_iter().flat_map(move |service| {
            let mounts = move |task: &&Task| {
                service.revision_of(task).is_some_and(|it| DataView::of(self, service, it).writes_data_of(claim))
            };
            self.slot(service.id, claim.slot).filter(|task| task.is_live()).filter(mounts)
        })
    }

    /// Returns the other claims that the slot of a claim has at the same path.
    pub(super) fn claims_in_place_of<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a DataClaim> {
        let own = self.claims().of_slot(&claim.service, claim.slot);
        own.filter(|other| other.source != claim.source && is_same_path(&other.target, &claim.target))
    }
}
