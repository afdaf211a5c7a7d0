//! The requests of the user. For each request, this file defines its effect on a spec, and the
//! change that the API proposes.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_manager::api::node_removal::check_removal;
use skep_manager::api::single_writer::count_single_writers;
use skep_manager::api::{rollout, validate};
use skep_manager::group::Group;
use skep_manager::stack::object_versions::plan_version;
use skep_manager::store::{Change, State};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{
    Availability, Cluster, ClusterEpoch, ClusterSpec, Constraint, FeatureLevel, Meta, MinAvailable, Mode, Moment, Node,
    NodeDescription, NodeId, NodeRole, NodeSpec, NodeState, NodeStatus, Object, ObjectContent, ObjectId, ObjectKind,
    ObjectSpec, PortConfig, Protocol, PublishMode, Service, ServiceId, ServiceName, ServiceSpec, TaskSpec,
    UpdateConfig, UpdateState,
};

use super::context::SimContext;
use super::data::{self, DataRequest};
use super::stacks::{self, StackRequest};
use super::time::Micros;
use super::{CLUSTER, check, secrets};

/// A request to the control API.
#[derive(Clone, Debug)]
pub(crate) enum SimRequest {
    Create(ServiceId, Box<ServiceSpec>),
    Scale(ServiceId, u32),
    Edit(ServiceId, SpecEdit),
    /// Pauses, resumes, aborts or rolls back a service update.
    UpdateAction(ServiceId, UpdateAction),
    /// A pseudo-request that records an automatic change of a service spec. Such changes come from
    /// a rollback, the autoscaler or a new secret version.
    SpecChanged(ServiceId, Box<ServiceSpec>),
    Remove(ServiceId),
    Availability(NodeId, Availability),
    Label(NodeId, String),
    Role(NodeId, NodeRole),
    AddNode(NodeId),
    RemoveNode(NodeId),
    CreateObject(ObjectId, Box<ObjectSpec>),
    LabelObject(ObjectId, String),
    RemoveObject(ObjectId),
    /// Adds the version with this number to a config or secret.
    AddVersion(ObjectId, u32),
    Stack(StackRequest),
    Data(DataRequest),
    Read,
}

/// An action that controls a service update, such as a pause or a rollback.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UpdateAction {
    Pause,
    Resume,
    Abort,
    Rollback,
}

/// A change of a service spec. [`SimRequest::Scale`] changes the number of replicas.
#[derive(Clone, Debug)]
pub(crate) enum SpecEdit {
    Image(&'static str),
    ForceUpdate,
    Env(u64),
    Zone(Option<&'static str>),
    Rollout(UpdateConfig),
    Memory(u64),
    HostPort(u16),
    MaxPerNode(Option<u32>),
}

/// The id of a service, node, config or secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoredId {
    Service(ServiceId),
    Node(NodeId),
    /// A config or secret.
    Object(ObjectId),
}

/// The spec of a service, node, config or secret. This is the part that users can change.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StoredSpec {
    Service(Box<ServiceSpec>),
    Node(NodeSpec),
    Object(Box<ObjectSpec>),
}

/// The specs of all services, nodes, configs and secrets at one time, as a read returns them.
pub(crate) type ClusterSpecs = BTreeMap<StoredId, StoredSpec>;

/// The answer to an API call.
#[derive(Clone, Debug)]
pub(crate) enum ApiAnswer {
    Done,
    /// The object does not exist, or the result would be invalid.
    Refused,
    /// The request was not carried out for another reason.
    Failed,
    Read(ClusterSpecs),
}

/// An API call and its answer. If there is no answer, the outcome is unknown: the call may take
/// effect at any time after its start, or never.
#[derive(Clone, Debug)]
pub(crate) struct ApiCall {
    pub(crate) request: SimRequest,
    pub(crate) started_at: Micros,
    pub(crate) ended: Option<(Micros, ApiAnswer)>,
}

/// Returns all specs in the stored state. Services that are being removed are omitted.
pub(crate) fn specs_of(state: &State) -> ClusterSpecs {
    let services = services(state).map(|it| (StoredId::Service(it.id), StoredSpec::Service(Box::new(it.spec.clone()))));
    let nodes = state.nodes().map(|it| (StoredId::Node(it.id), StoredSpec::Node(it.spec.clone())));
    let objects = objects(state).map(|it| (StoredId::Object(it.id), StoredSpec::Object(Box::new(it.spec.clone()))));
    services.chain(nodes).chain(objects).collect()
}

