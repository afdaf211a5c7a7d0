//! Tests that the invariants detect violations. Each test builds a small state, and gives an
//! invariant a wrong plan or result. Correct plans and results are covered by the simulator runs.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager::feature::NEWEST;
use skep_manager::stack::deploy;
use skep_manager::store::{Change, ChangedObjects, ObservedStatus, State, TaskPlacement, Transaction};
use skep_proto::model::stack::StackContent;
use skep_proto::model::{
    Affinity, Autoscale, DesiredState, FileReference, JobStatus, Meta, MinAvailable, Mode, Moment, Mount,
    NetworkAttachment, NodeId, NodeState, ObjectId, ObjectKind, OnChange, RestartCondition, Seed, Service, ServiceId,
    ServiceSpec, Slot, SlotFailures, Task, TaskId, TaskState, TaskStatus, UpdateState, UpdateStatus,
};
use skep_proto::pb::network_change::Change as NetworkChange;
use skep_proto::pb::{self, StackOrigin, StackState};

use super::super::agent::{MEMORY, SimAgent};
use super::super::context::EventLog;
use super::super::executor::{FakeContainer, STEADY};
use super::super::requests::{new_cluster, new_node, plain_spec, zone_constraint};
use super::super::rng::SimRng;
use super::super::scenarios::Scenarios;
use super::super::secrets::content;
use super::super::simulation::{FAULT_INTERVAL_MAX, Simulation, SimulationConfig};
use super::super::stacks::{STACK, random_deploy};
use super::super::user::{create_networks, random_object};
use super::networks::{self, NetworkChecker};
use super::placement::{self, VolumeChecker};
use super::stacks::{self, StackChecker};
use super::{Verdict, check_plan, check_schedule, check_stack_step, containers, jobs, peers, plans, secrets};

const NOW: Moment = Moment(1_000_000);
const NODES: [NodeId; 2] = [NodeId::new(1), NodeId::new(2)];
const NETWORKS: [ObjectId; 2] = [ObjectId::new(1), ObjectId::new(2)];
const FILE: ObjectId = ObjectId::new(3);
const WEB: ServiceId = ServiceId::new(1);
const OTHER: ServiceId = ServiceId::new(2);

#[track_caller]
fn assert_violates(verdict: Verdict, invariant: &str) {
    assert_eq!(verdict.map_err(|violation| violation.invariant), Err(invariant));
}

/// A cluster with two nodes, two networks, and one secret or config.
struct TestCluster(State);

impl TestCluster {
    fn new() -> Self {
        let mut cluster = Self(State::default());
        cluster.apply(vec![Change::PutCluster(Box::new(new_cluster(5, NEWEST)))]);
        cluster.apply(create_networks().collect());
        cluster.apply(vec![Change::CreateObject { id: FILE, spec: Box::new(random_object(&mut SimRng::new(1), 1)) }]);
        for id in NODES {
            let mut node = new_node(id);
            (node.status.state, node.description.resources.memory_bytes) = (NodeState::Ready, MEMORY);
            cluster.apply(vec![Change::PutNode(Box::new(node))]);
        }
        cluster
    }

    /// Returns a cluster with the service [`WEB`], whose first task runs on the first node.
    fn with_task(edit: impl FnOnce(&mut ServiceSpec)) -> (Self, Task) {
        let mut cluster = Self::new();
        cluster.create(WEB, edit);
        let task = cluster.run(WEB, 1, NODES[0]);
        (cluster, task)
    }

    fn apply(&mut self, changes: Vec<Change>) {
        let (index, transaction) = (self.0.index() + 1, Transaction { changes, at: NOW });
        assert_eq!(self.0.apply(index, vec![transaction], &mut ChangedObjects::default()), [Ok(index)]);
    }

    fn service(&self, id: ServiceId) -> &Service {
        self.0.service(id).unwrap()
    }

