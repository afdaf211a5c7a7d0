//! Measures the latency and throughput of proposals on a real disk: `cargo bench -p skep-manager
//! --bench raft -- DIR`. The files are written to `DIR`, or to the temporary directory if `DIR` is
//! missing.
#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a benchmark owns the clock and fails loudly")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use skep_manager::raft::{Raft, RaftOptions, StartMode};
use skep_manager::store::{Change, Store, Transaction};
use skep_proto::model::{
    Availability, Meta, Moment, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeState, NodeStatus, Seed,
};

fn create_node(id: NodeId) -> Transaction {
    let spec = NodeSpec {
        name: String::new(),
        labels: BTreeMap::new(),
        availability: Availability::Active,
        role: NodeRole::Worker,
    };
    let status = NodeStatus::new(NodeState::Ready, "", "");
    let (description, role) = (NodeDescription::default(), NodeRole::Worker);
    // Pad the node, so that its log entry is about as large as the entries in etcd's benchmark.
    let certificate = "x".repeat(256);
    let node = Node {
        id,
        meta: Meta::default(),
        spec,
        description,
        status,
        role,
        manager: None,
        certificate,
        proven_key: None,
    };
    Transaction { changes: vec![Change::PutNode(Box::new(node))], at: Moment(1) }
}

async fn propose(store: Store, seed: u128, until: Instant) -> Vec<Duration> {
    let mut seed = Seed::new(seed);
    let mut latencies = Vec::new();
    while Instant::now() < until {
        let transaction = create_node(NodeId::new(seed.draw()));
        let started = Instant::now();
        store.propose(transaction).await.unwrap();
        latencies.push(started.elapsed());
    }
    latencies
}

async fn run_proposers(store: &Store, proposers: u128) {
    let span = Duration::from_secs(5);
    let until = Instant::now() + span;
    let tasks = (0..proposers).map(|number| tokio::spawn(propose(store.clone(), number << 64 | proposers, until)));
    let mut latencies = Vec::new();
    for task in tasks.collect::<Vec<_>>() {
        latencies.extend(task.await.unwrap());
    }
    latencies.sort_unstable();
    let percentile = |share: usize| latencies[(latencies.len() - 1) * share / 100];
    let rate = latencies.len() as f64 / span.as_secs_f64();
    println!(
        "{proposers:>5} proposers: {rate:>8.0}/s, p50 {:?}, p99 {:?}, max {:?}",
        percentile(50),
        percentile(99),
        percentile(100)
    );
}

/// Measures writes to the same disk without Raft, for comparison.
fn measure_disk(dir: &std::path::Path) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::create(dir.join("without-raft")).unwrap();
    file.write_all_at(&vec![0; 4 << 20], 0).unwrap();
    file.sync_all().unwrap();
    let mut latencies: Vec<Duration> = (0..2000u64)
        .map(|number| {
            let started = Instant::now();
            file.write_all_at(&[7; 512], number * 512).unwrap();
            file.sync_data().unwrap();
            started.elapsed()
        })
        .collect();
    latencies.sort_unstable();
    println!("512-byte write and fdatasync without Raft: p50 {:?}, p99 {:?}", latencies[1000], latencies[1980]);
}

fn cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = text.rsplit(')').next().unwrap().split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

fn main() {
    let base =
        std::env::args().nth(1).filter(|arg| !arg.starts_with('-')).map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = base.join(format!("skep-bench-raft-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    measure_disk(&dir);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (store, proposals) = Store::new();
        let started = Instant::now();
        let raft = Raft::start(
            dir.join("raft").as_path(),
            StartMode::Create,
            store.clone(),
            proposals,
            (RaftOptions::default(), None),
        )
        .unwrap();
        raft.leadership().wait_for(|leadership| leadership.is_leader).await.unwrap();
        println!("first start until leadership: {:?}", started.elapsed());
        for proposers in [1, 64, 1_000] {
            run_proposers(&store, proposers).await;
        }
        // The manager may still be writing a snapshot. Wait until the manager is idle.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let before = cpu_time();
        tokio::time::sleep(Duration::from_secs(3)).await;
        println!("idle for 3 s: {:?} of CPU time", cpu_time() - before);
        raft.shutdown().await;
        let count = store.read().nodes().count();
        let (store, proposals) = Store::new();
        let started = Instant::now();
        let raft = Raft::start(
            dir.join("raft").as_path(),
            StartMode::Create,
            store.clone(),
            proposals,
            (RaftOptions::default(), None),
        )
        .unwrap();
        raft.leadership().wait_for(|leadership| leadership.is_leader).await.unwrap();
        println!("restart with {count} objects until leadership: {:?}", started.elapsed());
        assert_eq!(store.read().nodes().count(), count);
        raft.shutdown().await;
    });
    std::fs::remove_dir_all(&dir).unwrap();
}