/// Returns the versions of all services, nodes, configs and secrets in the stored state.
pub(crate) fn versions(state: &State) -> impl Iterator<Item = (StoredId, u64)> {
    let services = state.services().filter(|it| stack_of(&it.spec.labels).is_none());
    let services = services.map(|it| (StoredId::Service(it.id), it.meta.version));
    let nodes = state.nodes().map(|it| (StoredId::Node(it.id), it.meta.version));
    services.chain(nodes).chain(objects(state).map(|it| (StoredId::Object(it.id), it.meta.version)))
}

/// Returns the current version of the object with this id, or `None` if there is no such object.
pub(crate) fn version(state: &State, id: StoredId) -> Option<u64> {
    match id {
        StoredId::Service(id) => state.service(id).map(|service| service.meta.version),
        StoredId::Node(id) => state.node(id).map(|node| node.meta.version),
        StoredId::Object(id) => object(state, id).map(|object| object.meta.version),
    }
}

/// Returns the services that the user changes directly. The stack's services are excluded, because
/// they change only through deploys and have their own invariants.
pub(crate) fn services(state: &State) -> impl Iterator<Item = &Service> {
    state.services().map(|it| &**it).filter(|it| !it.removing && stack_of(&it.spec.labels).is_none())
}

/// Returns the configs and secrets that do not belong to the stack.
pub(crate) fn objects(state: &State) -> impl Iterator<Item = &Arc<Object>> {
    [ObjectKind::Config, ObjectKind::Secret]
        .into_iter()
        .flat_map(move |kind| state.objects(kind))
        .filter(|it| stack_of(&it.spec.labels).is_none())
}

fn object(state: &State, id: ObjectId) -> Option<&Arc<Object>> {
    ObjectKind::ALL.into_iter().find_map(|kind| state.object(kind, id))
}

impl SimRequest {
    /// Returns the id of the object that the request changes, or `None` for reads and for
    /// requests about stacks and data.
    pub(crate) fn target(&self) -> Option<StoredId> {
        match self {
            Self::Create(id, _)
            | Self::Scale(id, _)
            | Self::Edit(id, _)
            | Self::UpdateAction(id, _)
            | Self::SpecChanged(id, _)
            | Self::Remove(id) => Some(StoredId::Service(*id)),
            Self::Availability(id, _)
            | Self::Label(id, _)
            | Self::Role(id, _)
            | Self::AddNode(id)
            | Self::RemoveNode(id) => Some(StoredId::Node(*id)),
            Self::CreateObject(id, _) | Self::LabelObject(id, _) | Self::AddVersion(id, _) | Self::RemoveObject(id) => {
                Some(StoredId::Object(*id))
            }
            Self::Read | Self::Stack(_) | Self::Data(_) => None,
        }
    }

    /// Returns whether the request removes an object.
    pub(crate) fn is_removal(&self) -> bool {
        matches!(self, Self::Remove(_) | Self::RemoveNode(_) | Self::RemoveObject(_))
    }

    /// Returns the service spec after this request, or `None` if the result is invalid or the
    /// request does not change services.
    pub(crate) fn edit_service(&self, spec: &ServiceSpec) -> Option<ServiceSpec> {
        let mut spec = spec.clone();
        match self {
            Self::Scale(_, count) => {
                if let Mode::Replicated { replicas } = &mut spec.mode {
                    *replicas = *count;
                }
            }
            Self::Edit(_, edit) => apply_edit(edit, &mut spec),
            // Do not compute the new spec here, because after a rollback it depends on the history.
            // A separate `SpecChanged` entry records it.
            Self::UpdateAction(..) => {}
            Self::SpecChanged(_, new) => spec.clone_from(new),
            _ => return None,
        }
        validate::service(&spec).ok().map(|()| spec)
    }

    /// Returns the node spec after this request, or `None` if the request does not change node
    /// specs.
    pub(crate) fn edit_node(&self, spec: &NodeSpec) -> Option<NodeSpec> {
        let mut spec = spec.clone();
        match self {
            Self::Availability(_, availability) => spec.availability = *availability,
            Self::Role(_, role) => spec.role = *role,
            Self::Label(_, zone) => drop(spec.labels.insert("zone".into(), zone.clone())),
            _ => return None,
        }
        Some(spec)
    }

    /// Returns the spec of a config or secret after this request, or `None` if the request does not
    /// change it.
    pub(crate) fn edit_object(&self, spec: &ObjectSpec) -> Option<ObjectSpec> {
        let mut spec = spec.clone();
        match (self, &mut spec.content) {
            (Self::LabelObject(_, owner), _) => spec.labels = BTreeMap::from([("owner".to_owned(), owner.clone())]),
            (Self::AddVersion(_, version), ObjectContent::Config(file) | ObjectContent::Secret(file)) => {
                file.data = secrets::content(&spec.name, *version).into();
            }
            _ => return None,
        }
        Some(spec)
    }
}

