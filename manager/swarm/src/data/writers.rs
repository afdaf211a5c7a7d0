//! The rule: a copy has no writer that the user has not declared.
//!
//! The user declares two writers by putting them into the same files, or by a command that gets a warning or
//! has a flag. Any other service that begins to write beside a second server gets a hold: a claim that names
//! its rival. The scheduler stores it before it places a task, so a rollback or a race cannot pass.

use std::collections::BTreeSet;

use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::data::is_temporary;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, DataMount, Moment, Service, ServiceId, Slot, Task};

use super::overlap::is_database;
use super::tie::is_same_path;
use super::{DataClaim, DataView, mark_on, repository_of};
use skep_manager_state::store::{ClaimState, State};

/// The slot whose claim holds a whole service.
pub(super) const FIRST: Slot = Slot::Replica(1);

/// Another service writes the data of a mount.
pub(super) struct OtherWriter<'a> {
    pub(super) service: &'a Service,
    /// The claim of that service, or the one that it will get.
    pub(super) claim: DataClaim,
    /// The path of the mount in this service.
    pub(super) target: &'a str,
}

/// The order in which services have begun to write a source. The least one was first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum WriterRank {
    /// The service has a claim or a task on the source.
    Writing,
    /// The service has only a spec with the source.
    Declared { changed_at: Moment, id: ServiceId },
}

/// The rules for the services that write the same data.
#[ext(DataWriters)]
pub(crate) impl State {
    /// Returns a hold that no longer holds, because the user has declared both writers.
    fn released(&self, hold: &DataClaim) -> DataClaim {
        let mut claim = hold.clone();
        let rival = std::mem::take(&mut claim.rival);
        if !claim.partners.contains(&rival) {
            claim.partners.push(rival);
        }
        claim
    }

    /// Returns the names of the services that have used a source, and have mounted it ever since.
    fn steady_writers(&self, source: &str) -> impl Iterator<Item = &String> {
        self.claims().on_source(source).filter(|it| it.state() == ClaimState::Active).map(|it| &it.service)
    }

    /// Returns whether a service that has given up a source still has a task on it, and this service would be
    /// a second server there.
    fn awaits_former_writer(&self, service: &Service) -> bool {
        let view = DataView::of(self, service, service.current());
        for (mount, target) in view.written_targets() {
            for old in self.claims().on_source(&view.source_in(&mount, FIRST)) {
                let is_former_server =
                    old.is_abandoned() && view.is_same_server(target, old) && self.claimant(old).is_none();
                if is_former_server && view.has_foreign_task_on(old) {
                    return true;
                }
            }
        }
        false
    }
}

impl<'a> DataView<'a> {
    /// Returns whether the slot of a claim still has a task on its data, and its service is no partner of this one.
    /// A task on a lost node does not count.
    fn has_foreign_task_on(&self, claim: &DataClaim) -> bool {
        let state = self.state;
        let Some(other) = state.service_by_name(&claim.service) else { return false };
        if other.id == self.id || self.are_partners(other) {
            return false;
        }
        let is_reachable = |task: &Task| task.node.and_then(|node| state.node(node)).is_some_and(|it| it.has_contact());
        let mut tasks = state.slot(other.id, claim.slot);
        tasks.any(|task| task.holds_resources() && is_reachable(task) && self.is_mounted_by(task, &claim.source))
    }

    /// Returns whether this service runs the same image at the same path as the writer of a claim.
    pub(super) fn is_twin(&self, target: &str, other: &DataClaim) -> bool {
        other.image == repository_of(self.spec) && is_same_path(&other.target, target)
    }

    /// Like [`Self::is_twin`], but also for two images that mount the directory of a database.
    pub(super) fn is_same_server(&self, target: &str, other: &DataClaim) -> bool {
        self.is_twin(target, other) || (is_same_path(&other.target, target) && is_database(self.spec, target))
    }

