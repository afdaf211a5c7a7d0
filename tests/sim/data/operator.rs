//! The operator of the databases. It uses the API, and works on the machines themselves.

use std::time::Duration;

use skep_manager::api::data::{admit_service, rebind, removal};
use skep_manager::store::{Change, State};
use skep_manager::volumes::start;
use skep_proto::model::data::is_path;
use skep_proto::model::mount::BindOptions;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    Availability, DataKind, Mode, Mount, MountKind, NodeId, Service, ServiceId, ServiceSpec, TaskSpec, TaskState,
};
use skep_proto::pb::{self, DataChoice};

use super::super::context::SimContext;
use super::super::executor::{CRASHING, STEADY};
use super::super::requests::{SimRequest, SpecEdit, plain_spec};
use super::super::rng::SimRng;
use super::super::simulation::Simulation;
use super::super::stacks::{STACK, StackRequest};
use super::CopyState;

/// The path at which a database mounts its data.
const ROWS: &str = "/rows";

/// The stack that a client deploys service by service, as `docker stack deploy` does.
const DOCKER_STACK: &str = "app";

/// The label with the services that existed when a request of that client was checked. Two requests at
/// the same moment do not see each other, because the simulator lacks the queue of the real API.
pub(crate) const SEEN_LABEL: &str = "seen";

/// The name and the source of each database outside a stack.
const DATABASES: [(&str, &str); 5] = [
    ("db", "data"),
    ("files", "/srv/files"),
    ("shards", "shard-{{.Task.Slot}}"),
    ("each", "/srv/each"),
    ("cache", "cache"),
];

/// A request that changes no spec of which the user keeps a history.
#[derive(Clone, Debug)]
pub(crate) enum DataRequest {
    Move(pb::MoveVolumesRequest),
    Rebind(pb::RebindDataRequest),
    /// Creates or updates a service of [`DOCKER_STACK`].
    DockerDeploy(Box<ServiceSpec>),
    DockerRemove(ServiceId),
}

/// Returns whether the tasks write rows.
pub(crate) fn is_database(task: &TaskSpec) -> bool {
    task.container.mounts.iter().any(|mount| mount.target == ROWS)
}

/// Returns the spec of a service whose tasks write rows to this source.
pub(crate) fn database(name: &str, source: &str, replicas: u32) -> ServiceSpec {
    let mut spec = plain_spec(name, replicas);
    let bind = MountKind::Bind(BindOptions { create_source: true, ..BindOptions::default() });
    let kind = if is_path(source) { bind } else { MountKind::default() };
    spec.task.container.mounts = vec![Mount { kind, source: source.into(), target: ROWS.into(), ..Mount::default() }];
    STEADY.clone_into(&mut spec.task.container.image);
    spec.task.container.stop_grace = Duration::from_millis(500);
    (spec.task.restart.delay, spec.task.restart.max_delay) = (Duration::from_millis(300), Duration::from_secs(2));
    spec.task.placement.volume_move_after = (name == "cache").then_some(Duration::ZERO);
    // The replicas of the other databases share one copy.
    spec.task.placement.spread =
        Vec::from_iter((name == "db" || name.starts_with(DOCKER_STACK)).then(|| "node.labels.zone".into()));
    spec.mode = if name == "each" { Mode::Global } else { spec.mode };
    (spec.update.monitor, spec.rollback.monitor) = (Duration::from_millis(500), Duration::from_millis(500));
    spec
}

/// Returns the database of a stack under one of its two names.
fn database_of(rng: &mut SimRng, stack: &str) -> ServiceSpec {
    let name = format!("{stack}_{}", rng.pick(&["db", "postgres"]).unwrap_or_default());
    database(&name, &format!("{stack}_data"), rng.pick(&[0, 1, 1, 1, 1, 2]).unwrap_or(1))
}

