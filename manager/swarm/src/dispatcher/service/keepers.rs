//! The Keeper service. It passes each report to the leader's loops.

use std::time::Duration;

use skep_proto::model::NodeState;
use skep_proto::pb;
use tonic::{Request, Response, Status};

use super::super::absence::{ended_tasks, running_tasks};
use super::super::admission::StreamAdmission;
use super::super::batch::PendingWrite;
use super::Dispatcher;
use skep_manager_state::caller::Caller;

#[tonic::async_trait]
impl pb::keeper_server::Keeper for Dispatcher {
    /// Needs no confirmation of the leadership, because a former leader cannot commit any result.
    async fn report_absence(&self, request: Request<pb::AbsenceReport>) -> Result<Response<pb::AbsenceReply>, Status> {
        let caller = Caller::of(request.extensions());
        caller.require_node(&self.store.read()).map_err(super::DispatchError::from)?;
        let channels = self.channels().await;
        let (StreamAdmission::Served(node), Some(channels)) = (self.admit(caller, true)?, channels) else {
            return Ok(Response::new(pb::AbsenceReply::default()));
        };
        let report = request.into_inner();
        // Ignore errors: they mean that this manager has lost leadership, and the keeper reports to
        // the next leader too.
        let _ = channels.absences.send((node, Duration::from_millis(report.away_ms))).await;
        let ended = ended_tasks(&self.store.read(), node, report);
        if !ended.is_empty() {
            let _ = channels.writes.send(PendingWrite::Statuses(ended)).await;
        }
        let state = self.store.read();
        Ok(Response::new(pb::AbsenceReply {
            running: running_tasks(&state, node).map(|task| task.id.to_bytes()).collect(),
            is_over: state.node(node).is_none_or(|node| node.status.state == NodeState::Down),
        }))
    }
}
