//! Finds the data that a slot has used last at a path.
//!
//! The spec does not tell. After a rollback, no task may have run on its data yet. And after a failed update, a task
//! of the earlier spec goes on with other data. So each claim that a slot leaves gets the next turn at its path.

use std::collections::BTreeSet;

use crate::data::ClaimRecords;
use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::{Service, Task, TaskState};

use super::tie::is_same_path;
use super::{DataClaim, DataView};
use skep_manager_state::store::{Change, State};

/// Sorts the claims of a slot at one path. The slot has used the greatest one last.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimRecency {
    is_in_use: bool,
    /// Whether the spec mounts the data, and the slot has not left it.
    is_current: bool,
    last_use: (bool, u64, u64),
}

/// The rules that prefer the copy that was used last.
#[ext(LastUses)]
pub impl State {
    /// Returns the `abandoned_turn` that a claim must have now.
    fn due_turn(&self, claim: &DataClaim) -> u64 {
        if !claim.is_abandoned() {
            let is_left_now = self.claimant(claim).is_none() || self.is_outrun(claim);
            return if is_left_now { self.next_turn(claim) } else { 0 };
        }
        if !self.is_in_use(claim) {
            return claim.abandoned_turn;
        }
        if self.claimant(claim).is_some() {
            return 0;
        }
        // A task of an earlier spec still uses the data, so the claim must come after the idle ones.
        let is_later = |other: &DataClaim| other.abandoned_turn >= claim.abandoned_turn && !self.is_in_use(other);
        if self.claims_in_place_of(claim).any(is_later) { self.next_turn(claim) } else { claim.abandoned_turn }
    }

    /// Returns a key that sorts the claims of a slot at one path by their last use, also before that is stored.
    fn recency(&self, claim: &DataClaim) -> ClaimRecency {
        ClaimRecency {
            is_in_use: self.is_in_use(claim),
            is_current: !claim.is_abandoned() && self.claimant(claim).is_some(),
            last_use: claim.last_use(),
        }
    }

    /// Returns the claims on the files that the service with this name has used last, also before its removal.
    fn last_files_of(&self, name: &str) -> Vec<&DataClaim> {
        let own = self.claims().of_service(name).filter(|claim| self.is_on_files(claim));
        let Some(service) = self.service_by_name(name) else {
            return own.filter(|claim| self.was_last_before_removal(claim)).collect();
        };
        let view = DataView::of(self, service, service.current());
        own.filter_map(|claim| self.last_files_at_path_of(claim, &view)).collect()
    }

    /// Returns the changes that remove a service, and store which data it has used last. Its spec and tasks go with it.
    fn service_removal(&self, service: &Service) -> Vec<Change> {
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
    fn is_in_use(&self, claim: &DataClaim) -> bool {
        let is_there = |task: &Task| claim.is_shared || task.node == Some(claim.node);
        self.live_tasks_on(claim).any(|task| task.status.state >= TaskState::Starting && is_there(task))
    }

    /// Returns whether the start of a task decides which of several sources its slot has used last. Its state STARTING
    /// must then be stored.
    fn has_choice_of_data(&self, task: &Task) -> bool {
        let Some(name) = self.service(task.service).map(|it| it.spec.name.folded()) else { return false };
        self.claims().of_slot(&name, task.slot).any(|claim| self.claims_in_place_of(claim).next().is_some())
    }

    /// Returns the other claims that the slot of a claim has at the same path.
    fn claims_in_place_of<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a DataClaim> {
        let own = self.claims().of_slot(&claim.service, claim.slot);
        own.filter(|other| other.source != claim.source && is_same_path(&other.target, &claim.target))
    }
}

#[ext(PrivateLastUses)]
impl State {
    /// Returns the turn after those of all other claims at the path of a claim.
    fn next_turn(&self, claim: &DataClaim) -> u64 {
        self.claims_in_place_of(claim).map(|other| other.abandoned_turn).max().unwrap_or(0) + 1
    }

    /// Returns whether the slot runs on other data at this path, while no task mounts the files of the claim.
    fn is_outrun(&self, claim: &DataClaim) -> bool {
        let runs_on_other_data = self.claims_in_place_of(claim).any(|other| self.is_in_use(other));
        runs_on_other_data && claim.is_filled() && self.live_tasks_on(claim).next().is_none()
    }

    /// Returns whether a claim is on data with files, and not a wait for a rival.
    fn is_on_files(&self, claim: &DataClaim) -> bool {
        // The claim follows the report of a first file a moment later.
        !claim.is_hold() && (claim.is_filled() || self.reported_mark(claim).is_some())
    }

    /// Like [`Self::claims_in_place_of`], but only the claims on files.
    fn files_in_place_of<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a DataClaim> {
        self.claims_in_place_of(claim).filter(|other| self.is_on_files(other))
    }

    /// Returns whether a removed service has used the files of a claim last at their path.
    fn was_last_before_removal(&self, claim: &DataClaim) -> bool {
        !claim.is_abandoned() && self.files_in_place_of(claim).all(|other| other.last_use() < claim.last_use())
    }

    /// Returns the files that a slot has used last at the path of a claim. Returns `None` if another claim answers for
    /// this path, or if the spec writes nothing there.
    fn last_files_at_path_of<'a>(&'a self, claim: &'a DataClaim, view: &DataView<'_>) -> Option<&'a DataClaim> {
        if view.writes_data_of(claim) {
            // The leader can miss the short run of a job.
            if view.spec.mode.is_job() {
                return Some(claim);
            }
            return self.files_in_place_of(claim).chain([claim]).max_by_key(|it| self.recency(it));
        }
        // An update to a source without files has failed, or has not come to this slot.
        let has_source = view.written_targets().any(|(_, target)| is_same_path(target, &claim.target));
        if !has_source || !self.is_in_use(claim) {
            return None;
        }
        let new_source_has_files = self.files_in_place_of(claim).any(|other| view.writes_data_of(other));
        if new_source_has_files { None } else { Some(claim) }
    }

    /// Returns the live tasks of a claim's slot that mount its source.
    fn live_tasks_on<'a>(&'a self, claim: &'a DataClaim) -> impl Iterator<Item = &'a Task> {
        self.service_by_name(&claim.service).into_iter().flat_map(move |service| {
            let tasks = self.slot(service.id, claim.slot);
            tasks.filter(move |task| task.is_live() && self.task_writes_data_of(service, task, claim))
        })
    }

    /// Returns whether the revision of a task writes the source of a claim.
    fn task_writes_data_of(&self, service: &Service, task: &Task, claim: &DataClaim) -> bool {
        let Some(revision) = service.revision_of(task) else { return false };
        DataView::of(self, service, revision).writes_data_of(claim)
    }
}
