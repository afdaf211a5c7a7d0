//! Tests of the rule for data, with the real orchestrator and scheduler, on nodes with simulated disks.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::data::{image_volume_path, image_volume_source};
use skep_proto::model::data_mark::{CopyEvents, DataContent, DataId, DataMark, DataMarks};
use skep_proto::model::mount::BindOptions;
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    ApiRights, ApiRole, ApiToken, ApiTokenId, Availability, Cluster, DataKind, Meta, Mode, Mount, MountKind, Node,
    NodeData, NodeState, ServiceId, ServiceName, ServiceSpec, Slot, Task, TaskState,
};
use skep_proto::pb::{self, DataChoice};

use super::conflicts::admit;
use super::rebind;
use crate::api::service_progress::placement_reason;
use crate::api::single_writer::check_removal;
use crate::fixture::{World, node_id, nodes, replicated};
use crate::stack::deploy::deploy;
use crate::store::{Change, DataView, State};
use crate::{orchestrator, scheduler};

const SOURCES: [&str; 2] = ["data", "/srv/db"];

type Disk = BTreeMap<String, (DataKind, DataMark)>;

/// A cluster whose running tasks write to the disks of their nodes.
struct Swarm {
    world: World,
    disks: BTreeMap<u32, Disk>,
    deleted: Vec<DataId>,
    given_up: BTreeMap<u32, CopyEvents>,
    last_id: u64,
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
            given_up.extend(pb::CopyEvent::read_all(&self.world.state.bound_copies(id).given_up));
            let marks = DataMarks {
                sources,
                given_up: given_up.clone(),
                deleted: self.deleted.clone(),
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
            mount.map_or_else(|| image_volume_source(service.id, "/d"), |mount| view.source_in(&mount, task.slot))
        };
        tasks.map(|task| (number(task), source(task))).collect()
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
        self.world.remove(service);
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
        let services = specs.iter().map(|it| pb::StackService { spec: Some(it.into()), dependencies: Vec::new() });
        let name = specs[0].labels[NAMESPACE_LABEL].clone();
        let spec = Some(pb::StackSpec { name, services: services.collect(), objects: Vec::new() });
        let seed = self.world.seed();
        let planned =
            deploy(&self.world.state, &pb::DeployStackRequest { spec, ..flags }, self.world.now, seed).unwrap();
        if let Some(problem) = planned.plan.problems.first() {
            return Err(problem.message.clone());
        }
        self.world.apply(planned.changes);
        self.settle();
        Ok(planned.plan.steps.into_iter().map(|step| step.notice).collect())
    }

    /// Sends one service as `docker stack deploy` does, after the services in `before`.
    fn send(&mut self, spec: ServiceSpec, before: &[&str]) -> ServiceId {
        let deployed = pb::DeployedServices { names: before.iter().map(|name| (*name).to_owned()).collect() };
        let live = self.world.state.service_by_name(spec.name.as_str()).map(|service| service.id);
        let claims = admit(&self.world.state, (live.unwrap_or(ServiceId::new(0)), &spec), Some(&deployed)).unwrap().0;
        self.world.apply(claims.into_iter().collect());
        let service = live.unwrap_or_else(|| self.world.create(spec.clone()));
        self.world.update(service, |stored| *stored = spec);
        self.settle();
        service
    }

    /// Returns the managers to an older state, in a new epoch.
    fn restore(&mut self, backup: State) {
        let mut cluster = Cluster::clone(backup.cluster().unwrap());
        cluster.epoch = cluster.epoch.next(self.world.now);
        self.world.state = backup;
        self.world.apply(vec![Change::PutCluster(Box::new(cluster))]);
        self.settle();
    }

    fn named(&self, name: &str) -> ServiceId {
        self.world.state.service_by_name(name).unwrap().id
    }
}

