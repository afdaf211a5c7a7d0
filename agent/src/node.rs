//! The decision logic of a node, without I/O.
//!
//! [`NodeMachine`] combines the state machines [`Worker`], [`ManagerSession`], [`WriteSchedule`] and
//! [`Reporter`]. It passes each input to the state machine that handles it. The results are inputs
//! for other state machines, or [`NodeEffect`]s for the driver of the node. The driver owns the
//! clock, the stream, the disk and the containers. So a real node and a simulated node run the same
//! code.

mod effect;
mod shutdown;
mod task_list;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{ClusterEpoch, Moment, NodeDescription, NodeId, Seed, TaskId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::manager_message::Message as FromManager;
use skep_proto::pb::network_change::Change;

pub use self::effect::NodeEffect;
use self::shutdown::Shutdown;
use crate::assignment::Assignments;
use crate::contact::LeaderContact;
use crate::order::Recovered;
use crate::report::Reporter;
use crate::session::{AgentSessionEffect, AgentSessionInput, ManagerSession};
use crate::task::TaskInput;
use crate::worker::{TaskList, Worker, WorkerEffect};
use crate::write_schedule::WriteSchedule;

/// Minimum number of heartbeats within a task's disconnect timeout. The task needs only one
/// confirmed heartbeat to keep running. So two heartbeats and one confirmation may get lost.
const HEARTBEATS_MIN: u32 = 4;

/// The state machine of one node.
#[derive(Debug)]
pub struct NodeMachine {
    worker: Worker,
    reporter: Reporter,
    writes: WriteSchedule,
    session: ManagerSession,
    address: String,
    description: NodeDescription,
    /// The description of the machine that was last sent in this session.
    sent_description: NodeDescription,
    /// Tasks that are not yet in the task list on disk. Maps each task to the sequence number of
    /// the disk write that will store it.
    unwritten: BTreeMap<TaskId, u64>,
    /// Tasks that start as soon as the task list on disk contains them.
    waiting_starts: BTreeSet<TaskId>,
    ending: Option<Shutdown>,
    /// The explanation for users, if this machine has a copy of a running node's disk.
    copy_notice: Option<String>,
}

impl NodeMachine {
    /// Creates a node without tasks. `address` is the node's own address, and `managers` are the
    /// known managers.
    #[must_use]
    pub fn new(node: NodeId, address: String, managers: Vec<String>, seed: Seed, now: Moment) -> Self {
        Self {
            worker: Worker::new(node),
            reporter: Reporter::default(),
            writes: WriteSchedule::default(),
            session: ManagerSession::new(managers, seed, now),
            address,
            description: NodeDescription::default(),
            sent_description: NodeDescription::default(),
            unwritten: BTreeMap::new(),
            waiting_starts: BTreeSet::new(),
            ending: None,
            copy_notice: None,
        }
    }

    /// Returns the explanation for users, if this machine has a copy of a running node's disk.
    pub(crate) fn copy_notice(&self) -> Option<&str> {
        self.copy_notice.as_deref()
    }

    /// Makes the node ask for no session again. Otherwise a copy would take the node over at the next
    /// restart of the original's daemon or of the leader.
    pub(crate) fn mark_as_copy(&mut self, notice: String) {
        self.copy_notice = Some(notice);
    }

    /// Sets the epoch that an earlier process has stored.
    pub(crate) fn restore_epoch(&mut self, epoch: ClusterEpoch) {
        self.session.observe_epoch(epoch);
    }

    /// Returns the state machine that manages the tasks.
    #[must_use]
    pub fn worker(&self) -> &Worker {
        &self.worker
    }

    /// Returns the state machine that decides which statuses to report.
    #[must_use]
    pub fn reporter(&self) -> &Reporter {
        &self.reporter
    }

    /// Returns the state machine that decides when to write the task list.
    #[must_use]
    pub fn writes(&self) -> &WriteSchedule {
        &self.writes
    }

    /// Returns the session with a manager.
    #[must_use]
    pub fn session(&self) -> &ManagerSession {
        &self.session
    }

    /// Returns `None` unless the agent is shutting down. Returns `Some(true)` if the node is
    /// leaving the cluster, and `Some(false)` if only the daemon is stopping.
    #[must_use]
    pub fn ending(&self) -> Option<bool> {
        self.ending.map(|ending| ending.leaving)
    }

    /// Restores the tasks of an earlier daemon from the task list and the existing containers.
    pub fn restore(&mut self, now: Moment, list: TaskList, found: Vec<(TaskId, Recovered)>) -> Vec<NodeEffect> {
        let effects = self.worker.restore(now, list, found);
        self.apply_worker_effects(now, effects)
    }

