//! The state machine of one node's session. It turns messages from the agent into actions. It also
//! turns changes of the cluster state into messages to the agent, and keeps them in the right order.
//!
//! The queue computes new messages only after all earlier ones are sent, so a slow agent gets fewer
//! and larger messages. While a report waits for a busy Raft log, the queue stops reading from the
//! agent (backpressure). This keeps the agents' reports from filling the memory.

use std::collections::{BTreeSet, VecDeque};

use crate::data::LastUses;
use crate::platform::SharedRules;
use skep_proto::chain::chain;
use skep_proto::convert::required;
use skep_proto::model::digest::PartDigests;
use skep_proto::model::moment::millis;
use skep_proto::model::{
    FeatureLevel, Moment, NodeDescription, NodeId, NodeRole, NodeState, SessionId, TaskId, TaskState, TaskStatus,
};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::manager_message::Message as ToAgent;

use super::assignments::SentAssignments;
use super::batch::{PendingWrite, ReportId};
use super::error::DispatchError;
use super::heartbeat::jittered_period;
use super::intake;
use super::networks::SentNetworks;
use super::node_monitor::SessionEnd;
use super::paths::SentPaths;
use super::settings::SessionSettings;
use skep_manager_state::store::{ChangedTasks, NodeCredentials, ObservedStatus, StackMasks, State, UsageRound};

/// The state and the message queue of one node's session.
#[derive(Debug)]
pub struct SessionQueue {
    node: NodeId,
    session: SessionId,
    /// Messages that wait to be sent. New messages are computed only when this queue is empty.
    outgoing: VecDeque<pb::ManagerMessage>,
    /// A report that is waiting for space in the Raft write queue.
    report: Option<PendingWrite>,
    /// The settings that were last sent to the agent, and the root certificates that it must trust.
    sent_settings: SessionSettings,
    /// The last autoscaler round in which the agent was asked for the load of its tasks.
    usage_round: u64,
    sent: SentAssignments,
    networks: SentNetworks,
    paths: SentPaths,
    /// The credentials that the agent has reported.
    credentials: Option<NodeCredentials>,
    /// Whether the agent must renew its certificate now.
    is_to_renew: bool,
    /// The certificate policy that was last sent to the agent: (node role, digest of the new root
    /// certificates, whether to renew). The digest is empty if the agent already trusted these
    /// roots.
    sent_policy: Option<(NodeRole, Vec<u8>, bool)>,
    /// Why some items in a report were refused. The next acknowledgement carries this text to the
    /// agent.
    refused: String,
    /// Sequence number of the newest report.
    newest_seq: u64,
    /// Sequence number of the newest report that contained statuses to commit.
    storing_seq: u64,
    /// Sequence number of the newest report whose statuses are all committed.
    stored_seq: u64,
}

/// What an agent has from its earlier sessions, according to its `Hello` message.
#[derive(Debug)]
pub struct EarlierSession {
    network_parts: PartDigests,
    running_tasks: BTreeSet<TaskId>,
}

impl EarlierSession {
    /// Takes these fields out of the message.
    pub fn take(hello: &mut pb::Hello) -> Self {
        let running_tasks = hello.running_tasks.drain(..).filter_map(|id| TaskId::from_bytes(&id).ok()).collect();
        Self { network_parts: std::mem::take(&mut hello.network_parts), running_tasks }
    }
}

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

/// Creates a [`pb::ManagerMessage`] with this content.
#[must_use]
pub fn say(message: ToAgent) -> pb::ManagerMessage {
    pb::ManagerMessage { message: Some(message) }
}

impl SessionQueue {
    /// Creates a session whose first message is `Welcome`.
    #[must_use]
    pub fn new(
        node: NodeId,
        session: SessionId,
        settings: &SessionSettings,
        rules: SharedRules,
        state: &State,
    ) -> Self {
        let mut queue = Self {
            node,
            session,
            outgoing: VecDeque::new(),
            report: None,
            sent_settings: settings.clone(),
            usage_round: 0,
            sent: SentAssignments::default(),
            networks: SentNetworks::default(),
            paths: SentPaths::new(rules),
            credentials: None,
            is_to_renew: false,
            sent_policy: None,
            refused: String::new(),
            newest_seq: 0,
            storing_seq: 0,
            stored_seq: 0,
        };
        // The caller adds the timestamps when it sends the message.
        let welcome = pb::Welcome {
            heartbeat_ms: millis(jittered_period(settings.period, node)),
            managers: settings.managers.to_vec(),
            certificate_policy: queue.certificate_policy(state),
            epoch: state.cluster().map_or(0, |cluster| cluster.epoch.0),
            ..pb::Welcome::default()
        };
        queue.outgoing.push_back(say(ToAgent::Welcome(welcome)));
        queue
    }

