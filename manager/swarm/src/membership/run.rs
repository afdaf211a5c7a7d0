//! The leader's loops that change the Raft group and remove nodes that never connected.

pub mod feature_level;
pub mod former_managers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::reboot::{RebootMark, RebootStage};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::plan::{MembershipPlan, MembershipStep, plan};
use super::reboots::after_reboot;
use super::unconnected::UnconnectedNodes;
use skep_manager_state::store::{Change, ChangedObjects, Store, Topics, Transaction};
use skep_manager_state::sys;
use skep_manager_state::sys::Consensus;

/// Maximum interval between planning runs. The loop must run even without state changes, because a
/// learner may have caught up in the meantime.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Delay before a failed step is retried. A step fails after a write conflict, or if this manager
/// has lost leadership.
const RETRY: Duration = Duration::from_millis(100);

/// How often to look for nodes that never connected. This interval is much shorter than the timeout
/// for a new node's first connection.
const UNCONNECTED_CHECK_EVERY: Duration = Duration::from_secs(60);

/// The kinds of changes that wake the loop. Tasks are not included, because they change often and
/// affect no manager.
pub(super) const TOPICS: Topics = Topics { nodes: true, ..Topics::NONE };

/// After every change, makes the Raft group match the managers in the state. Ends when `stop` is
/// cancelled.
pub async fn run(store: Store, consensus: Arc<dyn Consensus>, stop: CancellationToken) {
    stop.run_until_cancelled(reconcile(&store, &*consensus)).await;
}

async fn reconcile(store: &Store, consensus: &dyn Consensus) {
    let mut subscription = store.subscribe_to(TOPICS);
    let mut group = consensus.group();
    let mut logged = Vec::new();
    loop {
        let MembershipPlan { step, reasons } = plan(&store.read(), &group.borrow_and_update(), consensus.own_id());
        if reasons != logged {
            reasons.iter().for_each(|reason| tracing::warn!(reason, "a membership change waits"));
            logged = reasons;
        }
        if step != MembershipStep::Nothing {
            if apply_step(store, consensus, step).await.is_err() {
                sleep(RETRY).await;
            }
            continue;
        }
        tokio::select! {
            _ = subscription.changed() => {}
            changed = group.changed() => if changed.is_err() { return },
            () = sleep(CHECK_EVERY) => {}
        }
    }
}

/// Applies one step and logs it.
async fn apply_step(store: &Store, consensus: &dyn Consensus, step: MembershipStep) -> Result<(), ()> {
    match step {
        MembershipStep::Nothing => Ok(()),
        MembershipStep::Group(change) => {
            tracing::info!(?change, "changing the group of managers");
            consensus
                .change(change)
                .await
                .map_err(|error| tracing::warn!(%error, "the group of managers was not changed"))
        }
        MembershipStep::TransferLeadership => {
            tracing::info!("this manager must leave, so it transfers leadership");
            consensus.transfer(None).await;
            // Request a retry in case the transfer failed. A successful transfer stops this loop.
            Err(())
        }
        MembershipStep::Write(change) => {
            let transaction = Transaction { changes: vec![*change], at: sys::now() };
            let written = store.propose(transaction).await;
            written.map(drop).map_err(|error| tracing::debug!(%error, "the role of a node was not written"))
        }
    }
}

/// Ends the drains of the nodes that have rebooted, until `stop` is cancelled.
pub async fn end_reboots(store: Store, stop: CancellationToken) {
    let mut subscription = store.subscribe_to(Topics { nodes: true, ..Topics::NONE });
    let watching = async {
        let (led_since, mut away) = (sys::now(), BTreeSet::new());
        let mut changed = ChangedObjects { all: true, ..ChangedObjects::default() };
        loop {
            let transactions = {
                let (state, at) = (store.read(), sys::now());
                away.extend(changed.all.then(|| state.nodes().map(|node| node.id)).into_iter().flatten());
                away.extend(changed.nodes.iter().copied());
                let is_away = |mark: RebootMark| matches!(mark.stage, RebootStage::Away { .. });
                away.retain(|id| state.node(*id).and_then(|node| RebootMark::of(&node.spec)).is_some_and(is_away));
                let changes = away.iter().filter_map(|id| after_reboot(state.node(*id)?, led_since, at));
                Vec::from_iter(changes.map(|change| Transaction { changes: vec![change], at }))
            };
            if !transactions.is_empty() && store.propose_all(transactions).await.is_err() {
                sleep(Duration::from_secs(1)).await;
            }
            changed = tokio::select! {
                biased;
                changed = subscription.changed() => changed,
                () = sleep(Duration::from_secs(1)), if !away.is_empty() => ChangedObjects::default(),
            };
        }
    };
    stop.run_until_cancelled(watching).await;
}

/// Removes nodes that never connected, until `stop` is cancelled.
pub async fn remove_unconnected_nodes(store: Store, stop: CancellationToken) {
    stop.run_until_cancelled(check_unconnected(&store)).await;
}

async fn check_unconnected(store: &Store) {
    let (mut waiting, clock) = (UnconnectedNodes::default(), sys::Clock::start());
    loop {
        let late = waiting.expired(&store.read(), clock.now());
        for change in late {
            remove_node(store, change).await;
        }
        sleep(UNCONNECTED_CHECK_EVERY).await;
    }
}

async fn remove_node(store: &Store, change: Change) {
    let Change::RemoveNode { node, .. } = &change else { return };
    let node = *node;
    match store.propose(Transaction { changes: vec![change], at: sys::now() }).await {
        Ok(_) => tracing::warn!(node.id = %node, "a node that joined but never connected was removed"),
        Err(error) => {
            tracing::debug!(node.id = %node, %error, "a node that never connected was not removed; retrying later")
        }
    }
}
