//! The options of the history, its periodic work, and its answers to the leader.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use skep_agent::network::NodeNetworks;
use skep_history::{HistorySettings, NodeHistory};
use skep_proto::pb::{self, HistoryTopic};
use skep_proto::sys::essential;
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use crate::grpc::router::Router;

/// The pause between two rounds. A task can write two log files in this time without a gap.
const PERIOD: Duration = Duration::from_secs(5);

/// A question, and a daemon that stops, wait so long for the edge and the disk.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(2);

const SIZE_MIN: u64 = 16 << 20;

/// The priority of a scan. Tasks and the rest of the daemon come first.
const SCAN_NICENESS: i32 = 10;

/// The options of `skep daemon` for the history.
#[derive(Args, Clone, Debug)]
pub(crate) struct HistoryOptions {
    /// Days for which the node keeps the lines and failed requests of services; 0 stores no history
    #[arg(long, default_value = "14", value_name = "DAYS", value_parser = clap::value_parser!(u32).range(..=3_650))]
    history_days: u32,
    /// Disk space for the history, such as 10G (default: the smaller of 2G and 5% of the disk)
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    history_size: Option<u64>,
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    let size = skep_common::size::parse(text).filter(|size| *size >= SIZE_MIN);
    size.ok_or("give a size of at least 16M, such as 10G, or use --history-days 0 to store nothing")
}

/// The counters of the edge for one service: its errors, and its latencies.
type EdgeCounts = (u64, [u64; 8]);

/// The history, with the edge that feeds it.
#[derive(Debug)]
pub(crate) struct HistoryFeed {
    pub store: Arc<NodeHistory>,
    networks: NodeNetworks,
    /// The last counters of the edge. `None` while they include requests that an earlier daemon has counted.
    counted: Mutex<Option<BTreeMap<String, EdgeCounts>>>,
}

/// Returns the requests between two readings. A new process of the edge begins at zero.
fn increase(before: EdgeCounts, after: EdgeCounts) -> EdgeCounts {
    if after.0 < before.0 || after.1.iter().zip(before.1).any(|(after, before)| *after < before) {
        return after;
    }
    (after.0 - before.0, std::array::from_fn(|place| after.1[place] - before.1[place]))
}

impl HistoryFeed {
    /// Opens the history. The agent must not have started yet.
    pub(crate) fn open(options: &HistoryOptions, data_dir: &Path, networks: NodeNetworks) -> Arc<Self> {
        let settings = HistorySettings { days: options.history_days, bytes: options.history_size };
        Arc::new(Self { store: NodeHistory::open(data_dir, settings), networks, counted: Mutex::default() })
    }

    /// Erases the history if it is that of another swarm.
    pub(crate) async fn enter_swarm(&self, swarm: skep_proto::model::ClusterId) {
        let store = Arc::clone(&self.store);
        if let Ok(Err(error)) = spawn_blocking(move || store.enter_swarm(&swarm.to_string())).await {
            tracing::warn!(%error, "the history cannot be prepared for this swarm");
        }
    }

    /// Moves the new requests from the edge into the history.
    async fn drain_edge(&self) {
        let mut counted = self.counted.lock().await;
        let Some(services) = self.networks.take_requests().await else { return };
        let now = services.iter().map(|(name, it)| (name.clone(), (it.errors, it.latencies))).collect();
        let before = counted.replace(now);
        let store = Arc::clone(&self.store);
        let storing = move || {
            for (name, service) in services {
                let earlier = before.as_ref().map(|before| before.get(&name).copied().unwrap_or_default());
                let added = earlier.map(|earlier| increase(earlier, (service.errors, service.latencies)));
                if let Some((errors, latencies)) = added.filter(|added| *added != EdgeCounts::default()) {
                    store.count_requests(&service.stack, &name, errors, latencies);
                }
                if !service.records.is_empty() {
                    store.add_requests(&service.stack, &name, service.records, service.lost);
                }
            }
        };
        drop(spawn_blocking(storing).await);
    }

    async fn run(&self) {
        if !self.networks.has_edge().await {
            self.counted.lock().await.get_or_insert_default();
        }
        loop {
            self.drain_edge().await;
            let store = Arc::clone(&self.store);
            drop(spawn_blocking(move || store.maintain()).await);
            sleep(PERIOD).await;
        }
    }

    /// Stores the output of a follower's deploy as lines of its stack, in the background.
    pub(crate) fn add_deploy(&self, log: pb::FollowerLog) {
        let store = Arc::clone(&self.store);
        let task = skep_proto::model::TaskId::new(skep_manager::sys::random_bits()).to_string();
        let source = pb::LineSource {
            service: format!("{}.deploy", log.stack),
            stack: log.stack,
            task,
            slot: 1,
            ..Default::default()
        };
        spawn_blocking(move || store.add_output(&source, &log.text));
    }

    /// Stores what is only in memory, before the daemon ends.
    pub(crate) async fn close(&self) {
        let store = Arc::clone(&self.store);
        let closing = async {
            self.drain_edge().await;
            drop(spawn_blocking(move || store.store_minutes(true)).await);
        };
        drop(timeout(FLUSH_TIME_MAX, closing).await);
    }

    /// Answers a question of the leader. If this fails, the answer ends early, and the leader reports that.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        mut request: Streaming<pb::HistoryQuestion>,
    ) -> Result<ReceiverStream<pb::HistoryAnswer>, Status> {
        let question = request.message().await?.unwrap_or_default();
        if !matches!(question.topic(), HistoryTopic::Lines | HistoryTopic::OwnLogs | HistoryTopic::Diary) {
            // The task continues after the limit, because the edge has already forgotten its records.
            let feed = Arc::clone(self);
            drop(timeout(FLUSH_TIME_MAX, tokio::spawn(async move { feed.drain_edge().await })).await);
        }
        let (store, (out, answers)) = (Arc::clone(&self.store), mpsc::channel(1));
        let scan = move || {
            let mut send = |answer| out.blocking_send(answer).map_err(std::io::Error::other);
            if question.topic() == HistoryTopic::OwnLogs {
                return store.read_own_logs(&question, || request.message().now_or_never().is_none(), &mut send);
            }
            // A pooled thread could not get its priority back.
            let _ = rustix::process::nice(SCAN_NICENESS);
            store.answer(&question, &mut send)
        };
        std::thread::Builder::new().name("history".into()).spawn(scan)?;
        Ok(ReceiverStream::new(answers))
    }
}

/// Starts all loops that feed the history.
pub(crate) fn start(router: Router) -> AbortOnDropHandle<()> {
    let feeding = async move {
        let feed = &router.local.membership.config().history;
        let diary = async {
            if feed.store.is_on() {
                tokio::join!(super::diary::run(&router), super::problems::run(&router));
            }
        };
        tokio::join!(feed.run(), diary);
    };
    AbortOnDropHandle::new(tokio::spawn(essential("the history", feeding)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_a_new_edge_count_from_zero() {
        assert_eq!(increase((1, [2; 8]), (3, [5; 8])), (2, [3; 8]));
        assert_eq!(increase((0, [9; 8]), (3, [5; 8])), (3, [5; 8]));
    }
}
