//! Checks that this node reaches the edges to which it must pass requests. A firewall often blocks them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use skep_edge::EdgeConfig;
use skep_proto::pb;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Only so many nodes of each route are checked, so that a large swarm does not connect all pairs.
const CHECKED_MAX: usize = 8;

/// Delay after a refused connection. The other edge may still be starting.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An attempt to connect fails after this time. It allows for one lost packet.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// The edges that have accepted a connection once, and those that must still do so.
#[derive(Debug, Default)]
pub(super) struct PeerCheck {
    reached: BTreeSet<SocketAddr>,
    open: BTreeSet<SocketAddr>,
    /// The edges that have been silent for a while, although their nodes are up.
    lost: BTreeSet<SocketAddr>,
}

/// Waits until a node without a leader becomes isolated, or ceases to be so.
///
/// The other nodes may have lost the leader too, and a balancer must not leave them all. So a node is isolated only
/// if it reaches none of at least two others.
pub(super) async fn until_isolation_changes(others: &[SocketAddr], was: bool) {
    loop {
        let answers = join_all(others.iter().take(CHECKED_MAX).map(|address| accepts(*address))).await;
        if (answers.len() >= 2 && !answers.contains(&true)) != was {
            return;
        }
        sleep(CONNECT_TIME_MAX).await;
    }
}

impl PeerCheck {
    /// Counts these edges as unreached, until they accept a connection again.
    pub(super) fn lose(&mut self, edges: BTreeSet<SocketAddr>) {
        self.reached.retain(|edge| !edges.contains(edge));
        self.lost.extend(edges);
    }

    /// Lets requests fail at once if all their tasks are behind lost edges. No replacement would come for them.
    pub(super) fn end_holds(&mut self, config: &mut EdgeConfig) {
        self.lost.retain(|edge| config.peers.contains(edge));
        for upstream in config.upstreams.values_mut().filter(|it| it.tasks.is_empty() && !it.nodes.is_empty()) {
            if upstream.nodes.iter().all(|(edge, _)| self.lost.contains(edge)) {
                upstream.hold = Duration::ZERO;
            }
        }
    }

    /// Returns a fault for each route with a node that has not been reached.
    pub(super) fn faults(&mut self, config: &EdgeConfig) -> Vec<pb::EdgeFault> {
        self.open.clear();
        let mut faults = Vec::new();
        for (key, upstream) in config.upstreams.iter().filter(|_| !config.routes.is_empty()) {
            let mut nodes = upstream.nodes.iter().take(CHECKED_MAX).map(|(address, _)| *address);
            if let Some(address) = nodes.find(|address| !self.reached.contains(address)) {
                self.open.insert(address);
                let message = format!(
                    "the edge has not reached the node of a task at {address} on the ingress network; a firewall \
                     may block it, see `skep network doctor`"
                );
                faults.push(pb::EdgeFault { subject: key.clone(), message, is_temporary: true });
            }
        }
        faults
    }

    /// Waits until one more edge has been reached.
    pub(super) async fn progress(&mut self) {
        if self.open.is_empty() {
            return std::future::pending().await;
        }
        let calls: Vec<_> = self.open.iter().map(|address| Box::pin(reach(*address))).collect();
        let edge = select_all(calls).await.0;
        self.lost.remove(&edge);
        self.reached.insert(edge);
    }
}

async fn reach(address: SocketAddr) -> SocketAddr {
    while !accepts(address).await {
        sleep(RETRY_DELAY).await;
    }
    address
}

/// Returns whether another edge accepts a connection.
pub(super) async fn accepts(address: SocketAddr) -> bool {
    timeout(CONNECT_TIME_MAX, TcpStream::connect(address)).await.is_ok_and(|connected| connected.is_ok())
}
