//! The process of the manager. It creates the cluster, lets the agents join, creates tasks, and
//! prints the measurements.
#![expect(clippy::print_stdout, reason = "a measuring tool: prints what it measured")]

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use skep_manager::run::{Manager, NewCluster};
use skep_manager::store::State;
use skep_proto::model::{
    Availability, ClusterSpec, FileContent, FileReference, MinAvailable, Mode, NetworkAttachment, NetworkContent,
    NodeDescription, NodeState, ObjectContent, ObjectSpec, ServiceName, ServiceSpec, Subnet, TaskSpec, TaskState,
    UpdateConfig,
};
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::process::Usage;
use crate::{NODES_WORD, Size};

/// Maximum number of replicas of one service. For more tasks, the program creates more services, as
/// in a real cluster.
const REPLICAS_MAX: usize = 10_000;

/// Number of replicas of a service on an overlay network.
const CONNECTED_REPLICAS: usize = 100;

/// Number of secrets, and number of overlay networks.
const OBJECTS: usize = 100;

/// Maximum time to wait for the next node or task to appear. After this time, the measurement
/// fails. The timeout is long enough for a busy machine, and longer than the interval between the
/// manager's periodic checks of all objects.
const PROGRESS_TIME_MAX: Duration = Duration::from_secs(90);

/// After each poll of the node or task count, the benchmark sleeps for at least the poll's duration
/// multiplied by this factor. So polling uses at most 5% of the manager's time.
const PAUSE_FACTOR: u32 = 20;

/// Resource usage of both processes at one time.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    manager: Usage,
    agents: Usage,
}

struct Bench {
    size: Size,
    manager: Manager,
    nodes: Child,
}

/// Measures the time until all nodes have joined, and the time until all tasks have started. Also
/// measures the memory usage and the load of an idle cluster.
pub(crate) async fn measure(size: Size) -> anyhow::Result<()> {
    // Use a real disk, because the default temporary directory may be in memory.
    let dir = tempfile::tempdir_in("/var/tmp").context("make a directory for the state")?;
    let manager = create_cluster(&dir.path().join("manager")).await?;
    let begun = Instant::now();
    let nodes = spawn(&manager, size).await?;
    let mut bench = Bench { size, manager, nodes };
    bench.wait_until(ready, size.agents).await?;
    let took = begun.elapsed().as_secs_f64();
    println!("{} agents joined and Ready in {took:.1} s ({:.0}/s)", size.agents, count(size.agents) / took);
    bench.create_objects().await?;
    bench.measure_tasks().await?;
    bench.measure_idle().await?;
    // The process of the agents ends when its standard input is closed.
    drop(bench.nodes.stdin.take());
    bench.nodes.wait().await?;
    bench.manager.shutdown().await;
    Ok(())
}

async fn create_cluster(state_dir: &Path) -> anyhow::Result<Manager> {
    let new = NewCluster {
        state_dir: state_dir.to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        advertise: "127.0.0.1:2377".to_owned(),
        // The manager has no agent, so its own node never becomes ready.
        availability: Availability::Drain,
        spec: ClusterSpec::default(),
        description: NodeDescription { hostname: "manager".to_owned(), ..NodeDescription::default() },
        lock: skep_proto::model::Autolock::default(),
        node_key: None,
        newest_level: skep_manager::feature::NEWEST,
    };
    Ok(Manager::create_cluster(new).await?.0)
}

