//! Tests of the rule for data, with the real orchestrator and scheduler, on nodes with simulated disks.

mod caches;
mod deploys;
mod first_writes;
mod hostnames;
mod image_volumes;
mod last_use;
mod overlap;
mod replacements;
mod scripts;
mod slots;
mod writers;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::cache::{CACHE_LABEL, cache_label};
use skep_proto::model::data::{ImageVolumeSource, image_volume_path, image_volume_source};
use skep_proto::model::data_mark::{CopyEvents, DataContent, DataId, DataMark, DataMarks};
use skep_proto::model::mount::BindOptions;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    Availability, Cluster, DataKind, Mode, Mount, MountKind, Node, NodeData, NodeId, NodeState, ServiceId, ServiceName,
    ServiceSpec, Slot, Task, TaskId, TaskState,
};
use skep_proto::pb::{self, DataChoice};

use crate::fixture::{World, node_id, nodes, replicated};
use crate::stack::StackTransaction;
use crate::stack::deploy::deploy;
use crate::stack::rollback::rollback;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::data::DataView;
use skep_manager_swarm::requests::data::{admit, admit_rollback, admit_service, rebind, removal};
use skep_manager_swarm::requests::node_removal::check_removal;
use skep_manager_swarm::requests::service_progress::placement_reason;
use skep_manager_swarm::{orchestrator, scheduler};

const SOURCES: [&str; 2] = ["data", "/srv/db"];

type Disk = BTreeMap<String, (DataKind, DataMark)>;

/// A cluster whose running tasks write to the disks of their nodes.
struct Swarm {
    world: World,
    disks: BTreeMap<u32, Disk>,
    deleted: Vec<DataId>,
    given_up: BTreeMap<u32, CopyEvents>,
    last_id: u64,
    /// What node 1 reports on the volumes of images.
    first_writes: Option<pb::FirstWrites>,
    /// What each node reports on the hostnames of its replicas.
    named_after: BTreeMap<NodeId, BTreeMap<String, TaskId>>,
}

fn spec(name: &str, mode: Mode, source: &str) -> ServiceSpec {
    let bind = MountKind::Bind(BindOptions { create_source: true, ..BindOptions::default() });
    let kind = if source.starts_with('/') { bind } else { MountKind::default() };
    let mut spec = ServiceSpec { name: ServiceName::new(name).unwrap(), mode, ..replicated(1) };
    spec.task.container.image = "postgres:17".into();
    spec.task.container.mounts = vec![Mount { kind, source: source.into(), target: "/d".into(), ..Mount::default() }];
    spec
}

fn replicas(replicas: u32) -> Mode {
    Mode::Replicated { replicas }
}

fn db(source: &str) -> ServiceSpec {
    spec("db", replicas(1), source)
}

fn in_stack(stack: &str, service: &str, source: &str) -> ServiceSpec {
    let mut spec = spec(&format!("{stack}_{service}"), replicas(1), source);
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), stack.to_owned());
    spec
}

/// Returns a service whose replicas each take a node of their own.
fn spread(mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.placement.spread = vec!["node.labels.zone".to_owned()];
    spec
}

/// Returns a service of a stack that mounts nothing.
fn stateless(stack: &str, service: &str) -> ServiceSpec {
    let mut spec = in_stack(stack, service, "");
    spec.task.container.image = "web".into();
    spec.task.container.mounts.clear();
    spec
}

fn pruning() -> pb::DeployStackRequest {
    pb::DeployStackRequest { prune: true, ..Default::default() }
}

fn allowing(service: &str) -> pb::DeployStackRequest {
    pb::DeployStackRequest { allow_new_data_for: vec![service.to_owned()], ..pruning() }
}

fn edited(mut spec: ServiceSpec, edit: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    edit(&mut spec);
    spec
}

/// Returns a service whose tasks write to a `VOLUME` of their image.
fn unmounted(mode: Mode) -> ServiceSpec {
    let mut spec = ServiceSpec { mode, ..in_stack("a", "db", "") };
    spec.task.container.mounts.clear();
    spec
}

fn number(task: &Task) -> u32 {
    u32::try_from(task.node.unwrap().bits()).unwrap()
}

impl Swarm {
    fn new() -> Self {
        let mut world = World::new(3);
        world.create_cluster(2);
        Self {
            world,
            disks: (1..=3).map(|node| (node, Disk::new())).collect(),
            deleted: Vec::new(),
            given_up: BTreeMap::new(),
            last_id: 0,
            first_writes: None,
            named_after: BTreeMap::new(),
        }
    }

    /// Starts a service, and returns the node and the id of its first copy.
    fn with(spec: ServiceSpec) -> (Self, ServiceId, (u32, u64)) {
        let mut swarm = Self::new();
        let service = swarm.start(spec);
        let copy = swarm.copies(service)[0];
        (swarm, service, copy)
    }

    fn start(&mut self, spec: ServiceSpec) -> ServiceId {
        let service = self.world.create(spec);
        self.settle();
        service
    }

