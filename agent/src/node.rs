//! The decision logic of a node, without I/O.
//!
//! [`NodeMachine`] combines the state machines [`Worker`], [`ManagerSession`], [`WriteSchedule`] and
//! [`Reporter`]. It passes each input to the state machine that handles it. The results are inputs
//! for other state machines, or [`NodeEffect`]s for the driver of the node. The driver owns the
//! clock, the stream, the disk and the containers. So a real node and a simulated node run the same
//! code.

mod effect;
mod networks;
mod shutdown;
mod task_list;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{ClusterEpoch, Moment, NodeDescription, NodeId, Seed, TaskId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::manager_message::Message as FromManager;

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
        }
    }

    /// Sets the epoch that an earlier process has stored.
    pub fn restore_epoch(&mut self, epoch: ClusterEpoch) {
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
    pub fn set_trouble(&mut self, what: String) -> Vec<NodeEffect> {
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

    /// Tells the state machine that the stream to a manager is now open.
    pub fn connected(&mut self, now: Moment) -> Vec<NodeEffect> {
        self.session_step(now, AgentSessionInput::Connected)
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
                effects.extend(
                    Some(NodeEffect::StoreEpoch(self.session.epoch())).filter(|_| self.session.epoch() != before),
                );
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
            FromManager::EndSession(pb::EndSession { removed, leader, .. }) => {
                self.session_step(now, AgentSessionInput::EndSession { removed, leader })
            }
        }
    }

    fn leader_confirmed(&mut self, now: Moment, seq: u64) -> Vec<NodeEffect> {
        let Some((contact, effects)) = self.worker.leader_confirmed(now, seq) else { return Vec::new() };
        [NodeEffect::StoreContact(contact)].into_iter().chain(self.apply_worker_effects(now, effects)).collect()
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
        // The driver adds the time and the credentials when it sends the message.
        pb::Hello {
            description: Some((&self.description).into()),
            address: self.address.clone(),
            epoch: self.session.epoch().0,
            measures_usage: true,
            managers: self.session.managers().to_vec(),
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
mod tests {
    use super::*;

    fn welcome() -> FromManager {
        FromManager::Welcome(pb::Welcome { heartbeat_ms: 1_000, ..pb::Welcome::default() })
    }

    fn description(hostname: &str) -> NodeDescription {
        NodeDescription { hostname: hostname.into(), ..NodeDescription::default() }
    }

    fn sends_description(effects: &[NodeEffect]) -> bool {
        effects.iter().any(|effect| matches!(effect, NodeEffect::Send(ToManager::Description(_))))
    }

    #[test]
    fn node_resends_a_description_that_changed_during_the_handshake() {
        let (now, managers) = (Moment(0), vec!["a:1".to_owned()]);
        let mut machine = NodeMachine::new(NodeId::new(1), String::new(), managers, Seed::new(1), now);
        machine.set_description(description("old"));
        assert!(matches!(machine.tick(now).as_slice(), [NodeEffect::Connect(..)]));
        assert!(machine.set_description(description("new")).is_empty());
        assert!(sends_description(&machine.receive(now, welcome())));
        assert!(!sends_description(&machine.set_description(description("new"))));
        assert!(sends_description(&machine.set_description(description("newer"))));
    }

    #[test]
    fn node_keeps_its_error_message_when_its_description_changes() {
        let (now, managers) = (Moment(0), vec!["a:1".to_owned()]);
        let mut machine = NodeMachine::new(NodeId::new(1), String::new(), managers, Seed::new(1), now);
        assert!(machine.set_trouble("full".into()).is_empty(), "there is no session yet");
        machine.tick(now);
        machine.receive(now, welcome());
        assert!(sends_description(&machine.set_description(description("new"))));
        assert_eq!(machine.description().trouble, "full");
        assert!(!sends_description(&machine.set_trouble("full".into())));
        assert!(sends_description(&machine.set_trouble(String::new())));
    }

    #[test]
    fn node_resends_its_description_if_the_data_path_changes() {
        let mut machine = NodeMachine::new(NodeId::new(1), String::new(), Vec::new(), Seed::new(1), Moment(0));
        let mut sends = |complete| {
            let change = Some(pb::network_change::Change::DataPath(pb::DataPath::default()));
            let networks = pb::NetworkUpdate { complete, more: false, changes: vec![pb::NetworkChange { change }] };
            let message = pb::Assignments { networks: Some(networks), ..pb::Assignments::default() };
            sends_description(&machine.receive(Moment(0), FromManager::Assignments(message)))
        };
        assert_eq!([sends(true), sends(false)], [false, true]);
    }

    fn assignment_of(task: u128, desired: pb::DesiredState) -> FromManager {
        let spec = pb::TaskSpec {
            container: Some(pb::ContainerSpec { image: "skep/hello".into(), ..pb::ContainerSpec::default() }),
            ..pb::TaskSpec::default()
        };
        let (service_id, spec_version) = (1u128.to_be_bytes().to_vec(), 1);
        let template =
            pb::TaskTemplate { service_id: service_id.clone(), spec: Some(spec), spec_version, ..Default::default() };
        let (task, desired) = (task.to_be_bytes().to_vec(), desired.into());
        let order = pb::Assignment { task, service_id, spec_version, slot: 1, desired, generation: 1 };
        FromManager::Assignments(pb::Assignments {
            complete: true,
            complete_end: true,
            templates: vec![template],
            tasks: vec![order],
            ..pb::Assignments::default()
        })
    }

    /// Returns a node with a task that is being prepared. The write of the task list is in
    /// progress.
    fn prepared() -> (NodeMachine, TaskId) {
        let (now, task) = (Moment(0), TaskId::new(7));
        let mut machine = NodeMachine::new(NodeId::new(1), String::new(), Vec::new(), Seed::new(1), now);
        let effects = machine.receive(now, assignment_of(7, pb::DesiredState::Running));
        assert!(matches!(effects.as_slice(), [NodeEffect::Prepare(_)]), "{effects:?}");
        assert!(machine.begin_write(now).is_some());
        (machine, task)
    }

    #[test]
    fn task_does_not_start_before_it_is_written_to_disk() {
        let (mut machine, task) = prepared();
        assert!(machine.step(Moment(0), task, TaskInput::Prepared(Ok(()))).is_empty());
        let effects = machine.written(Moment(0), true);
        assert!(matches!(effects.as_slice(), [NodeEffect::Start(_)]), "{effects:?}");
    }

    #[test]
    fn task_can_be_stopped_during_a_pending_disk_write() {
        let (mut machine, task) = prepared();
        machine.step(Moment(0), task, TaskInput::Prepared(Ok(())));
        assert!(machine.written(Moment(0), false).is_empty());
        let again = Moment(1_000);
        assert!(machine.tick(again).is_empty(), "the start waits for the next write");
        assert!(machine.begin_write(again).is_some());
        assert!(machine.written(again, false).is_empty());
        let effects = machine.step(again, task, TaskInput::Forget(false));
        assert!(matches!(effects.as_slice(), [NodeEffect::Stop(..)]), "{effects:?}");
    }

    #[test]
    fn agent_starts_no_new_work_during_shutdown() {
        let now = Moment(0);
        let mut machine = NodeMachine::new(NodeId::new(1), String::new(), Vec::new(), Seed::new(1), now);
        let unclaimed = vec![(TaskId::new(1), Recovered::Created)];
        assert!(matches!(machine.restore(now, TaskList::default(), unclaimed).as_slice(), [NodeEffect::Stop(..)]));
        assert!(matches!(
            machine.stop(now).as_slice(),
            [NodeEffect::Send(ToManager::Goodbye(_)), NodeEffect::FinishStream]
        ));
        assert!(machine.step(now, TaskId::new(1), TaskInput::Stopped(Ok(None))).is_empty());
        assert!(!machine.has_ended(now, false));
        assert!(machine.has_ended(now, true));
        assert!(machine.has_ended(now + shutdown::STOP_MAX, false));
    }

    /// Returns a node with an open session and one task. The task must stop when the node is
    /// disconnected.
    fn fenced() -> (NodeMachine, Vec<NodeEffect>) {
        let (now, managers) = (Moment(0), vec!["a:1".to_owned()]);
        let mut machine = NodeMachine::new(NodeId::new(1), String::new(), managers, Seed::new(1), now);
        machine.restore_contact(None, Duration::from_secs(100));
        machine.tick(now);
        machine.receive(now, welcome());
        let container = pb::ContainerSpec { image: "db".into(), stop_grace_ms: 1, ..Default::default() };
        let spec = pb::TaskSpec { container: Some(container), stop_after_ms: 8_000, ..Default::default() };
        let service_id = vec![0; 16];
        let template = pb::TaskTemplate {
            service_id: service_id.clone(),
            spec_version: 1,
            spec: Some(spec),
            ..Default::default()
        };
        let task = pb::Assignment {
            task: TaskId::new(7).to_bytes(),
            service_id,
            spec_version: 1,
            slot: 1,
            desired: pb::DesiredState::Running.into(),
            generation: 1,
        };
        let (templates, tasks) = (vec![template], vec![task]);
        let set = pb::Assignments { complete: true, complete_end: true, templates, tasks, ..Default::default() };
        let effects = machine.receive(now, FromManager::Assignments(set));
        (machine, effects)
    }

    fn heartbeats(effects: &[NodeEffect]) -> Vec<u64> {
        let seq = |effect: &NodeEffect| match effect {
            NodeEffect::Send(ToManager::Heartbeat(beat)) => Some(beat.seq),
            _ => None,
        };
        effects.iter().filter_map(seq).collect()
    }

    #[test]
    fn disconnect_timeout_shortens_the_heartbeat_interval() {
        let (mut machine, effects) = fenced();
        assert_eq!(heartbeats(&effects), [1], "immediately, because a task waits for the confirmation");
        machine.receive(Moment(0), FromManager::Heartbeat(pb::HeartbeatPeriod { heartbeat_ms: 600_000 }));
        let next = machine.session().wake_at().unwrap();
        assert!(next <= Moment(2_000), "{next}");
        assert_eq!(heartbeats(&machine.tick(next)), [2]);
    }

    #[test]
    fn node_saves_the_last_contact_time_before_starting_a_task() {
        let (mut machine, _) = fenced();
        machine.step(Moment(0), TaskId::new(7), TaskInput::Prepared(Ok(())));
        assert!(machine.begin_write(Moment(0)).is_some());
        machine.written(Moment(0), true);
        machine.advance_uptime(Moment(50), Duration::from_millis(100_050));
        let effects = machine.receive(Moment(50), FromManager::LeadershipConfirmed(pb::LeadershipConfirmed { seq: 1 }));
        let [NodeEffect::StoreContact(at), NodeEffect::Start(_)] = effects.as_slice() else { panic!("{effects:?}") };
        assert_eq!(*at, Duration::from_secs(100));
    }

    #[test]
    fn heartbeat_confirmation_from_an_earlier_session_is_ignored() {
        let (mut machine, _) = fenced();
        machine.lost(Moment(0));
        machine.tick(Moment(60_000));
        let effects = machine.receive(Moment(60_000), welcome());
        assert_eq!(heartbeats(&effects), [1], "the numbers begin again");
        assert!(
            machine
                .receive(Moment(60_000), FromManager::LeadershipConfirmed(pb::LeadershipConfirmed { seq: 2 }))
                .is_empty()
        );
    }

    #[test]
    fn agent_removes_all_tasks_before_leaving_the_swarm() {
        let (mut machine, _) = fenced();
        machine.step(Moment(0), TaskId::new(7), TaskInput::Prepared(Ok(())));
        let effects = machine.leave(Moment(0));
        assert!(matches!(effects.as_slice(), [NodeEffect::Stop(..)]), "{effects:?}");
        assert!(
            !heartbeats(&machine.tick(machine.session().wake_at().unwrap())).is_empty(),
            "it sends heartbeats until then"
        );
        machine.step(Moment(0), TaskId::new(7), TaskInput::Stopped(Ok(None)));
        let effects = machine.step(Moment(0), TaskId::new(7), TaskInput::Removed(Ok(())));
        let [NodeEffect::Send(ToManager::Goodbye(goodbye)), NodeEffect::FinishStream] = effects.as_slice() else {
            panic!("{effects:?}")
        };
        assert!(goodbye.leaving && machine.has_ended(Moment(0), true));
    }
}