    /// Lets the first update omit what the agent has. Call this before that update.
    pub fn continue_from(&mut self, earlier: EarlierSession) {
        self.networks.earlier = earlier.network_parts;
        self.sent.running = earlier.running_tasks;
    }

    /// Sets the feature level at which the first description was read. The level may have risen since then.
    pub(crate) fn set_described_level(&mut self, level: FeatureLevel) {
        self.paths.level = Some(level);
    }

    /// Lowers the size up to which a swarm is small, so that a few simulated nodes can form a large one.
    pub fn set_small_swarm_max(&mut self, nodes: usize) {
        self.networks.peers.small_swarm_max = nodes;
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

    /// Sets the credentials that the agent has reported.
    pub(crate) fn set_credentials(&mut self, credentials: NodeCredentials) {
        self.credentials = Some(credentials);
    }

    /// Sets whether the node must renew its certificate. [`SessionQueue::refresh`] sends this to
    /// the node.
    pub(crate) fn set_renewal(&mut self, renew: bool) {
        self.is_to_renew = renew;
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

    /// Queues messages about everything that has changed for the node, and records them as sent.
    pub fn refresh(&mut self, state: &State) {
        self.update(state, &ChangedTasks::Unknown);
    }

    /// Queues messages about changes for the node. If `news` contains a list of changed tasks, only
    /// these tasks are checked.
    pub fn update(&mut self, state: &State, news: &ChangedTasks) {
        let certificate_policy = self.certificate_policy(state).map(ToAgent::CertificatePolicy);
        let pages = self.sent.update(self.node, state, news);
        let pages = self.networks.add_to(pages, self.node, state);
        let pages = self.paths.add_to(pages, self.node, state).into_iter().map(ToAgent::Assignments);
        self.outgoing.extend(certificate_policy.into_iter().chain(pages).map(say));
    }

    /// Queues an acknowledgement that report `seq` is committed.
    pub fn acknowledge_report(&mut self, seq: u64) {
        self.stored_seq = self.stored_seq.max(seq);
        // If no statuses are waiting for a commit, acknowledge all reports received so far.
        let upto = if self.stored_seq == self.storing_seq { self.newest_seq } else { seq };
        self.ack(upto);
    }

    /// Queues the messages that confirm heartbeat `seq`: first all unsent changes for the node,
    /// then the confirmation. The confirmation says that this manager was still the leader after
    /// the heartbeat arrived. Queues nothing if the node is not ready, because its tasks may
    /// already have been replaced.
    pub fn confirm_leadership(&mut self, seq: u64, state: &State) {
        if state.node(self.node).is_some_and(|node| node.status.state == NodeState::Ready) {
            self.refresh(state);
            self.outgoing.push_back(say(ToAgent::LeadershipConfirmed(pb::LeadershipConfirmed { seq })));
        }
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
        if sent_settings.period != settings.period {
            let heartbeat_ms = millis(jittered_period(settings.period, self.node));
            self.outgoing.push_back(say(ToAgent::Heartbeat(pb::HeartbeatPeriod { heartbeat_ms })));
        }
        if sent_settings.managers != settings.managers {
            let addresses = settings.managers.to_vec();
            self.outgoing.push_back(say(ToAgent::Managers(pb::Managers { addresses })));
        }
    }

    /// Returns the node's certificate policy if it has changed since it was last sent. The policy
    /// includes new root certificates only after the agent has reported which roots it trusts.
    fn certificate_policy(&mut self, state: &State) -> Option<pb::CertificatePolicy> {
        let role = state.node(self.node)?.role;
        let roots = &self.sent_settings.trust;
        let other = self.credentials.as_ref().is_some_and(|credentials| credentials.trust != roots.digest);
        let digest = if other { roots.digest.clone() } else { Vec::new() };
        let now = (role, digest, self.is_to_renew);
        if self.sent_policy.as_ref() == Some(&now) {
            return None;
        }
        self.sent_policy = Some(now);
        let trust = if other { roots.pem.to_string() } else { String::new() };
        Some(pb::CertificatePolicy { role: pb::NodeRole::from(role).into(), trust, renew: self.is_to_renew })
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
        match required(message.message, "agent message", "part")? {
            FromAgent::Hello(_) => Err(DispatchError::Hello),
            FromAgent::Heartbeat(beat) => {
                Ok(Some(beat.seq).filter(|seq| *seq > 0).map(SessionAction::ConfirmLeadership).into_iter().collect())
            }
            FromAgent::Report(report) => Ok(self.handle_report(report, state)),
            FromAgent::Usage(report) => Ok(vec![SessionAction::KeepUsage(report)]),
            FromAgent::Goodbye(goodbye) if goodbye.leaving => Ok(vec![SessionAction::End(SessionEnd::Leaving)]),
            FromAgent::Goodbye(_) => Ok(vec![SessionAction::End(SessionEnd::Goodbye)]),
            FromAgent::Credentials(credentials) => Ok(vec![self.handle_credentials(credentials)]),
            FromAgent::Description(description) => {
                let (description, cut) = intake::read_description(*description, state.feature_level());
                let refused = (!cut.is_empty()).then(|| SessionAction::PartRefused(format!("too long: {cut}")));
                Ok(refused.into_iter().chain([SessionAction::DescriptionChanged(description)]).collect())
            }
        }
    }

    fn ack(&mut self, seq: u64) {
        self.outgoing.push_back(say(ToAgent::Ack(pb::Ack { seq, refused: std::mem::take(&mut self.refused) })));
    }

    fn handle_credentials(&mut self, said: pb::Credentials) -> SessionAction {
        let Some(credentials) = intake::read_credentials(said) else {
            return SessionAction::PartRefused("too long: credentials".into());
        };
        self.set_credentials(credentials.clone());
        SessionAction::CredentialsChanged(credentials)
    }

    fn handle_report(&mut self, report: pb::StatusReport, state: &State) -> Vec<SessionAction> {
        let seq = report.seq;
        let SortedReport { stored, in_memory, refused } = self.sort_report(report.tasks, state);
        self.newest_seq = self.newest_seq.max(seq);
        let mut actions = Vec::new();
        if let Some(refused) = refused.summary() {
            self.refused.clone_from(&refused);
            actions.push(SessionAction::PartRefused(refused));
        }
        if !in_memory.is_empty() {
            actions.push(SessionAction::KeepStatuses(in_memory));
        }
        if !stored.is_empty() {
            self.storing_seq = seq;
            let from = ReportId { node: self.node, session: self.session, seq };
            self.report = Some(PendingWrite::Report { from, reported: stored });
            actions.push(SessionAction::ReportWaits);
        } else if self.stored_seq == self.storing_seq {
            self.ack(seq);
        }
        actions
    }

    /// Splits a report into statuses that must be committed and statuses that stay in the leader's
    /// memory.
    ///
    /// Skips unknown tasks and already stored states, because an agent reports every task again in
    /// each new session. An invalid item is refused, but the rest of the report is accepted. An
    /// invalid item does not end the session, because the agent would reconnect and resend the
    /// item. Also, even a correct agent can send an invalid item. For example, after a restore from
    /// a backup, the reported task may belong to another node.
    fn sort_report(&mut self, reports: Vec<pb::TaskReport>, state: &State) -> SortedReport {
        let (mut sorted, mut masks) = (SortedReport::default(), StackMasks::new(state));
        for report in reports {
            let (id, mut status) = match intake::read_report(report) {
                Ok(read) => read,
                Err(error) => {
                    sorted.refused.note(error);
                    continue;
                }
            };
            if status.state.is_terminal() {
                self.sent.task_ended(id);
            }
            let Some(task) = state.task(id) else { continue };
            // The verdicts of updates, jobs and deploys repeat this text.
            if !status.error.is_empty() && status.state > task.status.state {
                status.error = masks.hide_for_task(task, &status.error).into();
            }
            let is_first_use = status.state == TaskState::Starting && state.has_choice_of_data(task);
            match (task.node == Some(self.node), status.state > task.status.state) {
                (false, _) => sorted.refused.note(DispatchError::ForeignTask { task: id, node: self.node }),
                (true, false) => {}
                (true, true) if status.state >= TaskState::Running || is_first_use => {
                    sorted.stored.push(ObservedStatus { task: id, node: Some(self.node), status });
                }
                (true, true) => sorted.in_memory.push((id, status)),
            }
        }
        sorted
    }
}

/// The statuses of a report, grouped by where they must be stored.
#[derive(Debug, Default)]
struct SortedReport {
    /// Statuses to commit.
    stored: Vec<ObservedStatus>,
    /// Statuses that stay in the leader's memory.
    in_memory: Vec<(TaskId, TaskStatus)>,
    refused: RefusedItems,
}

/// Summary of a report's refused items: why the first one was refused, and how many more there are.
#[derive(Debug, Default)]
struct RefusedItems {
    first: Option<DispatchError>,
    more: usize,
}

impl RefusedItems {
    fn note(&mut self, error: DispatchError) {
        match &self.first {
            Some(_) => self.more += 1,
            None => self.first = Some(error),
        }
    }

    fn summary(&self) -> Option<String> {
        let first = chain(self.first.as_ref()?).to_string();
        Some(if self.more == 0 { first } else { format!("{first}; {} more items were refused", self.more) })
    }
}

#[cfg(test)]
mod tests;