#[test]
fn slot_waits_for_a_missing_disk_in_every_mode() {
    let table = [
        (replicas(1), "data"),
        (replicas(1), "/srv/db"),
        (replicas(3), "data"),
        (replicas(3), "data-{{.Task.Slot}}"),
        (Mode::Global, "/srv/db"),
        (Mode::Global, "data-{{.Node.Hostname}}"),
    ];
    for (mode, source) in table {
        let (mut swarm, service, (home, _)) = Swarm::with(spec("db", mode, source));
        let before = swarm.copies(service);
        let disk = swarm.reboot(home, Disk::new());
        let others: Vec<_> = before.iter().copied().filter(|(node, _)| *node != home).collect();
        assert_eq!(swarm.copies(service), others, "{mode:?} {source}");
        assert!(swarm.reason(service).contains(&format!("on node n{home} is missing")), "{}", swarm.reason(service));
        swarm.reboot(home, disk);
        assert_eq!(swarm.copies(service), before, "{mode:?} {source}");
    }
}

#[test]
fn reason_says_what_the_node_has_in_place_of_the_data() {
    let table = [
        (true, DataContent::Empty, "is empty again"),
        (false, DataContent::Empty, "is only an empty directory with the same name"),
        (false, DataContent::Filled, "is other data with the same name"),
    ];
    for (is_same, content, words) in table {
        let (mut swarm, service, (home, id)) = Swarm::with(db("/srv/db"));
        let mark = DataMark { id: DataId::new(if is_same { id } else { 999 }), generation: 0, content };
        swarm.reboot(home, [("/srv/db".to_owned(), (DataKind::Created, mark))].into());
        assert!(swarm.reason(service).contains(words), "{}", swarm.reason(service));
    }
}

#[test]
fn slot_remembers_its_data_at_zero_replicas_and_after_the_removal_of_its_service() {
    for (source, next) in SOURCES.into_iter().flat_map(|source| [None, Some("db"), Some("pg")].map(|it| (source, it))) {
        let (mut swarm, mut service, copy) = Swarm::with(db(source));
        swarm.scale(service, 0);
        let disk = swarm.reboot(copy.0, Disk::new());
        match next {
            None => swarm.scale(service, 1),
            Some(name) => {
                swarm.remove(service);
                service = swarm.start(spec(name, replicas(1), source));
            }
        }
        assert_eq!(swarm.copies(service), [], "{source} {next:?}");
        swarm.reboot(copy.0, disk);
        assert_eq!(swarm.copies(service), [copy], "{source} {next:?}");
    }
}

#[test]
fn slot_follows_its_data_to_a_machine_that_has_joined_again_but_not_to_a_namesake() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    swarm.lose(home);
    swarm.world.remove_node(home);
    swarm.world.apply(nodes(5).split_off(3));
    swarm.put(5, "data", DataContent::Filled);
    swarm.settle();
    assert!(swarm.reason(service).contains(&format!("node n{home}, which has volume data and was removed")));
    *swarm.disk(4) = swarm.disk(home).clone();
    swarm.settle();
    assert_eq!(swarm.copies(service), [(4, id)]);
}

#[test]
fn slot_does_not_fail_over_to_the_clone_of_its_machine() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    *swarm.disk(home % 3 + 1) = swarm.disk(home).clone();
    swarm.settle();
    swarm.lose(home);
    assert_eq!(swarm.copies(service), []);
}

#[test]
fn old_copy_makes_a_slot_wait_for_the_newer_one() {
    for is_known in [true, false] {
        let (mut swarm, mut service, (home, id)) = Swarm::with(db("data"));
        let mut copy = swarm.disk(home)["data"];
        let old: Disk = [("data".to_owned(), (DataKind::Old, copy.1))].into();
        if !is_known {
            swarm = Swarm { last_id: 99, ..Swarm::new() };
            service = swarm.world.create(db("data"));
        }
        swarm.reboot(home, old);
        assert!(swarm.reason(service).contains("has only an old copy"), "{}", swarm.reason(service));
        copy.1.generation += 1;
        swarm.reboot(home % 3 + 1, [("data".to_owned(), copy)].into());
        assert_eq!(swarm.copies(service), [(home % 3 + 1, id)]);
    }
}

#[test]
fn slot_fails_over_only_to_nodes_that_see_the_same_shared_data() {
    for is_same in [true, false] {
        let mut swarm = Swarm::new();
        for node in 1..=3 {
            let mark =
                DataMark { id: DataId::new(if is_same { 50 } else { 50 + u64::from(node) }), ..DataMark::default() };
            let mark = DataMark { content: DataContent::Filled, ..mark };
            swarm.disk(node).insert("/srv/db".to_owned(), (DataKind::Shared, mark));
        }
        let service = swarm.start(db("/srv/db"));
        swarm.lose(swarm.copies(service)[0].0);
        assert_eq!(swarm.copies(service).len(), usize::from(is_same));
    }
}

