//! The Session RPC. For each session, one async task connects the node's stream, the session's
//! state machine and the leader's loops.

mod arrival;
mod keepers;
mod open_session;

use std::sync::Arc;
use std::time::Duration;

use crate::platform::SharedRules;
use skep_proto::model::moment::millis;
use skep_proto::model::{ClusterEpoch, Moment, NodeId, SessionId};
use skep_proto::pb;
use skep_proto::pb::manager_message::Message as ToAgent;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{StreamAdmission, admit, leader_address, redirect, removed};
use super::batch::PendingWrite;
use super::error::DispatchError;
use super::intake::AgentHello;
use super::node_monitor::{SessionEnd, SessionEvent};
use super::registry::{SessionHandle, SessionRegistry};
use super::session::say;
use super::settings::SessionSettings;
use arrival::Arrival;
use open_session::OpenSession;
use skep_manager_state::caller::{Caller, PeerAddress};
use skep_manager_state::group::{Leadership, Predecessor};
use skep_manager_state::proof::{Claim, proof};
use skep_manager_state::store::Store;
use skep_manager_state::sys::{self, Clock};

/// Maximum number of messages in the send queue of one connection. Further messages wait in the
/// session. The session computes no new messages until all waiting messages are sent.
const OUT_MAX: usize = 4;
/// While there is no leader, a manager keeps an agent's stream open for at most this long. Waiting
/// stops agents from reconnecting repeatedly during an election. This time is longer than an
/// election, and shorter than the agent's timeout for the `Welcome` message.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);

/// The sending side of a stream to an agent.
type Outgoing = mpsc::Sender<Result<pb::ManagerMessage, Status>>;

/// The Dispatcher service. It always accepts streams, but opens sessions only while
/// [`Dispatcher::run`] runs.
#[derive(Clone, Debug)]
pub struct Dispatcher {
    pub(super) store: Store,
    rules: SharedRules,
    pub(super) registry: SessionRegistry,
    /// The streams that have no session yet.
    arrivals: SessionRegistry,
    pub(super) clock: Clock,
    pub(super) channels: watch::Sender<Option<TermChannels>>,
    own: u64,
    leader: watch::Receiver<Option<u64>>,
    /// The previous leader, if known.
    pub(super) before: Option<Predecessor>,
}

/// The channels through which sessions reach the leader's loops during one Raft term.
#[derive(Clone, Debug)]
pub(super) struct TermChannels {
    pub(super) writes: mpsc::Sender<PendingWrite>,
    pub(super) events: mpsc::Sender<QueuedEvent>,
    /// The nodes whose keepers have reported, each with the time that its daemon has been away.
    pub(super) absences: mpsc::Sender<(NodeId, Duration)>,
    pub(super) settings: watch::Receiver<SessionSettings>,
    pub(super) confirmations: mpsc::Sender<(Arc<SessionHandle>, u64)>,
    pub(super) sessions: TaskTracker,
    /// Cancelled at the end of the term.
    pub(super) stop: CancellationToken,
}

/// An event for the monitor, which drops the guard when it has queued the writes of the event.
pub(super) type QueuedEvent = (SessionEvent, DropGuard);

impl TermChannels {
    /// Passes an event to the monitor. The token is cancelled when no later write can overtake those of the event.
    async fn send_event(&self, event: SessionEvent) -> CancellationToken {
        let queued = CancellationToken::new();
        // Ignore an error: it means that this manager has lost leadership, so the session will end
        // anyway.
        let _ = self.events.send((event, queued.clone().drop_guard())).await;
        queued
    }
}

impl Dispatcher {
    /// Creates the service. `own` is the Raft id of this manager. `leader` contains the Raft id of
    /// the current leader.
    #[must_use]
    pub fn new(store: Store, rules: SharedRules, own: u64, leader: watch::Receiver<Option<u64>>) -> Self {
        let (registry, channels) = (SessionRegistry::default(), watch::Sender::new(None));
        Self {
            store,
            rules,
            registry,
            arrivals: SessionRegistry::default(),
            clock: Clock::start(),
            channels,
            own,
            leader,
            before: None,
        }
    }

