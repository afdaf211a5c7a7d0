//! Decides whether a caller may propose a transaction.

use std::collections::BTreeMap;

use prost::Message;
use skep_proto::model::follow::TOKEN_PREFIX;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{Allowance, ApiRole, Object, ObjectId, ObjectKind, ObjectSpec, Service, ServiceSpec};
use skep_proto::pb;

use super::GuardError;
use super::scope::Scope;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::requests::owner::{OWNER_LABEL, owner_of};

/// Checks all changes. `restores` says that the call can only return to stored specs.
pub(super) fn check(scope: &Scope<'_>, changes: &[Change], restores: bool) -> Result<(), GuardError> {
    for change in changes {
        if let Change::RollbackService { service, to, .. } = change
            && let Some(live) = scope.state.service(*service).filter(|live| restores && live.spec.task.is_confined())
            && live.past_spec(*to).is_some_and(|earlier| !earlier.task.is_confined())
        {
            return scope.require_service(&live.spec).and(Err(GuardError::Release(live.spec.name.to_string())));
        }
    }
    // Only `LogOut` lets a caller below admin remove a login, and only its own.
    let is_login = |id| scope.state.api_token(id).is_some_and(|token| token.rule_name().is_some());
    if scope.rights.role == ApiRole::Admin || matches!(changes, [Change::RemoveApiToken(id)] if is_login(*id)) {
        return Ok(());
    }
    scope.require_role(ApiRole::Operator, "change the swarm")?;
    let check = ChangeCheck { scope, changes, restores };
    changes.iter().try_for_each(|change| check.change(change))
}

/// Returns a problem for each change of a deploy for which the caller lacks a right.
pub(super) fn problems(scope: &Scope<'_>, changes: &[Change]) -> Vec<pb::StackProblem> {
    if scope.rights.role == ApiRole::Admin {
        return Vec::new();
    }
    // The filter of the request has checked the right to the stack itself.
    let Some((Change::ChangeStack { change, .. }, direct)) = changes.split_last() else { return Vec::new() };
    let deferred = deferred_updates(scope.state, change).unwrap_or_default();
    let check = ChangeCheck { scope, changes, restores: false };
    let mut all = Vec::new();
    for change in direct.iter().chain(&deferred) {
        let Err(mut error) = check.change(change) else { continue };
        if let GuardError::Beyond { needed, .. } = &mut error {
            // The plan itself reports an external object that does not exist.
            needed.retain(
                |it| !matches!(it, Allowance::Object(kind, name) if scope.state.object_by_name(*kind, name).is_none()),
            );
            if needed.is_empty() {
                continue;
            }
        }
        let subject = match change {
            Change::CreateService { spec, .. } | Change::UpdateService { spec, .. } => spec.name.to_string(),
            Change::CreateObject { spec, .. } => spec.name.clone(),
            _ => "the stack".to_owned(),
        };
        all.push(pb::StackProblem { subject, message: error.to_string(), denied: true, ..Default::default() });
    }
    all
}

/// Returns `spec` with the number of replicas and the restart counter of `other`.
pub(super) fn with_scale_of(spec: &ServiceSpec, other: &ServiceSpec) -> ServiceSpec {
    let mut spec = ServiceSpec { mode: other.mode, ..spec.clone() };
    spec.task.force_update = other.task.force_update;
    spec
}

pub(super) fn any_object(state: &State, id: ObjectId) -> Option<&Object> {
    ObjectKind::STORED.into_iter().find_map(|kind| state.object(kind, id)).map(AsRef::as_ref)
}

fn specs_of(revision: &pb::StackRevision) -> Result<Vec<ServiceSpec>, GuardError> {
    let specs = pb::StackSnapshot::decode(revision.snapshot.clone()).map_err(|_| GuardError::Malformed)?.services;
    specs.into_iter().map(|spec| spec.try_into().map_err(|_| GuardError::Malformed)).collect()
}

struct ChangeCheck<'a> {
    scope: &'a Scope<'a>,
    changes: &'a [Change],
    restores: bool,
}