    fn create(&mut self, service: ServiceId, edit: impl FnOnce(&mut ServiceSpec)) {
        let mut spec = plain_spec(&format!("s{}", service.bits()), 2);
        STEADY.clone_into(&mut spec.task.container.image);
        edit(&mut spec);
        self.apply(vec![Change::CreateService { service, spec: Box::new(spec) }]);
    }

    /// Gives [`WEB`] a spec that needs new tasks.
    fn force_update(&mut self) {
        let (if_version, mut spec) = (self.service(WEB).meta.version, Box::new(self.service(WEB).spec.clone()));
        spec.task.force_update += 1;
        self.apply(vec![Change::UpdateService { service: WEB, if_version, spec }]);
    }

    /// Returns a pending task that is not stored yet.
    fn new_task(&self, service: ServiceId, slot: u32) -> Task {
        Task {
            id: TaskId::new(self.0.index().into()),
            meta: Meta::default(),
            service,
            slot: Slot::Replica(slot),
            spec_version: self.service(service).spec_version,
            job_iteration: 0,
            is_move: false,
            is_preempted: false,
            node: None,
            addresses: Box::default(),
            desired: DesiredState::Running,
            status: TaskStatus::new(TaskState::Pending, NOW, ""),
            start_after: None,
            replaces: None,
            restarts: Vec::new(),
            failures: SlotFailures::default(),
        }
    }

    fn successor(&self, old: &Task) -> Task {
        Task { slot: old.slot, replaces: Some(old.id), ..self.new_task(old.service, 1) }
    }

    fn add(&mut self, task: Task) -> Task {
        let id = task.id;
        self.apply(vec![create(task)]);
        self.0.task(id).unwrap().clone()
    }

    fn run(&mut self, service: ServiceId, slot: u32, node: NodeId) -> Task {
        let task = self.add(self.new_task(service, slot));
        self.apply(vec![assign(&task, node)]);
        self.report(&task, TaskState::Running)
    }

    fn report(&mut self, task: &Task, state: TaskState) -> Task {
        let status = TaskStatus::new(state, NOW, "");
        self.apply(vec![Change::Report(vec![ObservedStatus { task: task.id, node: None, status }])]);
        self.0.task(task.id).unwrap().clone()
    }

    fn check_plan(&self, changes: &[Change]) -> Verdict {
        check_plan(&self.0, changes, NOW, &mut Scenarios::default())
    }

    fn check_schedule(&self, change: Change) -> Verdict {
        check_schedule(&self.0, &[change], NOW, &mut Scenarios::default())
    }

    fn file_kind(&self) -> ObjectKind {
        if self.0.object(ObjectKind::Secret, FILE).is_some() { ObjectKind::Secret } else { ObjectKind::Config }
    }

    /// Returns a cluster with a running task that uses [`FILE`].
    fn with_file(on_change: OnChange) -> (Self, Task) {
        let (kind, files) = (Self::new().file_kind(), vec![FileReference { on_change, ..FileReference::named("o1") }]);
        Self::with_task(|spec| match kind {
            ObjectKind::Secret => spec.task.container.secrets = files,
            _ => spec.task.container.configs = files,
        })
    }

    /// Returns a cluster with a running task on the first network.
    fn with_network() -> (Self, Task) {
        let network = NETWORKS[0].to_string();
        Self::with_task(|spec| spec.task.networks = vec![NetworkAttachment { network, ..Default::default() }])
    }

    /// Returns a cluster in which the deploy of a stack with several services has just begun.
    fn with_stack() -> (Self, pb::DeployStackRequest) {
        let mut cluster = Self::new();
        let mut requests = (1..).map(|seed| random_deploy(&mut SimRng::new(seed), 0));
        let plan = |request: &pb::DeployStackRequest| deploy::deploy(&cluster.0, request, NOW, Seed::new(7)).unwrap();
        let has_several = |request: &pb::DeployStackRequest| request.spec.as_ref().unwrap().services.len() > 1;
        let request = requests.find(|request| has_several(request) && plan(request).plan.problems.is_empty()).unwrap();
        let changes = plan(&request).changes;
        cluster.apply(changes);
        (cluster, request)
    }

