//! The leader's loop for backups. It advances the jobs, and starts those that are due.

use std::time::Duration;

use crate::backups::BackupAccess;
use skep_proto::chain::chain;
use skep_proto::pb::BackupJobPhase;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{BackupService, StandbyFacts, automatic, jobs, plan_standbys, schedule, start_due_jobs};
use skep_manager_state::store::{ProposeError, Store, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::requests::FreeDisks;

/// Time between two rounds, unless a call wakes the loop.
const ROUND_PERIOD: Duration = Duration::from_secs(1);

/// Delay after each round. It limits the rate of retries.
const ROUND_DELAY: Duration = Duration::from_millis(50);

/// The loop rests this many times as long as it has read the claims, because it holds the state's lock.
const REST_FACTOR: u32 = 50;

/// Maximum number of transactions of one round. The next round plans the others again.
pub(super) const TRANSACTIONS_MAX: usize = 1_000;

/// Returns the time between two scheduled checks of a repository, which is a day. Only tests shorten it.
#[must_use]
pub fn check_period() -> Duration {
    let seconds = std::env::var("SKEP_TEST_CHECK_SECONDS").ok().and_then(|text| text.parse::<u32>().ok());
    seconds.map_or(schedule::CHECK_PERIOD, |seconds| Duration::from_secs(seconds.into()))
}

/// Runs the loop until this manager loses leadership or `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    // A recovery reads the targets, which must not delay the rounds.
    let service = BackupService::new(store.view(), stop.clone());
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = advance_backups(&store) => {}
        () = service.watch_lost_nodes(&store) => {}
    }
}

async fn advance_backups(store: &Store) {
    let link = store.backup_link();
    link.forget_reports();
    let check_period = check_period();
    let mut next_scan = Instant::now();
    loop {
        let transactions: Vec<Transaction> = {
            let state = store.read();
            let at = sys::now();
            // Only a job that starts needs the disks of all nodes.
            let has_queued = state.backup_jobs().any(|job| job.phase() == BackupJobPhase::Queued);
            let disks = if has_queued { FreeDisks::of(&state, &store.leader_state()) } else { FreeDisks::default() };
            let fetches = std::sync::Arc::clone(&store.leader_state().fetches);
            let mut steps = jobs::advance_with(&state, at, (&link.silent_jobs(&state), &disks), Some(&fetches));
            let target = automatic::plan(&state, at, sys::seed(), sys::seed());
            if steps.is_empty() && !target.is_empty() {
                steps.push(target);
            }
            let began = Instant::now();
            if steps.is_empty() && began >= next_scan {
                steps = start_due_jobs(&state, at, check_period, sys::seed());
                link.standbys.lock().sweep(&state);
                let reports = link.standbys.lock().clone();
                steps.extend(plan_standbys(
                    &state,
                    StandbyFacts::new(&state, &store.leader_state(), &reports, at),
                    sys::seed(),
                ));
                next_scan = began + began.elapsed() * REST_FACTOR;
            }
            steps.into_iter().take(TRANSACTIONS_MAX).map(|changes| Transaction { changes, at }).collect()
        };
        if transactions.is_empty() {
            drop(timeout(ROUND_PERIOD, link.news.notified()).await);
        } else {
            match store.propose_all(transactions).await {
                Ok(_) => {}
                Err(ProposeError::NotLeader) => return,
                Err(error) => tracing::debug!(error = %chain(&error), "a step of a backup was not accepted"),
            }
        }
        sleep(ROUND_DELAY).await;
    }
}