#[test]
fn service_that_shrinks_to_one_replica_keeps_its_original_data() {
    let (mut swarm, service, copy) = Swarm::with(db("data"));
    swarm.scale(service, 2);
    swarm.world.set_availability(copy.0, Availability::Drain);
    swarm.settle();
    swarm.scale(service, 1);
    swarm.world.set_availability(copy.0, Availability::Active);
    for count in [1, 3, 0, 1] {
        swarm.scale(service, count);
    }
    assert_eq!(swarm.copies(service), [copy]);
}

#[test]
fn drain_needs_only_the_data_of_the_remaining_slots() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.scale(service, 3);
    swarm.scale(service, 1);
    let needed = [1, 2, 3].map(|node| swarm.world.state.claims_needed_on(node_id(node)).len());
    assert_eq!(needed, [1, 2, 3].map(|node| usize::from(node == home)));
}

#[test]
fn renamed_service_that_has_never_reached_its_data_keeps_it_in_a_scale_down() {
    let (mut swarm, old, copy) = Swarm::with(db("data"));
    swarm.lose(copy.0);
    swarm.remove(old);
    let service = swarm.start(spec("pg", replicas(1), "data"));
    swarm.scale(service, 2);
    swarm.scale(service, 1);
    swarm.world.set_node_state(copy.0, NodeState::Ready);
    swarm.settle();
    assert_eq!(swarm.copies(service), [copy]);
}

#[test]
fn new_slot_leaves_the_node_with_the_data_to_the_slot_that_waits_for_it() {
    let (mut swarm, service, copy) = Swarm::with(db("data"));
    (1..=3).for_each(|node| swarm.world.set_availability(node, Availability::Drain));
    swarm.world.update(service, |spec| (spec.mode, spec.task.placement.max_replicas_per_node) = (replicas(2), Some(1)));
    swarm.settle();
    swarm.world.set_availability(copy.0, Availability::Active);
    let state = &swarm.world.state;
    let second = state.slot(service, Slot::Replica(2)).last().unwrap();
    let needs = state.data_needs(state.service(service).unwrap(), second, swarm.world.now);
    assert_eq!(needs.lacking(state.node(node_id(copy.0)).unwrap()), Some("data"));
}

#[test]
fn cache_does_not_wait_for_a_missing_disk() {
    let mut cache = db("data");
    cache.task.placement.volume_move_after = Some(Duration::ZERO);
    let (mut swarm, service, (home, _)) = Swarm::with(cache);
    swarm.reboot(home, Disk::new());
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn deleted_volume_of_a_removed_service_is_not_awaited() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    swarm.remove(service);
    swarm.deleted.extend(DataId::new(id));
    swarm.reboot(home, Disk::new());
    let service = swarm.start(db("data"));
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn files_that_are_reported_after_the_removal_of_their_service_are_protected() {
    let mut swarm = Swarm::new();
    swarm.put(2, "data", DataContent::Empty);
    swarm.report();
    let service = swarm.world.create(db("data"));
    let task = swarm.world.task(service, Slot::Replica(1));
    let seed = swarm.world.seed();
    let pass = scheduler::Scheduler::default().run_pass(&swarm.world.state, swarm.world.now, seed);
    swarm.world.commit(pass.transaction.as_slice());
    swarm.world.report(task, TaskState::Running);
    swarm.world.remove(service);
    swarm.world.report(task, TaskState::Shutdown);
    swarm.world.remove_task(task);
    assert_eq!(swarm.world.state.bound_copies(node_id(2)).copies, []);
    swarm.disk(2).get_mut("data").unwrap().1.content = DataContent::Filled;
    swarm.report();
    assert_eq!(swarm.world.state.bound_copies(node_id(2)).copies.len(), 1);
}

#[test]
fn use_copy_binds_a_waiting_slot_to_the_files_of_a_node() {
    for source in SOURCES {
        let (mut swarm, service, (home, _)) = Swarm::with(db(source));
        swarm.lose(home);
        assert!(swarm.choose("db", DataChoice::UseCopy, "").unwrap_err().contains("has no files"));
        let restored = (home % 3 + 1, swarm.put(home % 3 + 1, source, DataContent::Filled));
        swarm.settle();
        assert!(swarm.reason(service).contains(&format!("use-copy db --node n{}", restored.0)));
        swarm.choose("db", DataChoice::UseCopy, "").unwrap();
        swarm.world.set_node_state(home, NodeState::Ready);
        swarm.reboot(restored.0, swarm.disks[&restored.0].clone());
        assert_eq!(swarm.copies(service), [restored]);
    }
}

#[test]
fn start_empty_avoids_namesakes_and_holds_once() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    assert!(swarm.choose("db", DataChoice::StartEmpty, "").unwrap_err().contains("none of its tasks waits"));
    swarm.put(home % 3 + 1, "data", DataContent::Filled);
    swarm.lose(home);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    let third = (home + 1) % 3 + 1;
    assert_eq!(swarm.copies(service)[0].0, third);
    swarm.reboot(third, Disk::new());
    assert_eq!(swarm.copies(service), []);
}

