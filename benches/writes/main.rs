//! Measures committed writes per second over gRPC, to Skep or to etcd. `benches/raft` starts both
//! servers and runs this program.
//!
//! Usage: `writes skep SOCKET CLIENTS SECONDS` or `writes token|etcd IP:PORT CLIENTS SECONDS`. Prints
//! the rate, and the median and 99th percentile of the latency in microseconds.
//!
//! Each client waits for the response before its next write. Each write creates a new object. In
//! Skep, the object is a service, which the manager validates, names, indexes and watches. In etcd,
//! the object is a key whose value has the same size as that service.
#![expect(clippy::print_stdout, reason = "a measuring tool: prints what it measured")]

mod etcd;
mod skep;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Maximum number of connections to the server. The clients share them. One connection is not
/// enough, because a connection limits the number of in-flight requests. More than 8 connections
/// would slow down both sides.
const CONNECTIONS_MAX: usize = 8;

/// A connection to one of the two servers.
#[derive(Clone)]
enum Server {
    Skep(Box<skep::Writer>),
    Etcd(etcd::Writer),
}

impl Server {
    async fn write(&mut self, key: String) -> anyhow::Result<()> {
        match self {
            Self::Skep(writer) => writer.write(key).await,
            Self::Etcd(writer) => writer.write(key).await,
        }
    }
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let tokio = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    match tokio.map_err(anyhow::Error::from).and_then(|tokio| tokio.block_on(run(&words))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("failed to {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(words: &[String]) -> anyhow::Result<()> {
    let [side, address, clients, seconds] = words else {
        bail!("measure: give skep|token|etcd ADDRESS CLIENTS SECONDS")
    };
    let (clients, seconds): (usize, u64) = (clients.parse()?, seconds.parse()?);
    let mut servers = Vec::new();
    for _ in 0..clients.min(CONNECTIONS_MAX) {
        servers.push(match side.as_str() {
            "skep" => Server::Skep(Box::new(skep::Writer::new(address).await?)),
            "token" => Server::Skep(Box::new(skep::Writer::remote(address.parse()?).await?)),
            "etcd" => Server::Etcd(etcd::Writer::new(address).await?),
            other => bail!("measure {other}: give skep, token or etcd"),
        });
    }
    let took = measure(&servers, clients, Duration::from_secs(seconds)).await?;
    ensure!(!took.is_empty(), "finish a write within {seconds} s");
    let at = |share: usize| took[(took.len() - 1) * share / 100].as_micros();
    println!("{} {} {}", took.len() as u64 / seconds, at(50), at(99));
    Ok(())
}

/// Returns the duration of each write, sorted.
async fn measure(servers: &[Server], clients: usize, span: Duration) -> anyhow::Result<Vec<Duration>> {
    let (mut writers, until) = (JoinSet::new(), Instant::now() + span);
    let round = std::process::id();
    for (client, server) in (0..clients).zip(servers.iter().cycle()) {
        writers.spawn(write_until(server.clone(), format!("w{round}-{clients}-{client}"), until));
    }
    let mut took = Vec::new();
    while let Some(one) = writers.join_next().await {
        took.extend(one??);
    }
    took.sort_unstable();
    Ok(took)
}

async fn write_until(mut server: Server, name: String, until: Instant) -> anyhow::Result<Vec<Duration>> {
    let mut took = Vec::new();
    while Instant::now() < until {
        let begun = Instant::now();
        server.write(format!("{name}-{}", took.len())).await.context("write")?;
        took.push(begun.elapsed());
    }
    Ok(took)
}

/// Connects to an etcd server.
async fn tcp(address: &str) -> anyhow::Result<Channel> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
    endpoint.connect().await.with_context(|| format!("connect to {address}"))
}
