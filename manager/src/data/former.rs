//! Remembers the services that users remove from a stack, until its next deploy has ended.
//!
//! These records and the living services are what a stack has had, so `replacement.rs` can compare new files with
//! them. A record names no data, because a task can save its first file after the removal.

use std::collections::BTreeSet;

use skep_proto::model::data::{image_volume_path, image_volume_source};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Service, ServiceId, Task};
use skep_proto::pb;

use super::tie::is_same_path;
use super::{DataClaim, DataView, repository_of};
use crate::feature;
use crate::store::{Change, State, forgotten};

/// Returns the change that stores a record.
pub(super) fn stored(record: pb::FormerService) -> Change {
    Change::SetFormerService(Box::new(record))
}

impl State {
    /// Returns the changes with which a user removes services of one stack.
    pub(crate) fn removal_of(&self, removed: &[&Service]) -> Vec<Change> {
        let removals = removed.iter().flat_map(|it| self.service_removal(it));
        let stack = removed.first().and_then(|it| stack_of(&it.spec.labels));
        let Some(stack) = stack.filter(|_| self.feature_level() >= feature::LEADER_CLAIMS) else {
            return removals.collect();
        };
        let with_stack = self.services_of_stack(stack).filter(|it| !it.removing).nth(removed.len()).is_none();
        let earlier = self.former_services(stack).filter(|_| with_stack).map(|it| pb::FormerService::clone(it));
        // A service that has only waited must be as new the next time.
        let own = removed.iter().filter(|it| self.wait_of_successor(it).is_none()).map(|it| self.as_former(it));
        let records = earlier.chain(own).map(|it| stored(pb::FormerService { with_stack, ..it }));
        removals.chain(records).collect()
    }

    /// Returns the changes that forget the records from before an index, once no service waits for them.
    pub(crate) fn forget_services(
        &self,
        stack: &str,
        before: u64,
        may_start: impl Fn(&Service) -> bool,
    ) -> Vec<Change> {
        let waits = |it: &Service| !it.removing && !may_start(it) && self.wait_of_successor(it).is_some();
        let waiting: BTreeSet<String> =
            self.services_of_stack(stack).filter(|it| waits(it)).map(|it| it.id.to_string()).collect();
        let change = |record: &pb::FormerService| {
            let mut next =
                pb::FormerService { is_dropped: record.is_dropped || record.index < before, ..record.clone() };
            next.successors.retain(|id, _| waiting.contains(id));
            if next.is_dropped && (next.successors.is_empty() || self.service_by_name(&record.name).is_some()) {
                next = forgotten(record);
            }
            (next != *record).then(|| stored(next))
        };
        self.former_services(stack).filter_map(|it| change(it)).collect()
    }

    /// Returns the changes at the end of a deploy that has sent one service at a time.
    pub(crate) fn end_deploy(&self, request: &pb::EndDeployRequest) -> Vec<Change> {
        let pb::DeployedServices { names, pruned, .. } = &request.services.clone().unwrap_or_default();
        // A prune leaves only services of the files, so a client that has not sent them all was interrupted.
        let mut missing = self.former_services(&request.stack).filter(|it| self.service_by_name(&it.name).is_none());
        let has_pruned = !pruned.is_empty() || missing.any(|it| it.is_pruned && !it.is_dropped);
        let is_unsent =
            |it: &Service| !it.removing && !names.iter().any(|name| name.eq_ignore_ascii_case(it.spec.name.as_str()));
        let is_interrupted = has_pruned && self.services_of_stack(&request.stack).any(|it| is_unsent(it));
        if request.version > 0 && !is_interrupted {
            return self.forget_services(&request.stack, request.version, |_| false);
        }
        // The repeat of a failed deploy prunes nothing. A client that removes all and sends nothing has not deployed.
        let is_pruned = |record: &pb::FormerService| {
            pruned.iter().any(|it| it.eq_ignore_ascii_case(&record.name)) && !(record.with_stack && names.is_empty())
        };
        let records = self.former_services(&request.stack).filter(|it| !it.is_pruned && is_pruned(it));
        records.map(|it| stored(pb::FormerService { is_pruned: true, ..pb::FormerService::clone(it) })).collect()
    }

    /// Returns the record that a service gets at its removal.
    pub(super) fn as_former(&self, service: &Service) -> pb::FormerService {
        let spec = &service.spec;
        pb::FormerService {
            stack: stack_of(&spec.labels).unwrap_or_default().to_owned(),
            name: spec.name.folded(),
            id: service.id.to_bytes(),
            index: self.index(),
            image: repository_of(spec).to_owned(),
            keeps_data: !spec.mode.is_job() && spec.task.placement.volume_move_after.is_none(),
            unused_paths: DataView::of(self, service, service.current()).paths_without_image_volume(),
            neighbors: self.neighbors_on_data(service).into_iter().collect(),
            ..Default::default()
        }
    }

