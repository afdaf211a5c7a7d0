//! Runs the edge of this node while the swarm has a route.
//!
//! - **Input and output.** The network view says whether there are routes, and on which ports their
//!   tasks must listen. `feed.rs` then receives the route table, and sends reports. `supervisor.rs` adds
//!   the ready tasks of this node, and passes the result to the edge.
//! - **Invariants.** A task is ready only when it listens, and is stopped only when the edge has no request
//!   open to it (`tasks.rs`). Other nodes need not know in time, because they reach it through this edge.
//! - **Crash and restart.** The edge keeps its configuration without the daemon. A new daemon leaves it
//!   alone until a leader has sent the table. So the agent stores no key of a site.
//! - **Why is the name server for wildcards in the daemon** (`name_server.rs`)? Without the daemon, its answers
//!   would be stale. A closed port sends resolvers to the next node instead.

mod feed;
mod history;
mod name_server;
mod peers;
mod probe;
mod supervisor;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_edge::{Edge, EdgeConfig, EdgeOptions};
use skep_proto::model::{ServiceId, TaskId};
use skep_proto::pb;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::history::ServiceRequests;
use super::apply::NodeNetworks;
use crate::network::edge_config::ReceivedRoutes;

/// The edge of this node.
#[derive(Debug)]
pub(super) struct NodeEdge {
    process: Edge,
    state: Mutex<EdgeState>,
    /// Wakes the supervisor.
    pub(super) changed: Notify,
    report: watch::Sender<pb::EdgeReport>,
    /// From this time on, the table counts as outdated. `None` while the leader sends it.
    cut_off_at: watch::Sender<Option<Instant>>,
}

#[derive(Debug, Default)]
struct EdgeState {
    routes: Option<Arc<ReceivedRoutes>>,
    /// All ready tasks of this node, because any service can get a route.
    ready: BTreeMap<TaskId, ServiceId>,
    /// The tasks that an earlier daemon has started.
    adopted: BTreeSet<TaskId>,
    config: Option<Arc<EdgeConfig>>,
    options: Arc<EdgeOptions>,
    supervisor: Option<JoinHandle<()>>,
    /// The edges that have stopped to accept connections. The supervisor takes them.
    lost: BTreeSet<SocketAddr>,
}

impl NodeEdge {
    pub(super) fn new(process: Edge) -> Self {
        Self {
            process,
            state: Mutex::default(),
            changed: Notify::new(),
            report: watch::Sender::default(),
            cut_off_at: watch::Sender::default(),
        }
    }

    /// Returns the numbers of the nodes whose edges accept no connection. Without a route, no edge runs.
    pub(super) async fn silent_among(&self, edges: &[(u32, SocketAddr)]) -> Vec<u32> {
        if self.state.lock().config.is_none() {
            return Vec::new();
        }
        let calls = edges.iter().map(|(number, edge)| async move { (!peers::accepts(*edge).await).then_some(*number) });
        futures_util::future::join_all(calls).await.into_iter().flatten().collect()
    }

    /// Tells the supervisor which edges have been silent for a while.
    pub(super) fn lose(&self, edges: impl Iterator<Item = SocketAddr>) {
        let mut state = self.state.lock();
        state.lost = edges.collect();
        if !state.lost.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Adds a task of a service to the ready tasks, or removes it.
    pub(super) fn set_ready(&self, task: TaskId, service: Option<ServiceId>) {
        let mut state = self.state.lock();
        let before = state.ready.remove(&task);
        state.ready.extend(service.map(|service| (task, service)));
        if before != service && state.routes.is_some() {
            self.changed.notify_one();
        }
    }
}

impl NodeNetworks {
    /// Returns the configuration that this daemon has last given to its edge.
    #[must_use]
    pub fn edge_config(&self) -> Option<Arc<EdgeConfig>> {
        self.0.edge.state.lock().config.clone()
    }

    /// Returns the machine's address for each other edge. Users know only this address.
    #[must_use]
    pub fn edge_machines(&self) -> BTreeMap<SocketAddr, String> {
        self.0.wanted.lock().view.edge_machines()
    }

    /// Returns the reasons why routes do not work on this node.
    #[must_use]
    pub fn edge_faults(&self) -> Vec<pb::EdgeFault> {
        self.0.edge.report.borrow().faults.clone()
    }

    /// Returns whether the swarm has a route, or `None` if no manager has told this node.
    fn has_routes(&self) -> Option<bool> {
        let wanted = self.0.wanted.lock();
        wanted.is_known.then_some(!wanted.view.http_ports.is_empty())
    }
}