    /// Returns a clone of this service for the Raft term that this manager has just won. The
    /// leader's loops use this clone.
    #[must_use]
    pub fn in_term(&self, won: Leadership) -> Self {
        Self { store: self.store.in_term(won.term), before: won.before, ..self.clone() }
    }

    fn admit(&self, caller: Caller, leads: bool) -> Result<StreamAdmission, DispatchError> {
        Ok(admit(caller, leads, &self.store.read())?)
    }

    /// Confirms that this manager is still the leader, and then decides whether to serve the
    /// stream.
    ///
    /// A quorum must confirm the leadership, because this manager may have been replaced without
    /// knowing it. With its stale state, this manager could restart a task that has ended, or
    /// wrongly tell a new node that the node was removed. Concurrent streams share one
    /// confirmation.
    async fn admit_as_leader(&self, caller: Caller) -> Result<StreamAdmission, DispatchError> {
        match self.store.barrier().await {
            Ok(()) => self.admit(caller, true),
            Err(_) => Ok(StreamAdmission::Redirected),
        }
    }

    /// Returns the message that ends a session because this manager is not the leader.
    pub(super) fn redirect(&self) -> pb::EndSession {
        redirect(&self.store.read(), self.own, *self.leader.borrow())
    }

    /// Returns the channels for the current term. Waits while no leader is known. Returns `None` if
    /// another manager is the leader, or if no leader is elected in time.
    async fn channels(&self) -> Option<TermChannels> {
        let (mut channels, mut leader) = (self.channels.subscribe(), self.leader.clone());
        let decided = async {
            loop {
                let open = channels.borrow_and_update().clone();
                let known = *leader.borrow_and_update();
                let has_other_leader = leader_address(&self.store.read(), self.own, known).is_some();
                if open.is_some() || has_other_leader {
                    return open;
                }
                tokio::select! {
                    Ok(()) = channels.changed() => {}
                    Ok(()) = leader.changed() => {}
                    else => return None,
                }
            }
        };
        tokio::time::timeout(ELECTION_TIME_MAX, decided).await.ok().flatten()
    }
}

