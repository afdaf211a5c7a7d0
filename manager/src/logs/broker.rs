//! Connects the users who read logs with the agents that store these logs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_proto::model::{NodeId, TaskId};
use skep_proto::pb;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use crate::limits::LOG_READERS_MAX;
use crate::store::Store;

/// Id of a subscription.
pub type SubscriptionId = u128;

/// Sends log lines from agents to readers.
#[derive(Clone, Debug)]
pub struct LogBroker {
    pub(super) store: Store,
    pub(super) reader_permits: Arc<Semaphore>,
    pub(super) stop: CancellationToken,
    state: Arc<Mutex<BrokerState>>,
}

#[derive(Debug, Default)]
struct BrokerState {
    listeners: BTreeMap<NodeId, mpsc::Sender<Result<pb::LogSubscription, tonic::Status>>>,
    subscriptions: BTreeMap<SubscriptionId, NodeSubscription>,
}

/// A reader's subscription to the logs of some tasks of one node.
#[derive(Clone, Debug)]
pub(super) struct NodeSubscription {
    pub(super) node: NodeId,
    pub(super) tasks: BTreeSet<TaskId>,
    /// Sends events to the reader.
    pub(super) events: mpsc::Sender<LogEvent>,
}

/// An event of a subscription. The RPC that receives the log lines sends these events to the
/// reader.
#[derive(Debug)]
pub(super) enum LogEvent {
    /// The agent has started to answer.
    Started,
    /// Log lines, sorted by timestamp.
    Lines(Vec<pb::LogLine>),
    /// The agent has sent all lines that existed when the subscription started.
    CaughtUp,
    /// The agent cannot read some of the logs.
    Warning(String),
    /// The agent's stream has ended. The value is `true` if the agent has sent everything, and
    /// `false` if the stream broke.
    Ended(bool),
}

impl LogBroker {
    /// Creates a broker that serves readers and agents until `stop` is cancelled.
    #[must_use]
    pub fn new(store: Store, stop: CancellationToken) -> Self {
        Self { store, reader_permits: Arc::new(Semaphore::new(LOG_READERS_MAX)), stop, state: Arc::default() }
    }

    /// Registers the channel on which this node receives subscriptions. The channel replaces the
    /// node's previous channel.
    pub(super) fn set_listener(&self, node: NodeId, to: mpsc::Sender<Result<pb::LogSubscription, tonic::Status>>) {
        self.state.lock().listeners.insert(node, to);
    }

    /// Sends a subscription to its node and stores the subscription. Returns `false` and stores
    /// nothing if the node is not connected, or if the node's queue is full.
    pub(super) fn subscribe(
        &self,
        id: SubscriptionId,
        subscription: NodeSubscription,
        options: pb::LogOptions,
    ) -> bool {
        let tasks = subscription.tasks.iter().map(|task| task.to_bytes()).collect();
        let message =
            pb::LogSubscription { id: id.to_be_bytes().to_vec(), tasks, options: Some(options), close: false };
        let mut state = self.state.lock();
        let is_sent = state.listeners.get(&subscription.node).is_some_and(|to| to.try_send(Ok(message)).is_ok());
        if is_sent {
            state.subscriptions.insert(id, subscription);
        }
        is_sent
    }

    /// Looks up a subscription by id. Returns `None` if the subscription does not belong to `node`.
    pub(super) fn subscription(&self, id: SubscriptionId, node: NodeId) -> Option<NodeSubscription> {
        self.state.lock().subscriptions.get(&id).filter(|subscription| subscription.node == node).cloned()
    }

    /// Ends a subscription and notifies its node.
    pub(super) fn close(&self, id: SubscriptionId) {
        let mut state = self.state.lock();
        let Some(subscription) = state.subscriptions.remove(&id) else { return };
        if let Some(listener) = state.listeners.get(&subscription.node) {
            let close = pb::LogSubscription { id: id.to_be_bytes().to_vec(), close: true, ..Default::default() };
            // If the agent's queue is full, the close message is dropped. The agent still stops,
            // because it gets an error when it sends its next lines.
            let _ = listener.try_send(Ok(close));
        }
    }
}
