//! The rule: a copy has no writer that the user has not declared.
//!
//! The user declares two writers by putting them into the same files, or by a command that gets a warning or
//! has a flag. Any other service that begins to write beside a second server gets a hold: a claim that names
//! its rival. The scheduler stores it before it places a task, so a rollback or a race cannot pass.

use std::collections::BTreeSet;

use skep_proto::model::data::is_temporary;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, Service, Slot, Task};

use super::overlap::is_database;
use super::tie::is_same_path;
use super::{DataClaim, DataView, mark_on, repository_of};
use crate::store::{ClaimState, State};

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

impl State {
    /// Returns a hold that no longer holds, because the user has declared both writers.
    pub(super) fn released(&self, hold: &DataClaim) -> DataClaim {
        let mut claim = hold.clone();
        let rival = std::mem::take(&mut claim.rival);
        if !claim.partners.contains(&rival) {
            claim.partners.push(rival);
        }
        claim
    }

    /// Returns the names of the services that have used a source, and have mounted it ever since.
    pub(super) fn steady_writers<'a>(&'a self, source: &str) -> impl Iterator<Item = &'a String> + use<'a> {
        self.claims().on_source(source).filter(|it| it.state() == ClaimState::Active).map(|it| &it.service)
    }

    /// Returns whether a service that has given up a source still has a task on it, and this service would be
    /// a second server there.
    pub(crate) fn awaits_former_writer(&self, service: &Service) -> bool {
        let view = DataView::of(self, service, service.current());
        let is_reachable = |task: &Task| task.node.and_then(|node| self.node(node)).is_some_and(|it| it.has_contact());
        let has_task = |old: &DataClaim| {
            let other = self.service_by_name(&old.service).filter(|it| it.id != service.id && !view.are_partners(it));
            let mut tasks = other.into_iter().flat_map(|other| self.slot(other.id, old.slot));
            tasks.any(|it| it.holds_resources() && is_reachable(it) && view.is_mounted_by(it, &old.source))
        };
        view.written_targets().any(|(mount, target)| {
            let abandoned = self.claims().on_source(&view.source_in(&mount, FIRST)).filter(|it| it.is_abandoned());
            abandoned.filter(|it| view.is_same_server(target, it) && self.claimant(it).is_none()).any(has_task)
        })
    }
}

impl<'a> DataView<'a> {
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
    pub(super) fn other_writers(&self, source: &str, target: &'a str, is_per_slot: bool) -> Vec<OtherWriter<'a>> {
        let (state, name) = (self.state, self.spec.name.folded());
        let claims = state.claims().on_source(source).filter(|claim| claim.service != name).cloned();
        let mut seen = BTreeSet::new();
        let writer = |claim: DataClaim| {
            let service = state.claimant(&claim).filter(|it| state.may_write(it) && !self.avoids(&it.spec))?;
            // Both services would wait for data that is missing, and start together when it returns.
            let nodes = state.nodes_with_data(&claim);
            let is_same_copy = nodes.is_empty() || nodes.into_iter().any(|node| self.allows(node));
            (is_same_copy && !claim.is_hold() && seen.insert(service.id)).then_some(OtherWriter {
                service,
                claim,
                target,
            })
        };
        claims.chain(self.expected_claims(source, is_per_slot)).filter_map(writer).collect()
    }

    /// Returns a claim for each writer of a source that has none, because its node has not reported yet,
    /// or because the feature level has no claims.
    fn expected_claims(&self, source: &str, is_per_slot: bool) -> Vec<DataClaim> {
        let (state, name) = (self.state, self.spec.name.folded());
        let is_unmarked = |node| state.node(node).is_some_and(|node| mark_on(node, source).is_none());
        let is_socket = state.data_holders(source).any(|(node, kind)| kind == DataKind::Shared && is_unmarked(node));
        if is_socket || is_temporary(source.as_ref()) {
            return Vec::new();
        }
        let users: Vec<&Service> = if is_per_slot {
            state.services().map(AsRef::as_ref).collect()
        } else {
            state.data_users(source).collect()
        };
        let expected = |other: &Service| {
            let view = DataView::of(state, other, other.current());
            let (_, target) = view.written_targets().find(|(it, _)| view.source_in(it, FIRST) == source)?;
            let claim = view.new_claim(source, target, FIRST, DataClaim::ANY_NODE);
            let own = || state.claims().of_service(&claim.service);
            let is_known = own().any(|it| (it.source == source && !it.is_hold()) || it.rival == name);
            let can_meet =
                state.nodes().any(|it| self.task.placement.allows(it) && other.spec.task.placement.allows(it));
            (!is_known && can_meet).then_some(claim)
        };
        users
            .into_iter()
            .filter(|other| !other.removing && other.spec.name.folded() != name)
            .filter_map(expected)
            .collect()
    }

    /// Returns the claim that keeps this service away from the data of another writer.
    pub(super) fn hold_for(&self, other: &OtherWriter<'_>) -> DataClaim {
        let old = &other.claim;
        let rival = old.service.clone();
        match self.state.claims().get(&old.source, FIRST, &self.spec.name.folded()) {
            Some(own) if !own.is_left() && own.place().is_some() => DataClaim { rival, ..own.clone() },
            stored => {
                // The wait replaces the claim that a removed service with this name has left on its files.
                let data = stored.filter(|left| left.is_filled() && old.mark.id.is_none()).unwrap_or(old);
                let own = self.new_claim(&old.source, other.target, FIRST, data.node);
                let partners = stored.map(|it| it.partners.clone()).unwrap_or_default();
                DataClaim { mark: data.mark, is_shared: data.is_shared, rival, partners, ..own }.with_history_of(data)
            }
        }
    }

    /// Returns the holds that a service needs before one of its tasks is placed.
    pub(super) fn missing_holds(&self, service: &Service) -> Vec<DataClaim> {
        let (state, name) = (self.state, self.spec.name.folded());
        let mut holds = Vec::new();
        for (mount, target) in self.written_targets().filter(|(mount, _)| self.hold(mount).is_none()) {
            let source = self.source_in(&mount, FIRST);
            if state.steady_writers(&source).any(|it| *it == name) {
                continue;
            }
            let mut others = self.other_writers(&source, target, mount.is_per_slot);
            let returns = service.history.restores.is_some()
                && state.claims().on_source(&source).any(|it| it.service == name && it.is_abandoned());
            others.retain(|it| self.is_same_server(target, &it.claim) || (returns && self.is_succeeded_by(it)));
            others.retain(|it| !self.is_declared_beside(service, it.service));
            let stored = state.claims().get(&source, FIRST, &name);
            let other = others.iter().find(|it| self.comes_after(service, it.service, &source));
            holds.extend(
                other.filter(|it| stored.is_none_or(|own| own.rival != it.claim.service)).map(|it| self.hold_for(it)),
            );
        }
        holds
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
        let state = self.state;
        let rank = |it: &Service| {
            let name = it.spec.name.folded();
            let is_unclaimed = state.claims().on_source(source).all(|claim| claim.service != name);
            let has_begun = |task: &Task| {
                (task.holds_resources() || (is_unclaimed && task.status.running_since.is_some()))
                    && self.is_mounted_by(task, source)
            };
            let is_writer = state.steady_writers(source).any(|it| *it == name) || state.tasks_of(it.id).any(has_begun);
            (!is_writer).then(|| (it.history.changed_at.unwrap_or(it.meta.created_at), it.id))
        };
        rank(other) < rank(service)
    }
}
