//! Runs an open session. The session handles one event at a time. Events come from the node, the
//! stream or the leader's loops.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use skep_proto::model::moment::millis;
use skep_proto::model::{ClusterEpoch, Moment, NodeId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::manager_message::Message as ToAgent;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::super::clock_skew::{ClockSkew, SkewReport};
use super::super::intake::AgentHello;
use super::super::node_monitor::{SessionEnd, SessionEvent};
use super::super::rate_limiter::price;
use super::super::registry::SessionHandle;
use super::super::session::{EarlierSession, SessionAction, SessionQueue, say, with_timestamps};
use super::super::settings::SessionSettings;
use super::{AgentStream, Dispatcher, Outgoing, TermChannels, with_epoch_proof, with_removal_proof};
use skep_manager_state::limits::REFUSAL_PRICE;
use skep_manager_state::store::{ChangedTasks, UpdateTurn, Watch};
use skep_manager_state::sys::{self, Clock};

/// Timeout for sending the session's final message.
const END_TIME_MAX: Duration = Duration::from_secs(1);

/// Queues messages about everything that has changed for the node.
fn refresh(queue: &mut SessionQueue, dispatcher: &Dispatcher, node: NodeId, news: &ChangedTasks) {
    let state = dispatcher.store.read();
    queue.set_renewal(dispatcher.store.leader_state().must_renew(node));
    queue.update(&state, news);
    queue.request_usage(&dispatcher.store.leader_state().usage);
}

/// Waits until the session may read from the node again.
async fn wait_until(clock: &Clock, until: Option<Moment>) {
    if let Some(until) = until {
        tokio::time::sleep_until(clock.instant(until)).await;
    }
}

/// An open session and its stream.
pub(super) struct OpenSession {
    queue: SessionQueue,
    /// Time on this machine's clock when the stream was opened. This also counts as the arrival
    /// time of the `Hello` message.
    opened_at: Moment,
    /// Time on the agent's clock when the agent sent the `Hello` message.
    clock_ms: u64,
    /// The latest cluster epoch that the agent knows.
    epoch: ClusterEpoch,
    skew: ClockSkew,
    /// Time until which the session reads nothing from the node, because the node has exceeded its
    /// rate limit.
    paused_until: Option<Moment>,
    /// Whether the node had already exceeded its rate limit when the previous message arrived.
    was_over_allowance: bool,
    /// Cancelled when the node's last description is in the queue of writes. A report waits for that, because
    /// the end of a task says that the stored description has the task's first file.
    described: CancellationToken,
    node: NodeId,
    handle: Arc<SessionHandle>,
    dispatcher: Dispatcher,
    channels: TermChannels,
    inbound: Streaming<pb::AgentMessage>,
    out: Outgoing,
    watch: Watch,
    turn: UpdateTurn,
    // Use a `WatchStream` because, unlike a future, it stays subscribed between events. This avoids
    // resubscribing to these channels after every heartbeat.
    commits: WatchStream<u64>,
    confirmations: WatchStream<u64>,
    settings: WatchStream<SessionSettings>,
}

impl OpenSession {
    pub(super) fn new(
        stream: &AgentStream,
        handle: Arc<SessionHandle>,
        (inbound, out): (Streaming<pb::AgentMessage>, Outgoing),
        hello: AgentHello,
        earlier: EarlierSession,
    ) -> Self {
        let store = &stream.dispatcher.store;
        // Start to watch before the first read of the state, so that no change is missed.
        let (mut channels, watch) = (stream.channels.clone(), store.watch_node(stream.node));
        let mut queue = SessionQueue::new(
            stream.node,
            handle.session,
            &channels.settings.borrow_and_update(),
            stream.dispatcher.rules.clone(),
            &store.read(),
        );
        queue.continue_from(earlier);
        queue.set_described_level(hello.level);
        if let Some(credentials) = hello.credentials {
            queue.set_credentials(credentials.clone());
            stream.dispatcher.store.set_credentials(stream.node, credentials);
        }
        Self {
            queue,
            opened_at: stream.opened_at,
            clock_ms: hello.clock_ms,
            epoch: hello.epoch,
            skew: ClockSkew::default(),
            paused_until: None,
            was_over_allowance: false,
            described: CancellationToken::new(),
            node: stream.node,
            watch,
            turn: store.update_turn(),
            commits: WatchStream::from_changes(handle.commits()),
            confirmations: WatchStream::from_changes(handle.confirmations()),
            settings: WatchStream::from_changes(channels.settings.clone()),
            dispatcher: stream.dispatcher.clone(),
            handle,
            channels,
            inbound,
            out,
        }
    }

    pub(super) async fn run(mut self, described: CancellationToken) -> SessionEnd {
        self.described = described;
        self.check_clock(self.clock_ms, 0, self.opened_at);
        // Create this future once per session, not once per event. Creating it is costly, because
        // it must register in a waiter list that all sessions share.
        let (handle, stop, dispatcher) =
            (Arc::clone(&self.handle), self.channels.stop.clone(), self.dispatcher.clone());
        let mut closed =
            pin!(
                async move { stop.run_until_cancelled(handle.ended()).await.unwrap_or_else(|| dispatcher.redirect()) }
            );
        loop {
            if let Err(end) = self.handle_next_event(closed.as_mut()).await {
                self.send_end(&end).await;
                return end;
            }
        }
    }

    /// Waits for the next event and handles it. The future `closed` completes when the session must
    /// end.
    async fn handle_next_event(&mut self, closed: impl Future<Output = pb::EndSession>) -> Result<(), SessionEnd> {
        let (idle, can_read) = (self.queue.is_idle(), self.queue.can_read());
        let message = tokio::select! {
            end_session = closed => return Err(SessionEnd::Closed(end_session)),
            place = self.out.reserve(), if !idle => {
                let place = place.map_err(|_| SessionEnd::Lost)?;
                if let Some(message) = self.queue.next_message() {
                    let message = with_epoch_proof(&self.dispatcher.store, message, self.epoch);
                    place.send(Ok(with_timestamps(message, self.opened_at, sys::now())));
                }
                None
            }
            place = self.described.cancelled().then(|()| self.channels.writes.reserve()), if !can_read => {
                let place = place.map_err(|_| SessionEnd::Closed(self.dispatcher.redirect()))?;
                if let Some(write) = self.queue.take_report() {
                    place.send(write);
                }
                self.resume_reading();
                None
            }
            () = wait_until(&self.dispatcher.clock, self.paused_until), if self.paused_until.is_some() => {
                self.paused_until = None;
                self.resume_reading();
                None
            }
            message = self.inbound.message(), if can_read && self.paused_until.is_none() => {
                self.handle.record_message(self.dispatcher.clock.now());
                let message = message.ok().flatten().ok_or(SessionEnd::Lost)?;
                self.handle.record_receipt(self.dispatcher.clock.now());
                Some(message)
            }
            () = self.watch.changed(), if idle && !self.turn.is_requested() => {
                self.turn.request();
                None
            }
            () = self.turn.take(), if idle => {
                // This update also has the changes that arrived during the wait.
                self.watch.take();
                refresh(&mut self.queue, &self.dispatcher, self.node, &self.watch.changed_tasks());
                None
            }
            () = self.handle.probe.notified(), if idle => {
                self.queue.acknowledge_heartbeat();
                None
            }
            Some(report) = self.commits.next(), if idle => {
                self.queue.acknowledge_report(report);
                None
            }
            Some(seq) = self.confirmations.next(), if idle => {
                self.queue.confirm_leadership(seq, &self.dispatcher.store.read());
                None
            }
            Some(settings) = self.settings.next(), if idle => {
                self.queue.apply_settings(&settings);
                self.turn.request();
                None
            }
        };
        match message {
            Some(message) => self.handle_message(message).await,
            None => Ok(()),
        }
    }

    /// Resumes the node's heartbeat timeout if the session can read from the node again.
    fn resume_reading(&self) {
        if self.queue.can_read() && self.paused_until.is_none() {
            self.handle.record_message(self.dispatcher.clock.now());
        }
    }

    /// Charges `price` against the node's rate limit. If the limit is exceeded, the session reads
    /// nothing from the node for a while.
    fn charge(&mut self, price: Duration) {
        let now = self.dispatcher.clock.now();
        let wait = self.handle.spend(now, price);
        if wait.is_zero() {
            self.was_over_allowance = false;
            return;
        }
        if !std::mem::replace(&mut self.was_over_allowance, true) {
            tracing::warn!(node.id = %self.node, wait_ms = millis(wait), "a node sends too much; the leader reads from it less often");
        }
        self.paused_until = Some(now + wait);
        self.handle.pause_timeout();
    }

    async fn handle_message(&mut self, message: pb::AgentMessage) -> Result<(), SessionEnd> {
        self.charge(price(&message));
        if let Some(FromAgent::Heartbeat(beat)) = message.message {
            // Fast path without a lookup or a lock, because nearly all messages are heartbeats.
            self.queue.acknowledge_heartbeat();
            self.check_clock(beat.clock_ms, beat.delay_ms, sys::now());
            if beat.seq == 0 {
                return Ok(());
            }
        }
        let actions = self.queue.handle_message(message, &self.dispatcher.store.read());
        match actions {
            Ok(actions) => {
                for action in actions {
                    self.apply(action).await?;
                }
                Ok(())
            }
            Err(error) => {
                let _ = self.out.try_send(Err(error.into()));
                Err(SessionEnd::Lost)
            }
        }
    }

    fn check_clock(&mut self, sent_at: u64, delay_ms: u64, received_at: Moment) {
        let Some(SkewReport { ahead_ms, became_off }) = self.skew.add_sample(sent_at, delay_ms, received_at) else {
            return;
        };
        self.dispatcher.store.set_clock_ahead(self.node, ahead_ms);
        match became_off {
            Some(true) => {
                tracing::warn!(node.id = %self.node, ahead_ms, "the node's clock differs from the leader's by more than a second");
            }
            Some(false) => tracing::info!(node.id = %self.node, ahead_ms, "the node's clock is correct again"),
            None => {}
        }
    }

    async fn apply(&mut self, action: SessionAction) -> Result<(), SessionEnd> {
        match action {
            SessionAction::KeepStatuses(statuses) => self.dispatcher.store.update_statuses(statuses),
            SessionAction::KeepUsage(report) => self.dispatcher.store.record_usage(self.node, report),
            SessionAction::ReportWaits => self.handle.pause_timeout(),
            SessionAction::PartRefused(why) => {
                tracing::warn!(node.id = %self.node, why, "part of a node's message was refused");
                self.charge(REFUSAL_PRICE);
            }
            SessionAction::CredentialsChanged(credentials) => {
                self.dispatcher.store.set_credentials(self.node, credentials);
                refresh(&mut self.queue, &self.dispatcher, self.node, &ChangedTasks::Unknown);
            }
            SessionAction::DescriptionChanged(description) => {
                self.described =
                    self.channels.send_event(SessionEvent::Described { node: self.node, description }).await;
            }
            SessionAction::ConfirmLeadership(seq) => {
                // If the channel is full, drop the request. The agent asks again with its next
                // heartbeat.
                let _ = self.channels.confirmations.try_send((Arc::clone(&self.handle), seq));
            }
            SessionAction::End(end) => return Err(end),
        }
        Ok(())
    }

    async fn send_end(&mut self, end: &SessionEnd) {
        if let SessionEnd::Closed(end_session) = end {
            let end_session = with_removal_proof(&self.dispatcher.store, self.node, end_session.clone());
            let end_session = self.out.send(Ok(say(ToAgent::EndSession(end_session))));
            let _ = tokio::time::timeout(END_TIME_MAX, end_session).await;
        }
    }
}
