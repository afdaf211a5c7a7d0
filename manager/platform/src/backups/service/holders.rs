//! Introduces the nodes that use the target `nodes` to the holders of their repositories.

use std::net::SocketAddr;
use std::time::Duration;

use skep_proto::model::{NodeId, NodeState};
use skep_proto::pb;
use skep_proto::pb::backup_holders_server::BackupHolders;
use tonic::{Request, Response, Status};

use super::{RpcResult, write};
use crate::answers::transfer_address;
use crate::backups::{SnapshotError, holders};
use skep_manager_state::net::NodeLinks;
use skep_manager_state::store::{State, Store};

/// A request fails if the holder has not taken it after this time. The client repeats it.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// The gRPC service `BackupHolders`.
#[derive(Debug)]
pub struct HolderService(pub Store, pub NodeLinks);

fn order(state: &State, client: NodeId, request: pb::HolderRequest) -> Result<(NodeId, pb::HolderOrder), Status> {
    let refused = |reason: &str| Status::failed_precondition(reason);
    let holder = NodeId::from_bytes(&request.holder).ok().and_then(|id| state.node(id));
    let holder = holder.ok_or_else(|| refused("the node that kept the copy was removed"))?;
    let holder_name = holder.description.hostname.clone();
    if holder.status.state == NodeState::Down {
        return Err(refused(&format!("node {holder_name}, which keeps the copy, is down")));
    }
    let right = holders::right(state, client, holder.id, &request.path);
    let right = right.ok_or_else(|| refused("the target was removed, or the job has ended"))?;
    let address = transfer_address(state, client).zip(u16::try_from(request.port).ok());
    let address = SocketAddr::from(address.ok_or_else(|| refused("this node has no address"))?).to_string();
    Ok((
        holder.id,
        pb::HolderOrder { client: client.to_bytes(), address, path: request.path, right: right.into(), holder_name },
    ))
}

#[tonic::async_trait]
impl BackupHolders for HolderService {
    async fn request_holder(&self, request: Request<pb::HolderRequest>) -> RpcResult<pb::HolderOrder> {
        let client = self.0.calling_node(&request)?;
        let is_listening = request.get_ref().port != 0;
        let (holder, order) = order(&self.0.read(), client, request.into_inner())?;
        if is_listening {
            let (name, order) = (&order.holder_name, order.clone());
            let asking = self.1.ask(holder, ANSWER_TIME_MAX, |mut it| async move { it.serve_repository(order).await });
            asking
                .await
                .map_err(|failure| Status::unavailable(format!("node {name}, which keeps the copy, {failure}")))?;
        }
        Ok(Response::new(order))
    }

    async fn end_handover(&self, request: Request<pb::HolderRequest>) -> RpcResult<pb::BackupReportReply> {
        let node = self.0.calling_node(&request)?;
        let path = request.into_inner().path;
        write(&self.0, |state| Ok(Vec::from_iter(holders::after_handover(state, node, &path)))).await?;
        Ok(Response::new(pb::BackupReportReply {}))
    }

    async fn get_holder_duty(&self, request: Request<pb::HolderRequest>) -> RpcResult<pb::HolderDuty> {
        let node = self.0.calling_node(&request)?;
        // A former leader may not know that the node is the holder again.
        self.0.barrier().await.map_err(SnapshotError::Write)?;
        Ok(Response::new(holders::duty(&self.0.read(), node, &request.get_ref().path)))
    }
}