/// Returns the next request of the operator.
pub(crate) fn random_request(rng: &mut SimRng, state: &State) -> SimRequest {
    let all: Vec<&Service> = state.services().map(|it| &**it).filter(|it| !it.removing).collect();
    let plain: Vec<ServiceId> = all.iter().filter(|it| it.spec.labels.is_empty()).map(|it| it.id).collect();
    let nodes: Vec<NodeId> = state.nodes().map(|node| node.id).collect();
    let drained: Vec<NodeId> =
        state.nodes().filter(|node| node.spec.availability != Availability::Active).map(|node| node.id).collect();
    let is_worker = |node: &NodeId| state.node(*node).is_some_and(|node| node.manager.is_none());
    let (service, node) = (rng.pick(&plain), rng.pick(&nodes));
    let request = match rng.below(100) {
        0..12 => service.zip(rng.pick(&[0, 1, 1, 2])).map(|(service, count)| SimRequest::Scale(service, count)),
        12..18 => service.map(|service| SimRequest::Edit(service, SpecEdit::ForceUpdate)),
        18..20 => service.map(|service| SimRequest::Edit(service, SpecEdit::Image(CRASHING))),
        20..25 => service.map(SimRequest::Remove),
        25..33 => node.map(|node| SimRequest::Availability(node, Availability::Drain)),
        33..43 => rng.pick(&drained).map(|node| SimRequest::Availability(node, Availability::Active)),
        43..47 => node.filter(|node| nodes.len() > 3 && is_worker(node)).map(SimRequest::RemoveNode),
        47..51 => Some(SimRequest::AddNode(NodeId::new(rng.bits()))),
        51..65 => random_move(rng, state, node).map(SimRequest::Data),
        65..73 => random_choice(rng, state, node).map(SimRequest::Data),
        73..81 => Some(SimRequest::Stack(random_stack_request(rng))),
        81..89 => Some(SimRequest::Data(random_docker_request(rng, &all))),
        _ => None,
    };
    request.unwrap_or_else(|| random_creation(rng, state))
}

fn random_creation(rng: &mut SimRng, state: &State) -> SimRequest {
    let missing: Vec<_> = DATABASES.into_iter().filter(|(name, _)| state.service_by_name(name).is_none()).collect();
    match rng.pick(&missing) {
        Some((name, source)) => SimRequest::Create(ServiceId::new(rng.bits()), Box::new(database(name, source, 1))),
        None => SimRequest::Read,
    }
}

fn random_move(rng: &mut SimRng, state: &State, target: Option<NodeId>) -> Option<DataRequest> {
    let volumes = state.nodes().flat_map(|node| node.description.data.volumes.iter().map(move |it| (node.id, it)));
    let local: Vec<_> = volumes.filter(|(_, (_, kind))| **kind == DataKind::Local).collect();
    let (source, (volume, _)) = rng.pick(&local)?;
    let target = target.filter(|_| rng.chance(500)).map(|node| node.to_string()).unwrap_or_default();
    Some(DataRequest::Move(pb::MoveVolumesRequest {
        volume: volume.clone(),
        source: source.to_string(),
        target,
        drains: false,
    }))
}

/// Takes a way out for a task that waits.
fn random_choice(rng: &mut SimRng, state: &State, node: Option<NodeId>) -> Option<DataRequest> {
    let waiting = state.tasks().filter(|task| task.is_live() && task.status.state == TaskState::Pending);
    let service = rng.pick(&waiting.map(|task| task.service).collect::<Vec<_>>())?;
    Some(DataRequest::Rebind(pb::RebindDataRequest {
        r#ref: service.to_string(),
        choice: rng.pick(&[DataChoice::UseCopy, DataChoice::StartEmpty])?.into(),
        node: node.filter(|_| rng.chance(300)).map(|node| node.to_string()).unwrap_or_default(),
        slot: rng.pick(&[0, 0, 0, 1, 2])?,
    }))
}

