//! The simulated user. It creates, changes and removes services and nodes, and remembers the
//! acknowledged changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager::store::{Change, State};
use skep_proto::model::{
    Autoscale, Availability, FailureAction, FailureRatio, FileContent, MetricTarget, MinAvailable, Mode,
    NetworkAttachment, NetworkContent, NodeId, NodeRole, ObjectContent, ObjectId, ObjectSpec, OnDisconnect,
    PublishMode, Resources, RestartCondition, RestartPolicy, Service, ServiceId, ServiceSpec, TaskSpec, UpdateConfig,
    UpdateState,
};

use super::executor::{CRASHING, ENDING, MISSING, STEADY};
use super::requests::{self, ApiCall, ClusterSpecs, SimRequest, SpecEdit, StoredId, port, zone_constraint};
use super::rng::SimRng;
use super::time::Micros;
use super::workload::Workload;

/// Maximum number of services at the same time.
const SERVICES_MAX: usize = 8;

/// The overlay networks. They exist only in clusters that start at the newest feature level.
const NETWORKS: [ObjectId; 2] = [ObjectId::new(1), ObjectId::new(2)];
/// Maximum number of configs and secrets at the same time.
const OBJECTS_MAX: usize = 4;

/// Maximum number of nodes whose role is "manager".
const MANAGERS_MAX: usize = 5;

/// The minimum version of each object that later reads must return.
pub(crate) type MinVersions = BTreeMap<StoredId, u64>;

/// Records what the user knows about past writes. For each object, holds the newest version that
/// the user has seen in an acknowledgement or a read. Also lists the objects that the user has
/// asked to remove.
#[derive(Debug, Default)]
pub(crate) struct WriteHistory {
    pub(crate) min_versions: MinVersions,
    pub(crate) removed: BTreeSet<StoredId>,
}

impl WriteHistory {
    fn add_version(&mut self, id: StoredId, version: u64) {
        let newest = self.min_versions.entry(id).or_default();
        *newest = version.max(*newest);
    }
}

/// The simulated user.
#[derive(Debug, Default)]
pub(crate) struct User {
    count: u64,
    pub(crate) workload: Workload,
    /// All API calls, by their number.
    pub(crate) calls: BTreeMap<u64, ApiCall>,
    /// The numbers of the API calls for which a manager has proposed a change.
    pub(crate) proposed: BTreeSet<u64>,
    /// The specs at the start of the simulation.
    pub(crate) initial_specs: ClusterSpecs,
    /// For each pending read, the minimum versions that it must return. The key is the call number.
    pub(crate) reads: BTreeMap<u64, MinVersions>,
    pub(crate) history: WriteHistory,
}

impl User {
    /// Creates the user of a run.
    pub(crate) fn new(seed: u64) -> Self {
        Self { workload: Workload::of_seed(seed), ..Self::default() }
    }

    /// Forgets all calls, because the cluster has returned to these specs.
    pub(crate) fn forget_history(&mut self, initial_specs: ClusterSpecs) {
        let history = WriteHistory { removed: std::mem::take(&mut self.history.removed), ..WriteHistory::default() };
        *self = Self { count: self.count, workload: self.workload, initial_specs, history, ..Self::default() };
    }

    /// Creates a random request based on the current state.
    pub(crate) fn next_request(&mut self, rng: &mut SimRng, state: &State, now: Micros) -> (u64, SimRequest) {
        self.count += 1;
        let workload = self.workload;
        let special = workload.request(rng, state, self.count);
        let mut request = special.unwrap_or_else(|| random_request(rng, state, self.count));
        if let SimRequest::Create(_, spec) = &mut request {
            workload.extend(rng, state, spec);
        }
        self.calls.insert(self.count, ApiCall { request: request.clone(), started_at: now, ended: None });
        match request.target() {
            Some(id) => self.history.removed.extend(request.is_removal().then_some(id)),
            None => drop(self.reads.insert(self.count, self.history.min_versions.clone())),
        }
        (self.count, request)
    }

    /// Creates another request for the same object, or a read.
    pub(crate) fn next_concurrent_request(&mut self, rng: &mut SimRng, request: &SimRequest, now: Micros) -> u64 {
        let concurrent = match request.target() {
            Some(StoredId::Service(service)) => random_service_request(rng, service),
            Some(StoredId::Node(node)) => random_node_request(rng, node),
            Some(StoredId::Object(object)) => random_label(rng).map(|owner| SimRequest::LabelObject(object, owner)),
            None => None,
        };
        let Some(request) = concurrent else { return self.next_read(now) };
        self.count += 1;
        self.calls.insert(self.count, ApiCall { request, started_at: now, ended: None });
        self.count
    }

