//! RPCs that start a run of a job, or rebalance the tasks of a service.

use std::sync::atomic::{AtomicU64, Ordering};

use skep_proto::model::{Moment, NodeId, RunCause, Service, Slot};
use skep_proto::pb;

use super::control::ControlService;
use crate::api::{ApiError, lookup};
use crate::balance::{self, Move};
use crate::store::{Change, State, Transaction};
use crate::sys;

impl ControlService {
    pub(super) async fn begin_run(&self, word: &str) -> Result<pb::RunJobReply, ApiError> {
        let iteration = AtomicU64::new(0);
        let change = |state: &State| {
            let service = lookup::service(state, word)?;
            let refuse = |reason: &str| not_possible("run", service, reason);
            let mut status = service.job_status.clone().ok_or_else(|| refuse("it is not a job"))?;
            if let Some(obstacle) = status.obstacle(service.spec.job.concurrency) {
                return Err(refuse(&format!("{obstacle}; wait for the end, or change --concurrency-policy")));
            }
            status.begin_run((&service.spec, service.spec_version), RunCause::User, sys::now());
            iteration.store(status.runs.last().map_or(0, |run| run.iteration), Ordering::Relaxed);
            Ok(Change::SetJobStatus { service: service.id, if_version: service.meta.version, status: Box::new(status) })
        };
        self.propose_newest(change).await?;
        Ok(pb::RunJobReply { iteration: iteration.into_inner() })
    }

    pub(super) async fn rebalance(&self, request: &pb::RebalanceRequest) -> Result<pb::RebalanceReply, ApiError> {
        let (reply, transaction) = plan_rebalance(&self.store.read(), request)?;
        if let Some(transaction) = transaction {
            self.store.propose(transaction).await?;
        }
        Ok(reply)
    }
}

/// Plans a rebalance. Returns the reply, and the transaction that starts to move the first tasks.
fn plan_rebalance(
    state: &State,
    request: &pb::RebalanceRequest,
) -> Result<(pb::RebalanceReply, Option<Transaction>), ApiError> {
    let service = lookup::service(state, &request.r#ref)?;
    if let Some(reason) = balance::obstacle(service) {
        return Err(not_possible("rebalance", service, reason));
    }
    let unfinished = balance::unfinished(state, service);
    let moves =
        if unfinished == 0 { balance::moves(state, service, balance::MOVES_MAX, Moment(u64::MAX)) } else { Vec::new() };
    let begun = if request.dry_run { 0 } else { moves.len().min(balance::moves_at_once(service)) };
    let name = |node: Option<NodeId>| node.and_then(|id| state.node(id)).map(|node| node.description.hostname.clone());
    let planned = |it: &Move<'_>| pb::PlannedMove {
        slot: if let Slot::Replica(number) = it.task.slot { number } else { 0 },
        from: name(it.task.node).unwrap_or_default(),
        to: name(Some(it.to)).unwrap_or_default(),
    };
    let reply = pb::RebalanceReply {
        moves: moves.iter().map(planned).collect(),
        begun: u32::try_from(begun).unwrap_or(u32::MAX),
        unfinished: u32::try_from(unfinished).unwrap_or(u32::MAX),
        last_move: service.placement_status.last_move.as_ref().map(Into::into),
    };
    Ok((reply, balance::begin(state, service, &moves[..begun], sys::now(), sys::seed())))
}

fn not_possible(action: &'static str, service: &Service, reason: &str) -> ApiError {
    ApiError::NotPossible { action, name: service.spec.name.to_string(), reason: reason.to_owned() }
}