#[test]
fn socket_does_not_keep_a_slot_from_starting_empty() {
    let mut swarm = Swarm::new();
    let mut with_socket = db("/srv/db");
    let socket = db("/srv/agent.sock").task.container.mounts[0].clone();
    with_socket.task.container.mounts.push(Mount { target: "/agent.sock".into(), ..socket });
    let service = swarm.start(with_socket);
    swarm.lose(swarm.copies(service)[0].0);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn services_that_share_data_start_empty_together() {
    let (mut swarm, first, (home, _)) = Swarm::with(db("data"));
    let second = swarm.start(spec("worker", replicas(1), "data"));
    swarm.lose(home);
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    assert!(swarm.copies(first).len() == 1 && swarm.copies(first) == swarm.copies(second));
}

#[test]
fn reader_does_not_start_on_a_bare_mount_point() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("/srv/db"));
    let mut backup = spec("backup", replicas(1), "/srv/db");
    backup.task.container.mounts[0].read_only = true;
    let bare = swarm.new_mark(DataContent::Empty);
    swarm.reboot(home, [("/srv/db".to_owned(), (DataKind::Empty, bare))].into());
    let backup = swarm.start(backup);
    assert_eq!(swarm.copies(backup), []);
}

#[test]
fn deploy_refuses_a_second_writer_that_is_not_in_the_files() {
    let flags = pb::DeployStackRequest::default;
    let table = [
        (vec![in_stack("a", "pg", "data")], flags(), false),
        (vec![in_stack("b", "db", "data")], flags(), false),
        (vec![in_stack("a", "pg", "data")], pb::DeployStackRequest { prune: true, ..flags() }, true),
        (vec![in_stack("a", "pg", "data")], pb::DeployStackRequest { allow_second_writer: true, ..flags() }, true),
        (vec![in_stack("a", "pg", "data"), in_stack("a", "db", "data")], flags(), true),
    ];
    for (specs, flags, is_allowed) in table {
        let (mut swarm, _, copy) = Swarm::with(in_stack("a", "db", "data"));
        match swarm.deploy(&specs, flags) {
            Ok(_) => assert!(is_allowed && swarm.copies(swarm.named("a_pg")) == [copy]),
            Err(problem) => assert!(!is_allowed && problem.contains("beside service a_db"), "{problem}"),
        }
    }
}

#[test]
fn deploy_refuses_new_data_in_place_of_old_data_until_it_is_allowed() {
    let table = [
        (in_stack("a", "db", "other"), false),
        (in_stack("a", "pg", "other"), false),
        (in_stack("a", "db", "other"), true),
        (in_stack("b", "db", "other"), true),
    ];
    for (next, is_removed) in table {
        let (mut swarm, service, copy) = Swarm::with(in_stack("a", "db", "data"));
        if is_removed {
            swarm.remove(service);
        }
        let next = [next];
        let problem = swarm.deploy(&next, pb::DeployStackRequest::default()).unwrap_err();
        assert!(problem.contains(&format!("the data is in volume data on node n{}", copy.0)), "{problem}");
        swarm.deploy(&next, pb::DeployStackRequest { allow_new_data: true, ..Default::default() }).unwrap();
        assert_eq!(swarm.copies(swarm.named(next[0].name.as_str())).len(), 1);
    }
}

