//! The process of the manager. It creates the cluster, lets the agents join, creates tasks, and
//! prints the measurements.
#![expect(clippy::print_stdout, reason = "a measuring tool: prints what it measured")]

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use skep_manager::net::meter::sent_bytes;
use skep_manager::run::Manager;
use skep_manager::store::State;
use skep_proto::model::{NodeState, TaskState, UpdateConfig};
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::process::{Usage, peak_mib};
use crate::{NODES_WORD, Size, managers, services};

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
    /// The bytes that the managers had sent when the current step began.
    sent: usize,
}

/// Measures the time until all nodes have joined, and the time until all tasks have started. Also
/// measures the memory usage and the load of an idle cluster.
pub(crate) async fn run(size: Size) -> anyhow::Result<()> {
    // Use a real disk, because the default temporary directory may be in memory.
    let dir = tempfile::tempdir_in("/var/tmp").context("make a directory for the state")?;
    let manager = managers::create(dir.path()).await?;
    services::create_objects(&manager).await?;
    services::create_first_site(&manager).await?;
    let begun = Instant::now();
    let nodes = spawn(&manager, size).await?;
    let mut bench = Bench { size, manager, nodes, sent: 0 };
    bench.wait_until(ready, size.agents).await?;
    let took = begun.elapsed().as_secs_f64();
    println!("{} agents joined and Ready in {took:.1} s ({:.0}/s)", size.agents, count(size.agents) / took);
    settle().await;
    bench.print_sent("the joins");
    bench.measure_tasks().await?;
    settle().await;
    bench.print_sent("the start of the tasks");
    bench.measure_idle().await?;
    bench.measure_list().await?;
    let follower = bench.measure_new_leader(dir.path()).await?;
    // The process of the agents ends when its standard input is closed.
    drop(bench.nodes.stdin.take());
    bench.nodes.wait().await?;
    follower.shutdown().await;
    bench.manager.shutdown().await;
    Ok(())
}

/// Waits for the update monitoring period, the last acknowledgements and delayed writes.
async fn settle() {
    tokio::time::sleep(UpdateConfig::default().monitor + Duration::from_secs(3)).await;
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
    /// Prints the bytes that the managers have sent for a step, and begins the next one.
    fn print_sent(&mut self, step: &str) {
        let before = std::mem::replace(&mut self.sent, sent_bytes());
        println!("the managers have sent {} bytes for {step}", self.sent - before);
    }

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

    async fn measure_tasks(&self) -> anyhow::Result<()> {
        let tasks = self.size.agents * self.size.tasks_each;
        let before = self.sample()?;
        let databases = services::create_all(&self.manager, self.size).await?;
        self.wait_until(running, tasks).await?;
        let took = self.sample()?.since(before);
        println!("{tasks} tasks to RUNNING in {:.2} s: {:.0} tasks/s", took.seconds(), count(tasks) / took.seconds());
        took.print(tasks);
        self.wait_until(saved, databases).await?;
        println!("{databases} volumes have a snapshot after {:.1} s", before.at.elapsed().as_secs_f64());
        let replaced = self.manager.store().read().task_count().saturating_sub(tasks);
        println!("{replaced} tasks were replaced; the manager's peak memory is {} MiB", peak_mib()?);
        Ok(())
    }

    /// Measures the call of `service ls`.
    async fn measure_list(&self) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut client = ControlClient::new(self.manager.control());
        let mut entries = client.list_services(pb::ListServicesRequest::default()).await?.into_inner();
        let mut services = 0;
        while entries.message().await?.is_some() {
            services += 1;
        }
        println!("list of {services} services in {} ms", begun.elapsed().as_millis());
        Ok(())
    }

    /// Adds two managers, and stops the leader. Its successor must start a task on each node. Returns
    /// the third manager.
    async fn measure_new_leader(&mut self, dir: &Path) -> anyhow::Result<Manager> {
        let begun = Instant::now();
        let second = managers::add(&self.manager, dir, "second").await?;
        println!("a new manager has joined in {:.1} s", begun.elapsed().as_secs_f64());
        let mut third = managers::add(&self.manager, dir, "third").await?;
        let tasks = self.manager.store().read().task_count();
        let leader = std::mem::replace(&mut self.manager, second);
        self.wait_until(State::task_count, tasks).await?;

        self.sent = sent_bytes();
        let begun = Instant::now();
        leader.shutdown().await;
        while !self.manager.leads() {
            ensure!(begun.elapsed() < PROGRESS_TIME_MAX, "wait for a new leader");
            // Either follower can win, and neither announces it. So the loop asks them in turn.
            std::mem::swap(&mut self.manager, &mut third);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        services::create_global(&self.manager).await?;
        let written = begun.elapsed().as_secs_f64();
        self.wait_until(running_globally, self.size.agents).await?;
        let started = begun.elapsed().as_secs_f64();
        let replaced = self.manager.store().read().task_count().saturating_sub(tasks + self.size.agents);
        println!("new leader: first write after {written:.2} s, a new task on each node after {started:.1} s");
        println!("{replaced} tasks were replaced");
        settle().await;
        self.print_sent("the change of leader");
        Ok(third)
    }

    /// Measures the cost of heartbeats and sessions in an idle cluster.
    async fn measure_idle(&self) -> anyhow::Result<()> {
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
    state.tasks_in(TaskState::Running) as usize
}

fn running_globally(state: &State) -> usize {
    let tasks = state.service_by_name(services::GLOBAL).into_iter().flat_map(|service| state.tasks_of(service.id));
    tasks.filter(|task| task.status.state == TaskState::Running).count()
}

fn saved(state: &State) -> usize {
    state.volume_backups().filter(|record| record.repositories.iter().any(|status| status.has_snapshot())).count()
}

fn count(number: usize) -> f64 {
    u32::try_from(number).map_or(f64::INFINITY, f64::from)
}
