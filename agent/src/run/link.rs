//! The stream between this agent and one manager.
#![expect(
    clippy::disallowed_methods,
    reason = "driver: starts the executor's calls, which end with the link, and owns the stream's clock"
)]

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use skep_proto::model::moment::millis;
use skep_proto::model::time::{ClockOffset, clock_offset};
use skep_proto::model::{ClusterEpoch, Moment};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::dispatcher_client::DispatcherClient;
use skep_proto::pb::manager_message::Message as FromManager;
use skep_proto::proof::{epoch_name, proves, removed_name};
use skep_proto::trust_mismatch::is_trust_mismatch;
use skep_runtime::watchdog::refresh_file::boot_id;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::clock::wall;
use crate::client::{Connect, ConnectError};
use crate::identity::Identity;
use crate::session::ManagerSession;
use crate::sys::Executor;

/// Maximum number of queued outgoing messages. The queue fills up only if the connection hangs,
/// because the agent sends only a few reports before it waits for an acknowledgement. If the queue
/// is full, the agent drops heartbeats and soon closes the connection.
const OUTBOUND_MAX: usize = 32;

/// Maximum number of tasks that are measured at the same time. The other tasks wait.
const MEASUREMENTS_MAX: usize = 32;

/// The agent logs a warning if its clock differs from the manager's clock by this many
/// milliseconds. With such a difference, the logs of two machines are hard to compare.
const CLOCK_OFF_MS: u64 = 1_000;

/// An event of the stream.
#[expect(clippy::large_enum_variant, reason = "nearly all events are messages, and none is stored")]
pub(crate) enum LinkEvent {
    /// The stream is open.
    Connected,
    /// A message from the manager.
    Message(FromManager),
    /// The stream failed or was closed. The string says why.
    Lost(String),
    /// A manager of this cluster answered, but one side does not trust the other side's
    /// certificate.
    TrustMismatch,
    /// The manager could not be reached. The string says why.
    Unreachable(String),
}

/// An open stream.
struct LinkStream {
    outbound: Option<mpsc::Sender<pb::AgentMessage>>,
    inbound: Streaming<pb::ManagerMessage>,
    channel: Channel,
    /// Time when the hello message was sent, as a pair of wall-clock time and monotonic time.
    hello_sent: (Moment, Instant),
    /// Time when the last heartbeat was sent. `None` if the manager has already answered it.
    beat: Option<Instant>,
    /// The lowest measured one-way latency to the manager.
    delay: Option<Duration>,
    calls: Option<AbortOnDropHandle<()>>,
    /// The background job that measures task usage for the autoscaler's latest request.
    measurement: Option<AbortOnDropHandle<()>>,
}

impl LinkStream {
    /// Records a latency measurement. Only the minimum is kept, because higher values can include
    /// queueing time on either machine.
    fn measured(&mut self, delay: Duration) {
        self.delay = Some(self.delay.map_or(delay, |known| known.min(delay)));
    }

    fn receive(&mut self, message: FromManager) -> LinkEvent {
        if let FromManager::HeartbeatAck(_) = message
            && let Some(beat) = self.beat.take()
        {
            self.measured(beat.elapsed() / 2);
        }
        LinkEvent::Message(message)
    }
}

enum LinkState {
    Idle,
    Connecting(BoxFuture<'static, Result<LinkStream, ConnectError>>),
    Open(Box<LinkStream>),
}

/// The connection to a manager: one open stream, one connection attempt, or neither.
pub(crate) struct SessionLink {
    connector: Arc<dyn Connect>,
    state: LinkState,
}

impl SessionLink {
    pub(crate) fn new(connector: Arc<dyn Connect>) -> Self {
        Self { connector, state: LinkState::Idle }
    }

    /// Begins to connect. Drops an existing stream.
    pub(crate) fn connect(&mut self, address: String, hello: pb::Hello, extra_time: Duration) {
        let connector = Arc::clone(&self.connector);
        self.state = LinkState::Connecting(open(connector, address, hello, extra_time).boxed());
    }

    pub(crate) fn disconnect(&mut self) {
        self.state = LinkState::Idle;
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.state, LinkState::Idle)
    }