#[test]
fn deploy_refuses_a_renamed_stack_while_its_disk_is_missing() {
    let (mut swarm, service, (home, _)) = Swarm::with(in_stack("a", "db", "a_data"));
    swarm.reboot(home, Disk::new());
    swarm.remove(service);
    let problem = swarm.deploy(&[in_stack("b", "db", "b_data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("the data is in volume a_data"), "{problem}");
}

#[test]
fn removed_stack_of_another_team_causes_only_a_notice() {
    for (tokens, is_refused) in [(&["a", "b"][..], false), (&["b"], true), (&["a", "a b"], true)] {
        let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "a_data"));
        swarm.remove(service);
        for (stacks, number) in tokens.iter().zip(1..) {
            let stacks = stacks.split(' ').map(str::to_owned).collect();
            swarm.world.apply(vec![Change::CreateApiToken(Box::new(ApiToken {
                id: ApiTokenId::new(number),
                name: format!("team{number}"),
                hash: [0; 32],
                rights: ApiRights { stacks, ..ApiRights::of(ApiRole::Deployer) },
                created_at: swarm.world.now,
                expires_at: None,
                last_used_at: None,
            }))]);
        }
        let result = swarm.deploy(&[in_stack("b", "db", "b_data")], pb::DeployStackRequest::default());
        let (Ok(text) | Err(text)) = &result;
        assert!(result.is_err() == is_refused && text.contains("a new, empty volume b_data"), "{tokens:?}: {result:?}");
    }
}

#[test]
fn files_of_a_new_replica_do_not_pass_for_the_old_data() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.send(in_stack("a", "db", "other"), &[]);
    swarm.scale(service, 2);
    assert!(swarm.reason(service).contains("its data is in volume data"), "{}", swarm.reason(service));
}

#[test]
fn service_without_replicas_still_counts_as_a_writer() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.scale(service, 0);
    let problem = swarm.deploy(&[in_stack("a", "pg", "data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("beside service a_db"), "{problem}");
}

#[test]
fn machine_that_joins_again_without_its_disk_keeps_its_volumes_in_a_prune() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    swarm.world.remove_node(home);
    swarm.world.apply(nodes(4).split_off(3));
    swarm.world.edit_node(4, |node| node.description.hostname = format!("n{home}"));
    assert_eq!(swarm.world.state.bound_copies(node_id(4)).copies[0].source, "data");
}

#[test]
fn second_stack_from_the_same_files_gets_its_own_data_without_a_question() {
    let (mut swarm, ..) = Swarm::with(in_stack("a", "db", "a_data"));
    swarm.deploy(&[in_stack("b", "db", "b_data")], pb::DeployStackRequest::default()).unwrap();
    assert_eq!(swarm.copies(swarm.named("b_db")).len(), 1);
}

#[test]
fn renamed_service_of_a_docker_deploy_waits_until_its_former_self_is_gone() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let new = swarm.send(in_stack("a", "pg", "data"), &[]);
    assert!(swarm.reason(new).starts_with("waits for service a_db, which still writes volume data"));
    swarm.remove(old);
    assert_eq!(swarm.copies(new), [copy]);
}

#[test]
fn service_that_is_renamed_while_its_disk_is_missing_waits_for_its_former_self() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let disk = swarm.reboot(copy.0, Disk::new());
    let new = swarm.send(in_stack("a", "pg", "data"), &[]);
    swarm.reboot(copy.0, disk);
    assert_eq!([old, new].map(|service| swarm.copies(service)), [vec![copy], Vec::new()]);
}

#[test]
fn removal_of_a_waiting_service_does_not_start_it_beside_its_rival() {
    let (mut swarm, ..) = Swarm::with(in_stack("a", "db", "data"));
    let service = swarm.send(in_stack("a", "pg", "data"), &[]);
    let world = &mut swarm.world;
    let (if_version, seed) = (world.state.service(service).unwrap().meta.version, world.seed());
    world.apply(vec![Change::RemoveService { service, if_version }]);
    assert_eq!(scheduler::plan(&world.state, world.now, seed).placed.len(), 0);
}

