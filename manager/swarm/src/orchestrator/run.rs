//! The orchestrator's loop. It waits for changes, computes plans, proposes them, and starts again.

use std::time::Duration;

use crate::platform::RulesChange;
use futures_util::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::planner::{Planner, RETRY_AFTER, TransactionBatch};
use skep_manager_state::store::{ProposeError, Store, Topics};
use skep_manager_state::sys::{PlanningClock, StepTimer, seed};

/// The kinds of changes that wake the loop.
pub const TOPICS: Topics = Topics { services: true, nodes: true, cluster: true, ..Topics::NONE };

/// After this much planning, a round lets the other work of its thread run. A round over a million
/// tasks would otherwise delay the sessions of nodes by a second.
const YIELD_AFTER: Duration = Duration::from_millis(10);

/// Runs the orchestrator until this manager loses leadership or `stop` is cancelled. `rules` has the first
/// rules of the platform at once, and then each change.
pub async fn run(store: Store, rules: impl Stream<Item = RulesChange>, stop: CancellationToken) {
    stop.run_until_cancelled(orchestrate(&store, rules)).await;
}

async fn orchestrate(store: &Store, rules: impl Stream<Item = RulesChange>) {
    let mut subscription = store.subscribe_to(TOPICS);
    let mut planner = Planner::default();
    let mut clock = PlanningClock::start();
    let mut rules = std::pin::pin!(rules.fuse());
    info!("orchestrator started");
    loop {
        let now = clock.now();
        let wait = planner.due(now).since(now);
        tokio::select! {
            biased;
            Some(change) = rules.next() => planner.set_rules(change, clock.now()),
            changes = subscription.changed() => planner.enqueue_changes(&store.read(), &changes, clock.now()),
            () = tokio::time::sleep(wait) => {}
        }
        match run_round(store, &mut planner, &mut clock).await {
            Ok(()) => {}
            Err(ProposeError::NotLeader) => return,
            Err(error) => {
                warn!(error = %skep_proto::chain::chain(&error), "orchestrator could not propose");
                planner.reset();
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// Plans the services that are due, until the round has enough changes. Then proposes the plans.
async fn run_round(store: &Store, planner: &mut Planner, clock: &mut PlanningClock) -> Result<(), ProposeError> {
    for mut batch in plan_round(store, planner, clock).await {
        let proposed = store.propose_all(std::mem::take(&mut batch.transactions)).await;
        let outcomes = match proposed {
            Err(ProposeError::ReadOnly(_)) if planner.handle_full_disk(&batch, clock.now()) => continue,
            proposed => proposed?,
        };
        for (service, refusal) in planner.handle_results(&batch, outcomes, clock.now()) {
            debug!(service.id = %service, %refusal, "plan refused");
        }
    }
    Ok(())
}

/// Plans one round. Locks the state separately for each service, so that writers wait for at most
/// one plan.
async fn plan_round(store: &Store, planner: &mut Planner, clock: &mut PlanningClock) -> Vec<TransactionBatch> {
    planner.fetches = Some(std::sync::Arc::clone(&store.leader_state().fetches));
    let mut round = planner.begin_round(&store.read(), clock.now(), seed());
    let mut timer = StepTimer::start();
    let mut busy = Duration::ZERO;
    loop {
        if busy >= YIELD_AFTER {
            tokio::task::yield_now().await;
            timer = StepTimer::start();
            busy = Duration::ZERO;
        }
        // Read the clock after the state, so that no timestamp in the state is newer than `now`.
        let (state, now) = (store.read(), clock.now());
        let planned = planner.plan_next(&state, now, seed(), &mut round);
        drop(state);
        let Some(planned) = planned else { return round.into_batches() };
        let took = timer.lap();
        busy += took;
        planner.start_cooldown(&planned, took, now);
        for reason in &planned.reasons {
            debug!(service.id = %planned.service, reason, "planned");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::run;
    use crate::fixture::replicated;
    use crate::fixture::run::{RunningLoop, SERVICE};
    use skep_manager_state::store::Change;

    #[tokio::test]
    async fn orchestrator_loop_manages_the_tasks_of_a_service() {
        let running =
            RunningLoop::start(1, replicated(10_000), |store, stop| run(store, futures_util::stream::empty(), stop))
                .await;
        running.wait_for("made", |store| store.read().task_count() == 10_000).await;
        let if_version = running.store.read().service(SERVICE).unwrap().meta.version;
        running.propose(vec![Change::RemoveService { service: SERVICE, if_version }]).await;
        running.wait_for("gone", |store| store.read().service(SERVICE).is_none()).await;
        running.stop().await;
    }
}
