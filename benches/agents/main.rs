//! Measures a whole manager with many nodes. The manager uses real Raft on a disk, and real gRPC
//! with mutual TLS on the loopback interface. Only the containers are simulated.
//!
//! Usage: `cargo run --release --example agents -- [AGENTS] [TASKS_PER_AGENT] [IDLE_SECONDS]
//! [CONNECTED]`. The defaults are 500, 100, 10, and 0.1% of all tasks.
//!
//! The cluster has 100 secrets and 100 overlay networks. Every service refers to a secret, but the
//! simulated agents never fetch its content. `CONNECTED` is the number of tasks that use overlay
//! networks. These tasks belong to services with 100 replicas each. One machine could not simulate
//! networks for all tasks, because each node on a network stores all endpoints of that network.
//!
//! For each node, one service writes to a volume of its own, which has an identity and gets a
//! snapshot. 100 services with 5 tasks each have a route with a certificate, which all nodes follow.
//! The first of them exists before the nodes join.
//! At the end, two further managers join in the first process, and the leader resigns.
//!
//! The program runs as two processes, so that the memory and CPU time of the manager can be
//! measured separately. The first process is the manager, and the second process contains all
//! agents. Unlike in a real cluster, the manager and the agents share the same processors. The
//! agents store their task lists in memory (/dev/shm), because otherwise thousands of agents would
//! compete for one disk.
//!
//! [`measure`] takes the steps, with [`managers`] and [`services`]. [`nodes`] runs the agents in the
//! second process, each on a [`machine`]. [`process`] reads the resource usage of processes.
#![expect(clippy::print_stdout, reason = "a measuring tool: prints what it measured")]

mod machine;
mod managers;
mod measure;
mod nodes;
mod process;
mod services;

use std::process::ExitCode;

/// The same allocator as in `skep`, so that the measurements also apply to `skep`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// First command line argument of the process that contains the agents.
const NODES_WORD: &str = "nodes";

/// Parameters of the benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    /// Number of nodes.
    pub(crate) agents: usize,
    /// Number of tasks for each node.
    pub(crate) tasks_each: usize,
    /// How long the idle cluster is measured, in seconds.
    pub(crate) idle_s: u64,
    /// Number of tasks that are attached to an overlay network.
    pub(crate) connected: usize,
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    process::raise_file_limit();
    // With a thread for each write of a task list, the agents would take the processors from the manager.
    let tokio =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).max_blocking_threads(4).enable_all().build();
    let done = tokio.map_err(anyhow::Error::from).and_then(|tokio| match words.split_first() {
        Some((word, rest)) if word == NODES_WORD => tokio.block_on(nodes::run(rest)),
        _ => tokio.block_on(measure::run(size(&words))),
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("failed to {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn size(words: &[String]) -> Size {
    let number = |place: usize, default| words.get(place).and_then(|word| word.parse().ok()).unwrap_or(default);
    let (agents, tasks_each) = (number(0, 500), number(1, 100));
    let connected = number(3, agents * tasks_each / 1_000).min(agents * tasks_each);
    Size { agents, tasks_each, idle_s: u64::try_from(number(2, 10)).unwrap_or(10), connected }
}
