//! The autoscaler's loop. It reads the measurements, plans and proposes changes, and requests new
//! measurements.

use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::plan::{Autoscaler, PERIOD, ScalePlan};
use skep_manager_state::store::{Change, ProposeError, Store, Transaction};
use skep_manager_state::sys;

/// Runs the autoscaler until this manager loses leadership or `stop` is cancelled.
pub async fn run(store: Store, stop: CancellationToken) {
    stop.run_until_cancelled(scale(&store)).await;
}

async fn scale(store: &Store) {
    let mut autoscaler = Autoscaler::default();
    loop {
        let (answers, mut plan) = (store.take_usage(), ScalePlan::default());
        let services = Autoscaler::services(&store.read());
        for service in services {
            autoscaler.plan_service(&store.read(), service, &answers, &mut plan);
        }
        autoscaler.end_round(answers, &plan);
        store.request_usage(plan.requests, plan.loads);
        let (_, leads) = tokio::join!(tokio::time::sleep(PERIOD), propose(store, plan.changes));
        if !leads {
            return;
        }
    }
}

/// Proposes the changes of a round. Returns whether this manager is still the leader.
async fn propose(store: &Store, changes: Vec<Change>) -> bool {
    for change in changes {
        let Change::ScaleService { service, replicas, reason, .. } = change.clone() else { continue };
        match store.propose(Transaction { changes: vec![change], at: sys::now() }).await {
            Ok(_) => info!(service.id = %service, replicas, reason, "scaled a service"),
            Err(ProposeError::NotLeader) => return false,
            Err(error) => debug!(service.id = %service, %error, "the next round scales the service"),
        }
    }
    true
}
