//! Keeps the messages of one open session in the right order.
//!
//! [`NodeSession`] decides what to send. [`SessionQueue`] decides when. The queue computes new
//! messages only after all earlier ones are sent, so a slow agent gets fewer and larger messages.
//! While a report waits for a busy Raft log, the queue stops reading from the agent (backpressure).
//! This keeps the agents' reports from filling the memory.

use std::collections::VecDeque;

use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, NodeDescription, NodeId, SessionId, TaskId, TaskStatus};
use skep_proto::pb;
use skep_proto::pb::manager_message::Message as ToAgent;

use super::batch::{PendingWrite, ReportId};
use super::error::DispatchError;
use super::heartbeat::jittered_period;
use super::node_monitor::SessionEnd;
use super::session::{EarlierSession, NodeSession, SessionEffect, say};
use super::settings::SessionSettings;
use crate::store::{ChangedTasks, NodeCredentials, State, UsageRound};

/// An action that the caller must take after a message from the agent.
#[derive(Debug, PartialEq)]
pub enum SessionAction {
    /// Keep these task statuses in the leader's memory.
    KeepStatuses(Vec<(TaskId, TaskStatus)>),
    /// Keep these measurements for the autoscaler.
    KeepUsage(pb::UsageReport),
    /// Record the new credentials of the node.
    CredentialsChanged(NodeCredentials),
    /// Check that this manager is still the leader. Then call [`SessionQueue::confirm_leadership`]
    /// with this heartbeat number.
    ConfirmLeadership(u64),
    /// Record the new description of the node.
    DescriptionChanged(Box<NodeDescription>),
    /// A report is waiting because the Raft write queue is full, so the session has paused reading.
    /// The node must not be marked down until [`SessionQueue::take_report`] is called.
    ReportWaits,
    /// Part of the message was refused or shortened, and the rest was accepted. The value is the
    /// reason.
    PartRefused(String),
    /// End the session.
    End(SessionEnd),
}

/// Adds two timestamps to a `Welcome` message: the arrival time of the agent's `Hello`, and the
/// current time. Call this right before the message is sent. Otherwise the agent would count the
/// time that the message spent in the send queue as network delay.
#[must_use]
pub(crate) fn with_timestamps(mut message: pb::ManagerMessage, hello_at: Moment, now: Moment) -> pb::ManagerMessage {
    if let Some(ToAgent::Welcome(welcome)) = &mut message.message {
        (welcome.clock_ms, welcome.hello_ms) = (now.0, hello_at.0);
    }
    message
}

/// The message queue of an open session.
#[derive(Debug)]
pub struct SessionQueue {
    machine: NodeSession,
    node: NodeId,
    session: SessionId,
    /// Messages that wait to be sent. New messages are computed only when this queue is empty.
    outgoing: VecDeque<pb::ManagerMessage>,
    /// A report that is waiting for space in the Raft write queue.
    report: Option<PendingWrite>,
    /// The settings that were last sent to the agent.
    sent_settings: SessionSettings,
    /// The last autoscaler round in which the agent was asked for the load of its tasks.
    usage_round: u64,
}

impl SessionQueue {
    /// Creates a session whose first message is `Welcome`.
    #[must_use]
    pub fn new(node: NodeId, session: SessionId, settings: &SessionSettings, state: &State) -> Self {
        let period = millis(jittered_period(settings.period, node));
        let mut machine = NodeSession::new(node);
        machine.set_trusted_roots(&settings.trust);
        let welcome = machine.welcome(state, period, settings.managers.to_vec());
        Self {
            machine,
            node,
            session,
            outgoing: VecDeque::from([welcome]),
            report: None,
            usage_round: 0,
            sent_settings: settings.clone(),
        }
    }

    /// Lets the first update omit what the agent has. Call this before that update.
    pub fn continue_from(&mut self, earlier: EarlierSession) {
        self.machine.continue_from(earlier);
    }

    /// Lowers the size up to which a swarm is small, so that a few simulated nodes can form a large one.
    pub fn set_small_swarm_max(&mut self, nodes: usize) {
        self.machine.set_small_swarm_max(nodes);
    }

