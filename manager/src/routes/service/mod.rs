//! The gRPC services `Routes` and `EdgeAgent`.

mod calls;
mod feed;
mod logs;
mod pause;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use skep_proto::model::NodeId;
use skep_proto::pb;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::store::Store;

/// A node that has not answered a question after this time is left out.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// A question to a node, and the channel for its answer.
type OpenQuestion = (pb::EdgeQuestion, oneshot::Sender<pb::EdgeReply>);

/// Answers the users' calls about routes, and feeds the edges.
#[derive(Clone, Debug)]
pub(crate) struct RouteService {
    store: Store,
    /// Passes questions to the newest stream of each node.
    streams: Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<OpenQuestion>>>>,
}

impl RouteService {
    /// Creates the services. Their streams end with the leader's loop.
    pub(crate) fn new(store: Store) -> Self {
        Self { store, streams: Arc::default() }
    }

    /// Asks all nodes that accept clients, and returns their answers.
    async fn ask(&self, question: impl Fn(NodeId) -> pb::EdgeQuestion) -> Vec<(NodeId, Option<pb::EdgeReply>)> {
        let table = self.store.edges().table.borrow().clone().unwrap_or_default();
        let mut answers = Vec::new();
        for &node in &table.public {
            let (sender, answer) = oneshot::channel();
            if let Some(stream) = self.streams.lock().get(&node) {
                drop(stream.try_send((question(node), sender)));
            }
            answers.push(async move { (node, timeout(ANSWER_TIME_MAX, answer).await.ok().and_then(Result::ok)) });
        }
        join_all(answers).await
    }
}