    fn change_stack(&self, change: pb::StackChange) -> Change {
        let (object, _) = self.0.stack(STACK).unwrap();
        let change = Box::new(pb::StackChange { name: STACK.to_owned(), ..change });
        Change::ChangeStack { id: object.id, if_version: object.meta.version, change }
    }
}

fn create(task: Task) -> Change {
    Change::CreateTask(Box::new(task))
}

fn stop(task: &Task) -> Change {
    Change::SetDesired { task: task.id, if_version: task.meta.version, desired: DesiredState::Shutdown }
}

fn assign(task: &Task, node: NodeId) -> Change {
    Change::Assign(vec![TaskPlacement { task: task.id, if_version: task.meta.version, node }])
}

fn set_status(state: UpdateState) -> Change {
    let status = Some(UpdateStatus { state, ..UpdateStatus::begun(true, 2, NOW) });
    Change::SetUpdateStatus { service: WEB, if_version: 0, status }
}

fn with_volumes(spec: &mut ServiceSpec) {
    spec.task.container.mounts = vec![Mount { source: "data-{{.Task.Slot}}".into(), ..Mount::default() }];
}

/// Returns a simulation whose first agent runs on the first node and has an empty state.
fn with_agent() -> Simulation {
    let config = SimulationConfig {
        managers: 1,
        agents: 1,
        version: NEWEST,
        fault_time: 0,
        fault_interval_max: FAULT_INTERVAL_MAX,
    };
    let mut simulation = Simulation::new(1, config, EventLog::default());
    simulation.agents[0] = SimAgent::new(0, NODES[0], Vec::new());
    simulation.agents[0].start(&mut simulation.ctx);
    simulation
}

#[test]
fn checker_detects_a_restart_that_violates_the_policy() {
    let policies = [(RestartCondition::None, None), (RestartCondition::Any, Some(3))];
    for (condition, max_attempts) in policies {
        let (mut cluster, old) = TestCluster::with_task(|spec| {
            (spec.task.restart.condition, spec.task.restart.max_attempts) = (condition, max_attempts)
        });
        let old = cluster.report(&old, TaskState::Failed);
        assert_violates(
            cluster.check_plan(&[stop(&old), create(cluster.successor(&old))]),
            "restart_follows_the_policy",
        );
    }
}

#[test]
fn checker_detects_a_restart_without_a_delay() {
    let (mut cluster, old) = TestCluster::with_task(|_| {});
    let old = cluster.report(&old, TaskState::Failed);
    assert_violates(
        cluster.check_plan(&[stop(&old), create(cluster.successor(&old))]),
        "restart_waits_for_its_backoff",
    );
}

#[test]
fn checker_detects_a_task_move_counted_as_a_restart() {
    let (cluster, old) = TestCluster::with_task(|_| {});
    let new = Task { restarts: vec![NOW], ..cluster.successor(&old) };
    assert_violates(cluster.check_plan(&[create(new)]), "move_uses_no_restart_attempt");
}

#[test]
fn checker_detects_an_update_that_skips_the_monitoring_period() {
    let (mut cluster, old) = TestCluster::with_task(|_| {});
    cluster.force_update();
    cluster.run(WEB, 2, NODES[1]);
    let plan = [set_status(UpdateState::Updating), stop(&old), create(cluster.successor(&old))];
    assert_violates(cluster.check_plan(&plan), "update_waits_for_monitor_time_and_delay");
}

#[test]
fn checker_detects_a_violation_of_the_start_first_update_order() {
    let (mut cluster, old) = TestCluster::with_task(|spec| spec.update.start_first = true);
    cluster.force_update();
    let plan = [set_status(UpdateState::Updating), stop(&old), create(cluster.successor(&old))];
    assert_violates(cluster.check_plan(&plan), "start_first_keeps_the_old_task");
}

