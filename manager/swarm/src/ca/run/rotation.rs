//! The leader's loop that replaces the root certificate. The loop uses only the cluster state and
//! the agents' reports about their certificates. So a new leader can continue the rotation.

use std::collections::BTreeMap;

use skep_proto::model::{Cluster, Moment, NodeId, NodeState, NodeStatus};
use tokio_util::sync::CancellationToken;

use super::super::rotation::{RotationGoal, RotationPlan, finished, left_behind, plan, rotation_nodes};
use super::super::token;
use super::generate_token;
use skep_manager_state::store::{Change, Store, Topics, Transaction};
use skep_manager_state::sys;

/// Status message for a node that did not get a new certificate before the rotation ended.
const LEFT_BEHIND: &str = "left behind when the swarm's root certificate was replaced; it must leave and join again";

/// The loop wakes up when a node or the cluster object changes. The cluster object contains the
/// root certificates.
const TOPICS: Topics = Topics { nodes: true, cluster: true, ..Topics::NONE };

/// Continues the rotation after each relevant change. Ends when `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    stop.run_until_cancelled(rotate(&store)).await;
    store.set_rotation_progress(None);
}

async fn rotate(store: &Store) {
    let mut subscription = store.subscribe_to(TOPICS);
    let mut credentials = store.watch_credentials();
    // Use the monotonic clock, so that a correction of the wall clock does not affect the renewal
    // timeout.
    let (mut renewing, clock) = (BTreeMap::new(), sys::Clock::start());
    loop {
        let wake_at = step(store, &mut renewing, clock).await;
        let alarm = wake_at.map_or(FULL_CHECK, |at| at.since(clock.now())).min(FULL_CHECK);
        tokio::select! {
            _ = subscription.changed() => {}
            _ = credentials.changed() => {}
            () = tokio::time::sleep(alarm) => {}
        }
    }
}

/// Delay before a failed step is retried. A timer is needed, because no event would wake the loop.
const RETRY: std::time::Duration = std::time::Duration::from_millis(100);

/// Maximum time between two steps of the loop, even if nothing changes. If a notification is lost,
/// the rotation is late by at most this time.
const FULL_CHECK: std::time::Duration = std::time::Duration::from_secs(30);

/// Plans and applies one step of the rotation. Returns the time of the next step, or `None` if the
/// loop must wait for a change.
async fn step(store: &Store, renewing: &mut BTreeMap<NodeId, Moment>, clock: sys::Clock) -> Option<Moment> {
    let Some(goal) = store.read().cluster().and_then(|cluster| goal(cluster)) else {
        if !renewing.is_empty() {
            renewing.clear();
            store.request_renewals(std::collections::BTreeSet::new());
        }
        store.set_rotation_progress(None);
        return None;
    };
    let nodes = rotation_nodes(&store.read(), &store.leader_state(), &goal);
    let RotationPlan { renewing: now_renewing, is_done, progress, wake_at } = plan(&nodes, renewing, clock.now());
    *renewing = now_renewing;
    store.request_renewals(renewing.keys().copied().collect());
    store.set_rotation_progress(Some(progress));
    if is_done && !finish(store, &left_behind(&nodes)).await {
        return Some(clock.now() + RETRY);
    }
    wake_at
}

/// Returns the certificate digests that every node must report after the root rotation. Returns
/// `None` if no rotation is running.
fn goal(cluster: &Cluster) -> Option<RotationGoal> {
    let next = cluster.rotation.as_ref()?;
    Some(RotationGoal {
        root: token::digest(&next.certificate)?.to_bytes(),
        trust: token::trust_digest(&cluster.trust()).to_bytes(),
    })
}

/// Removes the old root from the cluster, which ends the rotation. Returns `false` if the caller
/// must retry, for example after a conflicting write to the cluster object.
async fn finish(store: &Store, left: &std::collections::BTreeSet<NodeId>) -> bool {
    let changes = {
        let state = store.read();
        let Some(cluster) = state.cluster() else { return true };
        let Some(digest) = cluster.rotation.as_ref().and_then(|next| token::digest(&next.certificate)) else {
            return true;
        };
        let Some(after) = finished(cluster, generate_token(digest), generate_token(digest)) else { return true };
        let statuses = left.iter().filter_map(|id| state.node(*id)).map(|node| {
            let status = NodeStatus::new(NodeState::Down, LEFT_BEHIND, &node.status.address);
            Change::SetNodeStatus { node: node.id, status, description: None }
        });
        statuses.chain([Change::PutCluster(Box::new(after))]).collect()
    };
    let written = store.propose(Transaction { changes, at: sys::now() }).await;
    match &written {
        Ok(_) => {
            tracing::info!(left_behind = left.len(), "the root certificate was replaced, and there are new join tokens")
        }
        Err(error) => tracing::debug!(%error, "could not remove the old root certificate yet"),
    }
    written.is_ok()
}