    /// Updates the description of the machine. Sends it to the manager if it has changed.
    pub fn set_description(&mut self, description: NodeDescription) -> Vec<NodeEffect> {
        let trouble = std::mem::take(&mut self.description.trouble);
        self.description = NodeDescription { trouble, ..description };
        if self.session.is_open() { self.send_description() } else { Vec::new() }
    }

    /// Sets or clears the problem that prevents new tasks on the node. The managers show this
    /// problem to explain why tasks are waiting.
    pub(crate) fn set_trouble(&mut self, what: String) -> Vec<NodeEffect> {
        self.description.trouble = what;
        if self.session.is_open() { self.send_description() } else { Vec::new() }
    }

    /// Returns the current description of the machine.
    #[must_use]
    pub fn description(&self) -> &NodeDescription {
        &self.description
    }

    fn send_description(&mut self) -> Vec<NodeEffect> {
        if self.sent_description == self.description {
            return Vec::new();
        }
        self.sent_description.clone_from(&self.description);
        vec![NodeEffect::Send(ToManager::Description(Box::new((&self.description).into())))]
    }

    /// Restores the time of the last leader contact, as stored before the daemon restart. Both
    /// arguments are durations since boot. The driver must call this before
    /// [`NodeMachine::restore`].
    pub fn restore_contact(&mut self, last: Option<Duration>, uptime: Duration) {
        self.worker.restore_contact(LeaderContact::restored(last, uptime));
    }

    /// Updates the machine's uptime, and stops tasks whose disconnect timeout has expired. `uptime`
    /// includes the time during which the machine was suspended. The driver must call this function
    /// before it passes any other input.
    pub fn advance_uptime(&mut self, now: Moment, uptime: Duration) -> Vec<NodeEffect> {
        let effects = self.worker.advance_uptime(now, uptime);
        self.apply_worker_effects(now, effects)
    }

    /// Returns how long the driver may wait before it must call [`NodeMachine::advance_uptime`].
    #[must_use]
    pub fn next_stop_in(&self) -> Option<Duration> {
        self.worker.next_stop_in()
    }

    /// Passes an input to a task.
    pub fn step(&mut self, now: Moment, task: TaskId, input: TaskInput) -> Vec<NodeEffect> {
        let effects = self.worker.step(now, task, input);
        let mut effects = self.apply_worker_effects(now, effects);
        effects.extend(self.finish_when_empty(now));
        effects
    }

    /// Handles everything that is due now.
    pub fn tick(&mut self, now: Moment) -> Vec<NodeEffect> {
        let effects = self.worker.tick(now);
        let mut effects = self.apply_worker_effects(now, effects);
        match self.ending {
            None => effects.extend(self.session_step(now, AgentSessionInput::Tick)),
            Some(Shutdown { finish_until: Some(until), .. }) if until <= now => effects.push(NodeEffect::Disconnect),
            // Keep sending heartbeats until the last container is gone.
            Some(Shutdown { finish_until: None, .. }) if self.session.is_open() => {
                effects.extend(self.session_step(now, AgentSessionInput::Tick));
            }
            Some(_) => {}
        }
        effects
    }

    /// Returns the time when [`NodeMachine::tick`] or [`NodeMachine::begin_write`] must be called next.
    /// `is_disconnected` means that the node has no connection to a manager.
    #[must_use]
    pub fn wake_at(&self, is_disconnected: bool) -> Option<Moment> {
        let ending = self.ending.map(|ending| ending.finish_until.filter(|_| !is_disconnected).unwrap_or(ending.until));
        let sends_heartbeats = self.ending.is_none_or(|ending| ending.finish_until.is_none() && self.session.is_open());
        let session = self.session.wake_at().filter(|_| sends_heartbeats);
        [self.worker.wake_at(), self.writes.wake_at(), session, ending].into_iter().flatten().min()
    }

    /// Handles a failed connection or the end of the stream.
    pub fn lost(&mut self, now: Moment) -> Vec<NodeEffect> {
        if self.ending.is_some() {
            vec![NodeEffect::Disconnect]
        } else {
            self.session_step(now, AgentSessionInput::Lost)
        }
    }

    /// Adds a manager address that an operator has given.
    pub fn add_manager(&mut self, now: Moment, address: String) -> Vec<NodeEffect> {
        self.session_step(now, AgentSessionInput::AddManager(address))
    }