/// Returns the changes that the API proposes for a request, as one transaction.
///
/// # Errors
/// If there is nothing to propose. The error is the API response for the user.
pub(crate) fn changes(
    ctx: &mut SimContext,
    request: &SimRequest,
    (state, group): (&State, &Group),
    now: Moment,
) -> Result<Vec<Change>, ApiAnswer> {
    match request {
        SimRequest::Stack(request) => stacks::changes(ctx, request, state, now).ok_or(ApiAnswer::Failed),
        SimRequest::Data(request) => data::changes(ctx, request, state).ok_or(ApiAnswer::Failed),
        SimRequest::AddVersion(id, version) => {
            let object = object(state, *id).ok_or(ApiAnswer::Refused)?;
            let planned = plan_version(state, object, &secrets::content(&object.spec.name, *version)).ok();
            // The secret's content was generated for a specific version number. Fail if a
            // concurrent request has already taken that number.
            let (changes, reply) = planned.filter(|(_, reply)| reply.version == *version).ok_or(ApiAnswer::Failed)?;
            ctx.scenarios.count("secret versions");
            ctx.scenarios.count_if(!reply.rolled.is_empty(), "secret versions that roll");
            ctx.record_verdict(check::invariant_new_version_rolls_the_services_that_ask_for_it(
                state, object, &changes,
            ));
            Ok(changes)
        }
        _ => change(request, state, group, now).map(|change| vec![change]),
    }
}

/// Returns the change for a request that needs only one change.
fn change(request: &SimRequest, state: &State, group: &Group, now: Moment) -> Result<Change, ApiAnswer> {
    let refused = ApiAnswer::Refused;
    match request {
        SimRequest::Create(id, spec) => {
            validate::service(spec).map_err(|_| ApiAnswer::Failed)?;
            Ok(Change::CreateService { service: *id, spec: spec.clone() })
        }
        SimRequest::Scale(id, _) | SimRequest::Edit(id, _) => {
            let service = state.service(*id).filter(|service| !service.removing).ok_or(refused.clone())?;
            let spec = Box::new(request.edit_service(&service.spec).ok_or(refused)?);
            Ok(Change::UpdateService { service: *id, if_version: service.meta.version, spec })
        }
        SimRequest::UpdateAction(id, steering) => {
            let service = state.service(*id).filter(|service| !service.removing).ok_or(refused)?;
            let is_paused = service.update_status.as_ref().is_some_and(|it| it.state == UpdateState::Paused);
            let change = match steering {
                // Pausing an already paused update writes nothing. Report it as failed, so that the
                // checks do not expect a new version in later reads.
                UpdateAction::Pause if is_paused => return Err(ApiAnswer::Failed),
                UpdateAction::Pause => rollout::pause(state, service, now),
                UpdateAction::Resume => rollout::resume(service, now),
                UpdateAction::Abort => rollout::abort(state, service, now),
                UpdateAction::Rollback => rollout::rollback(service, None),
            };
            change.map_err(|_| ApiAnswer::Failed)
        }
        SimRequest::Remove(id) => {
            let service = state.service(*id).filter(|service| !service.removing).ok_or(refused)?;
            Ok(Change::RemoveService { service: *id, if_version: service.meta.version })
        }
        SimRequest::Availability(id, _) | SimRequest::Label(id, _) | SimRequest::Role(id, _) => {
            let node = state.node(*id).ok_or(refused.clone())?;
            let spec = request.edit_node(&node.spec).ok_or(refused)?;
            check_demotion(node, &spec, group)?;
            Ok(Change::SetNodeSpec { node: *id, if_version: node.meta.version, spec })
        }
        SimRequest::Read
        | SimRequest::SpecChanged(..)
        | SimRequest::AddVersion(..)
        | SimRequest::Stack(_)
        | SimRequest::Data(_) => Err(ApiAnswer::Failed),
        SimRequest::AddNode(id) => Ok(Change::PutNode(Box::new(new_node(*id)))),
        SimRequest::RemoveNode(id) => {
            let node = state.node(*id).ok_or(refused)?;
            // For a node that is down, the user overrides only the refusal about its data. The user
            // cannot know whether the machine is switched off.
            let has_only_data = node.role == NodeRole::Worker && count_single_writers(state, *id) == 0;
            check_removal(state, node, node.status.state != NodeState::Down || has_only_data)
                .map_err(|_| ApiAnswer::Failed)?;
            Ok(Change::RemoveNode { node: *id, if_version: node.meta.version })
        }
        SimRequest::CreateObject(id, spec) => {
            spec.check().map_err(|_| ApiAnswer::Failed)?;
            Ok(Change::CreateObject { id: *id, spec: spec.clone() })
        }
        SimRequest::LabelObject(id, _) => {
            let object = object(state, *id).ok_or(refused.clone())?;
            let labels = request.edit_object(&object.spec).ok_or(refused)?.labels;
            Ok(Change::SetObjectLabels { id: *id, if_version: object.meta.version, labels })
        }
        SimRequest::RemoveObject(id) => {
            let if_version = object(state, *id).ok_or(refused)?.meta.version;
            Ok(Change::RemoveObject { id: *id, if_version })
        }
    }
}