    /// Creates a read request. The read must return all changes that have been acknowledged so far.
    pub(crate) fn next_read(&mut self, now: Micros) -> u64 {
        self.count += 1;
        self.calls.insert(self.count, ApiCall { request: SimRequest::Read, started_at: now, ended: None });
        self.reads.insert(self.count, self.history.min_versions.clone());
        self.count
    }

    /// Returns the calls that have an answer or may have had an effect. Omits unanswered calls that
    /// no manager has proposed. They cannot have had an effect, and they would slow down the
    /// linearizability check.
    pub(crate) fn calls_to_check(&self) -> BTreeMap<u64, ApiCall> {
        let counts = |(number, call): &(&u64, &ApiCall)| call.ended.is_some() || self.proposed.contains(number);
        self.calls.iter().filter(counts).map(|(number, call)| (*number, call.clone())).collect()
    }

    /// Records that a change was acknowledged. `version` is the new version of the changed object.
    pub(crate) fn record_acknowledged(&mut self, number: u64, version: u64) {
        let id = self.calls.get(&number).and_then(|call| call.request.target());
        id.into_iter().for_each(|id| self.history.add_version(id, version));
    }

    /// Records the specs that were just stored by a rollback or by the autoscaler. Later reads must
    /// return these specs.
    pub(crate) fn record_spec_changes(&mut self, changes: Vec<(ServiceId, ServiceSpec)>, now: Micros) {
        for (id, spec) in changes {
            self.count += 1;
            let (request, ended) =
                (SimRequest::SpecChanged(id, Box::new(spec)), Some((now, requests::ApiAnswer::Done)));
            self.calls.insert(self.count, ApiCall { request, started_at: now, ended });
        }
    }

    /// Records the versions that a read has returned. Later reads must not return older ones.
    pub(crate) fn record_read(&mut self, state: &State) {
        requests::versions(state).for_each(|(id, version)| self.history.add_version(id, version));
    }
}

fn random_request(rng: &mut SimRng, state: &State, number: u64) -> SimRequest {
    let services: Vec<ServiceId> = requests::services(state).map(|service| service.id).collect();
    let nodes: Vec<NodeId> = state.nodes().map(|node| node.id).collect();
    let (service, node) = (rng.pick(&services), rng.pick(&nodes));
    if let Some(request) = random_update_action(rng, state) {
        return request;
    }
    let draw = rng.below(100);
    let request = match (draw, service, node) {
        (0..15, Some(service), _) => Some(SimRequest::Scale(service, u32::try_from(rng.below(9)).unwrap_or(1))),
        (15..38, Some(service), _) => Some(SimRequest::Edit(service, random_edit(rng))),
        (38..45, Some(service), _) => Some(SimRequest::Remove(service)),
        (45..61, _, Some(node)) => {
            use Availability::{Active, Drain, Pause};
            rng.pick(&[Active, Active, Active, Pause, Drain]).map(|wanted| SimRequest::Availability(node, wanted))
        }
        (61..68, _, Some(node)) => random_label(rng).map(|zone| SimRequest::Label(node, zone)),
        (68..71, _, Some(node)) if nodes.len() > 3 && !is_manager(state, node) => Some(SimRequest::RemoveNode(node)),
        (71..74, ..) => Some(SimRequest::AddNode(NodeId::new(rng.bits()))),
        (74..80, ..) => Some(SimRequest::Read),
        (80..84, _, Some(node)) => Some(SimRequest::Role(node, random_role(state, node))),
        (84..91, ..) => Some(random_object_request(rng, state, number)),
        _ => None,
    };
    let create = |rng: &mut SimRng| random_creation(rng, state, number);
    match request {
        Some(request) => request,
        None if services.len() < SERVICES_MAX => create(rng),
        None => service.map_or_else(|| create(rng), SimRequest::Remove),
    }
}

/// Returns a request that creates a service.
pub(crate) fn random_creation(rng: &mut SimRng, state: &State, number: u64) -> SimRequest {
    let id = ServiceId::new(rng.bits());
    let mut spec = random_spec(rng, number);
    add_reactions(rng, &mut spec);
    SimRequest::Create(id, Box::new(with_networks(spec, id, state)))
}

fn random_service_request(rng: &mut SimRng, service: ServiceId) -> Option<SimRequest> {
    match rng.below(4) {
        0 => Some(SimRequest::Scale(service, u32::try_from(rng.below(9)).unwrap_or(1))),
        1 => Some(SimRequest::Edit(service, SpecEdit::Env(rng.below(3)))),
        2 => Some(SimRequest::Edit(service, SpecEdit::MaxPerNode(rng.pick(&[None, Some(1), Some(3)]).flatten()))),
        _ => None,
    }
}