    /// Handles a message from the manager.
    pub fn receive(&mut self, now: Moment, message: FromManager) -> Vec<NodeEffect> {
        self.session.message_received(now);
        match message {
            // The driver answers usage requests itself, because they change no state.
            FromManager::HeartbeatAck(_) | FromManager::UsageRequest(_) => Vec::new(),
            FromManager::Welcome(welcome) => {
                let (heartbeat, before) = (Duration::from_millis(welcome.heartbeat_ms), self.session.epoch());
                if !self.session.observe_epoch(ClusterEpoch(welcome.epoch)) {
                    return self.session_step(now, AgentSessionInput::Lost);
                }
                let mut effects: Vec<NodeEffect> =
                    welcome.certificate_policy.map(NodeEffect::ApplyPolicy).into_iter().collect();
                effects.extend((self.session.epoch() != before).then(|| NodeEffect::StoreEpoch(self.session.epoch())));
                effects.extend(
                    self.session_step(now, AgentSessionInput::Welcome { heartbeat, managers: welcome.managers }),
                );
                effects
            }
            FromManager::CertificatePolicy(policy) => vec![NodeEffect::ApplyPolicy(policy)],
            FromManager::Heartbeat(period) => {
                self.session_step(now, AgentSessionInput::Heartbeat(Duration::from_millis(period.heartbeat_ms)))
            }
            FromManager::Managers(managers) => self.session_step(now, AgentSessionInput::Managers(managers.addresses)),
            FromManager::Ack(ack) => {
                self.reporter.ack(ack.seq);
                Some(ack.refused).filter(|why| !why.is_empty()).map(NodeEffect::ReportRefused).into_iter().collect()
            }
            FromManager::LeadershipConfirmed(contact) => self.leader_confirmed(now, contact.seq),
            FromManager::Assignments(mut message) => {
                let mut effects = message.networks.take().map(|page| self.receive_networks(page)).unwrap_or_default();
                if message.watched_paths.as_ref().is_some_and(|watched| watched.describe_again) {
                    effects.push(NodeEffect::Send(ToManager::Description(Box::new((&self.description).into()))));
                }
                effects.extend(self.receive_assignments(now, message));
                effects
            }
            FromManager::EndSession(pb::EndSession { is_copy: true, reason, .. }) => {
                self.mark_as_copy(reason);
                self.session.rest_as_copy(now);
                vec![NodeEffect::Disconnect]
            }
            FromManager::EndSession(pb::EndSession { removed, leader, .. }) => {
                self.session_step(now, AgentSessionInput::EndSession { removed, leader })
            }
        }
    }

    fn leader_confirmed(&mut self, now: Moment, seq: u64) -> Vec<NodeEffect> {
        let Some((contact, effects)) = self.worker.leader_confirmed(now, seq) else { return Vec::new() };
        [NodeEffect::StoreContact(contact)].into_iter().chain(self.apply_worker_effects(now, effects)).collect()
    }

    /// Handles a page of network changes. If the data path settings arrive in the middle of a
    /// session, the managers have just reached feature level 3. The node then sends its description
    /// again, because managers below that level may have dropped the node's key and address.
    pub(super) fn receive_networks(&self, page: pb::NetworkUpdate) -> Vec<NodeEffect> {
        let is_data_path = |change: &pb::NetworkChange| matches!(change.change, Some(Change::DataPath(_)));
        let is_late = !page.complete && page.changes.iter().any(is_data_path);
        let description =
            is_late.then(|| NodeEffect::Send(ToManager::Description(Box::new((&self.description).into()))));
        [NodeEffect::UpdateNetworks(page)].into_iter().chain(description).collect()
    }

    /// Adjusts the heartbeat interval, so that several heartbeats fit into each task's disconnect
    /// timeout. If a task needs leader contact in order to start, also sends a heartbeat
    /// immediately.
    fn request_contact(&mut self, now: Moment) -> Vec<NodeEffect> {
        self.session.set_max_period(now, self.worker.shortest_stop_after().map(|after| after / HEARTBEATS_MIN));
        if self.session.is_open() && self.worker.needs_contact() { vec![self.heartbeat()] } else { Vec::new() }
    }

    fn heartbeat(&mut self) -> NodeEffect {
        NodeEffect::Send(ToManager::Heartbeat(pb::Heartbeat {
            seq: self.worker.next_heartbeat(),
            ..pb::Heartbeat::default()
        }))
    }

