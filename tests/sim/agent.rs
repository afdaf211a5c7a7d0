//! A simulated node. It consists of the real agent, and of the data and containers that survive a
//! restart of the agent.

use std::collections::BTreeMap;

use skep_agent::network::NetworkView;
use skep_agent::node::{NodeEffect, NodeMachine};
use skep_agent::record;
use skep_agent::task::TaskInput;
use skep_agent::worker::TaskList;
use skep_proto::convert::required;
use skep_proto::model::{
    Moment, NodeDescription, NodeId, Platform, Resources, SteadyTime, TaskId, TaskState, TaskStatus,
};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::pb::manager_message::Message as FromManager;

use super::check;
use super::context::SimContext;
use super::executor::{FakeExecutor, StepOutcome};
use super::net::Packet;
use super::queue::{ConnId, Side, SimEvent};
use super::time::{MS, Micros, SECOND, WallClock, monotonic, timer_time};

/// Maximum number of status reports in flight. Further reports wait in the agent's state machine.
const REPORTS_MAX: usize = 16;

/// Key that encrypts the task lists of all agents.
const LIST_KEY: [u8; skep_proto::seal::KEY_LEN] = [1; skep_proto::seal::KEY_LEN];

/// The files that an agent has on disk.
#[derive(Debug, Default)]
pub(crate) struct AgentDisk {
    pub(crate) list: Vec<u8>,
    pub(crate) managers: Vec<String>,
}

/// A running agent.
#[derive(Debug)]
pub(crate) struct AgentDaemon {
    pub(crate) machine: NodeMachine,
    pub(crate) networks: NetworkView,
    time: SteadyTime,
    pub(crate) conn: Option<ConnId>,
    /// Whether the agent has sent its last message on the current stream.
    is_stream_finished: bool,
    list_in_write: Option<Vec<u8>>,
    timer_at: Micros,
    /// The tasks in each unacknowledged report of this session. The key is the report number.
    sent_reports: BTreeMap<u64, Vec<(TaskId, TaskState)>>,
    is_removed: bool,
}

/// A node and its agent.
#[derive(Debug)]
pub(crate) struct SimAgent {
    pub(crate) index: usize,
    pub(crate) node: NodeId,
    pub(crate) clock: WallClock,
    pub(crate) incarnation: u32,
    pub(crate) daemon: Option<AgentDaemon>,
    pub(crate) executor: FakeExecutor,
    pub(crate) disk: AgentDisk,
    pub(crate) labels: BTreeMap<String, String>,
    /// Whether the node has left the cluster.
    pub(crate) has_left: bool,
    /// The simulated process is frozen until this time.
    pub(crate) frozen_until: Micros,
}

/// An action of an agent that the invariants check.
#[derive(Debug, PartialEq)]
pub(crate) enum Observation {
    /// The program of a task was started.
    TaskStarted(TaskId),
    /// The managers acknowledged these task states.
    ReportsAcknowledged(Vec<(TaskId, TaskState)>),
}

/// Memory of every simulated machine, in bytes.
pub(crate) const MEMORY: u64 = 8 << 30;
/// CPU capacity of every simulated machine, in billionths of a CPU.
pub(crate) const CPUS: u64 = 4_000_000_000;

impl AgentDaemon {
    /// Returns whether the agent is writing its task list.
    pub(crate) fn is_writing(&self) -> bool {
        self.list_in_write.is_some()
    }

    /// Returns whether the agent is leaving the cluster.
    pub(crate) fn is_leaving(&self) -> bool {
        self.machine.ending() == Some(true)
    }
}

impl SimAgent {
    pub(crate) fn new(index: usize, node: NodeId, managers: Vec<String>) -> Self {
        Self {
            index,
            node,
            clock: WallClock::default(),
            incarnation: 0,
            daemon: None,
            executor: FakeExecutor::new(index),
            disk: AgentDisk { list: Vec::new(), managers },
            labels: BTreeMap::new(),
            has_left: false,
            frozen_until: 0,
        }
    }

    fn description(&self) -> NodeDescription {
        NodeDescription {
            hostname: format!("n{}", self.executor.disk.first_agent.unwrap_or(self.index)),
            platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
            resources: Resources { nano_cpus: CPUS, memory_bytes: MEMORY, pids: 0 },
            engine_labels: self.labels.clone(),
            data: self.executor.disk.report(),
            ..NodeDescription::default()
        }
    }

