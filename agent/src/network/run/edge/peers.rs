//! Checks that this node reaches the edges to which it must pass requests. A firewall often blocks them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_all;
use skep_edge::EdgeConfig;
use skep_proto::pb;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// Only so many nodes of each route are checked, so that a large swarm does not connect all pairs.
const CHECKED_MAX: usize = 8;

/// Delay after a refused connection. The other edge may still be starting.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The edges that have accepted a connection once, and those that must still do so.
#[derive(Debug, Default)]
pub(super) struct PeerCheck {
    reached: BTreeSet<SocketAddr>,
    open: BTreeSet<SocketAddr>,
}

impl PeerCheck {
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
        self.reached.insert(select_all(calls).await.0);
    }
}

async fn reach(address: SocketAddr) -> SocketAddr {
    while TcpStream::connect(address).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
    address
}