    /// Returns whether a writer of another stack has taken this service's place. A removed service keeps its
    /// claim while the writers beside it go on, but loses it to one that begins later.
    pub(super) fn is_succeeded_by(&self, other: &OtherWriter<'_>) -> bool {
        let is_foreign = stack_of(&self.spec.labels) != stack_of(&other.service.spec.labels);
        let name = self.spec.name.folded();
        let has_kept_claim =
            self.state.claims().on_source(&other.claim.source).any(|it| it.service == name && it.is_left());
        is_foreign && other.claim.is_filled() && is_same_path(&other.claim.target, other.target) && !has_kept_claim
    }

    /// Returns whether a claim records that this service may write beside another one.
    pub(super) fn are_partners(&self, other: &Service) -> bool {
        let names = |of: &str, name: &String| self.state.claims().of_service(of).any(|it| it.partners.contains(name));
        let (own, other) = (self.spec.name.folded(), other.spec.name.folded());
        names(&own, &other) || names(&other, &own)
    }

    /// Returns the other services that write a copy of a source which this one may get.
    pub(super) fn other_writers(&self, source: &str, target: &'a str, mount: &DataMount) -> Vec<OtherWriter<'a>> {
        let (state, name) = (self.state, self.spec.name.folded());
        let stored = state.claims().on_source(source).filter(|claim| claim.service != name).cloned();
        let mut writers = Vec::new();
        let mut seen = BTreeSet::new();
        for claim in stored.chain(self.expected_claims(source, mount)) {
            let Some(service) = state.claimant(&claim) else { continue };
            let is_writer = state.may_write(service) && !claim.is_hold();
            if !is_writer || self.avoids(&service.spec) {
                continue;
            }
            if self.may_get_copy_of(&claim) && seen.insert(service.id) {
                writers.push(OtherWriter { service, claim, target });
            }
        }
        writers
    }

    /// Returns whether a task of this service may start on the data of a claim.
    fn may_get_copy_of(&self, claim: &DataClaim) -> bool {
        // Both services would wait for data that is missing, and start together when it returns.
        let nodes = self.state.nodes_with_data(claim);
        nodes.is_empty() || nodes.into_iter().any(|node| self.allows(node))
    }

    /// Returns a claim for each writer of a source that has none, because its node has not reported yet,
    /// or because the feature level has no claims.
    fn expected_claims(&self, source: &str, mount: &DataMount) -> Vec<DataClaim> {
        let (state, name) = (self.state, self.spec.name.folded());
        let is_unmarked = |node| state.node(node).is_some_and(|node| mark_on(node, source).is_none());
        let is_socket = state.data_holders(source).any(|(node, kind)| kind == DataKind::Shared && is_unmarked(node));
        if is_socket || is_temporary(source.as_ref()) {
            return Vec::new();
        }
        let users: Vec<&Service> = if mount.is_per_slot {
            state.services().map(AsRef::as_ref).collect()
        } else {
            state.data_users(source).collect()
        };
        let mut claims = Vec::new();
        for other in users {
            if other.removing || other.spec.name.folded() == name {
                continue;
            }
            let view = DataView::of(state, other, other.current());
            let Some(target) = view.target_of(source) else { continue };
            let claim = view.new_claim(source, target, FIRST, DataClaim::ANY_NODE);
            let is_on_source = |it: &DataClaim| it.source == source && !it.is_hold();
            let is_known = state.claims().of_service(&claim.service).any(|it| is_on_source(it) || it.rival == name);
            if !is_known && self.can_meet(other) {
                claims.push(claim);
            }
        }
        claims
    }

    /// Returns the path at which the first replica writes a source.
    pub(super) fn target_of(&self, source: &str) -> Option<&'a str> {
        let (_, target) = self.written_targets().find(|(mount, _)| self.source_in(mount, FIRST) == source)?;
        Some(target)
    }

    /// Returns whether the constraints of this service and another one allow a common node.
    fn can_meet(&self, other: &Service) -> bool {
        self.state.nodes().any(|node| self.task.placement.allows(node) && other.spec.task.placement.allows(node))
    }

