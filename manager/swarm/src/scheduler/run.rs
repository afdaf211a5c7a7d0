//! The scheduler's loop. It waits for a change, plans placements, and proposes them. The loop does
//! not wait for more tasks before a pass. New tasks arrive while the last proposal is being written
//! to disk, and the next pass places all of them.

use std::time::Duration;

use crate::platform::SharedRules;
use skep_proto::model::Moment;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::pass::{RETRY_AFTER, SchedulePass, Scheduler};
use skep_manager_state::store::{ProposeError, Store, Topics};
use skep_manager_state::sys::{PlanningClock, StepTimer, seed};

/// The kinds of changes that wake the loop.
pub const TOPICS: Topics = Topics { scheduling: true, nodes: true, ..Topics::NONE };

/// After a pass that places no task, the loop pauses for the duration of the pass multiplied by
/// this factor. Without the pause, a cluster with many unschedulable tasks would run another long
/// pass after every change.
const PAUSE_FACTOR: u32 = 4;

/// The loop does not pause after a pass that is shorter than this.
const PAUSE_FROM: Duration = Duration::from_millis(1);

/// Maximum pause between two passes. The pause can delay a new task by up to this time.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Places waiting tasks until this manager loses leadership or `stop` is cancelled.
pub async fn run(store: Store, rules: SharedRules, stop: CancellationToken) {
    stop.run_until_cancelled(schedule(&store, rules)).await;
}

async fn schedule(store: &Store, rules: SharedRules) {
    let mut subscription = store.subscribe_to(TOPICS);
    let mut scheduler = Scheduler::new(rules);
    let mut clock = PlanningClock::start();
    let mut due = Instant::now();
    info!("scheduler started");
    loop {
        tokio::select! {
            biased;
            changes = subscription.changed() => if !Scheduler::needs_pass(&changes) { continue },
            () = tokio::time::sleep_until(due) => {}
        }
        let wait = match run_pass(store, &mut scheduler, clock.now()).await {
            Ok(wait) => wait,
            Err(ProposeError::NotLeader) => return,
            Err(error) => {
                warn!(error = %skep_proto::chain::chain(&error), "the scheduler could not propose its placements");
                RETRY_AFTER
            }
        };
        due = Instant::now() + wait;
    }
}

/// Runs one pass. Returns the time until the next pass if nothing changes.
async fn run_pass(store: &Store, scheduler: &mut Scheduler, now: Moment) -> Result<Duration, ProposeError> {
    let mut timer = StepTimer::start();
    let SchedulePass { reasons, transaction, wait } = {
        let state = store.read();
        scheduler.unreachable = store.leader_state().load.unreachable_nodes(&state);
        scheduler.fetches = Some(std::sync::Arc::clone(&store.leader_state().fetches));
        scheduler.run_pass(&state, now, seed())
    };
    let cost = timer.lap();
    if let Some(reasons) = reasons {
        debug!(groups = reasons.len(), "the reasons why tasks wait for a node have changed");
        store.set_waiting_reasons(reasons);
    }
    if let Some(transaction) = transaction {
        store.propose(transaction).await?;
    } else if cost >= PAUSE_FROM {
        tokio::time::sleep(PAUSE_MAX.min(cost * PAUSE_FACTOR)).await;
    }
    Ok(wait)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::Slot;

    use super::run;
    use crate::fixture::run::{RunningLoop, SERVICE};
    use crate::fixture::{nodes, pending, replicated};
    use crate::waits::TaskWaits;
    use skep_manager_state::store::Change;

    #[tokio::test]
    async fn scheduler_loop_assigns_waiting_tasks_to_new_nodes() {
        let running = RunningLoop::start(0, replicated(5), |store, stop| run(store, Default::default(), stop)).await;
        let tasks = (1..=5).map(|slot| pending(u128::from(slot), SERVICE, Slot::Replica(slot)));
        running.propose(tasks.map(|task| Change::CreateTask(Box::new(task))).collect()).await;
        let first = pending(1, SERVICE, Slot::Replica(1));
        let is_explained = |store: &skep_manager_state::store::Store| {
            let state = store.read();
            store.leader_state().waiting(&state, &first).is_some()
        };
        running.wait_for("tasks have an explanation", is_explained).await;
        running.propose(nodes(2)).await;
        running.wait_for("tasks are placed", |store| store.read().tasks().all(|task| task.node.is_some())).await;
        running.wait_for("the explanation is gone", |store| !is_explained(store)).await;
        running.stop().await;
    }
}
