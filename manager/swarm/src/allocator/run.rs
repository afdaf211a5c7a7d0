//! The allocator's loop. It waits for changes, plans the ports, and proposes them.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::plan::{AllocatorPass, RETRY_AFTER};
use skep_manager_state::store::{ChangedObjects, FULL_DISK_RETRY, ProposeError, Store, Topics};
use skep_manager_state::sys;

/// The kinds of changes that wake the allocator.
pub const TOPICS: Topics = Topics { services: true, ..Topics::NONE };

/// Assigns published ports until this manager loses leadership or `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    stop.run_until_cancelled(allocate(&store)).await;
}

async fn allocate(store: &Store) {
    let mut subscription = store.subscribe_to(TOPICS);
    let mut due = Instant::now();
    info!("allocator started");
    loop {
        let changed = tokio::select! {
            biased;
            changed = subscription.changed() => Some(changed),
            () = tokio::time::sleep_until(due) => None,
        };
        match run_pass(store, changed).await {
            Ok(None) => {}
            Ok(Some(wait)) => due = Instant::now() + wait,
            Err(ProposeError::NotLeader) => return,
            // Log nothing here, because Raft has already logged that the disk is full.
            Err(ProposeError::ReadOnly(_)) => due = Instant::now() + FULL_DISK_RETRY,
            Err(error) => {
                warn!(error = %skep_proto::chain::chain(&error), "allocator could not propose");
                due = Instant::now() + RETRY_AFTER;
            }
        }
    }
}

/// Allocates ports for the services in `changed`, or for all services if `changed` is `None`.
/// Returns the time until the next scan of all services, or `None` to keep the current timer.
async fn run_pass(store: &Store, changed: Option<ChangedObjects>) -> Result<Option<Duration>, ProposeError> {
    let mut pass = AllocatorPass::new(&store.read(), changed);
    loop {
        let next = pass.next_plan(&store.read(), sys::now());
        let Some((id, plan)) = next else { return Ok(pass.wait()) };
        if let Some(exhausted) = plan.failure {
            warn!(service.id = %id, error = %exhausted, "service waits for a port");
        }
        let Some(transaction) = plan.transaction else { continue };
        match store.propose(transaction).await {
            Err(ProposeError::Refused(refusal)) => {
                debug!(service.id = %id, %refusal, "plan refused");
                pass.refused();
            }
            done => drop(done?),
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::model::PublishMode;

    use super::*;
    use crate::fixture::run::{RunningLoop, SERVICE};
    use crate::fixture::{port, replicated};

    #[tokio::test]
    async fn allocator_loop_assigns_a_published_port_if_none_is_requested() {
        let mut spec = replicated(1);
        spec.ports = vec![port(80, 0, PublishMode::Ingress)];
        let running = RunningLoop::start(1, spec, run).await;
        let has_port = |store: &Store| store.read().service(SERVICE).unwrap().ports_allocated();
        running.wait_for("given out", has_port).await;
        assert_eq!(running.store.read().service(SERVICE).unwrap().ports[0].published, 30_000);
        running.stop().await;
    }
}
