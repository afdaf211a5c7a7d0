//! The stream between this agent and one manager.
#![expect(
    clippy::disallowed_methods,
    reason = "driver: starts the log listener, which ends with the link, and owns the stream's clock"
)]

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use skep_proto::model::{Moment, NodeId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::dispatcher_client::DispatcherClient;
use skep_proto::pb::manager_message::Message as FromManager;
use skep_proto::trust_mismatch::is_trust_mismatch;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::clock::wall;
use crate::client::{Connect, ConnectError};
use crate::logs;
use crate::sys::Executor;

/// Maximum number of queued outgoing messages. Only a few reports can be unacknowledged at a time,
/// so a full queue means that the connection hangs. Further heartbeats are then dropped, and the
/// agent soon closes the connection.
const OUTBOUND_MAX: usize = 32;

/// Maximum number of tasks that are measured at the same time. The other tasks wait.
const MEASUREMENTS_MAX: usize = 32;

/// An event of the stream.
pub(crate) enum LinkEvent {
    /// The stream is open.
    Connected,
    /// A message from the manager.
    Message(FromManager),
    /// The stream failed or was closed. The string says why.
    Lost(String),
    /// A manager of this cluster answered, but the manager or this node does not trust the
    /// certificate of the other side.
    TrustMismatch,
    /// The manager was not reached. The string says why.
    Unreachable(String),
}

/// An open stream.
struct Stream {
    outbound: Option<mpsc::Sender<pb::AgentMessage>>,
    inbound: Streaming<pb::ManagerMessage>,
    channel: Channel,
    /// Time when the hello message was sent, by the wall clock and by the monotonic clock.
    hello_sent: (Moment, Instant),
    /// Time when the last heartbeat was sent. `None` if the manager has already answered it.
    beat: Option<Instant>,
    /// The shortest measured time that a message needs to reach the manager.
    delay: Option<Duration>,
    logs: Option<AbortOnDropHandle<()>>,
    /// The last measurement for the autoscaler.
    measurement: Option<AbortOnDropHandle<()>>,
}

enum State {
    Idle,
    Connecting(BoxFuture<'static, Result<Stream, ConnectError>>),
    Open(Box<Stream>),
}

/// The connection to a manager: one open stream, one connection attempt, or neither.
pub(crate) struct SessionLink {
    connector: Arc<dyn Connect>,
    state: State,
}

impl SessionLink {
    pub(crate) fn new(connector: Arc<dyn Connect>) -> Self {
        Self { connector, state: State::Idle }
    }

    /// Begins to connect. Drops an existing stream.
    pub(crate) fn connect(&mut self, address: String, hello: pb::Hello) {
        let connector = Arc::clone(&self.connector);
        self.state = State::Connecting(open(connector, address, hello).boxed());
    }

    pub(crate) fn disconnect(&mut self) {
        self.state = State::Idle;
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle)
    }

    /// Returns whether the queue can accept another report.
    pub(crate) fn has_room(&self) -> bool {
        self.outbound().is_some_and(|out| out.capacity() > OUTBOUND_MAX / 2)
    }

    /// Sends a message if there is a stream and the queue is not full. Callers must check
    /// [`SessionLink::has_room`] first if the message must not be lost.
    pub(crate) fn send(&mut self, message: ToManager) {
        if let (State::Open(stream), ToManager::Heartbeat(_)) = (&mut self.state, &message) {
            stream.beat = Some(Instant::now());
        }
        if let Some(out) = self.outbound() {
            // If the channel is full or closed, the stream will soon be lost. The next session
            // sends everything again.
            let _ = out.try_send(pb::AgentMessage { message: Some(message) });
        }
    }

    /// Closes this side of the stream after the last message. The manager closes the other side.
    pub(crate) fn finish(&mut self) {
        match &mut self.state {
            State::Open(stream) => stream.outbound = None,
            _ => self.state = State::Idle,
        }
    }

    /// Starts to serve log subscriptions on the connection of the session. Also gives this
    /// connection to the executor.
    pub(crate) fn serve_logs(&mut self, node: NodeId, executor: Arc<dyn Executor>) {
        if let State::Open(stream) = &mut self.state {
            let channel = stream.channel.clone();
            let logs = logs::run::serve(channel.clone(), node, Arc::clone(&executor));
            let listener = tokio::spawn(async move {
                tokio::join!(logs, executor.serve_session(channel));
            });
            stream.logs = Some(AbortOnDropHandle::new(listener));
        }
    }

    /// Measures tasks in the background and sends the result. Ignores the request if the previous
    /// measurement is still running. Drops the result if the send queue is too full.
    pub(crate) fn measure(&mut self, request: pb::UsageRequest, executor: Arc<dyn Executor>) {
        let State::Open(stream) = &mut self.state else { return };
        if stream.measurement.as_ref().is_some_and(|last| !last.is_finished()) {
            return;
        }
        // A weak sender does not keep the stream open after the goodbye.
        let Some(outbound) = stream.outbound.as_ref().map(mpsc::Sender::downgrade) else { return };
        stream.measurement = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let measure = |probe| {
                let executor = Arc::clone(&executor);
                async move { executor.measure(&probe).await }
            };
            let measured = futures_util::stream::iter(request.tasks).map(measure).buffer_unordered(MEASUREMENTS_MAX);
            let tasks = measured.filter_map(std::future::ready).collect().await;
            if let Some(outbound) = outbound.upgrade().filter(|out| out.capacity() > OUTBOUND_MAX / 2) {
                let _ =
                    outbound.try_send(pb::AgentMessage { message: Some(ToManager::Usage(pb::UsageReport { tasks })) });
            }
        })));
    }

    /// Returns the wall-clock time at which the hello message was sent, and the time that has
    /// passed since then.
    pub(crate) fn hello_sent(&self) -> Option<(Moment, Duration)> {
        match &self.state {
            State::Open(stream) => Some((stream.hello_sent.0, stream.hello_sent.1.elapsed())),
            _ => None,
        }
    }

    /// Returns how long a message takes to reach the manager, or zero if this is not known yet.
    pub(crate) fn delay(&self) -> Duration {
        match &self.state {
            State::Open(stream) => stream.delay.unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }

    /// Records a measured delay of the connection. Only the minimum is kept, because longer delays
    /// can include queueing time on either machine.
    pub(crate) fn measured(&mut self, delay: Duration) {
        if let State::Open(stream) = &mut self.state {
            stream.delay = Some(stream.delay.map_or(delay, |known| known.min(delay)));
        }
    }

    fn receive(&mut self, message: FromManager) -> LinkEvent {
        if let (State::Open(stream), FromManager::HeartbeatAck(_)) = (&mut self.state, &message)
            && let Some(beat) = stream.beat.take()
        {
            self.measured(beat.elapsed() / 2);
        }
        LinkEvent::Message(message)
    }

    /// Returns the connection of the open stream, for other calls to the same manager.
    pub(crate) fn channel(&self) -> Option<Channel> {
        match &self.state {
            State::Open(stream) => Some(stream.channel.clone()),
            _ => None,
        }
    }

    fn outbound(&self) -> Option<&mpsc::Sender<pb::AgentMessage>> {
        match &self.state {
            State::Open(stream) => stream.outbound.as_ref(),
            _ => None,
        }
    }

    /// Waits for the next event. This method is cancel-safe.
    pub(crate) async fn next(&mut self) -> LinkEvent {
        match &mut self.state {
            State::Idle => std::future::pending().await,
            State::Connecting(attempt) => {
                let result = attempt.await;
                self.opened(result)
            }
            State::Open(stream) => match stream.inbound.message().await {
                Ok(Some(pb::ManagerMessage { message: Some(message) })) => self.receive(message),
                Ok(Some(_)) => LinkEvent::Lost("the manager sent a message that this version does not know".into()),
                Ok(None) => LinkEvent::Lost("the manager closed the session".into()),
                Err(status) => LinkEvent::Lost(status.to_string()),
            },
        }
    }

    fn opened(&mut self, result: Result<Stream, ConnectError>) -> LinkEvent {
        match result {
            Ok(stream) => {
                self.state = State::Open(Box::new(stream));
                LinkEvent::Connected
            }
            Err(error) => {
                self.state = State::Idle;
                let reason = skep_proto::chain::chain(&*error).to_string();
                match error.downcast_ref::<Status>() {
                    _ if is_trust_mismatch(&*error) => LinkEvent::TrustMismatch,
                    Some(_) => LinkEvent::Lost(reason),
                    None => LinkEvent::Unreachable(reason),
                }
            }
        }
    }
}

/// Opens a stream. The hello message is queued before the gRPC call, because a manager might not
/// answer the call until it has received this message.
async fn open(connector: Arc<dyn Connect>, address: String, mut hello: pb::Hello) -> Result<Stream, ConnectError> {
    let channel = connector.connect(&address).await?;
    let hello_sent = (wall(), Instant::now());
    hello.clock_ms = hello_sent.0.0;
    let (outbound, messages) = mpsc::channel(OUTBOUND_MAX);
    let hello = pb::AgentMessage { message: Some(ToManager::Hello(Box::new(hello))) };
    outbound.try_send(hello).expect("the channel is new and has room");
    let mut client = DispatcherClient::new(channel.clone()).max_decoding_message_size(MESSAGE_LEN_MAX);
    let inbound = client.session(ReceiverStream::new(messages)).await?.into_inner();
    Ok(Stream {
        outbound: Some(outbound),
        inbound,
        channel,
        hello_sent,
        beat: None,
        delay: None,
        logs: None,
        measurement: None,
    })
}

/// Maximum size of a message from a manager. Most messages are a hundred times smaller. The limit
/// is high, because a very large template cannot be split into several messages.
const MESSAGE_LEN_MAX: usize = 64 << 20;
