//! Calls the nodes through the links that they have opened (`skep_api::node_link`).

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use skep_api::node_link::{self, CALL_WINDOW, LINK_WINDOW};
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{Moment, NodeId, NodeState};
use skep_proto::pb::node_agent_client::NodeAgentClient;
use skep_proto::pb::{self, node_links_server};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::store::{Store, Topics};
use crate::sys;

/// A call waits this long for the link of a node, which may be on its way to a new leader.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The reason why a node has not done what it was asked. The text follows the name of the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeFailure {
    /// The node is down, or was removed.
    #[error("is down")]
    Down,
    /// The node has no link.
    #[error("is not connected")]
    Unconnected,
    /// The node has answered with this sentence.
    #[error("reports: {0}")]
    Refused(String),
    /// The call has broken, or its time is over. The node may still act.
    #[error("does not answer")]
    Silent,
}

/// The links of all nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeLinks {
    store: Store,
    open: Arc<Mutex<BTreeMap<NodeId, OpenLink>>>,
}

#[derive(Debug)]
struct OpenLink {
    /// Starts HTTP/2 at the first call.
    channel: LazyLock<Channel, Box<dyn FnOnce() -> Channel + Send>>,
    opened_at: Moment,
    ended: CancellationToken,
    _end: DropGuard,
}

impl NodeLinks {
    /// Creates a table without links.
    pub fn new(store: Store) -> Self {
        Self { store, open: Arc::default() }
    }

    /// Returns the nodes that have a link, each with the time at which it was opened.
    pub fn linked(&self) -> BTreeMap<NodeId, Moment> {
        let mut open = self.open.lock();
        open.retain(|_, link| !link.ended.is_cancelled());
        open.iter().map(|(node, link)| (*node, link.opened_at)).collect()
    }

    /// Makes a call to a node, and waits at most `limit` for its answer or for the beginning of its stream.
    ///
    /// # Errors
    /// If the node has no link, is late, or refuses the call.
    pub async fn ask<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: NodeId,
        limit: Duration,
        call: impl FnOnce(NodeAgentClient<Channel>) -> F,
    ) -> Result<T, NodeFailure> {
        let client = NodeAgentClient::new(self.channel(node).await?);
        match timeout(limit, call(client)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                Err(NodeFailure::Refused(shorten(status.message(), REASON_BYTES_MAX).replace(char::is_control, " ")))
            }
            _ => Err(NodeFailure::Silent),
        }
    }

    async fn channel(&self, id: NodeId) -> Result<Channel, NodeFailure> {
        let deadline = Instant::now() + CONNECT_TIME_MAX;
        while Instant::now() < deadline {
            if let Some(link) = self.open.lock().get(&id).filter(|link| !link.ended.is_cancelled()) {
                return Ok(Channel::clone(&link.channel));
            }
            if self.store.read().node(id).is_none_or(|node| node.status.state == NodeState::Down) {
                return Err(NodeFailure::Down);
            }
            sleep(LOOK_EVERY).await;
        }
        Err(NodeFailure::Unconnected)
    }

    /// Ends the links of lost and removed nodes, long before TCP would, and at last all links.
    pub async fn run(self, stop: CancellationToken) {
        let mut subscription = self.store.subscribe_to(Topics { nodes: true, ..Topics::NONE });
        while let Some(changed) = stop.run_until_cancelled(subscription.changed()).await {
            let state = self.store.read();
            let mut open = self.open.lock();
            for id in changed.nodes {
                // A node that returns opens its link before it is ready.
                let is_lost = |link: &OpenLink| {
                    state
                        .node(id)
                        .is_none_or(|it| it.status.state == NodeState::Down && it.status.since >= link.opened_at)
                };
                if open.get(&id).is_some_and(is_lost) {
                    open.remove(&id);
                }
            }
        }
        self.open.lock().clear();
    }
}

#[tonic::async_trait]
impl node_links_server::NodeLinks for NodeLinks {
    type OpenLinkStream = BoxStream<'static, Result<pb::LinkPart, Status>>;

    async fn open_link(
        &self,
        request: Request<Streaming<pb::LinkPart>>,
    ) -> Result<Response<Self::OpenLinkStream>, Status> {
        let node = self.store.calling_node(&request)?;
        let ((writer, parts), ended) = (node_link::outgoing(), CancellationToken::new());
        let inbound = request.into_inner().take_until(ended.clone().cancelled_owned());
        let mut socket = Some(TokioIo::new(node_link::socket(Box::pin(inbound), writer)));
        let connect = move || {
            let once =
                tower::service_fn(move |_| ready(socket.take().ok_or(io::Error::from(io::ErrorKind::BrokenPipe))));
            let endpoint = Endpoint::from_static("http://node").initial_stream_window_size(CALL_WINDOW);
            endpoint.initial_connection_window_size(LINK_WINDOW).connect_with_connector_lazy(once)
        };
        let (channel, _end) = (LazyLock::new(Box::new(connect) as Box<_>), ended.clone().drop_guard());
        self.open.lock().insert(node, OpenLink { channel, opened_at: sys::now(), ended: ended.clone(), _end });
        let end = ended.clone().drop_guard();
        let parts = parts.take_until(ended.cancelled_owned()).map(move |part| {
            let _held = &end;
            Ok(part)
        });
        Ok(Response::new(parts.boxed()))
    }
}
