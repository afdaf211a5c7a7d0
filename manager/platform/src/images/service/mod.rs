//! The gRPC services for images. `calls.rs` answers daemons and users, and `orders.rs` talks to nodes.
//! `copies.rs` brings an image to two nodes, and `repair.rs` keeps it there. `volumes.rs` reads an image for a review.

mod calls;
mod copies;
mod orders;
mod repair;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::ClusterImageError;
use skep_manager_state::net::NodeLinks;
use skep_manager_state::store::{Change, ProposeError, Refusal, State, Store, StoreView, Transaction};
use skep_manager_state::sys;

/// The gRPC services `ClusterImages` and `ImageAgent`.
#[derive(Clone, Debug)]
pub struct ImageService {
    store: StoreView,
    links: NodeLinks,
    stop: CancellationToken,
    board: Arc<Mutex<orders::OrderBoard>>,
    /// Makes writes wait for each other. Two new images share no object whose version could keep them
    /// from taking the same tag.
    writes: Arc<tokio::sync::Semaphore>,
}

/// A call fails after this many proposals that were computed from an outdated image.
const TRIES_MAX: usize = 10;

impl ImageService {
    /// Creates the services. The repair ends when `stop` is cancelled.
    #[must_use]
    pub fn new(store: StoreView, links: NodeLinks, stop: CancellationToken) -> Self {
        Self { store, links, stop, board: Arc::default(), writes: Arc::new(tokio::sync::Semaphore::new(1)) }
    }

    /// Stores the changes that `plan` returns in one transaction.
    async fn write(
        &self,
        store: &Store,
        mut plan: impl FnMut(&State) -> Result<Vec<Change>, ClusterImageError>,
    ) -> Result<(), ClusterImageError> {
        let (_turn, mut tries) = (self.writes.acquire().await, 1);
        loop {
            let changes = plan(&store.read())?;
            if changes.is_empty() {
                return Ok(());
            }
            match store.propose(Transaction { changes, at: sys::now() }).await {
                Err(ProposeError::Refused(Refusal::Stale { .. } | Refusal::ObjectExists { .. }))
                    if tries < TRIES_MAX =>
                {
                    tries += 1
                }
                proposed => return Ok(proposed.map(drop)?),
            }
        }
    }
}