    /// Starts the agent from its files. Does nothing if it is running or has left the cluster.
    pub(crate) fn start(&mut self, ctx: &mut SimContext) -> Vec<Observation> {
        if self.daemon.is_some() || self.has_left {
            return Vec::new();
        }
        self.incarnation += 1;
        self.executor.incarnation = self.incarnation;
        self.executor.disk.watched_paths.clear();
        let mut time = SteadyTime::new(monotonic(ctx.now), self.clock.wall(ctx.now));
        let now = time.now(monotonic(ctx.now), self.clock.wall(ctx.now));
        let (managers, seed) = (self.disk.managers.clone(), ctx.rng.seed());
        let mut machine = NodeMachine::new(self.node, String::new(), managers, seed, now);
        machine.restore_contact(self.executor.watchdog_refreshed_at, self.executor.clock.uptime(ctx.now));
        let sent_reports = BTreeMap::new();
        let daemon = AgentDaemon {
            machine,
            networks: NetworkView::default(),
            time,
            conn: None,
            is_stream_finished: false,
            list_in_write: None,
            timer_at: Micros::MAX,
            sent_reports,
            is_removed: false,
        };
        self.daemon = Some(daemon);
        ctx.log(format_args!("agent {} starts", self.index));
        let list = if self.disk.list.is_empty() {
            Ok(TaskList::default())
        } else {
            record::decode(&self.disk.list, &LIST_KEY)
        };
        let list = list.expect("the agent can read its own file");
        let (found, description) = (self.executor.recover(), self.description());
        self.run_machine(ctx, |machine, now| {
            let mut effects = machine.set_description(description);
            effects.extend(machine.restore(now, list, found));
            effects
        })
    }

    /// Passes an input to the agent's state machine and executes the effects. Then performs any
    /// necessary follow-up work: writing the task list, sending reports and setting timers.
    fn run_machine(
        &mut self,
        ctx: &mut SimContext,
        action: impl FnOnce(&mut NodeMachine, Moment) -> Vec<NodeEffect>,
    ) -> Vec<Observation> {
        let wall = self.clock.wall(ctx.now);
        let Some(daemon) = &mut self.daemon else { return Vec::new() };
        let now = daemon.time.now(monotonic(ctx.now), wall);
        let passed = daemon.machine.advance_uptime(now, self.executor.clock.uptime(ctx.now));
        self.apply_effects(ctx, passed);
        let Some(daemon) = &mut self.daemon else { return Vec::new() };
        let effects = action(&mut daemon.machine, now);
        self.apply_effects(ctx, effects);
        self.run_pending_work(ctx, now)
    }

    fn apply_effects(&mut self, ctx: &mut SimContext, effects: Vec<NodeEffect>) {
        let index = self.index;
        for effect in effects {
            let Some(daemon) = &mut self.daemon else { return };
            match effect {
                NodeEffect::Connect(address, mut hello) => {
                    hello.network_parts = daemon.networks.digests();
                    let old = daemon.conn.take();
                    old.into_iter().for_each(|conn| ctx.close_conn(conn, Side::Agent, true));
                    let manager = address.strip_prefix('m').and_then(|number| number.parse().ok());
                    daemon.conn = manager.map(|manager| ctx.open_conn(index, manager, hello));
                }
                NodeEffect::Send(message) => send_message(ctx, daemon, message),
                NodeEffect::StoreContact(contact) => self.executor.watchdog_refreshed_at = Some(contact),
                NodeEffect::SessionOpened => daemon.sent_reports.clear(),
                // The managers of an earlier epoch never return, so the agent need not remember it.
                NodeEffect::StoreEpoch(_) => {}
                NodeEffect::StoreManagers(managers) => self.disk.managers = managers,
                NodeEffect::Disconnect => {
                    let old = daemon.conn.take();
                    old.into_iter().for_each(|conn| ctx.close_conn(conn, Side::Agent, true));
                }
                NodeEffect::FinishStream => {
                    daemon.is_stream_finished = true;
                    daemon.conn.iter().for_each(|conn| ctx.send(*conn, Side::Manager, Packet::End));
                }
                NodeEffect::Removed => daemon.is_removed = true,
                // Simulate a certificate renewal, which takes some time.
                NodeEffect::ApplyPolicy(_) => {
                    let delay = ctx.rng.delay(100 * MS, 3 * SECOND);
                    ctx.schedule_in(delay, SimEvent::ApplyRole(index));
                }
                NodeEffect::UpdateNetworks(page) => {
                    daemon.networks.receive(page);
                }
                NodeEffect::ReportRefused(_) => {}
                NodeEffect::InvalidAssignments(error) => panic!("the assignments are invalid: {error}"),
                NodeEffect::Prepare(order) => self.executor.prepare(ctx, order),
                NodeEffect::CancelStep(task) => self.executor.cancel(ctx, task),
                NodeEffect::Start(task) => self.executor.start(ctx, task),
                NodeEffect::Wait(task) => self.executor.wait(ctx, task),
                NodeEffect::Stop(task, grace) => self.executor.stop(ctx, task, grace),
                NodeEffect::Remove(task) => self.executor.remove(ctx, task),
            }
        }
    }