#[tonic::async_trait]
impl pb::dispatcher_server::Dispatcher for Dispatcher {
    type SessionStream = ReceiverStream<Result<pb::ManagerMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (caller, opened_at) = (Caller::of(request.extensions()), sys::now());
        self.admit(caller, false)?;
        let channels = self.channels().await;
        // Check again, because the node may have been removed during the wait.
        let mut admission = self.admit(caller, channels.is_some())?;
        if !matches!(admission, StreamAdmission::Redirected) {
            admission = self.admit_as_leader(caller).await?;
        }
        let (out, stream) = mpsc::channel(OUT_MAX);
        match (admission, channels) {
            (StreamAdmission::Served(node), Some(channels)) => {
                let peer = PeerAddress::of(request.extensions());
                let agent_stream =
                    AgentStream { dispatcher: self.clone(), channels: channels.clone(), node, peer, opened_at };
                channels.sessions.spawn(agent_stream.run(request.into_inner(), out));
            }
            (StreamAdmission::Refused(node, end_session), _) => {
                send_end(&out, with_removal_proof(&self.store, node, end_session))
            }
            (StreamAdmission::Served(_) | StreamAdmission::Redirected, _) => send_end(&out, self.redirect()),
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Rejects a stream without opening a session. Sends `end_session` as the stream's only message.
fn send_end(out: &Outgoing, end_session: pb::EndSession) {
    // The channel is new and has room, so this fails only if the agent has closed the stream.
    let _ = out.try_send(Ok(say(ToAgent::EndSession(end_session))));
}

/// The gRPC stream between one agent and this manager.
struct AgentStream {
    dispatcher: Dispatcher,
    channels: TermChannels,
    node: NodeId,
    peer: Option<PeerAddress>,
    /// Time at which the stream was opened. This also counts as the arrival time of the `Hello`
    /// message, even if this manager read the message later.
    opened_at: Moment,
}

impl AgentStream {
    async fn run(self, mut inbound: Streaming<pb::AgentMessage>, out: Outgoing) {
        let (clock, registry) = (&self.dispatcher.clock, &self.dispatcher.registry);
        let session = SessionId::new(sys::random_bits());
        let Some(arrived) = self.arrive(session, &mut inbound, &out).await else { return };
        let handle = Arc::new(SessionHandle::of_machine(session, clock.now(), arrived.machine.clone()));
        registry.register(self.node, Arc::clone(&handle));
        let end = self.serve(&handle, arrived, inbound, out).await;
        tracing::debug!(node.id = %self.node, %session, ?end, "session ended");
        let now = clock.now();
        if registry.unregister(self.node, session, now) {
            let ended = SessionEvent::Ended { node: self.node, end, heard: handle.last_heard(now) };
            self.channels.send_event(ended).await;
        }
    }

    async fn serve(
        &self,
        handle: &Arc<SessionHandle>,
        Arrival { hello, earlier, price, .. }: Arrival,
        inbound: Streaming<pb::AgentMessage>,
        out: Outgoing,
    ) -> SessionEnd {
        // The removal of a node ends only a registered session.
        if self.dispatcher.store.read().node(self.node).is_none() {
            handle.end(removed());
        }
        tokio::select! {
            biased;
            end_session = handle.ended() => return close(&out, with_removal_proof(&self.dispatcher.store, self.node, end_session)),
            () = self.channels.stop.cancelled() => return close(&out, self.dispatcher.redirect()),
            () = self.charge_hello(handle, price) => {}
        }
        if self.dispatcher.store.set_unproven_epoch(hello.epoch, hello.managers.clone()) {
            tracing::warn!(node.id = %self.node, "refused a node's session: the node knows a later epoch of the cluster than this manager");
            return close(&out, self.dispatcher.redirect());
        }
        let described = self.report_start(&hello).await;
        tracing::debug!(node.id = %self.node, session = %handle.session, "session opened");
        OpenSession::new(self, Arc::clone(handle), (inbound, out), hello, earlier).run(described).await
    }

    /// Waits if the node has exceeded its rate limit (see [`super::rate_limiter`]).
    async fn charge_hello(&self, handle: &SessionHandle, price: Duration) {
        let wait = handle.spend(self.dispatcher.clock.now(), price);
        if !wait.is_zero() {
            tracing::warn!(node.id = %self.node, wait_ms = millis(wait), "a node sends too much; its session must wait");
            handle.pause_timeout();
            tokio::time::sleep(wait).await;
            handle.record_message(self.dispatcher.clock.now());
        }
    }

    async fn report_start(&self, hello: &AgentHello) -> CancellationToken {
        let seen = self.peer.map(|peer| peer.0.ip().to_string()).unwrap_or_default();
        let address = if hello.address.is_empty() { seen } else { hello.address.clone() };
        let started = SessionEvent::Started { node: self.node, address, description: hello.description.clone() };
        self.channels.send_event(started).await
    }
}

/// Ends a stream that has no session yet.
fn close(out: &Outgoing, end_session: pb::EndSession) -> SessionEnd {
    send_end(out, end_session.clone());
    SessionEnd::Closed(end_session)
}

/// If the message tells a node that it was removed, adds a proof signed with the root key. Agents
/// require this proof because a manager certificate is not enough: a removed manager still has its
/// certificate, and could use it to forge the message.
fn with_removal_proof(store: &Store, node: NodeId, end_session: pb::EndSession) -> pb::EndSession {
    let proof = if end_session.removed { proof(store, Claim::Removed(node)) } else { String::new() };
    pb::EndSession { proof, ..end_session }
}

/// If the agent's cluster epoch is outdated, adds a signed proof of the current epoch to the
/// `Welcome` message.
fn with_epoch_proof(store: &Store, mut message: pb::ManagerMessage, known: ClusterEpoch) -> pb::ManagerMessage {
    if let Some(ToAgent::Welcome(welcome)) = &mut message.message
        && known < ClusterEpoch(welcome.epoch)
    {
        welcome.proof = proof(store, Claim::ClusterEpoch);
    }
    message
}