    /// Returns whether all messages were sent. Only then may the caller request new messages.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.outgoing.is_empty()
    }

    /// Returns whether the next message from the agent may be read.
    #[must_use]
    pub fn can_read(&self) -> bool {
        self.report.is_none()
    }

    /// Returns the next message to send.
    pub fn next_message(&mut self) -> Option<pb::ManagerMessage> {
        self.outgoing.pop_front()
    }

    /// Removes and returns the report that is waiting to be written. The caller must first reserve
    /// space for it in the Raft write queue.
    pub fn take_report(&mut self) -> Option<PendingWrite> {
        self.report.take()
    }

    /// Sets the credentials that the agent sent in its `Hello` message.
    pub(crate) fn set_credentials(&mut self, credentials: NodeCredentials) {
        self.machine.set_credentials(credentials);
    }

    /// Sets whether the node must renew its certificate. [`SessionQueue::refresh`] sends this to
    /// the node.
    pub(crate) fn set_renewal(&mut self, renew: bool) {
        self.machine.set_renewal(renew);
    }

    /// Asks the agent to measure the load of its tasks. Sends at most one request in each
    /// autoscaler round.
    pub fn request_usage(&mut self, round: &UsageRound) {
        let Some((number, request)) = round.request(self.node) else { return };
        if self.usage_round != number {
            self.usage_round = number;
            self.outgoing.push_back(say(ToAgent::UsageRequest(request.clone())));
        }
    }

    /// Queues messages about everything that has changed for the node.
    pub fn refresh(&mut self, state: &State) {
        self.outgoing.extend(self.machine.refresh(state));
    }

    /// Queues messages about changes for the node. If `news` contains a list of changed tasks, only
    /// these tasks are checked.
    pub fn update(&mut self, state: &State, news: &ChangedTasks) {
        self.outgoing.extend(self.machine.update(state, news));
    }

    /// Queues an acknowledgement that report `seq` is committed.
    pub fn acknowledge_report(&mut self, seq: u64) {
        self.outgoing.push_back(self.machine.acknowledge_report(seq));
    }

    /// Tells the agent that this manager was still the leader after it received heartbeat `seq`.
    pub fn confirm_leadership(&mut self, seq: u64, state: &State) {
        self.outgoing.extend(self.machine.confirm_leadership(seq, state));
    }

    /// Acknowledges a heartbeat, unless another message is already queued. In that case no
    /// acknowledgement is needed, because any message tells the agent that this manager is alive.
    /// So acknowledgements do not pile up in the queue if the agent reads slowly.
    pub fn acknowledge_heartbeat(&mut self) {
        if self.is_idle() {
            self.outgoing.push_back(say(ToAgent::HeartbeatAck(pb::HeartbeatAck {})));
        }
    }

    /// Sends the heartbeat period and the list of managers if they have changed. Also sets the
    /// trusted root certificates, which [`SessionQueue::refresh`] sends later.
    pub fn apply_settings(&mut self, settings: &SessionSettings) {
        let sent_settings = std::mem::replace(&mut self.sent_settings, settings.clone());
        self.machine.set_trusted_roots(&settings.trust);
        if sent_settings.period != settings.period {
            let heartbeat_ms = millis(jittered_period(settings.period, self.node));
            self.outgoing.push_back(say(ToAgent::Heartbeat(pb::HeartbeatPeriod { heartbeat_ms })));
        }
        if sent_settings.managers != settings.managers {
            let addresses = settings.managers.to_vec();
            self.outgoing.push_back(say(ToAgent::Managers(pb::Managers { addresses })));
        }
    }

    /// Processes a message from the agent.
    ///
    /// # Errors
    /// If the message is malformed or not allowed at this point. The caller must then end the
    /// session.
    pub fn handle_message(
        &mut self,
        message: pb::AgentMessage,
        state: &State,
    ) -> Result<Vec<SessionAction>, DispatchError> {
        let effects = self.machine.handle_message(message, state)?;
        Ok(effects.into_iter().filter_map(|effect| self.apply(effect)).collect())
    }

    fn apply(&mut self, effect: SessionEffect) -> Option<SessionAction> {
        Some(match effect {
            SessionEffect::Send(message) => {
                self.outgoing.push_back(message);
                return None;
            }
            SessionEffect::KeepStatuses(statuses) => SessionAction::KeepStatuses(statuses),
            SessionEffect::KeepUsage(report) => SessionAction::KeepUsage(report),
            SessionEffect::Store { seq, reported } => {
                let from = ReportId { node: self.node, session: self.session, seq };
                self.report = Some(PendingWrite::Report { from, reported });
                SessionAction::ReportWaits
            }
            SessionEffect::PartRefused(why) => SessionAction::PartRefused(why),
            SessionEffect::CredentialsChanged(credentials) => SessionAction::CredentialsChanged(credentials),
            SessionEffect::ConfirmLeadership(seq) => SessionAction::ConfirmLeadership(seq),
            SessionEffect::DescriptionChanged(description) => SessionAction::DescriptionChanged(description),
            SessionEffect::End { leaving: true } => SessionAction::End(SessionEnd::Leaving),
            SessionEffect::End { leaving: false } => SessionAction::End(SessionEnd::Goodbye),
        })
    }
}