    fn new_mark(&mut self, content: DataContent) -> DataMark {
        self.last_id += 1;
        DataMark { id: DataId::new(self.last_id), generation: 0, content }
    }

    fn put(&mut self, node: u32, source: &str, content: DataContent) -> u64 {
        let mark = self.new_mark(content);
        self.disk(node).insert(source.to_owned(), (DataKind::Created, mark));
        self.last_id
    }

    fn disk(&mut self, node: u32) -> &mut Disk {
        self.disks.entry(node).or_default()
    }

    fn report(&mut self) {
        for (node, disk) in &self.disks {
            let given_up = self.given_up.entry(*node).or_default();
            let Some(node) = self.world.state.node(node_id(*node)).filter(|it| it.has_contact()) else { continue };
            let Node { id, status, mut description, .. } = Node::clone(node);
            let mut disk = disk.clone();
            disk.entry("/srv/db".to_owned()).or_insert((DataKind::Missing, DataMark::default()));
            let sources = disk.iter().map(|(source, (_, mark))| (source.clone(), *mark)).collect();
            let bound = self.world.state.bound_copies(id);
            let restored = pb::CopyEvent::read_all(&bound.restored);
            given_up.retain(|id, _| restored.contains_key(id) || bound.copies.iter().all(|copy| copy.id != id.get()));
            given_up.extend(pb::CopyEvent::read_all(&bound.given_up));
            let marks = DataMarks {
                sources,
                given_up: given_up.clone(),
                deleted: self.deleted.clone(),
                hands_over: true,
                kept_for: disk.keys().filter_map(|it| Some(ImageVolumeSource::parse(it)?.service)).collect(),
                first_writes: self.first_writes.clone().filter(|_| id == node_id(1)).map(Box::new),
                named_after: self.named_after.get(&id).cloned().unwrap_or_default(),
                ..DataMarks::default()
            };
            disk.retain(|source, _| image_volume_path(source).is_none());
            disk.insert("/srv/agent.sock".to_owned(), (DataKind::Shared, DataMark::default()));
            let (paths, volumes) =
                disk.into_iter().map(|(name, it)| (name, it.0)).partition(|it| it.0.starts_with('/'));
            description.data = NodeData { is_complete: true, volumes, paths, marks, ..NodeData::default() };
            self.world.apply(vec![Change::SetNodeStatus {
                node: id,
                status,
                description: Some(Box::new(description)),
            }]);
        }
    }

    /// Returns the node and the source of each task that a reachable node has got.
    fn uses(&self, service: ServiceId) -> Vec<(u32, String)> {
        let state = &self.world.state;
        let Some(service) = state.service(service) else { return Vec::new() };
        let is_reachable = |task: &Task| task.node.and_then(|it| state.node(it)).is_some_and(|it| it.has_contact());
        let tasks = state.tasks_of(service.id).filter(|it| it.is_live() && it.holds_resources() && is_reachable(it));
        let source = |task: &Task| {
            let view = DataView::of(state, service, service.revision_of(task).unwrap());
            let mount = service.revision_of(task).unwrap().task.data_mounts().next();
            let of_image = (service.spec.task.container.image != "web").then(|| image_volume_source(service.id, "/d"));
            mount.map(|mount| view.source_in(&mount, task.slot)).or(of_image)
        };
        tasks.filter_map(|task| Some((number(task), source(task)?))).collect()
    }

    /// Lets the nodes report, and the orchestrator and the scheduler decide. Returns all services.
    fn plan(&mut self) -> Vec<ServiceId> {
        self.report();
        let services: Vec<ServiceId> = self.world.state.services().map(|service| service.id).collect();
        for service in &services {
            let seed = self.world.seed();
            let plan = orchestrator::plan(&self.world.state, *service, (self.world.now, self.world.led_since), seed);
            self.world.commit(&plan.transactions);
        }
        let seed = self.world.seed();
        let pass = scheduler::Scheduler::default().run_pass(&self.world.state, self.world.now, seed);
        self.world.commit(pass.transaction.as_slice());
        services
    }

    fn settle(&mut self) {
        for _ in 0..12 {
            let services = self.plan();
            for (node, source) in services.iter().flat_map(|service| self.uses(*service)).collect::<Vec<_>>() {
                let new = self.new_mark(DataContent::Filled);
                self.disk(node).entry(source).or_insert((DataKind::Created, new)).1.content = DataContent::Filled;
            }
            self.world.run_agents();
            self.world.wait(Duration::from_secs(20));
        }
    }

    /// Returns the node and the id of the data of each running task.
    fn copies(&self, service: ServiceId) -> Vec<(u32, u64)> {
        let copy = |(node, source): (u32, String)| (node, self.disks[&node][&source].1.id.unwrap().get());
        self.uses(service).into_iter().map(copy).collect()
    }

    fn reason(&self, service: ServiceId) -> String {
        let state = &self.world.state;
        state.tasks_of(service).filter(|it| it.is_live()).find_map(|it| placement_reason(state, it)).unwrap_or_default()
    }

