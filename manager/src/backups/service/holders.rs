//! Introduces the nodes that use the target `nodes` to the holders of their repositories.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use parking_lot::Mutex;
use skep_proto::model::{NodeId, NodeState};
use skep_proto::pb;
use skep_proto::pb::backup_holders_server::BackupHolders;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{BackupService, RpcResult};
use crate::backups::{SnapshotError, holders};
use crate::store::State;

/// Maximum number of unsent orders for one holder. Further requests fail, and are repeated.
const QUEUE_MAX: usize = 32;

/// The nodes that accept orders.
pub(super) type HolderQueues = Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<pb::HolderOrder>>>>;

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
    let ip: Option<IpAddr> =
        state.node(client).and_then(|node| node.status.address.parse().ok().or_else(|| node.data_path_address()));
    let address = ip
        .map(|ip| ip.to_canonical())
        .zip(u16::try_from(request.port).ok())
        .ok_or_else(|| refused("this node has no address"))?;
    let address = SocketAddr::from(address).to_string();
    Ok((
        holder.id,
        pb::HolderOrder { client: client.to_bytes(), address, path: request.path, right: right.into(), holder_name },
    ))
}

#[tonic::async_trait]
impl BackupHolders for BackupService {
    type WatchHolderOrdersStream = BoxStream<'static, Result<pb::HolderOrder, Status>>;

    async fn watch_holder_orders(
        &self,
        request: Request<pb::WatchHolderOrdersRequest>,
    ) -> RpcResult<Self::WatchHolderOrdersStream> {
        let node = self.calling_node(&request)?;
        let (queue, orders) = mpsc::channel(QUEUE_MAX);
        let mut queues = self.holders.lock();
        queues.retain(|_, queue| !queue.is_closed());
        queues.insert(node, queue);
        Ok(Response::new(ReceiverStream::new(orders).map(Ok).take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn request_holder(&self, request: Request<pb::HolderRequest>) -> RpcResult<pb::HolderOrder> {
        let client = self.calling_node(&request)?;
        let is_listening = request.get_ref().port != 0;
        let (holder, order) = order(&self.store.read(), client, request.into_inner())?;
        if is_listening && self.holders.lock().get(&holder).is_none_or(|queue| queue.try_send(order.clone()).is_err()) {
            let name = order.holder_name;
            return Err(Status::unavailable(format!("node {name} does not answer; start its daemon")));
        }
        Ok(Response::new(order))
    }

    async fn end_handover(&self, request: Request<pb::HolderRequest>) -> RpcResult<pb::BackupReportReply> {
        let node = self.calling_node(&request)?;
        let path = request.into_inner().path;
        self.write(|state| Ok(Vec::from_iter(holders::after_handover(state, node, &path)))).await?;
        Ok(Response::new(pb::BackupReportReply {}))
    }

    async fn get_holder_duty(&self, request: Request<pb::HolderRequest>) -> RpcResult<pb::HolderDuty> {
        let node = self.calling_node(&request)?;
        // A former leader may not know that the node is the holder again.
        self.store.barrier().await.map_err(SnapshotError::Write)?;
        Ok(Response::new(holders::duty(&self.store.read(), node, &request.get_ref().path)))
    }
}
