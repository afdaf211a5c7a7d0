//! The leader's loop that raises the feature level once the swarm supports the next one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::super::feature_level::next_level;
use skep_manager_state::store::{Change, ProposeError, Store, Topics, Transaction};
use skep_manager_state::sys;
use skep_manager_state::sys::Consensus;

/// Delay before a failed proposal is retried.
const RETRY: Duration = Duration::from_secs(1);

/// Raises the feature level whenever this is possible. Ends when `stop` is cancelled.
pub async fn run(store: Store, consensus: Arc<dyn Consensus>, stop: CancellationToken) {
    stop.run_until_cancelled(raise(&store, &*consensus)).await;
}

async fn raise(store: &Store, consensus: &dyn Consensus) {
    let mut subscription = store.subscribe_to(Topics { cluster: true, nodes: true, ..Topics::NONE });
    let mut group = consensus.group();
    loop {
        let levels = store.levels();
        if levels.current == Some(levels.newest) {
            // The loop has nothing more to do: this version supports no higher level, and the level
            // is never lowered.
            std::future::pending::<()>().await;
        }
        let next = next_level(&store.read(), &group.borrow_and_update());
        if let Some(level) = next {
            let changes = vec![Change::RaiseFeatureLevel(level)];
            match store.propose(Transaction { changes, at: sys::now() }).await {
                Ok(_) => tracing::info!(%level, "all nodes support the next feature level; it is in force now"),
                Err(ProposeError::NotLeader) => return,
                Err(error) => {
                    tracing::warn!(%error, "failed to raise the feature level; trying again");
                    sleep(RETRY).await;
                }
            }
            continue;
        }
        tracing::debug!(group = ?*group.borrow(), "the feature level cannot rise yet");
        tokio::select! {
            _ = subscription.changed() => {}
            changed = group.changed() => if changed.is_err() { return },
        }
    }
}