    /// Ends the tasks of a node, and lets it come back with another disk. Returns the old disk.
    fn reboot(&mut self, node: u32, disk: Disk) -> Disk {
        let tasks = self.world.state.tasks_on(node_id(node)).filter(|task| task.holds_resources());
        tasks
            .map(|task| task.id)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|it| self.world.report(it, TaskState::Failed));
        let old = std::mem::replace(self.disk(node), disk);
        self.settle();
        old
    }

    fn scale(&mut self, service: ServiceId, count: u32) {
        self.world.update(service, |spec| spec.mode = replicas(count));
        self.settle();
    }

    fn remove(&mut self, service: ServiceId) {
        self.world.apply(removal(&self.world.state, self.world.service(service)));
        self.settle();
    }

    fn lose(&mut self, node: u32) {
        self.world.set_node_state(node, NodeState::Down);
        self.settle();
    }

    fn choose(&mut self, name: &str, choice: DataChoice, node: &str) -> Result<(), String> {
        let request = pb::RebindDataRequest { r#ref: name.into(), choice: choice.into(), node: node.into(), slot: 0 };
        let (changes, _) = rebind(&self.world.state, &request).map_err(|error| error.to_string())?;
        self.world.apply(changes);
        self.settle();
        Ok(())
    }

    /// Deploys the specs as the files of their stack. Returns the notices, or the first problem.
    fn deploy(&mut self, specs: &[ServiceSpec], flags: pb::DeployStackRequest) -> Result<String, String> {
        let planned = self.plan_deploy(specs, flags);
        self.apply_plan(planned)
    }

    fn plan_deploy(&mut self, specs: &[ServiceSpec], flags: pb::DeployStackRequest) -> StackTransaction {
        let services = specs.iter().map(|it| pb::StackService { spec: Some(it.into()), dependencies: Vec::new() });
        let name = specs[0].labels[NAMESPACE_LABEL].clone();
        let spec = Some(pb::StackSpec { name, services: services.collect(), objects: Vec::new() });
        let seed = self.world.seed();
        deploy(&self.world.state, &pb::DeployStackRequest { spec, ..flags }, self.world.now, seed).unwrap()
    }

    /// Rolls a stack back to its first revision. Returns the notices, or the first problem.
    fn roll_back(&mut self, name: &str) -> Result<String, String> {
        let (request, seed) = (pb::RollbackStackRequest { name: name.into(), revision: 1 }, self.world.seed());
        self.apply_plan(rollback(&self.world.state, &request, self.world.now, seed).unwrap())
    }

    fn apply_plan(&mut self, planned: StackTransaction) -> Result<String, String> {
        if let Some(problem) = planned.plan.problems.first() {
            return Err(problem.message.clone());
        }
        self.world.apply(planned.changes);
        self.settle();
        Ok(planned.plan.steps.into_iter().map(|step| step.notice).collect())
    }

    /// Sends one service as `docker stack deploy` does, after the services in `before`.
    fn send(&mut self, spec: ServiceSpec, before: &[&str]) -> ServiceId {
        let deployed = pb::DeployedServices {
            names: before.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        self.send_with(spec, &deployed).unwrap()
    }

    fn send_with(&mut self, spec: ServiceSpec, deployed: &pb::DeployedServices) -> Result<ServiceId, String> {
        let live = self.world.state.service_by_name(spec.name.as_str()).map(|it| (it.id, it.meta.version));
        let service = live.map_or_else(|| ServiceId::new(self.world.seed.draw()), |(id, _)| id);
        let claims =
            admit_service(&self.world.state, (service, &spec), Some(deployed), None).map_err(|it| it.to_string())?.0;
        let change = match live {
            Some((_, if_version)) => Change::UpdateService { service, if_version, spec: Box::new(spec) },
            None => crate::fixture::service(service, spec),
        };
        self.world.apply([change].into_iter().chain(claims).collect());
        self.settle();
        Ok(service)
    }

    /// Returns the managers to an older state, in a new epoch.
    fn restore(&mut self, backup: State) {
        let mut cluster = Cluster::clone(backup.cluster().unwrap());
        cluster.epoch = cluster.epoch.next(self.world.now);
        self.world.state = backup;
        self.world.apply(vec![Change::PutCluster(Box::new(cluster))]);
        self.settle();
    }

    /// Starts a stack, and returns the node and the id of the data of its first service.
    fn with_stack(specs: &[ServiceSpec]) -> (Self, (u32, u64)) {
        let mut swarm = Self::new();
        swarm.deploy(specs, pruning()).unwrap();
        let copy = swarm.copies(swarm.named(specs[0].name.as_str()))[0];
        (swarm, copy)
    }

    fn remove_stack(&mut self, name: &str) {
        let seed = self.world.seed();
        self.world.apply(crate::stack::deploy::remove(&self.world.state, name, seed).unwrap());
        self.settle();
    }

    /// Returns the change that takes a service back to its previous spec.
    fn service_rollback(&self, service: ServiceId) -> Change {
        skep_manager_swarm::requests::rollout::rollback(self.world.service(service), None).unwrap()
    }

    fn named(&self, name: &str) -> ServiceId {
        self.world.state.service_by_name(name).unwrap().id
    }
}