    /// Returns the claim that keeps this service away from the data of another writer.
    pub(super) fn hold_for(&self, other: &OtherWriter<'_>) -> DataClaim {
        let old = &other.claim;
        let rival = old.service.clone();
        let stored = self.state.claims().get(&old.source, FIRST, &self.spec.name.folded());
        if let Some(own) = stored
            && !own.is_left()
            && own.place().is_some()
        {
            return DataClaim { rival, ..own.clone() };
        }
        // The wait replaces the claim that a removed service with this name has left on its files.
        let data = match stored {
            Some(left) if left.is_filled() && old.mark.id.is_none() => left,
            _ => old,
        };
        let own = self.new_claim(&old.source, other.target, FIRST, data.node);
        let partners = stored.map(|it| it.partners.clone()).unwrap_or_default();
        DataClaim { mark: data.mark, is_shared: data.is_shared, rival, partners, ..own }.with_history_of(data)
    }

    /// Returns the holds that a service needs before one of its tasks is placed.
    pub(super) fn missing_holds(&self, service: &Service) -> Vec<DataClaim> {
        let (state, name) = (self.state, self.spec.name.folded());
        let mut holds = Vec::new();
        for (mount, target) in self.written_targets() {
            if self.hold(&mount).is_some() {
                continue;
            }
            let source = self.source_in(&mount, FIRST);
            let is_steady_writer = state.steady_writers(&source).any(|it| *it == name);
            if is_steady_writer {
                continue;
            }
            let others = self.other_writers(&source, target, &mount);
            let Some(rival) = self.first_rival(service, &source, others) else { continue };
            let stored = state.claims().get(&source, FIRST, &name);
            let is_stored = stored.is_some_and(|own| own.rival == rival.claim.service);
            if !is_stored {
                holds.push(self.hold_for(&rival));
            }
        }
        holds
    }

    /// Returns the first of the other writers of a source for which this service must wait.
    fn first_rival(&self, service: &Service, source: &str, others: Vec<OtherWriter<'a>>) -> Option<OtherWriter<'a>> {
        let name = self.spec.name.folded();
        let is_rollback = service.history.restores.is_some();
        let returns =
            is_rollback && self.state.claims().on_source(source).any(|it| it.service == name && it.is_abandoned());
        for other in others {
            let is_conflict =
                self.is_same_server(other.target, &other.claim) || (returns && self.is_succeeded_by(&other));
            if !is_conflict || self.is_declared_beside(service, other.service) {
                continue;
            }
            if self.comes_after(service, other.service, source) {
                return Some(other);
            }
        }
        None
    }

    /// Returns whether the user has declared both writers. Within a stack, and outside of stacks, the review
    /// has seen each spec beside the others, except for one that a service has returned to on its own.
    fn is_declared_beside(&self, service: &Service, other: &Service) -> bool {
        let stack = stack_of(&service.spec.labels);
        let with_stack = stack.and_then(|name| self.state.stack(name)).is_some_and(|(_, stack)| stack.is_rollback());
        let is_reviewed = service.history.restores.is_none() || with_stack;
        (is_reviewed && stack == stack_of(&other.spec.labels)) || self.are_partners(other)
    }

    /// Returns whether another service has begun to write a source first. Without a claim, a task shows that.
    fn comes_after(&self, service: &Service, other: &Service, source: &str) -> bool {
        self.writer_rank(other, source) < self.writer_rank(service, source)
    }

    fn writer_rank(&self, service: &Service, source: &str) -> WriterRank {
        let (state, name) = (self.state, service.spec.name.folded());
        if state.steady_writers(source).any(|it| *it == name) {
            return WriterRank::Writing;
        }
        let is_unclaimed = state.claims().on_source(source).all(|claim| claim.service != name);
        for task in state.tasks_of(service.id) {
            let has_run_unclaimed = is_unclaimed && task.status.running_since.is_some();
            let has_begun = task.holds_resources() || has_run_unclaimed;
            if has_begun && self.is_mounted_by(task, source) {
                return WriterRank::Writing;
            }
        }
        let changed_at = service.history.changed_at.unwrap_or(service.meta.created_at);
        WriterRank::Declared { changed_at, id: service.id }
    }
}