#[test]
fn checker_detects_an_update_that_completes_during_the_monitoring_period() {
    let (cluster, _) = TestCluster::with_task(|_| {});
    let verdict = cluster.check_plan(&[set_status(UpdateState::Completed)]);
    assert_violates(verdict, "update_completes_only_when_its_tasks_are_proven");
}

#[test]
fn checker_detects_rebalancing_that_stops_the_old_task_first() {
    let (cluster, old) =
        TestCluster::with_task(|spec| spec.task.placement.rebalance_every = Some(Duration::from_secs(1)));
    let plan = [stop(&old), create(Task { is_move: true, ..cluster.successor(&old) })];
    assert_violates(cluster.check_plan(&plan), "rebalancing_starts_first_and_keeps_its_rate");
}

#[test]
fn checker_detects_that_the_autoscaler_scales_down_too_early() {
    let quiet = Duration::from_secs(6);
    let settings = Autoscale {
        min_replicas: 1,
        max_replicas: 4,
        cpu_percent: Some(50),
        memory_percent: None,
        metric: None,
        quiet,
    };
    let (cluster, _) = TestCluster::with_task(|spec| spec.autoscale = Some(settings));
    let verdict =
        plans::invariant_autoscaler_scales_down_only_after_the_quiet_period(cluster.service(WEB), 1, quiet / 2);
    assert_violates(verdict, "autoscaler_scales_down_only_after_the_quiet_period");
}

#[test]
fn checker_detects_a_task_that_skips_its_health_check() {
    let reported = [(TaskId::new(1), TaskState::Running)];
    let verdict = containers::invariant_task_runs_only_after_its_health_check(&BTreeMap::new(), &reported);
    assert_violates(verdict, "task_runs_only_after_its_health_check");
}

#[test]
fn checker_detects_a_job_that_exceeds_its_time_limit() {
    let mut spec = plain_spec("job", 0);
    (spec.mode, spec.job.time_limit) = (Mode::GlobalJob, Some(Duration::from_secs(1)));
    let status = JobStatus::of_new_service(&spec, NOW).unwrap();
    let verdict = jobs::invariant_run_ends_at_its_time_limit(&status, NOW + Duration::from_secs(2));
    assert_violates(verdict, "run_ends_at_its_time_limit");
}

#[test]
fn checker_detects_a_task_that_violates_a_placement_rule() {
    let rules: [fn(&mut ServiceSpec); 3] = [
        |spec| spec.task.placement.constraints.extend(zone_constraint(Some("a"))),
        |spec| spec.task.placement.max_replicas_per_node = Some(1),
        |spec| spec.task.placement.affinities = vec![Affinity { service: "s2".into(), is_anti: true, is_soft: false }],
    ];
    for (rule, service) in rules.into_iter().zip([WEB, WEB, OTHER]) {
        let (mut cluster, _) = TestCluster::with_task(rule);
        cluster.create(OTHER, |_| {});
        let task = cluster.add(cluster.new_task(service, 2));
        assert_violates(cluster.check_schedule(assign(&task, NODES[0])), "placement_follows_the_rules");
    }
}

#[test]
fn checker_detects_a_task_whose_node_violates_the_constraints() {
    let (cluster, _) =
        TestCluster::with_task(|spec| spec.task.placement.constraints.extend(zone_constraint(Some("a"))));
    assert_violates(placement::check_converged(&cluster.0, NOW), "task_leaves_a_node_that_violates_its_constraints");
}

#[test]
fn checker_detects_a_forbidden_preemption() {
    for (priority, least) in [(0, 0), (1, 1)] {
        let (mut cluster, victim) = TestCluster::with_task(|spec| spec.min_available = MinAvailable::Tasks(least));
        cluster.create(OTHER, |spec| spec.task.placement.priority = priority);
        cluster.add(cluster.new_task(OTHER, 1));
        let verdict = cluster.check_schedule(Change::PreemptTask { task: victim.id, if_version: victim.meta.version });
        assert_violates(verdict, "preemption_stops_only_what_it_may");
    }
}