#[test]
fn services_of_one_docker_deploy_share_a_volume_in_either_order() {
    for is_old_first in [true, false] {
        let (mut swarm, _, copy) = Swarm::with(in_stack("a", "db", "data"));
        let new = swarm.send(in_stack("a", "worker", "data"), if is_old_first { &["a_db"] } else { &[] });
        if !is_old_first {
            swarm.send(in_stack("a", "db", "data"), &["a_worker"]);
        }
        assert_eq!(swarm.copies(new), [copy]);
    }
}

#[test]
fn task_of_a_docker_deploy_waits_if_its_new_source_is_empty() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.send(in_stack("a", "db", "other"), &[]);
    assert!(swarm.reason(service).contains("volume other is new and empty"), "{}", swarm.reason(service));
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn update_that_needs_volumes_of_two_nodes_is_refused() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.put(home % 3 + 1, "uploads", DataContent::Filled);
    swarm.settle();
    let mut next = db("data");
    next.task.container.mounts.push(Mount { source: "uploads".into(), target: "/u".into(), ..Mount::default() });
    let refusal = admit(&swarm.world.state, (service, &next), None).unwrap_err().to_string();
    assert!(refusal.contains(&format!("volume uploads is on node n{}", home % 3 + 1)), "{refusal}");
}

#[test]
fn removal_of_a_node_with_data_names_the_data_and_needs_force() {
    let (mut swarm, _, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    let check = |force| check_removal(&swarm.world.state, swarm.world.state.node(node_id(home)).unwrap(), force);
    assert!(check(false).unwrap_err().to_string().contains("volume data of service db"));
    check(true).unwrap();
}

#[test]
fn node_learns_which_of_its_data_is_bound_and_whether_the_service_exists() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    let copy =
        |is_in_use| pb::BoundCopy { source: "data".into(), service: "db".into(), id, is_filled: true, is_in_use };
    assert_eq!(swarm.world.state.bound_copies(node_id(home)).copies, [copy(true)]);
    swarm.remove(service);
    assert_eq!(swarm.world.state.bound_copies(node_id(home)).copies, [copy(false)]);
    assert!(swarm.world.state.claims().get("data", Slot::Replica(1), "db").is_some());
}

#[test]
fn restore_does_not_return_a_slot_to_a_copy_that_was_given_up() {
    for (source, wants_old) in [("data", false), ("data", true), ("/srv/db", false)] {
        let (mut swarm, service, old) = Swarm::with(db(source));
        let backup = swarm.world.state.clone();
        swarm.lose(old.0);
        swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
        let new = swarm.copies(service)[0];
        swarm.restore(backup);
        assert_eq!(swarm.copies(service), []);
        assert!(swarm.reason(service).contains(&format!("use-copy db --node n{}", new.0)), "{}", swarm.reason(service));
        let wanted = if wants_old { old } else { new };
        swarm.choose("db", DataChoice::UseCopy, &format!("n{}", wanted.0)).unwrap();
        swarm.restore(swarm.world.state.clone());
        assert_eq!(swarm.copies(service), [wanted]);
    }
}

#[test]
fn single_replica_waits_for_the_volume_of_its_image_until_it_may_start_empty() {
    let (mut swarm, service, copy) = Swarm::with(unmounted(replicas(1)));
    for count in [3, 0, 1] {
        swarm.scale(service, count);
    }
    assert_eq!(swarm.copies(service), [copy]);
    swarm.disks.iter_mut().filter(|(node, _)| **node != copy.0).for_each(|(_, disk)| disk.clear());
    swarm.lose(copy.0);
    assert!(swarm.reason(service).contains("has anonymous volume /d and is down"), "{}", swarm.reason(service));
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn several_replicas_do_not_wait_for_the_volumes_of_their_image() {
    let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(2)));
    swarm.lose(home);
    assert_eq!(swarm.copies(service).len(), 2);
}

#[test]
fn deploy_refuses_an_empty_volume_in_place_of_the_volume_of_the_image() {
    let (mut swarm, ..) = Swarm::with(unmounted(replicas(1)));
    let problem = swarm.deploy(&[in_stack("a", "db", "data")], pb::DeployStackRequest::default()).unwrap_err();
    assert!(problem.contains("the data is in anonymous volume /d"), "{problem}");
    assert!(problem.contains("-v VOLUME:/from --mount src=data,dst=/to"), "{problem}");
}

