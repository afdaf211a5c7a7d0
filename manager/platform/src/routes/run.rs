//! The leader's loop that keeps the route table up to date.

pub(super) mod edges;
pub(super) mod watch;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join4;
use skep_proto::model::Cluster;
use skep_proto::pb;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::judge;
use super::pause::with_pauses;
use super::table::{items, successor};
use crate::edge_identity::edge_identity;
use crate::releases::Findings;
use crate::routes::EdgeAccess;
use skep_manager_state::store::{State, Store, Topics, update_pause};
use skep_manager_state::sys;

/// After each round, the loop pauses for its processor time multiplied by this factor.
const PAUSE_FACTOR: u32 = 4;

/// The identity of the edges, and the cluster object from which it was derived.
#[derive(Default)]
struct IdentityCache(Option<(Arc<Cluster>, pb::EdgeIdentity)>);

impl IdentityCache {
    fn get(&mut self, state: &State) -> pb::EdgeIdentity {
        let Some(cluster) = state.cluster() else { return pb::EdgeIdentity::default() };
        self.0.take_if(|(known, _)| !Arc::ptr_eq(known, cluster));
        self.0.get_or_insert_with(|| (Arc::clone(cluster), edge_identity(cluster))).1.clone()
    }
}

/// Runs the loop until `stop` is cancelled, and then ends the streams of the nodes.
pub async fn run(store: Store, stop: CancellationToken) {
    let loops =
        join4(publish(&store), judge::run(&store), watch::count_requests(&store), watch::probe_broken_routes(&store));
    stop.run_until_cancelled(loops).await;
    store.edges().findings.send_replace(Findings::new());
    store.edges().releases.send_modify(std::collections::BTreeMap::clear);
    store.edges().checked.send_replace(0);
    store.edges().table.send_replace(None);
}

async fn publish(store: &Store) {
    let mut subscription = store.subscribe_to(Topics { assignments: false, scheduling: false, ..Topics::ALL });
    let mut identity = IdentityCache::default();
    loop {
        let begun = sys::thread_time();
        let pause = update(store, &mut identity);
        sleep(pause.max(sys::thread_time().saturating_sub(begun) * PAUSE_FACTOR)).await;
        tokio::select! {
            _ = subscription.changed() => {}
            () = store.edges().recheck.notified() => {}
        }
    }
}

/// Returns the time that the nodes get for the new table, if there is one.
fn update(store: &Store, identity: &mut IdentityCache) -> Duration {
    let board = store.edges();
    let old = board.table.borrow().clone();
    let state = store.read();
    let table = successor(&state, old.as_deref(), with_pauses(&state, items(&state, || identity.get(&state))));
    let index = state.index();
    let pause = if table.is_some() { update_pause(state.nodes_max()) } else { Duration::ZERO };
    drop(state);
    if let Some(table) = table {
        board.table.send_replace(Some(Arc::new(table)));
    }
    board.checked.send_replace(index);
    pause
}