#[test]
fn checker_detects_a_missing_preemption() {
    let (mut cluster, _) = TestCluster::with_task(|spec| spec.task.reservations.memory_bytes = MEMORY);
    cluster.run(WEB, 2, NODES[1]);
    cluster.create(OTHER, |spec| (spec.task.reservations.memory_bytes, spec.task.placement.priority) = (MEMORY, 1));
    cluster.add(cluster.new_task(OTHER, 1));
    assert_violates(placement::check_converged(&cluster.0, NOW), "task_waits_for_no_lower_priority");
}

#[test]
fn checker_detects_a_task_that_moved_away_from_its_volumes() {
    let (mut cluster, old) = TestCluster::with_task(with_volumes);
    let new = cluster.add(cluster.successor(&old));
    assert_violates(cluster.check_schedule(assign(&new, NODES[1])), "task_leaves_its_volumes_only_if_allowed");
    let mut checker = VolumeChecker::default();
    assert_eq!(checker.invariant_slot_stays_with_its_volumes(&cluster.0, &old), Ok(()));
    let verdict = checker.invariant_slot_stays_with_its_volumes(&cluster.0, &Task { node: Some(NODES[1]), ..new });
    assert_violates(verdict, "slot_stays_with_its_volumes");
    let mut start_on = |node| checker.invariant_task_never_starts_without_its_data(node, &(old.service, "data".into()));
    assert_eq!([start_on(NODES[0]), start_on(NODES[0])], [Ok(()), Ok(())]);
    assert_violates(start_on(NODES[1]), "task_never_starts_without_its_data");
}

#[test]
fn checker_detects_a_task_that_waits_too_long_for_its_volumes() {
    let (mut cluster, old) = TestCluster::with_task(|spec| {
        with_volumes(spec);
        spec.task.placement.volume_move_after = Some(Duration::ZERO);
    });
    cluster.add(cluster.successor(&old));
    cluster
        .apply(vec![Change::RemoveNode { node: NODES[0], if_version: cluster.0.node(NODES[0]).unwrap().meta.version }]);
    assert_violates(placement::check_converged(&cluster.0, NOW), "slot_moves_after_its_waiting_time");
}

#[test]
fn checker_detects_a_secret_sent_to_a_node_that_does_not_need_it() {
    let (mut cluster, task) = TestCluster::with_file(OnChange::Nothing);
    let check = |cluster: &TestCluster, node| {
        secrets::invariant_files_reach_only_the_node_of_a_living_task(&cluster.0, node, task.id)
    };
    assert_violates(check(&cluster, NODES[1]), "files_reach_only_the_node_of_a_living_task");
    cluster.report(&task, TaskState::Failed);
    assert_violates(check(&cluster, NODES[0]), "files_reach_only_the_node_of_a_living_task");
}

#[test]
fn checker_detects_a_wrong_secret_version() {
    let (cluster, task) = TestCluster::with_file(OnChange::Signal("SIGHUP".to_owned()));
    let files = vec![pb::TaskFile { data: content("o1", 0), ..Default::default() }];
    let verdict = secrets::invariant_task_gets_the_version_that_its_spec_names(&cluster.0, task.id, &files);
    assert_violates(verdict, "task_gets_the_version_that_its_spec_names");
    let mut agent = SimAgent::new(0, NODES[0], Vec::new());
    agent.executor.containers.insert(task.id, FakeContainer::running_with(files));
    let verdict = secrets::invariant_following_task_gets_the_newest_version(&agent, &cluster.0);
    assert_violates(verdict, "following_task_gets_the_newest_version");
}

#[test]
fn checker_detects_a_secret_change_without_a_rolling_update() {
    let (cluster, _) = TestCluster::with_file(OnChange::Roll);
    let object = cluster.0.object(cluster.file_kind(), FILE).unwrap();
    let verdict = secrets::invariant_new_version_rolls_the_services_that_ask_for_it(&cluster.0, object, &[]);
    assert_violates(verdict, "new_version_rolls_the_services_that_ask_for_it");
}