    /// Returns whether the queue can accept another report.
    pub(crate) fn has_room(&self) -> bool {
        let LinkState::Open(stream) = &self.state else { return false };
        stream.outbound.as_ref().is_some_and(|out| out.capacity() > OUTBOUND_MAX / 2)
    }

    /// Sends a message if there is a stream and the queue is not full. Callers must check
    /// [`SessionLink::has_room`] first if the message must not be lost.
    pub(crate) fn send(&mut self, mut message: ToManager) {
        let LinkState::Open(stream) = &mut self.state else { return };
        if let ToManager::Heartbeat(heartbeat) = &mut message {
            // Add the wall-clock time. The state machine cannot do this, because its clock is monotonic
            // and may differ from the wall clock.
            heartbeat.clock_ms = wall().0;
            heartbeat.delay_ms = stream.delay.map_or(0, millis);
            stream.beat = Some(Instant::now());
        }
        if let Some(out) = &stream.outbound {
            // If the channel is full or closed, the stream will soon be lost. The next session
            // sends everything again.
            let _ = out.try_send(pb::AgentMessage { message: Some(message) });
        }
    }

    /// Closes this side of the stream after the last message. The manager closes the other side.
    pub(crate) fn finish(&mut self) {
        match &mut self.state {
            LinkState::Open(stream) => stream.outbound = None,
            _ => self.state = LinkState::Idle,
        }
    }

    /// Gives the connection of the session to the executor.
    pub(crate) fn share(&mut self, executor: Arc<dyn Executor>) {
        if let LinkState::Open(stream) = &mut self.state {
            let channel = stream.channel.clone();
            stream.calls =
                Some(AbortOnDropHandle::new(tokio::spawn(async move { executor.serve_session(channel).await })));
        }
    }

    /// Handles the parts of a manager's message that do not involve the state machine: logging, the
    /// clock check, orders for data and usage requests.
    pub(crate) fn inspect(&mut self, message: &FromManager, manager: &str, executor: &Arc<dyn Executor>) {
        match message {
            FromManager::EndSession(pb::EndSession { reason, is_copy: true, .. }) => {
                tracing::warn!(manager, reason, "the manager refused this machine");
            }
            FromManager::EndSession(pb::EndSession { reason, removed, leader, .. }) => {
                tracing::info!(manager, reason, removed, leader, "the manager ended the session");
            }
            FromManager::Welcome(welcome) => self.compare_clocks(welcome, manager),
            FromManager::Assignments(page) => executor.take_data_orders(page),
            FromManager::UsageRequest(request) => self.measure(request.clone(), Arc::clone(executor)),
            _ => {}
        }
    }