fn random_stack_request(rng: &mut SimRng) -> StackRequest {
    let services = vec![pb::StackService { spec: Some((&database_of(rng, STACK)).into()), dependencies: Vec::new() }];
    let spec = Some(pb::StackSpec { name: STACK.to_owned(), services, objects: Vec::new() });
    match rng.below(8) {
        0 => StackRequest::Remove,
        1 => StackRequest::Rollback,
        _ => StackRequest::Deploy(Box::new(pb::DeployStackRequest {
            spec,
            prune: rng.chance(600),
            ..Default::default()
        })),
    }
}

fn random_docker_request(rng: &mut SimRng, services: &[&Service]) -> DataRequest {
    let own: Vec<ServiceId> =
        services.iter().filter(|it| it.spec.name.as_str().starts_with(DOCKER_STACK)).map(|it| it.id).collect();
    if let Some(service) = rng.pick(&own).filter(|_| rng.chance(if own.len() > 1 { 700 } else { 150 })) {
        return DataRequest::DockerRemove(service);
    }
    let mut spec = database_of(rng, DOCKER_STACK);
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), DOCKER_STACK.to_owned());
    DataRequest::DockerDeploy(Box::new(spec))
}

/// Returns the changes for a request, or `None` if the request is refused or changes nothing.
pub(crate) fn changes(ctx: &mut SimContext, request: &DataRequest, state: &State) -> Option<Vec<Change>> {
    let changes: Vec<Change> = match request {
        DataRequest::Move(request) => {
            let (moves, _) =
                start(state, request, &state.nodes().map(|node| node.id).collect(), ctx.rng.seed()).ok()?;
            moves.into_iter().filter(|it| it.version == 0).map(|it| Change::SetVolumeMove(Box::new(it))).collect()
        }
        DataRequest::Rebind(request) => {
            let (changes, sentences) = rebind(state, request).ok()?;
            ctx.log(format_args!("user: {sentences:?}"));
            ctx.scenarios.count("ways out taken");
            changes
        }
        DataRequest::DockerDeploy(spec) => {
            let before = state.service_by_name(spec.name.as_str());
            let service = before.map_or_else(|| ServiceId::new(ctx.rng.bits()), |it| it.id);
            let mut spec = spec.clone();
            spec.labels.insert(SEEN_LABEL.to_owned(), state.services().map(|it| it.id.to_string()).collect());
            let (claims, _) =
                admit_service(state, (service, &spec), Some(&pb::DeployedServices::default()), None).ok()?;
            let change = match before {
                Some(before) => Change::UpdateService { service, if_version: before.meta.version, spec },
                None => Change::CreateService { service, spec },
            };
            [change].into_iter().chain(claims).collect()
        }
        DataRequest::DockerRemove(id) => removal(state, state.service(*id)?),
    };
    Some(changes).filter(|changes| !changes.is_empty())
}

impl Simulation {
    /// Sometimes lets the operator work on a machine. Returns whether it did.
    pub(crate) fn operate_machine(&mut self) -> bool {
        let with_data = self.agents.iter().filter(|agent| !agent.executor.disk.visible.copies.is_empty());
        let with_data: Vec<usize> = with_data.map(|agent| agent.index).collect();
        let unmounted = self.agents.iter().filter(|agent| agent.executor.disk.is_unmounted);
        let unmounted: Vec<usize> = unmounted.map(|agent| agent.index).collect();
        match (self.ctx.rng.below(100), self.ctx.rng.pick(&with_data), self.ctx.rng.pick(&unmounted)) {
            (0..4, Some(agent), _) | (4..12, _, Some(agent)) => self.reboot_and_toggle_disk(agent),
            // A machine that has joined again has no list of bound data until it has reported its volumes.
            (12..18, Some(agent), _) if self.agents[agent].executor.disk.first_agent.is_none() => self.prune(agent),
            (18..21, Some(agent), _) if !self.receives_a_volume(agent) => self.change_volume(agent),
            (21..24, ..) => self.back_up_or_restore(),
            _ => return false,
        }
        true
    }