#[test]
fn checker_detects_the_removal_of_a_secret_in_use() {
    let (cluster, _) = TestCluster::with_file(OnChange::Nothing);
    let verdict = secrets::invariant_used_file_is_never_removed(&State::default(), cluster.service(WEB));
    assert_violates(verdict, "used_file_is_never_removed");
}

#[test]
fn checker_detects_a_deploy_that_omits_a_change() {
    let (_, request) = TestCluster::with_stack();
    assert_violates(
        stacks::invariant_deploy_applies_its_file(&TestCluster::new().0, &request, &[], NOW),
        "deploy_applies_its_file",
    );
}

#[test]
fn checker_detects_a_service_that_differs_from_its_stack_revision() {
    let (mut cluster, _) = TestCluster::with_stack();
    let service = cluster.0.service_by_name("shop_db").unwrap().clone();
    let spec = Box::new(ServiceSpec { mode: Mode::Replicated { replicas: 9 }, ..service.spec.clone() });
    cluster.apply(vec![Change::UpdateService { service: service.id, if_version: service.meta.version, spec }]);
    assert_violates(StackChecker::default().check(&cluster.0, &mut Scenarios::default()), "stack_changes_as_a_whole");
}

#[test]
fn checker_detects_a_service_that_starts_before_its_dependency() {
    let (mut cluster, _) = TestCluster::with_stack();
    let release = cluster.change_stack(pb::StackChange { rollout: Some(Default::default()), ..Default::default() });
    let verdict = check_stack_step(&cluster.0, &[release], &mut Scenarios::default());
    assert_violates(verdict, "service_is_released_only_when_its_dependencies_run");
    let held = cluster.0.services().find(|service| cluster.0.is_held_by_stack(service)).unwrap().id;
    cluster.add(cluster.new_task(held, 1));
    let verdict = StackChecker::default().check(&cluster.0, &mut Scenarios::default());
    assert_violates(verdict, "service_gets_no_task_before_its_dependencies");
}

#[test]
fn checker_detects_a_deploy_that_is_stuck_or_completes_too_early() {
    let (cluster, _) = TestCluster::with_stack();
    let outcome = Some(pb::StackOutcome { state: StackState::Completed.into(), message: String::new() });
    let complete = cluster.change_stack(pb::StackChange { outcome, ..Default::default() });
    let verdict = check_stack_step(&cluster.0, &[complete], &mut Scenarios::default());
    assert_violates(verdict, "deploy_completes_only_when_its_services_run");
    assert_violates(stacks::invariant_deploy_and_removal_end(&cluster.0), "deploy_and_removal_end");
}

#[test]
fn checker_detects_a_missing_or_wrong_stack_rollback() {
    let revision = |number, state: StackState| {
        let outcome = Some(pb::StackOutcome { state: state.into(), message: String::new() });
        pb::StackRevision { number, outcome, ..Default::default() }
    };
    let revisions = vec![revision(1, StackState::Completed), revision(2, StackState::Failed)];
    let mut stack = StackContent { revisions, rollout: pb::StackRollout { rolls_back: true, ..Default::default() } };
    assert_violates(stacks::invariant_failed_deploy_is_rolled_back(&stack), "failed_deploy_is_rolled_back");
    let origin = StackOrigin::Rollback.into();
    stack.revisions.push(pb::StackRevision { origin, restores: 2, ..revision(3, StackState::Deploying) });
    let verdict = stacks::invariant_stack_rollback_restores_a_completed_revision(&stack);
    assert_violates(verdict, "stack_rollback_restores_a_completed_revision");
}