    fn receive_assignments(&mut self, now: Moment, message: pb::Assignments) -> Vec<NodeEffect> {
        if self.ending.is_some() {
            return Vec::new();
        }
        match Assignments::try_from(message) {
            Ok(assignments) => {
                let effects = self.worker.receive(now, assignments);
                let mut effects = self.apply_worker_effects(now, effects);
                effects.extend(self.request_contact(now));
                effects
            }
            Err(error) => {
                let mut effects = vec![NodeEffect::InvalidAssignments(error)];
                effects.extend(self.session_step(now, AgentSessionInput::Resync));
                effects
            }
        }
    }

    fn session_step(&mut self, now: Moment, input: AgentSessionInput) -> Vec<NodeEffect> {
        let effects = self.session.step(now, input);
        effects.into_iter().flat_map(|effect| self.apply_session_effect(now, effect)).collect()
    }

    /// Converts an effect of the session into effects of the node.
    fn apply_session_effect(&mut self, now: Moment, effect: AgentSessionEffect) -> Vec<NodeEffect> {
        vec![match effect {
            AgentSessionEffect::Connect(address) => NodeEffect::Connect(address, Box::new(self.hello())),
            AgentSessionEffect::Heartbeat => self.heartbeat(),
            AgentSessionEffect::Opened => return self.begin_session(now),
            AgentSessionEffect::StoreManagers(managers) => NodeEffect::StoreManagers(managers),
            AgentSessionEffect::Disconnect => NodeEffect::Disconnect,
            AgentSessionEffect::Removed => NodeEffect::Removed,
        }]
    }

    fn hello(&mut self) -> pb::Hello {
        self.sent_description.clone_from(&self.description);
        // The driver adds the time, the machine, the credentials and the networks when it sends the message.
        pb::Hello {
            description: Some((&self.description).into()),
            address: self.address.clone(),
            epoch: self.session.epoch().0,
            is_copy: self.copy_notice.is_some(),
            managers: self.session.managers().to_vec(),
            running_tasks: self.worker.running().map(|task| task.to_bytes()).collect(),
            ..pb::Hello::default()
        }
    }

    /// Begins a session. Sends the machine's description again if it has changed since the hello
    /// message.
    fn begin_session(&mut self, now: Moment) -> Vec<NodeEffect> {
        self.worker.begin_session();
        self.reporter.begin_session(self.worker.ids());
        let mut effects = vec![NodeEffect::SessionOpened];
        effects.extend(self.send_description());
        effects.extend(self.request_contact(now));
        effects
    }

    /// Converts worker effects into node effects. While the daemon is stopping, the agent begins no
    /// new steps, but still writes the task list. A node that is leaving the cluster does begin new
    /// steps, because it must remove its tasks.
    fn apply_worker_effects(&mut self, now: Moment, effects: Vec<WorkerEffect>) -> Vec<NodeEffect> {
        let stopping = self.ending.is_some_and(|ending| !ending.leaving);
        let mut out = Vec::new();
        for effect in effects {
            match effect {
                WorkerEffect::Report(task, after_write) => {
                    let write = if after_write { self.writes.covering_write() } else { 0 };
                    self.reporter.status_changed(task, write);
                    if after_write {
                        self.unwritten.insert(task, write);
                    }
                }
                WorkerEffect::Forget(task) => {
                    self.reporter.forget(task);
                    self.writes.mark_changed(now, false);
                }
                WorkerEffect::Persist(soon) => self.writes.mark_changed(now, soon),
                WorkerEffect::Resync => out.extend(self.session_step(now, AgentSessionInput::Resync)),
                WorkerEffect::Wait(task) => out.push(NodeEffect::Wait(task)),
                _ if stopping => {}
                WorkerEffect::Prepare(order) => out.push(NodeEffect::Prepare(order)),
                WorkerEffect::CancelStep(task) => out.push(NodeEffect::CancelStep(task)),
                WorkerEffect::Start(task) => out.extend(self.start(task)),
                WorkerEffect::Stop(task, grace) => out.push(NodeEffect::Stop(task, grace)),
                WorkerEffect::Remove(task) => out.push(NodeEffect::Remove(task)),
            }
        }
        out
    }

    /// Returns the next report, if a status must be sent and a session is open. The driver must
    /// call this only if the stream can accept another message.
    pub fn next_report(&mut self) -> Option<pb::StatusReport> {
        let batch = self.session.is_open().then(|| self.reporter.next_batch(self.writes.written())).flatten()?;
        let reports = batch.tasks.into_iter().filter_map(|id| {
            let status = self.worker.status(id)?;
            Some(pb::TaskReport { task: id.to_bytes(), status: Some((&status).into()) })
        });
        Some(pb::StatusReport { seq: batch.seq, tasks: reports.collect() })
    }
}

#[cfg(test)]
mod tests;
