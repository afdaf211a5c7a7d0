//! The state machine of one node's session. It turns messages from the agent into effects. It also
//! turns changes of the cluster state into messages to the agent.

use std::collections::BTreeSet;

use skep_proto::chain::chain;
use skep_proto::convert::required;
use skep_proto::model::digest::PartDigests;
use skep_proto::model::{NodeDescription, NodeId, NodeRole, NodeState, TaskId, TaskState, TaskStatus};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::manager_message::Message as ToAgent;

use super::assignments::SentAssignments;
use super::error::DispatchError;
use super::intake;
use super::networks::SentNetworks;
use super::paths::SentPaths;
use super::settings::TrustedRoots;
use crate::store::{ChangedTasks, NodeCredentials, ObservedStatus, State};

/// The state of one node's session.
#[derive(Debug)]
pub struct NodeSession {
    node: NodeId,
    sent: SentAssignments,
    networks: SentNetworks,
    paths: SentPaths,
    /// The root certificates that the agent must trust.
    trust: TrustedRoots,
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

/// An action that the caller must take after a message.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most effects are messages, and none is kept")]
pub enum SessionEffect {
    /// Send this message.
    Send(pb::ManagerMessage),
    /// Propose these statuses. After the commit, call [`NodeSession::acknowledge_report`] with the
    /// number of the report.
    Store {
        /// Number of the report.
        seq: u64,
        /// The statuses to propose.
        reported: Vec<ObservedStatus>,
    },
    /// Part of the message was refused or shortened, and the rest was accepted. The value is the
    /// reason.
    PartRefused(String),
    /// Keep these statuses in memory.
    KeepStatuses(Vec<(TaskId, TaskStatus)>),
    /// Keep these measurements for the autoscaler.
    KeepUsage(pb::UsageReport),
    /// Record the new credentials of the node.
    CredentialsChanged(NodeCredentials),
    /// Check that this manager is still the leader. Then call [`NodeSession::confirm_leadership`] with
    /// this heartbeat number.
    ConfirmLeadership(u64),
    /// Record the new description of the node.
    DescriptionChanged(Box<NodeDescription>),
    /// End the session, because the agent is shutting down.
    End {
        /// Whether the node leaves the swarm. All of its containers are then already gone.
        leaving: bool,
    },
}

/// Creates a [`pb::ManagerMessage`] with this content.
#[must_use]
pub fn say(message: ToAgent) -> pb::ManagerMessage {
    pb::ManagerMessage { message: Some(message) }
}

impl NodeSession {
    /// Creates a session in which no message was exchanged yet.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            sent: SentAssignments::default(),
            networks: SentNetworks::default(),
            paths: SentPaths::default(),
            trust: TrustedRoots::default(),
            credentials: None,
            is_to_renew: false,
            sent_policy: None,
            refused: String::new(),
            newest_seq: 0,
            storing_seq: 0,
            stored_seq: 0,
        }
    }

    /// Lets the first update omit what the agent has.
    pub(super) fn continue_from(&mut self, earlier: EarlierSession) {
        self.networks.earlier = earlier.network_parts;
        self.sent.running = earlier.running_tasks;
    }

    pub(super) fn set_small_swarm_max(&mut self, nodes: usize) {
        self.networks.peers.small_swarm_max = nodes;
    }

    /// Sets the root certificates that the agent must trust. The next update sends them if the
    /// agent currently trusts different roots.
    pub(crate) fn set_trusted_roots(&mut self, trust: &TrustedRoots) {
        self.trust.clone_from(trust);
    }

    /// Sets the agent's credentials.
    pub(crate) fn set_credentials(&mut self, credentials: NodeCredentials) {
        self.credentials = Some(credentials);
    }

    /// Sets whether the agent must renew its certificate now.
    pub(crate) fn set_renewal(&mut self, renew: bool) {
        self.is_to_renew = renew;
    }

    /// Returns the `Welcome` message, which is the first message to the agent.
    pub fn welcome(&mut self, state: &State, heartbeat_ms: u64, managers: Vec<String>) -> pb::ManagerMessage {
        let certificate_policy = self.certificate_policy(state);
        let epoch = state.cluster().map_or(0, |cluster| cluster.epoch.0);
        // The caller adds the timestamps when it sends the message.
        say(ToAgent::Welcome(pb::Welcome {
            heartbeat_ms,
            managers,
            certificate_policy,
            epoch,
            ..pb::Welcome::default()
        }))
    }

    /// Returns messages about everything that changed for the node, and records them as sent.
    pub fn refresh(&mut self, state: &State) -> Vec<pb::ManagerMessage> {
        self.update(state, &ChangedTasks::Unknown)
    }

    /// Like [`Self::refresh`], but if `news` lists the changed tasks, checks only those tasks.
    pub fn update(&mut self, state: &State, news: &ChangedTasks) -> Vec<pb::ManagerMessage> {
        let certificate_policy = self.certificate_policy(state).map(ToAgent::CertificatePolicy);
        let pages = self.sent.update(self.node, state, news);
        let pages = self.networks.add_to(pages, self.node, state);
        let pages = self.paths.add_to(pages, self.node, state).into_iter().map(ToAgent::Assignments);
        certificate_policy.into_iter().chain(pages).map(say).collect()
    }

    /// Returns the node's certificate policy if it has changed since it was last sent. The policy
    /// includes new root certificates only after the agent has reported which roots it trusts.
    fn certificate_policy(&mut self, state: &State) -> Option<pb::CertificatePolicy> {
        let role = state.node(self.node)?.role;
        let other = self.credentials.as_ref().is_some_and(|credentials| credentials.trust != self.trust.digest);
        let digest = if other { self.trust.digest.clone() } else { Vec::new() };
        let now = (role, digest, self.is_to_renew);
        if self.sent_policy.as_ref() == Some(&now) {
            return None;
        }
        self.sent_policy = Some(now);
        let trust = if other { self.trust.pem.to_string() } else { String::new() };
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
    ) -> Result<Vec<SessionEffect>, DispatchError> {
        match required(message.message, "agent message", "part")? {
            FromAgent::Hello(_) => Err(DispatchError::Hello),
            FromAgent::Heartbeat(beat) => {
                Ok(Some(beat.seq).filter(|seq| *seq > 0).map(SessionEffect::ConfirmLeadership).into_iter().collect())
            }
            FromAgent::Report(report) => Ok(self.handle_report(report, state)),
            FromAgent::Usage(report) => Ok(vec![SessionEffect::KeepUsage(report)]),
            FromAgent::Goodbye(goodbye) => Ok(vec![SessionEffect::End { leaving: goodbye.leaving }]),
            FromAgent::Credentials(credentials) => Ok(vec![self.handle_credentials(credentials)]),
            FromAgent::Description(description) => {
                let (description, cut) = intake::read_description(*description);
                let refused = (!cut.is_empty()).then(|| SessionEffect::PartRefused(format!("too long: {cut}")));
                Ok(refused.into_iter().chain([SessionEffect::DescriptionChanged(description)]).collect())
            }
        }
    }

    /// Returns the messages that confirm heartbeat `seq`: first all unsent changes for the node,
    /// then the confirmation. The confirmation says that this manager was still the leader after
    /// the heartbeat arrived. Returns nothing if the node is not ready, because its tasks may
    /// already have been replaced.
    pub fn confirm_leadership(&mut self, seq: u64, state: &State) -> Vec<pb::ManagerMessage> {
        if state.node(self.node).is_none_or(|node| node.status.state != NodeState::Ready) {
            return Vec::new();
        }
        let confirmed = say(ToAgent::LeadershipConfirmed(pb::LeadershipConfirmed { seq }));
        self.refresh(state).into_iter().chain([confirmed]).collect()
    }

    /// Returns the acknowledgement of a report whose statuses are committed.
    pub fn acknowledge_report(&mut self, seq: u64) -> pb::ManagerMessage {
        self.stored_seq = self.stored_seq.max(seq);
        // If no statuses are waiting for a commit, acknowledge all reports received so far.
        let upto = if self.stored_seq == self.storing_seq { self.newest_seq } else { seq };
        self.ack(upto)
    }

    fn ack(&mut self, seq: u64) -> pb::ManagerMessage {
        say(ToAgent::Ack(pb::Ack { seq, refused: std::mem::take(&mut self.refused) }))
    }

    fn handle_credentials(&mut self, said: pb::Credentials) -> SessionEffect {
        let Some(credentials) = intake::read_credentials(said) else {
            return SessionEffect::PartRefused("too long: credentials".into());
        };
        self.set_credentials(credentials.clone());
        SessionEffect::CredentialsChanged(credentials)
    }

    fn handle_report(&mut self, report: pb::StatusReport, state: &State) -> Vec<SessionEffect> {
        let seq = report.seq;
        let SortedReport { stored, in_memory, refused } = self.sort_report(report.tasks, state);
        self.newest_seq = self.newest_seq.max(seq);
        let mut effects = Vec::new();
        if let Some(refused) = refused.summary() {
            self.refused.clone_from(&refused);
            effects.push(SessionEffect::PartRefused(refused));
        }
        if !in_memory.is_empty() {
            effects.push(SessionEffect::KeepStatuses(in_memory));
        }
        if !stored.is_empty() {
            self.storing_seq = seq;
            effects.push(SessionEffect::Store { seq, reported: stored });
        } else if self.stored_seq == self.storing_seq {
            effects.push(SessionEffect::Send(self.ack(seq)));
        }
        effects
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
        let mut sorted = SortedReport::default();
        for report in reports {
            let (id, status) = match intake::read_report(report) {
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
