//! The leader's loop for moves of volumes. It waits for changes, and proposes the next step of each
//! move.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::chain::chain;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Handover;
use super::advance::advance_with;
use crate::images::prefetch::handover_supply;
use skep_manager_state::store::{ProposeError, Store, Topics, Transaction};
use skep_manager_state::sys;

/// Interval between checks while a move is under way. They find a move that makes no progress.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// Delay after each round. It limits the work in a cluster whose services change all the time, and
/// the rate of retries.
const ROUND_DELAY: Duration = Duration::from_millis(20);

/// Runs the loop until this manager loses leadership or `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    stop.run_until_cancelled(advance_moves(&store)).await;
}

async fn advance_moves(store: &Store) {
    let (led_since, mut topics) = (sys::now(), Topics { nodes: true, ..Topics::NONE });
    let mut subscription = store.subscribe_to(topics);
    loop {
        // The ends of tasks matter only during a move.
        let has_moves = store.read().volume_moves().next().is_some();
        if topics.services != has_moves {
            topics.services = has_moves;
            subscription = store.subscribe_to(topics);
            continue;
        }
        if !has_moves {
            subscription.changed().await;
            continue;
        }
        let steps: Vec<Transaction> = {
            let (state, at) = (store.read(), sys::now());
            let fetches = Arc::clone(&store.leader_state().fetches);
            let images = |it| handover_supply(&state, Handover::Move(it), &fetches);
            let steps = state.volume_moves().map(|it| advance_with(&state, it, images(it), (at, led_since)));
            steps.filter(|changes| !changes.is_empty()).map(|changes| Transaction { changes, at }).collect()
        };
        if steps.is_empty() {
            drop(timeout(CHECK_PERIOD, subscription.changed()).await);
        } else {
            match store.propose_all(steps).await {
                Ok(_) => {}
                Err(ProposeError::NotLeader) => return,
                Err(error) => tracing::debug!(error = %chain(&error), "a step of a move was not accepted"),
            }
        }
        sleep(ROUND_DELAY).await;
    }
}
