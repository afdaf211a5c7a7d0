//! Limits requests and replies to the stacks and the values that a caller may see.
//!
//! A list leaves out the objects of other stacks. A call that names such an object is refused, unless `names`
//! has already answered that there is none.

use std::fmt::Display;

use bytes::Bytes;
use prost::Message;
use skep_proto::convert::object_kind;
use skep_proto::model::spec::SharedTaskSpec;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Allowance, ApiRights, ApiRole, ObjectKind, ObjectSpec, ServiceId, ServiceSpec, TaskId};
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::GuardError;
pub(super) use super::backups::{backup_job, volume_backups};
use super::changes::with_scale_of;
use super::hide::{HIDDEN, hide_service, hide_task};
pub(super) use super::history::{history_query, timeline};
pub(super) use super::images::{listed_image, repository, shared_image};
pub(super) use super::reports::{created, plan, progress, rebound, stack_progress};
use super::reports::{of_service, of_stack};
pub(super) use super::routes::{listed_routes, paused_ref, request_records, route_logs};
use skep_manager_state::store::State;
use skep_manager_swarm::requests::lookup;
use skep_manager_swarm::requests::owner::owner_of;

/// The rights of a caller, and the state in which they are checked.
pub(super) struct Scope<'a> {
    pub(super) state: &'a State,
    pub(super) rights: &'a ApiRights,
}