impl ChangeCheck<'_> {
    /// A change of a missing object passes, because the store refuses it.
    fn change(&self, change: &Change) -> Result<(), GuardError> {
        let (scope, state) = (self.scope, self.scope.state);
        let own = |id| state.service(id).map_or(Ok(()), |service| scope.require_service(&service.spec));
        match change {
            Change::CreateService { spec, .. } => {
                self.spec(spec, None).and_then(|()| self.new_name("service", spec.name.as_str()))
            }
            Change::UpdateService { service, if_version, spec } => {
                state.service(*service).map_or(Ok(()), |live| self.update(live, *if_version, spec))
            }
            Change::RollbackService { service, if_version, to, .. } => state
                .service(*service)
                .map_or(Ok(()), |live| self.update(live, *if_version, live.past_spec(*to).unwrap_or(&live.spec))),
            Change::ScaleService { service, .. }
            | Change::SetUpdateStatus { service, .. }
            | Change::SetJobStatus { service, .. }
            | Change::SetMoveStatus { service, .. } => own(*service),
            // The filter of the call has checked the host.
            Change::SetCertificates(change) if change.0.issuers.is_none() => Ok(()),
            Change::SetFormerService(former) => scope.require_stack(Some(&former.stack), "service", &former.name),
            Change::SetRoutePause(pause) => scope.require_stack(Some(&pause.stack), "stack", &pause.stack),
            // The filters of the calls have checked the stack. The end of a follower also ends its token.
            Change::SetFollower(_) => self.deployer("change a follower"),
            Change::RemoveApiToken(id) if state.api_token(*id).is_none_or(|it| it.name.starts_with(TOKEN_PREFIX)) => {
                self.deployer("change a follower")
            }
            Change::CreateTask(task) => own(task.service),
            Change::SetDesired { task, .. } => state.task(*task).map_or(Ok(()), |task| own(task.service)),
            Change::RemoveService { service, .. } => own(*service).and_then(|()| self.deployer("remove a service")),
            Change::SetRegistryLogin { service, .. } => own(*service).and_then(|()| self.deployer("store a login")),
            // The filters of the calls have checked the repository.
            Change::CreateObject { spec, .. } if spec.content.image().is_some() => self.deployer("store an image"),
            Change::RemoveObject { id, .. } if state.object(ObjectKind::Image, *id).is_some() => {
                self.deployer("remove an image")
            }
            Change::CreateObject { spec, .. } => {
                self.has_owner(owner_of(&spec.labels), spec.content.kind().word(), &spec.name)?;
                self.object(spec).and_then(|()| self.new_name(spec.content.kind().word(), &spec.name))
            }
            Change::SetObjectLabels { id, labels, .. } => {
                any_object(state, *id).map_or(Ok(()), |it| self.labels(it, labels))
            }
            Change::RemoveObject { id, .. } => {
                any_object(state, *id).map_or(Ok(()), |object| self.object(&object.spec))
            }
            Change::AddObjectVersion { id, .. } => any_object(state, *id).map_or(Ok(()), |object| self.content(object)),
            Change::SetBackupRecord(record) => super::backups::check(scope, record),
            Change::ChangeStack { change, .. } => self.stack(change),
            Change::SetDataClaims(claims) => claims.iter().try_for_each(|claim| {
                let stack = Some(claim.stack.as_str()).filter(|stack| !stack.is_empty());
                scope.require_stack(stack, "service", &claim.service)?;
                state.service_by_name(&claim.service).map_or(Ok(()), |service| scope.require_service(&service.spec))?;
                self.deployer("choose the data of a service")
            }),
            _ => scope.require_role(ApiRole::Admin, "change the swarm or its nodes"),
        }
    }

    fn deployer(&self, action: impl std::fmt::Display) -> Result<(), GuardError> {
        if self.restores { Ok(()) } else { self.scope.require_role(ApiRole::Deployer, action) }
    }

    /// Names the label that a caller has forgotten.
    fn has_owner(&self, owner: Option<&str>, kind: &str, name: &str) -> Result<(), GuardError> {
        let Some(first) = self.scope.rights.stacks.first().filter(|_| owner.is_none()) else { return Ok(()) };
        let stack = self.scope.stack_of_name(name).filter(|it| self.scope.rights.covers(Some(it))).unwrap_or(first);
        let key = if kind == "service" { NAMESPACE_LABEL } else { OWNER_LABEL };
        Err(GuardError::NoOwner { object: format!("{kind} {name}"), label: format!("{key}={stack}") })
    }

    /// Keeps a caller from taking a name that another stack will need.
    fn new_name(&self, kind: &str, name: &str) -> Result<(), GuardError> {
        self.scope.stack_of_name(name).map_or(Ok(()), |stack| self.scope.require_stack(Some(stack), kind, name))
    }

    fn update(&self, live: &Service, version: u64, spec: &ServiceSpec) -> Result<(), GuardError> {
        self.scope.require_service(&live.spec)?;
        // The store refuses an older version. A guessed later version could apply to another spec.
        if version < live.meta.version {
            return Ok(());
        }
        self.spec(spec, (version == live.meta.version).then_some(&live.spec))
    }

    /// Decides on a spec that results from a call. `live` is the spec that it replaces.
    fn spec(&self, spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Result<(), GuardError> {
        self.has_owner(stack_of(&spec.labels), "service", spec.name.as_str())?;
        self.scope.require_service(spec)?;
        if live.is_some_and(|live| with_scale_of(live, spec) == *spec) {
            return Ok(());
        }
        self.deployer(format_args!("change the spec of service {}", spec.name))?;
        self.scope.require_confined(spec)?;
        if !self.restores {
            self.scope.require_images(spec, live)?;
        }
        // A rollback may keep what the service has, but must not bring back what an admin has removed.
        self.scope.require_needs(spec, live.filter(|_| self.restores), self.changes)?;
        self.scope.require_dns_names(spec, live)
    }

    fn object(&self, spec: &ObjectSpec) -> Result<(), GuardError> {
        let is_ingress = spec.content.network().is_some_and(|network| network.is_ingress);
        let needed = if is_ingress { ApiRole::Admin } else { ApiRole::Deployer };
        self.scope.require_role(needed, format_args!("change {} {}", spec.content.kind(), spec.name))?;
        self.scope.require_object(spec)
    }

    /// A label proves ownership only because a caller must own the object before and after.
    fn labels(&self, object: &Object, labels: &BTreeMap<String, String>) -> Result<(), GuardError> {
        self.object(&object.spec)?;
        self.has_owner(owner_of(labels), object.kind().word(), &object.spec.name)?;
        self.scope.require_stack(owner_of(labels), object.kind().word(), &object.spec.name)
    }

    /// New content can be a program, so it changes each spec that uses it. That includes the specs
    /// to which the leader may still return by itself.
    fn content(&self, object: &Object) -> Result<(), GuardError> {
        self.object(&object.spec)?;
        let state = self.scope.state;
        let mut specs = Vec::new();
        for service in state.services().filter(|service| !service.removing) {
            let is_updating = service.update_status.as_ref().is_some_and(|status| status.completed_at.is_none());
            let good = service.last_good_version().and_then(|version| service.past_spec(version));
            let earlier = good.into_iter().chain(service.previous_spec.as_deref()).filter(|_| is_updating);
            specs.extend(earlier.chain([&service.spec]));
        }
        let stack = owner_of(&object.spec.labels).and_then(|name| Some(state.stack(name)?.1));
        let target = stack.filter(|it| it.state() != Some(pb::StackState::Completed)).and_then(|it| it.last_wanted());
        let stored = target.map(specs_of).transpose()?.unwrap_or_default();
        let uses = |spec: &&ServiceSpec| {
            let mut names = spec.routes.iter().flat_map(|route| route.secrets());
            spec.task.container.files().any(|(_, file)| file.id == Some(object.id))
                || (object.kind() == ObjectKind::Secret && names.any(|it| it.eq_ignore_ascii_case(&object.spec.name)))
        };
        specs.into_iter().chain(&stored).filter(uses).try_for_each(|spec| {
            self.scope.require_service(spec)?;
            self.scope.require_confined(spec)?;
            self.scope.require_needs(spec, None, self.changes)
        })
    }

    /// The leader applies a spec of the new revision later if the service waits for its dependencies.
    fn stack(&self, change: &pb::StackChange) -> Result<(), GuardError> {
        self.scope.require_stack(Some(&change.name), "stack", &change.name)?;
        self.deployer(format_args!("change stack {}", change.name))?;
        deferred_updates(self.scope.state, change)?.iter().try_for_each(|update| self.change(update))
    }
}

/// Returns the updates that a deploy leaves to the leader.
fn deferred_updates(state: &State, change: &pb::StackChange) -> Result<Vec<Change>, GuardError> {
    let deferred = change.rollout.as_ref().map_or(&[][..], |rollout| &rollout.deferred);
    let Some(newest) = change.added.last().filter(|_| !deferred.is_empty()) else { return Ok(Vec::new()) };
    let mut updates = Vec::new();
    for spec in specs_of(newest)? {
        let live = state.service_by_name(spec.name.as_str());
        if let Some(live) = live.filter(|live| deferred.iter().any(|it| it.id == live.id.to_bytes())) {
            let spec = Box::new(spec);
            updates.push(Change::UpdateService { service: live.id, if_version: live.meta.version, spec });
        }
    }
    Ok(updates)
}