/// Refuses to demote a manager if the remaining managers would have no quorum.
fn check_demotion(node: &Node, spec: &NodeSpec, group: &Group) -> Result<(), ApiAnswer> {
    let is_demoted = (node.spec.role, spec.role) == (NodeRole::Manager, NodeRole::Worker);
    let manager = node.manager.as_ref().filter(|_| is_demoted);
    manager.map_or(Ok(()), |manager| group.can_lose(manager.raft_id)).map_err(|_| ApiAnswer::Failed)
}

fn apply_edit(edit: &SpecEdit, spec: &mut ServiceSpec) {
    match edit {
        SpecEdit::Image(image) => spec.task.container.image = (*image).to_owned(),
        SpecEdit::ForceUpdate => spec.task.force_update += 1,
        SpecEdit::Env(value) => spec.task.container.env = vec![format!("V={value}")],
        SpecEdit::Zone(value) => spec.task.placement.constraints = zone_constraint(*value).into_iter().collect(),
        SpecEdit::Rollout(update) => spec.update = *update,
        SpecEdit::Memory(bytes) => spec.task.reservations.memory_bytes = *bytes,
        SpecEdit::HostPort(0) => spec.ports.clear(),
        SpecEdit::HostPort(number) => spec.ports = vec![port(*number, PublishMode::Host)],
        SpecEdit::MaxPerNode(max) => spec.task.placement.max_replicas_per_node = *max,
    }
}

/// Returns a cluster that has just been created.
pub(crate) fn new_cluster(task_history_limit: i32, feature_level: FeatureLevel) -> Cluster {
    let [root_certificate, root_key, worker_token, manager_token] = [const { String::new() }; 4];
    Cluster {
        id: CLUSTER,
        meta: Meta::default(),
        spec: ClusterSpec { task_history_limit, ..ClusterSpec::default() },
        root_certificate,
        root_key,
        worker_token,
        manager_token,
        grants: Vec::new(),
        rotation: None,
        lock: skep_proto::model::Autolock::default(),
        epoch: ClusterEpoch::default(),
        former_managers: Vec::new(),
        edge: Default::default(),
        past_roots: Vec::new(),
        feature_level,
    }
}

/// Returns the spec of a replicated service with the default settings.
pub(crate) fn plain_spec(name: &str, replicas: u32) -> ServiceSpec {
    ServiceSpec {
        name: ServiceName::new(name).expect("a valid name"),
        labels: BTreeMap::new(),
        task: TaskSpec::default().into(),
        mode: Mode::Replicated { replicas },
        job: skep_proto::model::JobSettings::default(),
        ports: Vec::new(),
        endpoint_mode: Default::default(),
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        autoscale: None,
        routes: Vec::new(),
        min_available: MinAvailable::default(),
    }
}

/// Returns a node that has just joined the cluster.
pub(crate) fn new_node(id: NodeId) -> Node {
    Node {
        id,
        meta: Meta::default(),
        spec: NodeSpec {
            name: String::new(),
            labels: BTreeMap::new(),
            availability: Availability::Active,
            role: NodeRole::Worker,
        },
        description: NodeDescription::default(),
        status: NodeStatus::new(NodeState::Unknown, "joined", ""),
        role: NodeRole::Worker,
        manager: None,
        certificate: String::new(),
        proven_key: None,
    }
}

pub(crate) fn port(published: u16, mode: PublishMode) -> PortConfig {
    PortConfig::new(Protocol::Tcp, 80, published, mode)
}

pub(crate) fn zone_constraint(value: Option<&str>) -> Option<Constraint> {
    let value = value?.to_owned();
    Some(Constraint::new("node.labels.zone", true, &value))
}
