//! Measures how long the orchestrator and the scheduler need for many tasks:
//! `cargo run --release -p skep-manager --example schedule`.
//!
//! Each scenario runs several times from an empty cluster, and the medians are printed. As on the
//! leader, the scheduler makes a plan, the plan is applied, and this repeats until all tasks have a
//! node. The time for writes to disk is not included. The clock is the thread's CPU time, so that
//! other processes do not affect the result.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use skep_manager::store::{Change, ChangedObjects, State, Transaction};
use skep_manager::{feature, orchestrator, scheduler};
use skep_proto::model::{
    Autolock, Availability, Cluster, ClusterEpoch, ClusterId, ClusterSpec, Constraint, Meta, MinAvailable, Mode,
    Moment, NetworkAttachment, NetworkContent, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeState,
    NodeStatus, ObjectContent, ObjectId, ObjectSpec, Resources, Seed, ServiceId, ServiceName, ServiceSpec, Subnet,
    TaskSpec, UpdateConfig,
};

const RUNS: usize = 5;
const TASKS: u32 = 100_000;
/// Number of overlay networks in a scenario with mixed rules.
const NETWORKS: u32 = 25;

/// A scenario to measure.
struct Scenario {
    name: &'static str,
    nodes: u32,
    services: u32,
    rules: Rules,
}

/// The placement rules of the services. All services reserve CPU and memory.
#[derive(Clone, Copy, PartialEq)]
enum Rules {
    None,
    Constraints,
    /// Constraints and a placement preference.
    Spread,
    /// Half of the services have constraints, a third have a placement preference, and three
    /// quarters are on an overlay network.
    Mixed,
}

/// CPU time of the phases of one run.
#[derive(Default)]
struct RunTimes {
    create_tasks: Duration,
    plan: Duration,
    apply: Duration,
    plan_unchanged: Duration,
}

struct Bench {
    state: State,
    index: u64,
    seed: Seed,
}

const SCENARIOS: [Scenario; 7] = [
    Scenario { name: "one service", nodes: 1_000, services: 1, rules: Rules::None },
    Scenario { name: "one service, constraints", nodes: 5_000, services: 1, rules: Rules::Constraints },
    Scenario { name: "one service, constraints, spread", nodes: 5_000, services: 1, rules: Rules::Spread },
    Scenario { name: "100 services", nodes: 1_000, services: 100, rules: Rules::None },
    Scenario { name: "100 services, constraints", nodes: 5_000, services: 100, rules: Rules::Constraints },
    Scenario { name: "1,000 services, constraints", nodes: 5_000, services: 1_000, rules: Rules::Constraints },
    Scenario { name: "100 services, mixed with networks", nodes: 5_000, services: 100, rules: Rules::Mixed },
];

fn main() {
    println!(
        "{TASKS} tasks, median of {RUNS} runs. Orchestrator: create, and unchanged (per service). Scheduler: plan and apply."
    );
    println!(
        "{:<34} {:>6} {:>9} {:>9} {:>9} {:>12} {:>12}",
        "scenario", "nodes", "create", "plan", "apply", "placements/s", "unchanged"
    );
    for scenario in &SCENARIOS {
        let runs: Vec<RunTimes> = (0..RUNS).map(|run| measure(scenario, run)).collect();
        report(scenario, &runs);
    }
}

fn report(scenario: &Scenario, runs: &[RunTimes]) {
    let median = |of: fn(&RunTimes) -> Duration| {
        let mut times: Vec<Duration> = runs.iter().map(of).collect();
        times.sort_unstable();
        times[times.len() / 2]
    };
    let placing = median(|times| times.plan + times.apply);
    println!(
        "{:<34} {:>6} {:>9.1?} {:>9.1?} {:>9.1?} {:>12.0} {:>12.1?}",
        scenario.name,
        scenario.nodes,
        median(|times| times.create_tasks),
        median(|times| times.plan),
        median(|times| times.apply),
        f64::from(TASKS) / placing.as_secs_f64(),
        median(|times| times.plan_unchanged) / scenario.services,
    );
}

fn measure(scenario: &Scenario, run: usize) -> RunTimes {
    let mut bench = Bench { state: State::default(), index: 0, seed: Seed::new(run as u128) };
    if scenario.rules == Rules::Mixed {
        let changes = [cluster()].into_iter().chain((0..NETWORKS).map(network));
        bench.apply(changes.map(|change| Transaction { changes: vec![change], at: Moment(1) }).collect());
    }
    bench.apply(vec![Transaction { changes: (0..scenario.nodes).map(node).collect(), at: Moment(1) }]);
    let services: Vec<ServiceId> = (0..scenario.services).map(|number| bench.create(scenario, number)).collect();
    let mut times = RunTimes::default();
    bench.create_tasks(&services, &mut times);
    bench.schedule(&mut times);
    let connected = bench.state.tasks().filter(|task| !task.addresses.is_empty()).count();
    assert_eq!(connected > 0, scenario.rules == Rules::Mixed, "tasks on networks have addresses");
    bench.plan_unchanged(&services, &mut times);
    times
}

impl Bench {
    fn apply(&mut self, transactions: Vec<Transaction>) -> Duration {
        self.index += 1;
        let started = clock();
        let outcomes = self.state.apply(self.index, transactions, &mut ChangedObjects::default());
        let elapsed = clock() - started;
        assert!(outcomes.iter().all(Result::is_ok), "a transaction was refused");
        elapsed
    }