fn random_node_request(rng: &mut SimRng, node: NodeId) -> Option<SimRequest> {
    use Availability::{Active, Drain, Pause};
    match rng.below(3) {
        0 => rng.pick(&[Active, Active, Pause, Drain]).map(|wanted| SimRequest::Availability(node, wanted)),
        1 => random_label(rng).map(|zone| SimRequest::Label(node, zone)),
        _ => None,
    }
}

fn random_label(rng: &mut SimRng) -> Option<String> {
    rng.pick(&["a", "b", ""]).map(str::to_owned)
}

/// Creates, labels or removes a config or secret.
fn random_object_request(rng: &mut SimRng, state: &State, number: u64) -> SimRequest {
    let objects: Vec<ObjectId> = requests::objects(state).map(|object| object.id).collect();
    match (rng.pick(&objects), random_label(rng)) {
        (Some(object), Some(owner)) if rng.chance(500) => SimRequest::LabelObject(object, owner),
        (Some(object), _) if objects.len() >= OBJECTS_MAX || rng.chance(300) => SimRequest::RemoveObject(object),
        _ => SimRequest::CreateObject(ObjectId::new(rng.bits()), Box::new(random_object(rng, number))),
    }
}

pub(crate) fn random_object(rng: &mut SimRng, number: u64) -> ObjectSpec {
    let name = format!("o{number}");
    let file = FileContent { data: super::secrets::content(&name, 1).into(), is_template: false };
    let content = if rng.chance(500) { ObjectContent::Config(file) } else { ObjectContent::Secret(file) };
    ObjectSpec { name, labels: BTreeMap::new(), content }
}

/// Connects a service to some of the existing networks. The lowest bits of the service id select
/// the networks.
fn with_networks(mut spec: ServiceSpec, id: ServiceId, state: &State) -> ServiceSpec {
    let chosen =
        NETWORKS.into_iter().filter(|network| id.bits() & network.bits() != 0 && state.network(*network).is_some());
    spec.task.networks = chosen.map(|id| NetworkAttachment { network: id.to_string(), ..Default::default() }).collect();
    spec
}

/// Returns the changes that create [`NETWORKS`].
pub(crate) fn create_networks() -> impl Iterator<Item = Change> {
    NETWORKS.into_iter().map(|id| {
        let content = ObjectContent::Network(NetworkContent::default());
        let spec = ObjectSpec { name: format!("network{}", id.bits()), labels: BTreeMap::new(), content };
        Change::CreateObject { id, spec: Box::new(spec) }
    })
}

fn is_manager(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.manager.is_some())
}

/// Returns the opposite of the node's current role. Returns the worker role if there are already
/// enough managers.
fn random_role(state: &State, node: NodeId) -> NodeRole {
    let managers = state.nodes().filter(|node| node.spec.role == NodeRole::Manager).count();
    if is_manager(state, node) || managers >= MANAGERS_MAX { NodeRole::Worker } else { NodeRole::Manager }
}

fn random_edit(rng: &mut SimRng) -> SpecEdit {
    match rng.below(10) {
        0..3 => SpecEdit::Image(random_image(rng)),
        3 => SpecEdit::ForceUpdate,
        4 => SpecEdit::Env(rng.below(3)),
        5 => SpecEdit::Zone(rng.pick(&[None, Some("a"), Some("b")]).flatten()),
        6 => SpecEdit::Rollout(random_update_config(rng, true)),
        7 => SpecEdit::Memory(rng.below(4) << 30),
        8 => SpecEdit::HostPort(rng.pick(&[0, 8_080, 8_081]).unwrap_or(0)),
        _ => SpecEdit::MaxPerNode(rng.pick(&[None, Some(1), Some(3)]).flatten()),
    }
}

fn random_image(rng: &mut SimRng) -> &'static str {
    let images = [STEADY, STEADY, STEADY, STEADY, CRASHING, ENDING, MISSING];
    rng.pick(&images).unwrap_or(STEADY)
}

fn random_rollout(rng: &mut SimRng) -> UpdateConfig {
    UpdateConfig {
        parallelism: u32::try_from(rng.below(4)).unwrap_or(1),
        delay: Duration::from_millis(rng.below(3) * 300),
        monitor: Duration::from_millis(rng.between(1, 9_000)),
        start_first: rng.chance(400),
        ..UpdateConfig::default()
    }
}