    fn run_pending_work(&mut self, ctx: &mut SimContext, now: Moment) -> Vec<Observation> {
        let (index, incarnation) = (self.index, self.incarnation);
        let Some(daemon) = &mut self.daemon else { return Vec::new() };
        if let Some(list) = daemon.machine.begin_write(now) {
            daemon.list_in_write = Some(record::encode(&list, &LIST_KEY, &[0; record::SALT_LEN]));
            let delay = ctx.rng.delay(3 * MS, SECOND);
            ctx.schedule_in(delay, SimEvent::TaskListWritten(index, incarnation));
        }
        while daemon
            .conn
            .is_some_and(|conn| !daemon.is_stream_finished && ctx.net.in_flight(conn, Side::Manager) < REPORTS_MAX)
            && let Some(report) = daemon.machine.next_report()
        {
            let states = reported_states(&report);
            ctx.log(format_args!("agent {index}: report {} of {} tasks: {states:?}", report.seq, report.tasks.len()));
            ctx.record_verdict(check::invariant_task_runs_only_after_its_health_check(&self.executor.healthy, &states));
            daemon.sent_reports.insert(report.seq, states);
            send_message(ctx, daemon, ToManager::Report(report));
        }
        if daemon.is_removed && daemon.machine.ending().is_none() {
            ctx.log(format_args!("agent {index} leaves because it was removed"));
            let effects = daemon.machine.leave(now, true);
            self.apply_effects(ctx, effects);
        }
        self.end_or_set_timer(ctx, now);
        Vec::new()
    }

    fn end_or_set_timer(&mut self, ctx: &mut SimContext, now: Moment) {
        let (index, incarnation, idle) = (self.index, self.incarnation, self.executor.is_idle());
        let Some(daemon) = &mut self.daemon else { return };
        let has_no_stream = daemon.conn.is_none();
        if daemon.machine.has_ended(now, idle && has_no_stream) {
            return self.end_daemon(ctx);
        }
        let at = daemon.machine.wake_at(has_no_stream).map_or(Micros::MAX, |at| timer_time(ctx.now, now, at));
        let clock = self.executor.clock;
        let stop_at = daemon.machine.next_stop_in().map(|left| clock.timer_time(ctx.now, clock.uptime(ctx.now) + left));
        let at = at.min(stop_at.unwrap_or(Micros::MAX));
        if at < daemon.timer_at {
            daemon.timer_at = at;
            ctx.schedule_at(at, SimEvent::AgentTimer(index, incarnation));
        }
    }

    /// Ends the agent after an orderly stop.
    fn end_daemon(&mut self, ctx: &mut SimContext) {
        let Some(daemon) = self.daemon.take() else { return };
        ctx.log(format_args!("agent {} has ended", self.index));
        self.incarnation += 1;
        if daemon.machine.ending() == Some(true) {
            // The node has left the cluster and deletes its certificate, even if a container could
            // not be removed.
            self.has_left = true;
            self.executor.disk.unbind();
            ctx.schedule_in(MS, SimEvent::ApplyRole(self.index));
            self.disk = AgentDisk { list: Vec::new(), managers: std::mem::take(&mut self.disk.managers) };
        } else {
            self.disk.list =
                record::encode(&(&daemon.machine.worker().list()).into(), &LIST_KEY, &[0; record::SALT_LEN]);
        }
        self.executor.stop_daemon(ctx);
        ctx.close_all_conns(Side::Agent, self.index, true);
    }