    fn create(&mut self, scenario: &Scenario, number: u32) -> ServiceId {
        let id = ServiceId::new(self.seed.draw());
        let change = service(id, scenario, number);
        self.apply(vec![Transaction { changes: vec![change], at: Moment(1) }]);
        id
    }

    fn create_tasks(&mut self, services: &[ServiceId], times: &mut RunTimes) {
        for &service in services {
            loop {
                let started = clock();
                let plan =
                    orchestrator::plan(&self.state, service, (Moment(2), Moment(0)), Seed::new(self.seed.draw()));
                times.create_tasks += clock() - started;
                if plan.transactions.is_empty() {
                    break;
                }
                times.create_tasks += self.apply(plan.transactions);
            }
        }
    }

    fn schedule(&mut self, times: &mut RunTimes) {
        loop {
            let started = clock();
            let plan = scheduler::plan(&self.state, Moment(3), Seed::new(self.seed.draw()));
            times.plan += clock() - started;
            let Some(transaction) = scheduler::SchedulePlan::transaction(plan.placed, Moment(3)) else { break };
            times.apply += self.apply(vec![transaction]);
        }
        assert!(self.state.tasks().all(|task| task.node.is_some()), "every task has a node");
    }

    /// Measures how long the orchestrator takes to plan services that need no change.
    fn plan_unchanged(&mut self, services: &[ServiceId], times: &mut RunTimes) {
        for &service in services {
            let started = clock();
            let plan = orchestrator::plan(&self.state, service, (Moment(4), Moment(0)), Seed::new(self.seed.draw()));
            times.plan_unchanged += clock() - started;
            assert!(plan.transactions.is_empty(), "an unchanged service needs no transactions");
        }
    }
}

/// Returns the CPU time of this thread.
fn clock() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("CPU time is not negative")
}

fn cluster() -> Change {
    Change::PutCluster(Box::new(Cluster {
        id: ClusterId::new(1),
        meta: Meta::default(),
        spec: ClusterSpec::default(),
        root_certificate: String::new(),
        root_key: String::new(),
        worker_token: String::new(),
        manager_token: String::new(),
        grants: Vec::new(),
        rotation: None,
        lock: Autolock::default(),
        epoch: ClusterEpoch::default(),
        former_managers: Vec::new(),
        edge: Default::default(),
        past_roots: Vec::new(),
        feature_level: feature::NEWEST,
    }))
}

fn network_id(number: u32) -> ObjectId {
    ObjectId::new(u128::from(number % NETWORKS) + 1)
}

fn network(number: u32) -> Change {
    let subnets = vec![Subnet::new(format!("10.{number}.0.0/16").parse().expect("it is a well-formed subnet"))];
    let content = ObjectContent::Network(NetworkContent { subnets, ..NetworkContent::default() });
    let spec = ObjectSpec { name: format!("n{number}"), labels: BTreeMap::new(), content };
    Change::CreateObject { id: network_id(number), spec: Box::new(spec) }
}

fn node(number: u32) -> Change {
    let label = |key: &str, value: String| (key.to_owned(), value);
    let labels = [
        label("zone", format!("z{}", number % 3)),
        label("disk", if number.is_multiple_of(5) { "hdd" } else { "ssd" }.into()),
    ];
    Change::PutNode(Box::new(Node {
        id: NodeId::new(Seed::new(u128::from(number)).draw()),
        meta: Meta::default(),
        spec: NodeSpec {
            name: String::new(),
            labels: BTreeMap::from(labels),
            availability: Availability::Active,
            role: NodeRole::Worker,
        },
        description: NodeDescription {
            hostname: format!("node-{number}"),
            resources: Resources { nano_cpus: 64_000_000_000, memory_bytes: 256 << 30, pids: 0 },
            ..NodeDescription::default()
        },
        status: NodeStatus::new(NodeState::Ready, "", ""),
        role: NodeRole::Worker,
        manager: None,
        certificate: String::new(),
        proven_key: None,
    }))
}

fn service(id: ServiceId, scenario: &Scenario, number: u32) -> Change {
    let constraint = |key: &str, equal, value: &str| Constraint::new(key, equal, value);
    let reservations = Resources { nano_cpus: 10_000_000, memory_bytes: 64 << 20, pids: 0 };
    let mut task = TaskSpec { reservations, ..TaskSpec::default() };
    let is_mixed = scenario.rules == Rules::Mixed;
    if matches!(scenario.rules, Rules::Constraints | Rules::Spread) || (is_mixed && number.is_multiple_of(2)) {
        task.placement.constraints =
            vec![constraint("node.labels.disk", true, "ssd"), constraint("node.role", false, "manager")];
    }
    if is_mixed && !number.is_multiple_of(4) {
        task.networks = vec![NetworkAttachment { network: network_id(number).to_string(), ..Default::default() }];
    }
    if scenario.rules == Rules::Spread || (is_mixed && number.is_multiple_of(3)) {
        task.placement.spread = vec!["node.labels.zone".to_owned()];
    }
    let spec = ServiceSpec {
        name: ServiceName::new(format!("s{number}")).expect("it is a well-formed name"),
        labels: BTreeMap::new(),
        task: task.into(),
        mode: Mode::Replicated { replicas: TASKS / scenario.services },
        job: skep_proto::model::JobSettings::default(),
        ports: Vec::new(),
        endpoint_mode: Default::default(),
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        autoscale: None,
        routes: Vec::new(),
        min_available: MinAvailable::default(),
    };
    Change::CreateService { service: id, spec: Box::new(spec) }
}
