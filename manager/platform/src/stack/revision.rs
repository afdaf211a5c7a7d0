//! Stores the specs of services in revisions, and compares them with the live services.

use std::borrow::Cow;
use std::collections::BTreeSet;

use prost::Message;
use skep_proto::model::stack::{StackContent, recorded_specs};
use skep_proto::model::{Mode, Moment, OnChange, Service, ServiceSpec, TaskSpec, UpdateState};
use skep_proto::pb::{self, StackOrigin, StackState};

use super::draft::{StackDraft, outcome};
use super::objects::used_by;
use skep_manager_state::store::State;

impl StackDraft<'_> {
    /// Returns a revision that records the changes made outside a deploy, so that a rollback can
    /// return to them. Failed updates are left out. Returns `None` if the history does not need
    /// this revision, for example because the specs are unchanged.
    pub(super) fn found(&self, now: Moment) -> Option<pb::StackRevision> {
        let newest = self.newest();
        let specs: Vec<_> = self.live.values().map(|service| working_spec(self.state, service)).collect();
        let (origin, outcome) = (StackOrigin::Found.into(), outcome(StackState::Completed, ""));
        let dependencies = newest.map(|newest| newest.dependencies.clone()).unwrap_or_default();
        let found = pb::StackRevision { created_at: now.0, origin, outcome, dependencies, ..Default::default() };
        let found = with_specs(found, specs.iter().map(AsRef::as_ref));
        let is_news =
            newest.is_none_or(|newest| newest.state() == StackState::Completed && newest.snapshot != found.snapshot);
        (is_news && !self.live.is_empty()).then_some(found)
    }

    /// Returns whether the services have exactly the specs of this revision.
    pub(super) fn has_specs_of(&self, revision: &pb::StackRevision) -> bool {
        let live = with_specs(pb::StackRevision::default(), self.live.values().map(|service| &service.spec));
        live.snapshot == revision.snapshot
    }

    /// Returns whether the outcome of the newest revision says nothing about the services as they are now.
    pub(super) fn has_outdated_outcome(&self, stack: &StackContent) -> bool {
        match stack.revisions.last().filter(|it| it.state() == StackState::Failed) {
            Some(failed) => self.rollout.is_unjudged || !self.has_specs_of(failed),
            None if stack.state() != Some(StackState::Completed) => false,
            None => stack.is_automatic_rollback(),
        }
    }

    /// Returns whether the services differ from this revision by more than a restart.
    pub(super) fn has_changed_since(&self, revision: &pb::StackRevision) -> bool {
        let plain = |revision: &pb::StackRevision| {
            let mut specs = recorded_specs(revision);
            specs.iter_mut().filter_map(|spec| spec.task.as_mut()).for_each(|task| task.force_update = 0);
            specs
        };
        let live = with_specs(pb::StackRevision::default(), self.live.values().map(|service| &service.spec));
        plain(&live) != plain(revision)
    }
}

/// Returns the spec that a revision has for a service.
pub(super) fn recorded_spec(revision: &pb::StackRevision, service: &Service) -> Option<ServiceSpec> {
    recorded_specs(revision).into_iter().find(|spec| spec.name == service.spec.name.as_str())?.try_into().ok()
}

/// Returns whether a revision describes the tasks that a service has now.
pub(crate) fn has_tasks_of(revision: &pb::StackRevision, service: &Service) -> bool {
    recorded_spec(revision, service)
        .is_some_and(|spec| without_counters(&spec.task) == without_counters(&service.spec.task))
}

/// Adds these specs to the revision, together with the ids of the objects that the specs use.
pub(super) fn with_specs<'s>(
    revision: pb::StackRevision,
    specs: impl Iterator<Item = &'s ServiceSpec>,
) -> pb::StackRevision {
    let (mut services, mut objects) = (Vec::new(), BTreeSet::new());
    for spec in specs {
        objects.extend(used_by(spec).map(|(_, id)| id.to_bytes()));
        let mut recorded = pb::ServiceSpec::from(spec);
        // Record the minimum replica count, so that autoscaling does not count as a stack change.
        if let Some(autoscale) = &spec.autoscale {
            recorded.mode = Some(Mode::Replicated { replicas: autoscale.min_replicas }.into());
        }
        services.push(recorded);
    }
    let snapshot = pb::StackSnapshot { services }.encode_to_vec().into();
    pb::StackRevision { snapshot, objects: objects.into_iter().collect(), ..revision }
}

/// Returns the spec of a service. If a failure has paused its update, returns the last spec that
/// has worked, provided that the networks, secrets and configs of that spec still exist.
fn working_spec<'s>(state: &State, service: &'s Service) -> Cow<'s, ServiceSpec> {
    let has_failed = service
        .update_status
        .as_ref()
        .is_some_and(|update| update.replaces && update.failure.is_some() && update.state == UpdateState::Paused);
    let good = has_failed.then(|| service.past_spec(service.last_good_version()?)).flatten();
    match good.filter(|good| used_by(good).all(|(kind, id)| state.object(kind, id).is_some())) {
        Some(good) => Cow::Owned(ServiceSpec { mode: service.spec.mode, ..ServiceSpec::clone(good) }),
        None => Cow::Borrowed(&service.spec),
    }
}

/// Returns a copy of a task spec without the values that other commands change in passing: the
/// counter of `service update --force`, and the versions of secrets and configs that roll.
pub(super) fn without_counters(task: &TaskSpec) -> TaskSpec {
    let mut task = TaskSpec { force_update: 0, ..task.clone() };
    let files = task.container.files_mut().map(|(_, file)| file);
    files.filter(|file| file.on_change == OnChange::Roll).for_each(|file| file.version = None);
    task
}

/// Returns the deploy whose files a revision runs, as far as the history still has it.
pub(crate) fn source_of<'a>(state: &'a State, stack: &str, number: u64) -> Option<&'a pb::StackRevision> {
    let revision = state.stack(stack)?.1.revisions.iter().find(|it| it.number == number)?;
    let earlier = match revision.origin() {
        StackOrigin::Deploy => return Some(revision),
        StackOrigin::Rollback => revision.restores,
        StackOrigin::Found => number - 1,
    };
    source_of(state, stack, earlier).or(Some(revision))
}

/// Returns the revisions after the number `since` that are not the work of the managers.
pub(crate) fn changes_since(
    all: &[pb::StackRevision],
    since: u64,
) -> impl DoubleEndedIterator<Item = &pb::StackRevision> {
    let is_automatic = move |revision: &pb::StackRevision| {
        revision.origin() == StackOrigin::Found
            || all.iter().any(|it| it.number + 1 == revision.number && it.state() == StackState::RolledBack)
    };
    all.iter().filter(move |revision| revision.number > since && !is_automatic(revision))
}