    pub(crate) fn handle_timer(&mut self, ctx: &mut SimContext) -> Vec<Observation> {
        // Ignore this timer if it is stale. A timer with an earlier deadline may have replaced it.
        let Some(daemon) = self.daemon.as_mut().filter(|daemon| daemon.timer_at <= ctx.now) else { return Vec::new() };
        daemon.timer_at = Micros::MAX;
        self.run_machine(ctx, NodeMachine::tick)
    }

    pub(crate) fn finish_write(&mut self, ctx: &mut SimContext) -> Vec<Observation> {
        let failed = ctx.rng.chance(ctx.faults.write_failures);
        let Some(daemon) = &mut self.daemon else { return Vec::new() };
        let bytes = daemon.list_in_write.take().filter(|_| !failed);
        bytes.into_iter().for_each(|bytes| self.disk.list = bytes);
        self.run_machine(ctx, |machine, now| machine.written(now, !failed))
    }

    /// Finishes an executor step, such as starting a container. The parameter `files` holds the
    /// secrets and configs that the managers have sent for this step.
    pub(crate) fn finish_step(
        &mut self,
        ctx: &mut SimContext,
        step: u64,
        files: Option<Vec<pb::TaskFile>>,
    ) -> Vec<Observation> {
        let Some((task, input, outcome)) = self.executor.finish_step(ctx, step, files) else { return Vec::new() };
        let mut observations = Vec::new();
        if let Some(input) = input {
            ctx.log(format_args!("agent {}: task {task}: {}", self.index, describe_input(&input)));
            observations = self.step_task(ctx, task, input);
        }
        // As in the real agent, the report on a new volume follows the step.
        observations.extend(self.report_data(ctx));
        observations.extend((outcome == StepOutcome::Started).then_some(Observation::TaskStarted(task)));
        observations
    }

    /// Passes an input to a task. As in the real agent, the report on the data precedes the end of a program.
    fn step_task(&mut self, ctx: &mut SimContext, task: TaskId, input: TaskInput) -> Vec<Observation> {
        let is_end = matches!(input, TaskInput::Exited(_) | TaskInput::Stopped(_) | TaskInput::EndedAtStart(_));
        let mut observations = if is_end { self.report_data(ctx) } else { Vec::new() };
        observations.extend(self.run_machine(ctx, |machine, now| machine.step(now, task, input)));
        observations
    }

    /// Sends a new description if the data of the machine has changed.
    pub(crate) fn report_data(&mut self, ctx: &mut SimContext) -> Vec<Observation> {
        if self.daemon.as_ref().is_none_or(|it| it.machine.description().data == self.executor.disk.report()) {
            return Vec::new();
        }
        let description = self.description();
        ctx.log(format_args!("agent {} reports its data: {:?}", self.index, description.data.marks.sources));
        self.run_machine(ctx, |machine, _| machine.set_description(description))
    }

    pub(crate) fn handle_exit(&mut self, ctx: &mut SimContext, task: TaskId) -> Vec<Observation> {
        let exit = self.executor.exit_of(task);
        ctx.log(format_args!("agent {}: task {task} exited with {}", self.index, exit.code));
        self.step_task(ctx, task, TaskInput::Exited(exit))
    }

    pub(crate) fn handle_disconnect(&mut self, ctx: &mut SimContext, conn: ConnId) -> Vec<Observation> {
        ctx.close_conn(conn, Side::Agent, false);
        if self.daemon.as_ref().is_none_or(|daemon| daemon.conn != Some(conn)) {
            return Vec::new();
        }
        self.run_machine(ctx, NodeMachine::lost)
    }

    pub(crate) fn receive_packet(&mut self, ctx: &mut SimContext, conn: ConnId, packet: Packet) -> Vec<Observation> {
        let Some(daemon) = self.daemon.as_mut().filter(|daemon| daemon.conn == Some(conn)) else { return Vec::new() };
        match packet {
            Packet::Accept => self.run_machine(ctx, |_, _| Vec::new()),
            Packet::FromManager(message) => {
                let Some(message) = message.message else { return Vec::new() };
                if let FromManager::Assignments(assignments) = &message {
                    self.executor.disk.receive(assignments);
                }
                let acknowledged = take_acknowledged(daemon, &message);
                if !acknowledged.is_empty() {
                    ctx.log(format_args!("agent {}: acknowledged: {acknowledged:?}", self.index));
                }
                let mut observations = self.run_machine(ctx, |machine, now| machine.receive(now, message));
                observations
                    .extend((!acknowledged.is_empty()).then_some(Observation::ReportsAcknowledged(acknowledged)));
                observations
            }
            _ => self.handle_disconnect(ctx, conn),
        }
    }