    /// Measures tasks in the background and sends the result. Ignores the request if the previous
    /// measurement is still running. Drops the result if the send queue is too full.
    fn measure(&mut self, request: pb::UsageRequest, executor: Arc<dyn Executor>) {
        let LinkState::Open(stream) = &mut self.state else { return };
        if stream.measurement.as_ref().is_some_and(|last| !last.is_finished()) {
            return;
        }
        // Use a weak sender, so that the measurement does not keep the stream open after the
        // goodbye message.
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

    /// Measures the connection latency, and warns about clock skew between this node and the
    /// manager.
    fn compare_clocks(&mut self, welcome: &pb::Welcome, manager: &str) {
        let LinkState::Open(stream) = &mut self.state else { return };
        let (sent, round) = (stream.hello_sent.0, stream.hello_sent.1.elapsed());
        let (received, answered) = (Moment(welcome.hello_ms), Moment(welcome.clock_ms));
        let Some(ClockOffset { ahead_ms, delay }) = clock_offset(sent, round, received, answered) else { return };
        stream.measured(delay);
        if ahead_ms.unsigned_abs() >= CLOCK_OFF_MS {
            tracing::warn!(manager, ahead_ms, "this machine's clock differs from the manager's by more than a second");
        }
    }

    /// Returns the connection of the open stream, for other calls to the same manager.
    pub(crate) fn channel(&self) -> Option<Channel> {
        match &self.state {
            LinkState::Open(stream) => Some(stream.channel.clone()),
            _ => None,
        }
    }

    /// Waits for the next event. This method is cancel-safe.
    pub(crate) async fn next(&mut self) -> LinkEvent {
        match &mut self.state {
            LinkState::Idle => std::future::pending().await,
            LinkState::Connecting(attempt) => {
                let result = attempt.await;
                self.opened(result)
            }
            LinkState::Open(stream) => match stream.inbound.message().await {
                Ok(Some(pb::ManagerMessage { message: Some(message) })) => stream.receive(message),
                Ok(Some(_)) => LinkEvent::Lost("the manager sent a message that this version does not know".into()),
                Ok(None) => LinkEvent::Lost("the manager closed the session".into()),
                Err(status) => LinkEvent::Lost(status.to_string()),
            },
        }
    }

    fn opened(&mut self, result: Result<LinkStream, ConnectError>) -> LinkEvent {
        match result {
            Ok(stream) => {
                self.state = LinkState::Open(Box::new(stream));
                LinkEvent::Connected
            }
            Err(error) => {
                self.state = LinkState::Idle;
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

/// Removes unproven claims from a manager's message. A manager can claim that there is a newer
/// epoch, or that this node was removed. Each of these claims needs a proof: a signature made with
/// the cluster's root key.
///
/// The proof protects against a removed manager, which still has a valid certificate but cannot
/// create proofs. With a false epoch, such a manager could make this node ignore all other
/// managers. With a false removal message, it could make this node leave the cluster.
pub(super) fn without_unproven_claims(
    message: FromManager,
    session: &ManagerSession,
    identity: &Identity,
) -> FromManager {
    let (known, manager) = (session.epoch(), session.manager());
    let is_proven = |proof: &str, name: String| proves(proof, &identity.root, &name, wall());
    match message {
        FromManager::Welcome(welcome)
            if ClusterEpoch(welcome.epoch) > known
                && !is_proven(&welcome.proof, epoch_name(identity.cluster, ClusterEpoch(welcome.epoch))) =>
        {
            tracing::warn!(manager, epoch = welcome.epoch, "ignored the manager's epoch: it has no valid proof");
            FromManager::Welcome(pb::Welcome { epoch: known.0, ..welcome })
        }
        FromManager::EndSession(words)
            if words.removed && !is_proven(&words.proof, removed_name(identity.cluster, identity.node)) =>
        {
            tracing::warn!(manager, "ignored a manager's message that this node was removed: it has no valid proof");
            FromManager::EndSession(pb::EndSession { removed: false, ..words })
        }
        other => other,
    }
}

/// Opens a stream. The hello message is queued before the gRPC call, because a manager might not
/// answer the call until it has received this message.
async fn open(
    connector: Arc<dyn Connect>,
    address: String,
    mut hello: pb::Hello,
    extra_time: Duration,
) -> Result<LinkStream, ConnectError> {
    let channel = connector.connect_with_extra_time(&address, extra_time).await?;
    let hello_sent = (wall(), Instant::now());
    hello.clock_ms = hello_sent.0.0;
    hello.machine = machine_id().unwrap_or_default();
    let (outbound, messages) = mpsc::channel(OUTBOUND_MAX);
    let hello = pb::AgentMessage { message: Some(ToManager::Hello(Box::new(hello))) };
    outbound.try_send(hello).expect("the channel is new and has room");
    let mut client = DispatcherClient::new(channel.clone()).max_decoding_message_size(MESSAGE_LEN_MAX);
    let inbound = client.session(ReceiverStream::new(messages)).await?.into_inner();
    Ok(LinkStream {
        outbound: Some(outbound),
        inbound,
        channel,
        hello_sent,
        beat: None,
        delay: None,
        calls: None,
        measurement: None,
    })
}

/// Returns a text that differs between two machines, and after each boot. A machine can be a system
/// container, which shares the boot id of its host, but has its own network namespace.
fn machine_id() -> std::io::Result<String> {
    Ok(format!("{} {}", boot_id()?, std::fs::read_link("/proc/self/ns/net")?.display()))
}

/// Maximum size of a message from a manager. Most messages are a hundred times smaller. The limit
/// is high, because a very large template cannot be split into several messages.
const MESSAGE_LEN_MAX: usize = 64 << 20;
