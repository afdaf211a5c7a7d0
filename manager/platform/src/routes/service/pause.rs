//! Stores the beginning or the end of a pause, and waits until the edges have it.

use std::time::Duration;

use skep_proto::pb;
use tokio::time::timeout;
use tonic::Status;

use crate::routes::EdgeAccess;
use crate::routes::pause::{PausePlan, check_edges};
use skep_manager_state::store::{CallStore, ProposeError, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::requests::ApiError;

/// After this time, the call fails, and names a node that has not followed.
const NODES_WAIT_MAX: Duration = Duration::from_secs(10);

pub(super) async fn carry_out(store: &CallStore, plan: PausePlan) -> Result<pb::PausedHosts, Status> {
    let PausePlan { changes, hosts } = plan;
    let mut index = store.read().index();
    if !changes.is_empty() {
        index = store.propose(Transaction { changes, at: sys::now() }).await.map_err(ApiError::Write)?;
    }
    drop(timeout(NODES_WAIT_MAX, store.until_edges_have(index)).await);
    let board = store.edges();
    let table = board.table.borrow().clone().filter(|_| *board.checked.borrow() >= index);
    let table = table.ok_or(ApiError::Write(ProposeError::NotLeader))?;
    let reports = board.reports.borrow().clone();
    let generation = table.generation.min(index);
    check_edges(&store.read(), &table.public, &reports, generation)?;
    Ok(pb::PausedHosts { hosts })
}