#[test]
fn new_service_needs_permission_to_start_without_the_volume_of_the_image() {
    let renamed = ServiceSpec { name: ServiceName::new("a_pg").unwrap(), ..unmounted(replicas(1)) };
    let table = [
        (renamed.clone(), false, true),
        (renamed.clone(), false, false),
        (renamed, true, false),
        (unmounted(Mode::Global), false, false),
        (unmounted(replicas(1)), true, false),
    ];
    for (spec, is_removed, prune) in table {
        let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
        if is_removed {
            swarm.remove(service);
        }
        let specs = [spec];
        let flags = |allow_new_data| pb::DeployStackRequest { prune, allow_new_data, ..Default::default() };
        for text in [swarm.deploy(&specs, flags(false)).unwrap_err(), swarm.deploy(&specs, flags(true)).unwrap()] {
            assert!(text.contains(&format!("label=skep.kept.service-id={service}")), "{text}");
        }
        swarm.deploy(&specs, flags(false)).unwrap();
    }
}

#[test]
fn docker_cannot_deploy_a_successor_without_the_volume_of_the_image() {
    let (mut swarm, service, _) = Swarm::with(unmounted(replicas(1)));
    swarm.remove(service);
    let renamed = ServiceSpec { name: ServiceName::new("a_pg").unwrap(), ..unmounted(replicas(1)) };
    let deployed = pb::DeployedServices::default();
    let error = admit(&swarm.world.state, (ServiceId::new(0), &renamed), Some(&deployed)).unwrap_err().to_string();
    assert!(error.contains("it would not get the data of a_db"), "{error}");
}

#[test]
fn deleted_volume_of_an_image_stops_no_deploy() {
    for spec in [unmounted(replicas(1)), in_stack("a", "db", "data")] {
        let (mut swarm, service, (home, _)) = Swarm::with(unmounted(replicas(1)));
        swarm.remove(service);
        swarm.disk(home).clear();
        swarm.report();
        swarm.deploy(&[spec], pb::DeployStackRequest::default()).unwrap();
    }
}

#[test]
fn deploy_refuses_a_stack_that_is_renamed_together_with_its_service_or_its_image() {
    for (name, image) in [("pg", "postgres:17"), ("db", "b_db")] {
        let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "a_data"));
        swarm.remove(service);
        let mut next = in_stack("b", name, "b_data");
        next.task.container.image = image.into();
        let problem = swarm.deploy(&[next], pb::DeployStackRequest::default()).unwrap_err();
        assert!(problem.contains("the data is in volume a_data"), "{problem}");
    }
}

#[test]
fn second_stack_is_told_that_it_starts_without_the_data_of_the_first() {
    for (hides_other_stacks, place) in [(false, "volume a_data on node"), (true, "another stack")] {
        let (mut swarm, ..) = Swarm::with(in_stack("a", "db", "a_data"));
        let flags = pb::DeployStackRequest { hides_other_stacks, ..Default::default() };
        let notice = swarm.deploy(&[in_stack("b", "pg", "b_files")], flags).unwrap();
        assert!(notice.contains(&format!("empty volume b_files, and not with the data in {place}")), "{notice}");
    }
}

#[test]
fn service_is_a_writer_before_its_first_report() {
    for source in ["data", "/srv/db", "data-{{.Task.Slot}}"] {
        let mut swarm = Swarm::new();
        let old = swarm.world.create(in_stack("a", "db", source));
        let problem = swarm.deploy(&[in_stack("a", "pg", source)], pb::DeployStackRequest::default()).unwrap_err();
        assert!(problem.contains("beside service a_db"), "{problem}");
        let new = swarm.send(in_stack("a", "pg", source), &[]);
        let copy = swarm.copies(old)[0];
        assert_eq!(swarm.copies(new), []);
        swarm.remove(old);
        assert_eq!(swarm.copies(new), [copy]);
    }
}

#[test]
fn docker_deploy_refuses_a_second_writer_at_a_level_without_claims() {
    let cluster = Cluster::clone(Swarm::new().world.state.cluster().unwrap());
    let cluster = Cluster { feature_level: crate::feature::LOCAL_DATA, meta: Meta::default(), ..cluster };
    let mut world = World::new(1);
    world.apply(vec![Change::PutCluster(Box::new(cluster))]);
    world.create(in_stack("a", "db", "data"));
    let next = (ServiceId::new(0), &in_stack("a", "pg", "data"));
    let refusal = admit(&world.state, next, Some(&pb::DeployedServices::default())).unwrap_err().to_string();
    assert!(refusal.contains("volume data beside service a_db"), "{refusal}");
}

