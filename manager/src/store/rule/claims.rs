//! Stores the claims that the leader or a user has decided on.

use skep_proto::model::Service;
use skep_proto::model::stack::stack_of;

use super::super::apply::ApplyContext;
use super::super::task_table::Handle;
use super::super::{ClaimUpdate, DataClaim};
use crate::feature;

impl ApplyContext<'_> {
    pub(in super::super) fn set_data_claims(&mut self, claims: Vec<DataClaim>) {
        self.effects.changed.scheduling |= self.state.feature_level() >= feature::LEADER_CLAIMS;
        claims.into_iter().for_each(|claim| self.write_claim(claim.key(), Some(claim)));
    }

    /// Applies all updates, or none if one of their claims has changed. The leader then decides again.
    pub(in super::super) fn update_claims(&mut self, updates: Vec<ClaimUpdate>) {
        self.effects.changed.scheduling = true;
        let key = |update: &ClaimUpdate| update.before.as_ref().or(update.after.as_ref()).map(DataClaim::key);
        let is_current = |update: &ClaimUpdate| {
            key(update).is_some_and(|(source, slot, service)| {
                self.state.claims.get(&source, slot, &service) == update.before.as_ref()
            })
        };
        if updates.iter().all(is_current) {
            for (key, after) in updates.into_iter().filter_map(|update| Some((key(&update)?, update.after))) {
                self.write_claim(key, after);
            }
        }
    }

    /// Tells the nodes that a service has begun or ceased to use its claims. Wakes its rivals.
    pub(in super::super) fn announce_claims(&mut self, service: &Service) {
        for claim in self.state.claims.of_service(&service.spec.name.folded()) {
            self.effects.changed.assignments.insert(claim.node);
            self.freed = true;
        }
        // A successor may have waited for this service.
        self.freed |= stack_of(&service.spec.labels).is_some_and(|it| self.state.former_services(it).next().is_some());
        self.ask_for_claims();
    }

    /// Wakes the scheduler, which records the claims, after a change of a service.
    pub(super) fn ask_for_claims(&mut self) {
        let has_claims = self.state.claims.iter().len() > 0;
        self.effects.changed.scheduling |= has_claims && self.state.feature_level() >= feature::LEADER_CLAIMS;
    }

    /// Wakes the scheduler after a change of a task that may have data.
    pub(super) fn ask_for_claims_of(&mut self, handle: Handle) {
        let (state, task) = (&*self.state, self.state.tasks.get(handle));
        let has_data = || {
            let revision = state.service(task.service).and_then(|service| service.revision_of(task));
            let node = task.node.and_then(|node| state.node(node));
            revision.is_some_and(|it| !it.task.container.mounts.is_empty())
                || node.is_some_and(|it| it.description.data.marks.kept_for.contains(&task.service))
        };
        self.effects.changed.scheduling |= state.feature_level() >= feature::LEADER_CLAIMS && has_data();
    }
}