/// Starts the process of the agents and waits until all of them have joined.
async fn spawn(manager: &Manager, size: Size) -> anyhow::Result<Child> {
    let token = manager.worker_token().context("read the token")?;
    let mut child = Command::new(std::env::current_exe()?)
        .args([NODES_WORD, &manager.address().to_string(), &token, &size.agents.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("start the agents")?;
    let out = child.stdout.take().context("read from the agents")?;
    let line = BufReader::new(out).lines().next_line().await?;
    ensure!(line.as_deref() == Some("joined"), "start the agents: {}", line.unwrap_or_default());
    Ok(child)
}

impl Bench {
    /// Polls the function `number` until it returns at least `wanted`.
    async fn wait_until(&self, number: fn(&State) -> usize, wanted: usize) -> anyhow::Result<()> {
        let (mut most, mut grew) = (0, Instant::now());
        loop {
            let looked = Instant::now();
            let there = number(&self.manager.store().read());
            if there >= wanted {
                return Ok(());
            }
            if there > most {
                (most, grew) = (there, looked);
            }
            ensure!(
                grew.elapsed() < PROGRESS_TIME_MAX,
                "wait for {wanted} nodes or tasks: there are {there}; {}",
                self.states()
            );
            let pause = (looked.elapsed() * PAUSE_FACTOR).max(Duration::from_millis(2));
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns the number of nodes and tasks in each state, for the error message.
    fn states(&self) -> String {
        let mut counts = std::collections::BTreeMap::<String, usize>::new();
        let state = self.manager.store().read();
        let nodes = state.nodes().map(|node| format!("{:?} nodes", node.status.state));
        let tasks = state.tasks().map(|task| format!("{:?} tasks to be {:?}", task.status.state, task.desired));
        nodes.chain(tasks).for_each(|what| *counts.entry(what).or_default() += 1);
        format!("{counts:?}")
    }

    /// Creates the secrets and the networks.
    async fn create_objects(&self) -> anyhow::Result<()> {
        for number in 0..OBJECTS {
            let secret = ObjectContent::Secret(FileContent { data: vec![b'x'; 1_024].into(), is_template: false });
            let subnets = vec![Subnet::new(format!("10.{number}.0.0/16").parse()?)];
            let network = ObjectContent::Network(NetworkContent { subnets, ..NetworkContent::default() });
            for (name, content) in [(format!("secret{number}"), secret), (format!("network{number}"), network)] {
                let spec = ObjectSpec { name, labels: std::collections::BTreeMap::new(), content };
                let request = pb::CreateObjectRequest { spec: Some((&spec).into()) };
                ControlClient::new(self.manager.control()).create_object(request).await.context("create an object")?;
            }
        }
        Ok(())
    }

    async fn measure_tasks(&self) -> anyhow::Result<()> {
        let tasks = self.size.agents * self.size.tasks_each;
        let before = self.sample()?;
        let (connected, mut number) = (self.size.connected, 0);
        for (mut left, most, is_connected) in
            [(connected, CONNECTED_REPLICAS, true), (tasks - connected, REPLICAS_MAX, false)]
        {
            while left > 0 {
                let replicas = left.min(most);
                self.create(number, replicas, is_connected).await?;
                (left, number) = (left - replicas, number + 1);
            }
        }
        self.wait_until(running, tasks).await?;
        let took = self.sample()?.since(before);
        println!("{tasks} tasks to RUNNING in {:.2} s: {:.0} tasks/s", took.seconds(), count(tasks) / took.seconds());
        let with_address = self.manager.store().read().tasks().filter(|task| !task.addresses.is_empty()).count();
        println!("{OBJECTS} secrets, {OBJECTS} networks, {with_address} tasks on networks");
        took.print(tasks);
        Ok(())
    }

    async fn create(&self, number: usize, replicas: usize, is_connected: bool) -> anyhow::Result<()> {
        let mut task = TaskSpec::default();
        task.container.image = "simulated".to_owned();
        task.container.secrets = vec![FileReference::named(&format!("secret{}", number % OBJECTS))];
        if is_connected {
            let network = format!("network{}", number % OBJECTS);
            task.networks = vec![NetworkAttachment { network, ..NetworkAttachment::default() }];
        }
        let spec = ServiceSpec {
            name: ServiceName::new(format!("s{number}"))?,
            labels: std::collections::BTreeMap::new(),
            task: task.into(),
            mode: Mode::Replicated { replicas: u32::try_from(replicas)? },
            job: skep_proto::model::JobSettings::default(),
            ports: Vec::new(),
            endpoint_mode: Default::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            autoscale: None,
            routes: Vec::new(),
            min_available: MinAvailable::default(),
        };
        let request = pb::CreateServiceRequest { spec: Some(Box::new((&spec).into())), ..Default::default() };
        ControlClient::new(self.manager.control()).create_service(request).await.context("create a service")?;
        Ok(())
    }

    /// Measures the cost of heartbeats and sessions in an idle cluster.
    async fn measure_idle(&self) -> anyhow::Result<()> {
        // Wait for the update monitoring period, the last acknowledgements and delayed writes.
        tokio::time::sleep(UpdateConfig::default().monitor + Duration::from_secs(3)).await;
        let before = self.sample()?;
        tokio::time::sleep(Duration::from_secs(self.size.idle_s)).await;
        let took = self.sample()?.since(before);
        let percent = |cpu: Duration| 100.0 * cpu.as_secs_f64() / took.seconds();
        println!(
            "idle for {:.0} s: manager {:.1} % of one core, all agents {:.1} %",
            took.seconds(),
            percent(took.manager.cpu),
            percent(took.agents.cpu),
        );
        // If fewer nodes are ready than were started, the machine was too busy: some agents could
        // not send a heartbeat within three periods.
        println!("{} of {} nodes are Ready afterwards", ready(&self.manager.store().read()), self.size.agents);
        Ok(())
    }

    fn sample(&self) -> anyhow::Result<Sample> {
        let nodes = self.nodes.id().context("find the agents' process: it has ended")?;
        Ok(Sample { at: Instant::now(), manager: Usage::of(std::process::id())?, agents: Usage::of(nodes)? })
    }
}

/// Resource usage between two samples.
struct UsageDelta {
    time: Duration,
    manager: Usage,
    agents: Usage,
    manager_rss: u64,
}

impl Sample {
    fn since(self, before: Self) -> UsageDelta {
        UsageDelta {
            time: self.at - before.at,
            manager: self.manager.since(before.manager),
            agents: self.agents.since(before.agents),
            manager_rss: self.manager.rss,
        }
    }
}

impl UsageDelta {
    fn seconds(&self) -> f64 {
        self.time.as_secs_f64()
    }

    fn print(&self, tasks: usize) {
        let tasks_u64 = u64::try_from(tasks).unwrap_or(u64::MAX).max(1);
        let each = |usage: Usage| (usage.cpu.as_micros() / u128::from(tasks_u64), usage.rss / tasks_u64);
        let ((manager_us, manager_bytes), (agents_us, agents_bytes)) = (each(self.manager), each(self.agents));
        println!(
            "manager: {manager_us} us of CPU and {manager_bytes} bytes a task; {} MiB resident",
            self.manager_rss >> 20
        );
        println!("agents: {agents_us} us of CPU and {agents_bytes} bytes a task");
    }
}

fn ready(state: &State) -> usize {
    state.nodes().filter(|node| node.status.state == NodeState::Ready).count()
}

fn running(state: &State) -> usize {
    state.tasks().filter(|task| task.status.state == TaskState::Running).count()
}

fn count(number: usize) -> f64 {
    u32::try_from(number).map_or(f64::INFINITY, f64::from)
}