/// Returns random settings for an update or a rollback. The settings include a failure action and a
/// short deadline.
fn random_update_config(rng: &mut SimRng, may_roll_back: bool) -> UpdateConfig {
    use FailureAction::{Continue, Pause, Rollback};
    let actions: &[FailureAction] =
        if may_roll_back { &[Pause, Continue, Rollback, Rollback] } else { &[Pause, Continue] };
    UpdateConfig {
        failure_action: rng.pick(actions).unwrap_or_default(),
        max_failure_ratio: rng.pick(&[0.0, 0.0, 0.0, 0.4]).and_then(FailureRatio::new).unwrap_or_default(),
        deadline: Duration::from_secs(rng.between(4, 12)),
        ..random_rollout(rng)
    }
}

/// Adds failure actions and rollback settings to a spec, and sometimes autoscaling.
fn add_reactions(rng: &mut SimRng, spec: &mut ServiceSpec) {
    (spec.update, spec.rollback) = (random_update_config(rng, true), random_update_config(rng, false));
    spec.update.start_first &= !spec.task.is_single_writer();
    spec.rollback.start_first &= !spec.task.is_single_writer();
    spec.task.restart.max_delay = Duration::from_secs(rng.between(1, 8));
    if matches!(spec.mode, Mode::Replicated { replicas: 1.. }) && rng.chance(300) {
        let metric = Some(MetricTarget { port: 80, path: "/load".to_owned(), target_millis: 1_000 });
        let quiet = Duration::from_secs(rng.below(7));
        spec.autoscale = Some(Autoscale {
            min_replicas: 1,
            max_replicas: 8,
            cpu_percent: None,
            memory_percent: None,
            metric,
            quiet,
        });
    }
}

/// Sometimes pauses, resumes, aborts or rolls back the update of a service. Prefers unfinished
/// updates.
fn random_update_action(rng: &mut SimRng, state: &State) -> Option<SimRequest> {
    use requests::UpdateAction::{Abort, Pause, Resume, Rollback};
    let updated: Vec<&Service> = requests::services(state).filter(|it| it.spec_version > 1).collect();
    let service = rng.pick(&updated)?;
    let (permille, choices) = match service.update_status.as_ref().filter(|it| it.replaces).map(|it| it.state) {
        Some(UpdateState::Updating) => (200, [Pause, Pause, Abort]),
        Some(UpdateState::Paused) => (400, [Resume, Resume, Abort]),
        _ => (40, [Rollback; 3]),
    };
    let steering = rng.pick(&choices)?;
    rng.chance(permille).then_some(SimRequest::UpdateAction(service.id, steering))
}

fn random_restart_policy(rng: &mut SimRng) -> RestartPolicy {
    use RestartCondition::{Any, None as Never, OnFailure};
    RestartPolicy {
        condition: rng.pick(&[Any, Any, Any, OnFailure, OnFailure, Never]).unwrap_or(Any),
        delay: Duration::from_millis(rng.below(5) * 700),
        max_attempts: rng.pick(&[None, None, None, Some(2)]).flatten(),
        window: rng.pick(&[None, None, Some(Duration::from_secs(10))]).flatten(),
        ..RestartPolicy::default()
    }
}

fn random_spec(rng: &mut SimRng, number: u64) -> ServiceSpec {
    let mut task = TaskSpec { restart: random_restart_policy(rng), ..TaskSpec::default() };
    task.container.image = random_image(rng).to_owned();
    task.container.stop_grace = Duration::from_millis(rng.between(1, 30) * 100);
    if rng.chance(300) {
        task.reservations = Resources { memory_bytes: rng.between(1, 3) << 30, nano_cpus: 0, pids: 0 };
    }
    if rng.chance(200) {
        task.placement.constraints.extend(zone_constraint(rng.pick(&["a", "b"])));
    }
    if rng.chance(200) {
        task.placement.max_replicas_per_node = Some(2);
    }
    if rng.chance(400) {
        task.on_disconnect = OnDisconnect::StopAfter(Duration::from_millis(rng.between(5_000, 9_000)));
    }
    let mode = if rng.chance(250) {
        Mode::Global
    } else {
        Mode::Replicated { replicas: u32::try_from(rng.below(9)).unwrap_or(1) }
    };
    let ports = match rng.below(10) {
        0 => vec![port(0, PublishMode::Ingress)],
        1 => vec![port(9_000, PublishMode::Ingress)],
        2 => vec![port(8_080, PublishMode::Host)],
        _ => Vec::new(),
    };
    let tasks = u32::try_from(rng.below(3)).unwrap_or(0);
    let min_available = rng.pick(&[MinAvailable::Tasks(0), MinAvailable::Tasks(tasks), MinAvailable::Percent(50)]);
    let min_available = min_available.unwrap_or_default();
    let mut update = random_rollout(rng);
    update.start_first &= !task.is_single_writer();
    ServiceSpec {
        task: task.into(),
        mode,
        ports,
        update,
        min_available,
        ..requests::plain_spec(&format!("s{number}"), 0)
    }
}