    /// Returns the other services of a stack that mount the data of a service, and do not wait for its removal.
    fn neighbors_on_data(&self, service: &Service) -> BTreeSet<String> {
        let name = service.spec.name.folded();
        let sources: BTreeSet<&String> = self.claims().of_service(&name).map(|claim| &claim.source).collect();
        let users = sources.into_iter().flat_map(|source| self.data_users(source));
        let of_stack = users.filter(|it| stack_of(&it.spec.labels) == stack_of(&service.spec.labels));
        let waits = |other: &String| self.claims().of_service(other).any(|claim| claim.rival == name);
        of_stack.map(|it| it.spec.name.folded()).filter(|other| *other != name && !waits(other)).collect()
    }

    /// Returns whether the service of `other` has stood beside the removed service of `old`, which the next deploy
    /// may still bring back. It is then not that service under a new name.
    pub(super) fn has_stood_beside(&self, old: &DataClaim, other: &DataClaim) -> bool {
        let record = |name: &str| self.former_services(&old.stack).find(|it| it.name == name);
        record(&old.service).is_some_and(|it| it.neighbors.contains(&other.service) || record(&other.service).is_some())
    }

    /// Derives the records of a stack from its data. Earlier feature levels have stored nothing else.
    pub(super) fn former_services_by_data(&self, stack: &str, with_stack: bool) -> Vec<pb::FormerService> {
        let all = self.claims().iter().filter(|it| it.stack.eq_ignore_ascii_case(stack) && !it.only_waits());
        let claims: Vec<_> = all.collect();
        let last_removal = claims.iter().map(|it| it.left).max();
        let is_replaced =
            |old: &DataClaim| claims.iter().any(|it| it.since > old.left && is_same_path(&it.target, &old.target));
        let mut seen = BTreeSet::new();
        let record = |claim: &DataClaim| pb::FormerService {
            stack: claim.stack.clone(),
            name: claim.service.clone(),
            index: claim.left,
            // The others may have been pruned long ago.
            keeps_data: Some(claim.left) == last_removal,
            with_stack,
            ..Default::default()
        };
        let of_replicas = self.image_sources_of(stack).filter_map(|(source, name)| {
            let id: ServiceId = source.split(':').nth(1)?.parse().ok()?;
            let record = pb::FormerService { id: id.to_bytes(), keeps_data: true, with_stack, ..Default::default() };
            let is_unclaimed = self.claims().on_source(source).next().is_none();
            is_unclaimed.then(|| pb::FormerService {
                stack: stack.to_owned(),
                name: name.to_ascii_lowercase(),
                ..record
            })
        });
        let claimed = claims.iter().filter(|it| !is_replaced(it)).map(|it| record(it));
        claimed.chain(of_replicas).filter(|it| seen.insert(it.name.clone())).collect()
    }

    /// Returns the files that a service has used last.
    pub(super) fn last_files_of(&self, former: &pb::FormerService) -> Vec<DataClaim> {
        let of_living = self.service_by_name(&former.name).map(|it| self.last_used_by(it));
        let is_last = |old: &DataClaim| match &of_living {
            Some(last) if old.is_filled() => last.contains(&old),
            Some(_) => self.claimant(old).is_some(),
            None => self.was_last_used(old),
        };
        // The claim follows the report of a first file a moment later.
        let has_files = |old: &DataClaim| old.is_filled() || self.reported_mark(old).is_some();
        let own = self.claims().of_service(&former.name).filter(|it| it.stack.eq_ignore_ascii_case(&former.stack));
        let claimed = own.filter(|it| it.rival.is_empty() && has_files(it) && is_last(it)).cloned();
        claimed.chain(self.unclaimed_files_of(former)).collect()
    }

    /// Returns whether a removed service has mounted the data of a claim until its end.
    pub(super) fn was_last_used(&self, old: &DataClaim) -> bool {
        // Feature level 5 has not marked the abandoned data.
        let mut others = self.claims().of_slot(&old.service, old.slot).filter(|it| !it.is_abandoned());
        !old.is_abandoned() && !others.any(|it| it.since > old.since && is_same_path(&it.target, &old.target))
    }

    /// Returns the empty copies into which the stopping tasks of a removed service may still save files.
    pub(crate) fn unsaved_files_of(&self, id: ServiceId) -> Vec<DataClaim> {
        let Some(service) = self.service(id).filter(|it| it.removing) else { return Vec::new() };
        let view = DataView::of(self, service, service.current());
        let copies = |task: &Task| {
            let node = self.node(task.node?).filter(|node| node.has_contact())?;
            let claims = self.claims().of_slot(&service.spec.name.folded(), task.slot);
            let named = claims.filter(|it| it.is_void() && image_volume_path(&it.source).is_none()).cloned();
            let unwritten = self.unwritten_paths(node, id).map(|path| view.unsaved_claim(task, path));
            let known = named.chain(unwritten).filter(|_| task.holds_resources());
            Some(Vec::from_iter(known.chain(self.nameless_copy(task).map(|_| view.unsaved_claim(task, "/")))))
        };
        self.tasks_of(id).filter_map(copies).flatten().collect()
    }
}

impl DataView<'_> {
    fn unsaved_claim(&self, task: &Task, path: &str) -> DataClaim {
        let source = image_volume_source(self.id, path);
        self.new_claim(&source, path, task.slot, task.node.unwrap_or(DataClaim::ANY_NODE))
    }
}