#[test]
fn copy_keeps_its_slot_in_a_rename() {
    let (mut swarm, old, _) = Swarm::with(db("data"));
    swarm.scale(old, 2);
    let copies = swarm.copies(old);
    swarm.remove(old);
    swarm.deleted.extend(DataId::new(copies[0].1));
    swarm.reboot(copies[0].0, Disk::new());
    let service = swarm.start(spec("pg", replicas(1), "data"));
    swarm.scale(service, 2);
    assert_eq!(swarm.copies(service)[1], copies[1]);
}

#[test]
fn service_that_is_renamed_back_at_once_waits_for_its_successor() {
    let (mut swarm, old, copy) = Swarm::with(in_stack("a", "db", "data"));
    let second = swarm.send(in_stack("a", "pg", "data"), &[]);
    swarm.world.remove(old);
    let third = swarm.send(in_stack("a", "db", "data"), &[]);
    assert_eq!([second, third].map(|service| swarm.copies(service)), [vec![copy], Vec::new()]);
}

#[test]
fn node_that_loses_the_data_after_a_placement_still_checks_it() {
    let (mut swarm, service, (home, id)) = Swarm::with(db("data"));
    swarm.lose(home);
    let next = home % 3 + 1;
    let mut moved = swarm.disk(home)["data"];
    moved.1.generation += 1;
    swarm.disk(next).insert("data".to_owned(), moved);
    swarm.report();
    let seed = swarm.world.seed();
    let pass = scheduler::Scheduler::default().run_pass(&swarm.world.state, swarm.world.now, seed);
    swarm.world.commit(pass.transaction.as_slice());
    assert_eq!(swarm.copies(service), [(next, id)]);
    swarm.disk(next).clear();
    swarm.report();
    assert_eq!(swarm.world.state.bound_copies(node_id(next)).copies[0].id, id);
}

#[test]
fn slot_finds_a_machine_that_has_joined_again_after_the_clock_went_back() {
    let mut swarm = Swarm::new();
    swarm.world.wait(Duration::from_secs(60));
    swarm.world.apply(nodes(4).split_off(3));
    let id = swarm.put(4, "data", DataContent::Filled);
    let service = swarm.start(db("data"));
    swarm.lose(4);
    swarm.world.edit_node(1, |node| node.description.hostname = "n4".to_owned());
    *swarm.disk(1) = swarm.disk(4).clone();
    swarm.settle();
    assert_eq!(swarm.copies(service), [(1, id)]);
}

#[test]
fn choice_holds_if_the_lost_node_returns_before_the_new_task_runs() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.lose(home);
    let choice = DataChoice::StartEmpty.into();
    let request = pb::RebindDataRequest { r#ref: "db".into(), choice, ..Default::default() };
    let (changes, _) = rebind(&swarm.world.state, &request).unwrap();
    swarm.world.apply(changes);
    swarm.world.set_node_state(home, NodeState::Ready);
    swarm.settle();
    assert!(matches!(swarm.copies(service)[..], [(node, _)] if node != home));
}

#[test]
fn cache_does_not_wait_after_the_clock_went_back() {
    let mut cache = db("data");
    cache.task.placement.volume_move_after = Some(Duration::ZERO);
    let (mut swarm, service, (home, _)) = Swarm::with(cache);
    let earlier = swarm.world.now;
    swarm.world.wait(Duration::from_secs(3_600));
    swarm.world.set_node_state(home, NodeState::Down);
    let state = &swarm.world.state;
    let task = state.tasks_of(service).next().unwrap();
    assert!(!state.volume_binding(state.service(service).unwrap(), task).unwrap().holds(earlier));
}

#[test]
fn path_that_vanishes_before_its_first_report_has_a_way_out() {
    let mut swarm = Swarm::new();
    let service = swarm.world.create(db("/srv/db"));
    swarm.plan();
    swarm.world.run_agents();
    let home = swarm.uses(service)[0].0;
    swarm.reboot(home, Disk::new());
    assert!(swarm.reason(service).contains("skep service start-empty db"), "{}", swarm.reason(service));
    swarm.choose("db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}