    /// Mounts most of the missing disks again. The others stay lost.
    pub(crate) fn repair_disks(&mut self) {
        for agent in 0..self.agents.len() {
            if self.agents[agent].executor.disk.is_unmounted && self.ctx.rng.chance(700) {
                self.reboot_and_toggle_disk(agent);
            }
        }
    }

    fn reboot_and_toggle_disk(&mut self, agent: usize) {
        let observations = self.agents[agent].start(&mut self.ctx);
        self.check_observations(agent, observations);
        if self.agents[agent].daemon.is_some() {
            self.kill_agent(agent, true);
            let disk = &mut self.agents[agent].executor.disk;
            disk.toggle_mount();
            self.ctx.scenarios.count_if(disk.is_unmounted, "boots without the disk");
            self.ctx.log(format_args!("agent {agent} boots; its disk is missing: {}", disk.is_unmounted));
        }
    }

    /// Returns the volumes of a machine that no container and no move uses.
    fn idle_volumes(&self, agent: usize) -> Vec<String> {
        let executor = &self.agents[agent].executor;
        let is_mounted = |name: &str| executor.containers.values().flat_map(|it| &it.data).any(|it| it.source == name);
        let copies = executor.disk.visible.copies.iter().filter(|(_, it)| !matches!(it.state, CopyState::Leaving(_)));
        copies.map(|(name, _)| name.clone()).filter(|name| !is_path(name) && !is_mounted(name)).collect()
    }

    /// Returns whether a machine may have a moved volume that it has not reported yet. The API refuses to
    /// remove such a volume.
    fn receives_a_volume(&self, agent: usize) -> bool {
        let (agent, Some(store)) = (&self.agents[agent], self.newest_store()) else { return true };
        let is_unreported = store.read().node(agent.node).is_some_and(|node| !node.status.moved_volumes.is_empty());
        is_unreported || !agent.executor.disk.visible.incoming.is_empty()
    }

    fn prune(&mut self, agent: usize) {
        for name in self.idle_volumes(agent) {
            let is_removed = self.agents[agent].executor.disk.prune(&name);
            self.ctx.log(format_args!("agent {agent}: a prune removes volume {name}: {is_removed}"));
            self.ctx.scenarios.count_if(!is_removed, "volumes kept in a prune");
        }
        let verdict = self.checker.data.invariant_acknowledged_rows_stay_on_a_disk(&self.agents);
        self.record_verdict(verdict);
    }

    /// Removes a volume by its name, or makes an old copy usable.
    fn change_volume(&mut self, agent: usize) {
        let names = self.idle_volumes(agent);
        let Some(name) = self.ctx.rng.pick(&names.iter().collect::<Vec<_>>()) else { return };
        let disk = &mut self.agents[agent].executor.disk;
        if self.ctx.rng.chance(500) {
            self.ctx.log(format_args!("agent {agent}: the operator restores volume {name}"));
            disk.restore(&mut self.ctx.rng, name);
        } else if let Some((copy, releases)) = disk.remove(name) {
            self.ctx.log(format_args!("agent {agent}: the operator removes volume {name}; releases: {releases}"));
            self.checker.data.record_removal(&copy, releases);
        }
    }

    /// Gives a new node the disk of a machine that has left the cluster, if there is one.
    pub(crate) fn reuse_machine(&mut self, agent: usize) {
        let left = self.agents.iter().position(|it| it.has_left && !it.executor.disk.visible.copies.is_empty());
        let Some(left) = left else { return };
        self.ctx.log(format_args!("the machine of agent {left} joins again as agent {agent}"));
        self.ctx.scenarios.count("machines joined again");
        let mut disk = std::mem::take(&mut self.agents[left].executor.disk);
        disk.first_agent.get_or_insert(left);
        self.agents[agent].executor.disk = disk;
    }
}