/// Returns the message that is passed on instead of an encoded message, if any.
pub(super) type Filter = fn(&Scope<'_>, Bytes) -> Result<Option<Bytes>, GuardError>;

/// The decision on a message.
pub(super) enum Passage {
    /// The original bytes pass. So a filter may decode only the first fields of a message.
    Unchanged,
    Edited,
    Omitted,
}

pub(super) type Decision = Result<Passage, GuardError>;

pub(super) fn edited<M: Message + Default>(
    scope: &Scope<'_>,
    bytes: Bytes,
    decide: fn(&Scope<'_>, &mut M) -> Decision,
) -> Result<Option<Bytes>, GuardError> {
    let mut message = M::decode(bytes.clone()).map_err(|_| GuardError::Malformed)?;
    Ok(match decide(scope, &mut message)? {
        Passage::Unchanged => Some(bytes),
        Passage::Edited => Some(message.encode_to_vec().into()),
        Passage::Omitted => None,
    })
}

impl Scope<'_> {
    pub(super) fn require_role(&self, needed: ApiRole, action: impl Display) -> Result<(), GuardError> {
        let role = self.rights.role;
        if role >= needed { Ok(()) } else { Err(GuardError::Role { action: action.to_string(), needed, role }) }
    }

    pub(super) fn require_stack(&self, stack: Option<&str>, kind: &str, name: &str) -> Result<(), GuardError> {
        if self.rights.covers(stack) {
            return Ok(());
        }
        let own = self.rights.stacks.join(", ");
        Err(GuardError::Stack { object: format!("{kind} {name}"), stack: stack.map(str::to_owned), own })
    }

    pub(super) fn owns_service(&self, spec: &ServiceSpec) -> bool {
        self.rights.covers(stack_of(&spec.labels))
    }

    pub(super) fn require_service(&self, spec: &ServiceSpec) -> Result<(), GuardError> {
        self.require_stack(stack_of(&spec.labels), "service", spec.name.as_str())
    }

    pub(super) fn require_confined(&self, spec: &ServiceSpec) -> Result<(), GuardError> {
        let is_beyond = self.rights.is_confined() && !spec.task.is_confined();
        if is_beyond { Err(GuardError::Unconfined(spec.name.to_string())) } else { Ok(()) }
    }

    pub(super) fn require_service_id(&self, id: ServiceId) -> Result<(), GuardError> {
        match self.state.service(id) {
            Some(service) => self.require_service(&service.spec),
            None => self.require_stack(None, "service", &id.to_string()),
        }
    }

    pub(super) fn require_object(&self, spec: &ObjectSpec) -> Result<(), GuardError> {
        let kind = spec.content.kind();
        let stack = if kind == ObjectKind::Stack { Some(spec.name.as_str()) } else { owner_of(&spec.labels) };
        self.require_stack(stack, kind.word(), &spec.name)
    }

    /// Returns whether the lists of the caller have an object.
    pub(super) fn sees_object(&self, spec: &ObjectSpec) -> bool {
        let is_ingress = spec.content.network().is_some_and(|network| network.is_ingress);
        let exception = Allowance::Object(spec.content.kind(), spec.name.to_ascii_lowercase());
        is_ingress || self.require_object(spec).is_ok() || self.rights.allows(&exception)
    }

    /// Checks the caller's rights for a task that it enters. The caller gains all that the task has.
    fn require_task(&self, id: &[u8]) -> Decision {
        let task = TaskId::from_bytes(id).ok().and_then(|id| self.state.task(id));
        if let Some((task, service)) = task.and_then(|task| Some((task, self.state.service(task.service)?))) {
            if self.finds_only_its_own() && !self.owns_service(&service.spec) {
                return Err(GuardError::ForeignTask(task.id));
            }
            let spec = service.revision_of(task).map_or(&service.spec.task, |revision| &revision.task);
            return self.require_entry(&service.spec, spec);
        }
        Ok(Passage::Unchanged)
    }

    fn require_entry(&self, service: &ServiceSpec, task: &SharedTaskSpec) -> Decision {
        self.require_service(service)?;
        let mut spec = ServiceSpec { task: task.clone(), ports: Vec::new(), routes: Vec::new(), ..service.clone() };
        // Most tasks share a network with a proxy, which reveals no data by itself.
        spec.task.networks.retain(|network| network.is_local());
        spec.task.placement.affinities.clear();
        self.require_confined(&spec)?;
        self.require_needs(&spec, None, &[])?;
        Ok(Passage::Unchanged)
    }

    pub(super) fn hides_values(&self) -> bool {
        self.rights.role < ApiRole::Deployer
    }

    pub(super) fn sees_service(&self, name: &str) -> bool {
        self.rights.covers(self.state.service_by_name(name).and_then(|service| stack_of(&service.spec.labels)))
    }

    /// Hides the values of a spec. An earlier spec may have belonged to another stack.
    fn show_spec(&self, spec: &mut pb::ServiceSpec) {
        if self.hides_values() || !self.rights.covers(stack_of(&spec.labels)) {
            hide_service(spec);
        }
    }

    fn show_service(&self, mut service: Option<&mut pb::Service>) -> Decision {
        self.censor(service.as_deref_mut().into_iter().flat_map(of_service));
        let Some(pb::Service { spec: Some(spec), previous_spec, .. }) = service else { return Ok(Passage::Unchanged) };
        self.require_stack(stack_of(&spec.labels), "service", &spec.name)?;
        previous_spec.iter_mut().chain([spec]).for_each(|spec| self.show_spec(spec));
        Ok(Passage::Edited)
    }
}

/// Checks a request whose first field names a service.
pub(super) fn service_ref(scope: &Scope<'_>, request: &mut pb::RefRequest) -> Decision {
    // The lookup skips a service that is being removed, but a watch finds it by its id.
    let by_id = request.r#ref.parse().ok().and_then(|id| scope.state.service(id)).map(AsRef::as_ref);
    for service in by_id.into_iter().chain(lookup::service(scope.state, &request.r#ref).ok()) {
        scope.require_service(&service.spec)?;
    }
    Ok(Passage::Unchanged)
}

pub(super) fn certificate_host(scope: &Scope<'_>, request: &mut pb::RetryCertificateRequest) -> Decision {
    let host = skep_proto::model::route::plain_host(&request.host);
    let mut own = scope.state.routes().filter(|(service, _)| scope.owns_service(&service.spec));
    if !own.any(|(_, route)| route.hosts().any(|it| it == host)) {
        scope.require_stack(None, "host", &host)?;
    }
    Ok(Passage::Unchanged)
}

/// Checks a request whose first field names a stack.
pub(super) fn stack_ref(scope: &Scope<'_>, request: &mut pb::RefRequest) -> Decision {
    if request.r#ref.is_empty() && !scope.rights.covers(None) {
        return Err(GuardError::UnnamedStack(scope.rights.stacks.join(", ")));
    }
    scope.require_stack(Some(&request.r#ref), "stack", &request.r#ref).map(|()| Passage::Unchanged)
}

/// A variable can choose a program, so it changes each spec that the follower deploys with its own rights.
pub(super) fn variables(scope: &Scope<'_>, request: &mut pb::UpdateVariablesRequest) -> Decision {
    stack_ref(scope, &mut pb::RefRequest { r#ref: request.name.clone() })?;
    let follower = scope.state.follower(&request.name).filter(|_| !request.set.is_empty() || !request.unset.is_empty());
    for service in follower.iter().flat_map(|it| &it.stacks).flat_map(|it| scope.state.services_of_stack(&it.stack)) {
        scope.require_confined(&service.spec)?;
        scope.require_needs(&service.spec, None, &[])?;
    }
    Ok(Passage::Unchanged)
}

/// Checks a request whose first two fields name an object.
pub(super) fn object_ref(scope: &Scope<'_>, request: &mut pb::ObjectRequest) -> Decision {
    let object = object_kind(request.kind).ok().and_then(|kind| lookup::object(scope.state, kind, &request.r#ref).ok());
    object.map_or(Ok(()), |object| scope.require_object(&object.spec)).map(|()| Passage::Unchanged)
}

pub(super) fn deploy(scope: &Scope<'_>, request: &mut pb::DeployStackRequest) -> Decision {
    let Some(spec) = &request.spec else { return Ok(Passage::Unchanged) };
    stack_ref(scope, &mut pb::RefRequest { r#ref: spec.name.clone() })?;
    request.hides_other_stacks |= !scope.rights.covers(None);
    Ok(if request.hides_other_stacks { Passage::Edited } else { Passage::Unchanged })
}

/// A deploy can make nodes read an image before its changes are checked.
pub(super) fn creation(scope: &Scope<'_>, request: &mut pb::CreateServiceRequest) -> Decision {
    if let Some(spec) = request.deployed_with.as_ref().and(request.spec.as_deref()) {
        scope.require_stack(stack_of(&spec.labels), "service", &spec.name)?;
    }
    Ok(Passage::Unchanged)
}

pub(super) fn logs(scope: &Scope<'_>, request: &mut pb::ServiceLogsRequest) -> Decision {
    for word in &request.refs {
        let service = lookup::service(scope.state, word).map(|service| service.id);
        if let Ok(id) = service.or_else(|_| lookup::task(scope.state, word).map(|task| task.service)) {
            scope.require_service_id(id)?;
        }
    }
    Ok(Passage::Unchanged)
}

/// The call wakes the stack of the service that it names.
pub(super) fn task_ref(scope: &Scope<'_>, request: &mut pb::RefRequest) -> Decision {
    let service = scope.state.service_by_name(request.r#ref.split('.').next().unwrap_or_default());
    service.map_or(Ok(()), |service| scope.require_service(&service.spec))?;
    Ok(Passage::Unchanged)
}

pub(super) fn tunnel_target(scope: &Scope<'_>, target: &mut pb::TunnelTarget) -> Decision {
    scope.require_task(&target.task)
}

pub(super) fn tunnel(scope: &Scope<'_>, part: &mut pb::TunnelPart) -> Decision {
    part.start.as_ref().map_or(Ok(Passage::Unchanged), |start| scope.require_task(&start.task))
}

pub(super) fn one_off(scope: &Scope<'_>, request: &mut pb::OneOffRequest) -> Decision {
    let service = scope.state.service_by_name(&request.service);
    service.map_or(Ok(Passage::Unchanged), |service| scope.require_entry(&service.spec, &service.spec.task))
}

/// Restores the hidden values in the update of an operator. Clients scale and restart a service by
/// sending back the spec that they have read.
pub(super) fn update(scope: &Scope<'_>, request: &mut pb::UpdateServiceRequest) -> Decision {
    let Ok(service) = lookup::service(scope.state, &request.r#ref) else { return Ok(Passage::Unchanged) };
    scope.require_service(&service.spec)?;
    let wanted = request.spec.take().filter(|_| scope.hides_values()).map(ServiceSpec::try_from);
    let Some(Ok(wanted)) = wanted else { return Ok(Passage::Unchanged) };
    let restored = pb::ServiceSpec::from(&with_scale_of(&service.spec, &wanted));
    let mut shown = restored.clone();
    hide_service(&mut shown);
    // The store refuses an older version, and the client then reads the service again.
    if request.version >= service.meta.version && !ServiceSpec::try_from(shown).is_ok_and(|shown| shown == wanted) {
        scope.require_role(ApiRole::Deployer, format_args!("change the spec of service {}", service.spec.name))?;
    }
    request.spec = Some(restored);
    Ok(Passage::Edited)
}

pub(super) fn cluster(_: &Scope<'_>, reply: &mut pb::ClusterReply) -> Decision {
    reply.cluster = reply.cluster.take().map(|cluster| {
        let pb::Cluster { meta, spec, root_certificate, rotation, epoch, feature_level, .. } = cluster;
        pb::Cluster { meta, spec, root_certificate, rotation, epoch, feature_level, ..Default::default() }
    });
    Ok(Passage::Edited)
}

pub(super) fn node(scope: &Scope<'_>, entry: &mut pb::NodeEntry) -> Decision {
    let Some(node) = entry.node.as_mut().filter(|_| !scope.rights.covers(None)) else { return Ok(Passage::Unchanged) };
    entry.bound_data.clear();
    entry.pinned_services.retain(|name| scope.sees_service(name));
    entry.data_disks.retain(|disk| scope.sees_service(&disk.service));
    // The empty report still shows that the node has a version that sends one.
    node.description.iter_mut().flat_map(|it| &mut it.data).for_each(|data| *data = pb::NodeData::default());
    if let Some(status) = &mut node.status {
        (status.containers, status.volume_moves, status.moved_volumes) = Default::default();
    }
    Ok(Passage::Edited)
}

pub(super) fn node_progress(scope: &Scope<'_>, progress: &mut pb::NodeProgress) -> Decision {
    progress.moves.retain(|it| scope.sees_service(&it.service_name));
    progress.warnings.retain(|_| scope.rights.covers(None));
    scope.censor(progress.moves.iter_mut().map(|it| &mut it.reason));
    Ok(Passage::Edited)
}

pub(super) fn service(scope: &Scope<'_>, reply: &mut pb::ServiceReply) -> Decision {
    scope.censor(&mut reply.warnings);
    scope.show_service(reply.service.as_mut())
}

pub(super) fn listed_service(scope: &Scope<'_>, entry: &mut pb::ServiceEntry) -> Decision {
    scope.censor(&mut entry.warnings);
    scope.show_service(entry.service.as_mut()).or(Ok(Passage::Omitted))
}

pub(super) fn rollback_plan(scope: &Scope<'_>, reply: &mut pb::StackPlan) -> Decision {
    let specs = reply.steps.iter_mut().flat_map(|step| step.before.iter_mut().chain(&mut step.after));
    specs.for_each(|spec| scope.show_spec(spec));
    plan(scope, reply)
}

pub(super) fn history(scope: &Scope<'_>, reply: &mut pb::ServiceHistoryReply) -> Decision {
    reply.specs.iter_mut().filter_map(|record| record.spec.as_mut()).for_each(|spec| scope.show_spec(spec));
    scope.censor(reply.specs.iter_mut().map(|record| &mut record.failure));
    Ok(Passage::Edited)
}

pub(super) fn task(scope: &Scope<'_>, entry: &mut pb::TaskEntry) -> Decision {
    let service = entry.task.as_ref().and_then(|task| ServiceId::from_bytes(&task.service_id).ok());
    scope.require_service_id(service.ok_or(GuardError::Malformed)?)?;
    entry.spec.iter_mut().filter(|_| scope.hides_values()).for_each(hide_task);
    let status = entry.task.iter_mut().flat_map(|task| &mut task.status);
    scope.censor(status.flat_map(|status| [&mut status.error, &mut status.message]));
    Ok(Passage::Edited)
}

/// Selects the caller's services for a page, which the tasks of others would fill.
pub(super) fn task_page(scope: &Scope<'_>, request: &mut pb::ListTasksRequest) -> Decision {
    for service in request.services.iter().filter_map(|word| lookup::service(scope.state, word).ok()) {
        scope.require_service(&service.spec)?;
    }
    if request.limit != 0 && request.services.is_empty() {
        let own = scope.rights.stacks.iter().flat_map(|stack| scope.state.services_of_stack(stack));
        request.services = own.filter(|service| !service.removing).map(|service| service.id.to_string()).collect();
    }
    Ok(Passage::Edited)
}

pub(super) fn listed_task(scope: &Scope<'_>, entry: &mut pb::TaskEntry) -> Decision {
    task(scope, entry).or(Ok(Passage::Omitted))
}

pub(super) fn object(scope: &Scope<'_>, reply: &mut pb::ObjectReply) -> Decision {
    let spec = reply.object.as_mut().and_then(|object| object.spec.as_mut()).ok_or(GuardError::Malformed)?;
    let (kind, stack) = match spec.content.as_mut().ok_or(GuardError::Malformed)? {
        Content::Network(network) if network.ingress => return Ok(Passage::Unchanged),
        Content::Network(_) => (ObjectKind::Network, owner_of(&spec.labels)),
        Content::Secret(_) => (ObjectKind::Secret, owner_of(&spec.labels)),
        Content::Stack(stack) => {
            scope.censor(of_stack(stack));
            (ObjectKind::Stack, Some(spec.name.as_str()))
        }
        Content::Image(_) => (ObjectKind::Image, None),
        Content::Config(file) => {
            if scope.hides_values() {
                file.data = if file.data.is_empty() { Vec::new() } else { HIDDEN.into() };
            }
            (ObjectKind::Config, owner_of(&spec.labels))
        }
    };
    let needed = Allowance::Object(kind, spec.name.to_ascii_lowercase());
    if matches!(kind, ObjectKind::Stack | ObjectKind::Image) {
        scope.require_stack(stack, kind.word(), &spec.name)?;
    } else if !scope.rights.covers(stack) && !scope.rights.allows(&needed) {
        return Err(GuardError::Foreign { object: format!("{kind} {}", spec.name), needed });
    }
    Ok(Passage::Edited)
}

pub(super) fn listed_object(scope: &Scope<'_>, reply: &mut pb::ObjectReply) -> Decision {
    object(scope, reply).or(Ok(Passage::Omitted))
}

pub(super) fn object_change(scope: &Scope<'_>, change: &mut pb::ObjectChange) -> Decision {
    change.changed.as_mut().map_or(Ok(Passage::Unchanged), |reply| listed_object(scope, reply))
}

pub(super) fn followers(scope: &Scope<'_>, reply: &mut pb::FollowerList) -> Decision {
    reply.followers.retain_mut(|follower| {
        follower.stacks.retain(|entry| scope.rights.covers(Some(&entry.stack)));
        scope.rights.covers(Some(&follower.name)) || !follower.stacks.is_empty()
    });
    Ok(Passage::Edited)
}

pub(super) fn change_batch(scope: &Scope<'_>, batch: &mut pb::ChangeBatch) -> Decision {
    batch.changes.retain(|it| it.kind() == pb::ChangeKind::Node || scope.rights.covers(Some(&it.stack)));
    scope.censor(batch.changes.iter_mut().map(|it| &mut it.detail));
    Ok(Passage::Edited)
}

pub(super) fn volumes(scope: &Scope<'_>, reply: &mut pb::ClusterVolumes) -> Decision {
    reply.volumes.retain(|it| scope.owns_name(&it.name) || it.users.iter().any(|user| scope.sees_service(user)));
    Ok(Passage::Edited)
}

pub(super) fn volume_moves(scope: &Scope<'_>, reply: &mut pb::VolumeMoves) -> Decision {
    reply.moves.retain(|it| scope.rights.covers(None) || it.services.iter().any(|name| scope.sees_service(name)));
    for entry in &mut reply.moves {
        scope.censor_handover(entry.verdict.as_mut(), entry.state.as_mut().map(|it| &mut it.stopped_slots));
    }
    Ok(Passage::Edited)
}