    /// Asks the agent to shut down cleanly. The agent's containers continue to run.
    pub(crate) fn stop(&mut self, ctx: &mut SimContext) -> Vec<Observation> {
        ctx.log(format_args!("agent {} was asked to stop", self.index));
        self.run_machine(ctx, NodeMachine::stop)
    }

    /// Makes the node leave the cluster permanently.
    pub(crate) fn leave(&mut self, ctx: &mut SimContext) -> Vec<Observation> {
        ctx.log(format_args!("agent {} was asked to leave", self.index));
        self.run_machine(ctx, |machine, now| machine.leave(now, false))
    }

    /// Kills the agent, or cuts the power of the whole machine. If the agent is killed while it
    /// starts a task, the task may start anyway. Returns an observation for each such task.
    pub(crate) fn crash(&mut self, ctx: &mut SimContext, is_power_cut: bool) -> Vec<Observation> {
        let Some(daemon) = self.daemon.take() else { return Vec::new() };
        ctx.log(format_args!("agent {} {}", self.index, if is_power_cut { "loses its power" } else { "is killed" }));
        // If the crash interrupts a write of the task list, the write takes effect in half of the
        // cases.
        let bytes = daemon.list_in_write.filter(|_| ctx.rng.chance(500));
        bytes.into_iter().for_each(|bytes| self.disk.list = bytes);
        self.incarnation += 1;
        let started = if is_power_cut { Vec::new() } else { self.executor.stop_daemon(ctx) };
        if is_power_cut {
            self.executor.power_cut(ctx);
            (self.executor.watchdog_refreshed_at, self.executor.clock.booted_at) = (None, ctx.now);
        }
        ctx.close_all_conns(Side::Agent, self.index, !is_power_cut);
        started.into_iter().map(Observation::TaskStarted).collect()
    }

    /// Changes the engine labels of the machine.
    pub(crate) fn set_engine_labels(
        &mut self,
        ctx: &mut SimContext,
        labels: BTreeMap<String, String>,
    ) -> Vec<Observation> {
        self.labels = labels;
        let description = self.description();
        self.run_machine(ctx, |machine, _| machine.set_description(description))
    }
}

fn send_message(ctx: &mut SimContext, daemon: &AgentDaemon, message: ToManager) {
    if let Some(conn) = daemon.conn.filter(|_| !daemon.is_stream_finished) {
        let message = pb::AgentMessage { message: Some(message) };
        ctx.send(conn, Side::Manager, Packet::FromAgent(Box::new(message)));
    }
}

/// Extracts the RUNNING and final task states from a report. The managers store only these states.
fn reported_states(report: &pb::StatusReport) -> Vec<(TaskId, TaskState)> {
    let read = |task: &pb::TaskReport| {
        let status = required(task.status.clone(), "report", "status").ok()?;
        let state = TaskStatus::try_from(status).ok()?.state;
        Some((TaskId::from_bytes(&task.task).ok()?, state))
    };
    report.tasks.iter().filter_map(read).filter(|(_, state)| *state >= TaskState::Running).collect()
}

fn take_acknowledged(daemon: &mut AgentDaemon, message: &FromManager) -> Vec<(TaskId, TaskState)> {
    let FromManager::Ack(ack) = message else { return Vec::new() };
    let later = daemon.sent_reports.split_off(&(ack.seq + 1));
    std::mem::replace(&mut daemon.sent_reports, later).into_values().flatten().collect()
}

fn describe_input(input: &TaskInput) -> String {
    match input {
        TaskInput::Prepared(Ok(())) => "prepared".into(),
        TaskInput::Started(Ok(_)) => "started".into(),
        TaskInput::Stopped(Ok(exit)) => format!("stopped, {:?}", exit.as_ref().map(|exit| exit.code)),
        TaskInput::Removed(Ok(())) => "removed".into(),
        other => format!("{other:?}"),
    }
}
