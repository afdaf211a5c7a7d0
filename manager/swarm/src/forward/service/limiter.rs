//! Limits how many small requests from nodes are read at the same time.
//!
//! A request holds two permits until it has arrived completely: one from its node's semaphore and
//! one from a shared semaphore. Each node has only a few permits. So a node that leaves its
//! requests unfinished delays only its own requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use skep_proto::model::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use skep_manager_state::limits::{WORKER_REQUESTS_MAX, WORKER_REQUESTS_PER_NODE_MAX};

/// Limits concurrent request reads, both per node and in total.
#[derive(Debug)]
pub struct RequestLimiter {
    shared: Semaphore,
    /// One semaphore for each node that holds a permit or waits for one.
    own: Mutex<BTreeMap<NodeId, Weak<Semaphore>>>,
}

/// The permission to read one request. The request holds its permits until this value is dropped.
#[derive(Debug)]
pub struct RequestPermit<'a> {
    _own: OwnedSemaphorePermit,
    _shared: SemaphorePermit<'a>,
}

impl Default for RequestLimiter {
    fn default() -> Self {
        Self { shared: Semaphore::new(WORKER_REQUESTS_MAX), own: Mutex::default() }
    }
}

impl RequestLimiter {
    /// Waits until a request of this node may be read. Returns `None` only if a semaphore is
    /// closed, which never happens here.
    pub async fn admit(&self, node: NodeId) -> Option<RequestPermit<'_>> {
        let own = self.of(node).acquire_owned().await.ok()?;
        Some(RequestPermit { _own: own, _shared: self.shared.acquire().await.ok()? })
    }

    fn of(&self, node: NodeId) -> Arc<Semaphore> {
        let mut own = self.own.lock();
        if let Some(permits) = own.get(&node).and_then(Weak::upgrade) {
            return permits;
        }
        own.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(WORKER_REQUESTS_PER_NODE_MAX));
        own.insert(node, Arc::downgrade(&permits));
        permits
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn node_at_its_request_limit_does_not_delay_other_nodes() {
        let (limiter, hostile) = (RequestLimiter::default(), NodeId::new(99));
        let admit = |node| limiter.admit(node).now_or_never().flatten();
        let mut held: Vec<RequestPermit<'_>> = (0..WORKER_REQUESTS_MAX).map_while(|_| admit(hostile)).collect();
        assert_eq!(held.len(), WORKER_REQUESTS_PER_NODE_MAX);
        for node in 1..=10 {
            assert!(admit(NodeId::new(node)).is_some(), "node {node}");
        }
        assert_eq!(limiter.own.lock().len(), 2, "the hostile node and the last one");
        held.pop();
        assert!(admit(hostile).is_some());
    }
}
