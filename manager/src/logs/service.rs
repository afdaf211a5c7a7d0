//! The RPCs with which an agent receives subscriptions and sends log lines.

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use skep_proto::model::text::{REASON_BYTES_MAX, shorten};
use skep_proto::model::{NodeId, ParseIdError, TaskId};
use skep_proto::pb;
use skep_proto::pb::log_broker_server;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::broker::{LogBroker, LogEvent, NodeSubscription, SubscriptionId};
use super::error::LogError;
use crate::caller::Caller;
use crate::limits::LOG_SUBSCRIPTIONS_MAX;

impl LogBroker {
    fn identify_node<T>(&self, request: &Request<T>) -> Result<NodeId, LogError> {
        Ok(Caller::of(request.extensions()).require_node(&self.store.read())?.node)
    }

    /// Returns the subscription whose id is in the first message of a `Publish` stream.
    fn find_subscription(&self, first: &pb::PublishRequest, node: NodeId) -> Result<NodeSubscription, LogError> {
        let id: [u8; 16] = first.subscription.as_slice().try_into().map_err(|_| LogError::NoSubscription)?;
        let id = SubscriptionId::from_be_bytes(id);
        self.subscription(id, node).ok_or(LogError::UnknownSubscription)
    }
}

/// Adds the node id to each line. Rejects a line if its task is not in the subscription.
fn check_lines(subscription: &NodeSubscription, mut lines: Vec<pb::LogLine>) -> Result<Vec<pb::LogLine>, LogError> {
    for line in &mut lines {
        let task = TaskId::from_bytes(&line.task).map_err(|error: ParseIdError| LogError::Message(error))?;
        if !subscription.tasks.contains(&task) {
            return Err(LogError::ForeignTask { task });
        }
        line.node = subscription.node.to_bytes();
    }
    Ok(lines)
}

/// Sends the content of one message to the reader. Waits while the reader's queue is full.
async fn send_message(subscription: &NodeSubscription, message: pb::PublishRequest) -> Result<(), LogError> {
    let lines = check_lines(subscription, message.lines)?;
    let lines = (!lines.is_empty()).then_some(LogEvent::Lines(lines));
    let warning = shorten(&message.error, REASON_BYTES_MAX).into_owned();
    let warning = (!warning.is_empty()).then_some(LogEvent::Warning(warning));
    let caught_up = message.caught_up.then_some(LogEvent::CaughtUp);
    for event in lines.into_iter().chain(warning).chain(caught_up) {
        subscription.events.send(event).await.map_err(|_| LogError::UnknownSubscription)?;
    }
    Ok(())
}

/// Sends the content of all messages to the reader. Returns `Ok(false)` if the stream broke.
async fn send_messages(
    subscription: &NodeSubscription,
    first: pb::PublishRequest,
    mut rest: Streaming<pb::PublishRequest>,
) -> Result<bool, LogError> {
    send_message(subscription, first).await?;
    loop {
        match rest.message().await {
            Ok(Some(message)) => send_message(subscription, message).await?,
            Ok(None) => return Ok(true),
            Err(_) => return Ok(false),
        }
    }
}

#[tonic::async_trait]
impl log_broker_server::LogBroker for LogBroker {
    type ListenStream = BoxStream<'static, Result<pb::LogSubscription, Status>>;

    async fn listen(&self, request: Request<pb::ListenRequest>) -> Result<Response<Self::ListenStream>, Status> {
        let node = self.identify_node(&request)?;
        let (sender, receiver) = mpsc::channel(LOG_SUBSCRIPTIONS_MAX);
        // This also closes the node's previous `Listen` stream, by dropping its sender.
        self.set_listener(node, sender);
        let stream = ReceiverStream::new(receiver).take_until(self.stop.clone().cancelled_owned());
        Ok(Response::new(stream.boxed()))
    }

    async fn publish(
        &self,
        request: Request<Streaming<pb::PublishRequest>>,
    ) -> Result<Response<pb::PublishReply>, Status> {
        let node = self.identify_node(&request)?;
        let mut stream = request.into_inner();
        let first = stream.message().await?.ok_or(LogError::NoSubscription)?;
        let subscription = self.find_subscription(&first, node)?;
        let _ = subscription.events.send(LogEvent::Started).await;
        let result = tokio::select! {
            result = send_messages(&subscription, first, stream) => result,
            () = self.stop.cancelled() => Ok(false),
        };
        let _ = subscription.events.send(LogEvent::Ended(result == Ok(true))).await;
        result?;
        Ok(Response::new(pb::PublishReply {}))
    }
}