#[test]
fn checker_detects_a_network_that_outlives_its_stack() {
    let (mut cluster, _) = TestCluster::with_stack();
    let (mut checker, mut seen) = (StackChecker::default(), Scenarios::default());
    cluster.apply(deploy::remove(&cluster.0, STACK, Seed::new(1)).unwrap());
    assert_eq!(checker.check(&cluster.0, &mut seen), Ok(()));
    let (object, _) = cluster.0.stack(STACK).unwrap();
    let removal = Change::RemoveObject { id: object.id, if_version: object.meta.version };
    cluster.apply(vec![removal]);
    assert_violates(checker.check(&cluster.0, &mut seen), "removed_stack_leaves_nothing");
}

#[test]
fn checker_detects_an_address_with_two_owners() {
    let (mut cluster, task) = TestCluster::with_network();
    assert_eq!(networks::invariant_address_belongs_to_one_living_task(&cluster.0), Ok(()));
    cluster.add(Task { id: TaskId::new(99), slot: Slot::Replica(2), ..task });
    assert_violates(
        networks::invariant_address_belongs_to_one_living_task(&cluster.0),
        "address_belongs_to_one_living_task",
    );
}

#[test]
fn checker_detects_a_node_with_stale_network_state() {
    let ((cluster, _), simulation) = (TestCluster::with_network(), with_agent());
    let verdict = networks::invariant_names_answer_only_with_ready_tasks(&simulation.agents[0], &cluster.0);
    assert_violates(verdict, "names_answer_only_with_ready_tasks");
    let verdict = networks::invariant_node_keeps_only_its_own_networks(&simulation.agents[0], &cluster.0);
    assert_violates(verdict, "node_keeps_only_its_own_networks");
}

#[test]
fn checker_detects_a_node_that_lacks_a_peer() {
    let simulation = with_agent();
    let view = &simulation.agents[0].daemon.as_ref().unwrap().networks;
    let verdict = peers::invariant_node_has_the_peers_that_it_needs(view, &[2].into());
    assert_violates(verdict, "node_has_the_peers_that_it_needs");
}

#[test]
fn checker_detects_a_route_into_another_network() {
    let ((cluster, task), mut checker) = (TestCluster::with_network(), NetworkChecker::default());
    assert_eq!(checker.invariant_networks_share_no_identifier_or_subnet(&cluster.0), Ok(()));
    checker.record_service(cluster.service(WEB));
    checker.record_task(&cluster.0, &task);
    let check = |change| {
        let page =
            pb::NetworkUpdate { changes: vec![pb::NetworkChange { change: Some(change) }], ..Default::default() };
        checker.invariant_networks_never_reach_each_other(NODES[0], &page)
    };
    let network = |id| NetworkChange::Network(pb::Object::from(&**cluster.0.object(ObjectKind::Network, id).unwrap()));
    let endpoint = |on: ObjectId, from: ObjectId| {
        let addresses = vec![cluster.0.network(from).unwrap().1.subnets[0].gateway.to_string()];
        let (network_id, service_id) = (on.to_bytes(), WEB.to_bytes());
        NetworkChange::Endpoint(pb::NetworkEndpoint { network_id, service_id, addresses, ..Default::default() })
    };
    let [own, other] = NETWORKS;
    assert_eq!((check(network(own)), check(endpoint(own, own))), (Ok(()), Ok(())));
    for change in [network(other), endpoint(own, other), endpoint(other, other)] {
        assert_violates(check(change), "networks_never_reach_each_other");
    }
}

#[test]
fn checker_detects_a_reused_network_identifier() {
    let (mut checker, mut verdicts) = (NetworkChecker::default(), Vec::new());
    for network in create_networks() {
        let mut cluster = TestCluster(State::default());
        cluster.apply(vec![Change::PutCluster(Box::new(new_cluster(5, NEWEST)))]);
        cluster.apply(vec![network]);
        verdicts.push(checker.invariant_networks_share_no_identifier_or_subnet(&cluster.0));
    }
    assert_violates(verdicts.pop().unwrap(), "networks_share_no_identifier_or_subnet");
}
