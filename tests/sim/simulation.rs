//! The simulation of one cluster: its managers, its agents, a user, and the network. It handles one
//! event at a time, in one thread.

use std::collections::BTreeMap;

use skep_manager::raft::testing::MemoryDisk;
use skep_manager::store::{Change, Store, Transaction};
use skep_proto::model::disconnect::CLOCK_ERROR_PERCENT_MAX;
use skep_proto::model::{FeatureLevel, ManagerStatus, NodeId, NodeRole};

use super::agent::{Observation, SimAgent};
use super::backups::{self, SimTarget};
use super::check::{self, InvariantChecker, Verdict, violated};
use super::context::{EventLog, FaultSettings, SimContext};
use super::data::Backup;
use super::manager::SimManager;
use super::net::Net;
use super::queue::{EventQueue, SimEvent};
use super::raft_id;
use super::requests::{new_cluster, new_node, specs_of};
use super::rng::SimRng;
use super::scenarios::Scenarios;
use super::time::{MS, Micros, SECOND};
use super::user::User;
use super::workload::Workload;

/// Maximum time that the cluster may need to converge after all faults have ended. The time is the
/// sum of rollouts, restart delays and grace periods, plus a margin. [`ROLLOUT_STEP_MAX`] is added
/// for each node.
const CONVERGENCE_MAX: Micros = 400 * SECOND;

/// Maximum time that an update needs to replace one task. An update of a global service may need
/// this time once per node.
const ROLLOUT_STEP_MAX: Micros = 15 * SECOND;

/// Time for which the cluster must stay converged before the simulation ends.
const CONVERGED_FOR: Micros = 3 * SECOND;

/// Maximum number of events in a run. An average run has about 20,000, and a run with 100 nodes has
/// many more.
const EVENTS_MAX: u64 = 5_000_000;

/// Maximum time between two faults, and between two requests of the user.
pub(crate) const FAULT_INTERVAL_MAX: Micros = 3 * SECOND;

/// Maximum time between two faults in a cluster with frequent faults.
pub(crate) const FAULT_INTERVAL_MAX_SHORT: Micros = 500 * MS;

/// The size of a cluster and the duration of its faults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimulationConfig {
    pub(crate) managers: usize,
    pub(crate) agents: usize,
    /// The newest feature level that the managers support at the start.
    pub(crate) version: FeatureLevel,
    pub(crate) fault_time: Micros,
    pub(crate) fault_interval_max: Micros,
}

/// The state of a simulation.
#[derive(Debug)]
pub(crate) struct Simulation {
    pub(crate) ctx: SimContext,
    pub(crate) managers: Vec<SimManager>,
    pub(crate) agents: Vec<SimAgent>,
    pub(crate) user: User,
    pub(crate) checker: InvariantChecker,
    /// The last backup of the operator.
    pub(crate) backup: Option<Backup>,
    /// The snapshots of volumes.
    pub(crate) target: SimTarget,
    pub(crate) events: u64,
    /// Index of the newest log entry that any manager has applied.
    pub(super) newest_applied: u64,
    /// Map from each Raft term to the index of the manager that was its leader.
    pub(super) leaders: BTreeMap<u64, usize>,
    /// Map from (Raft id of a member, term) to the candidate that the member voted for in that
    /// term.
    pub(super) votes: BTreeMap<(u64, u64), u64>,
    /// Time at which a leader first decided to raise the feature level.
    pub(super) first_raise_at: Option<Micros>,
    /// Number of times that a manager's version was too old for the cluster.
    pub(super) too_old_managers: u64,
    faults_end_at: Micros,
    fault_interval_max: Micros,
    converged_since: Option<Micros>,
    is_over: bool,
}

impl Simulation {
    pub(crate) fn new(seed: u64, config: SimulationConfig, event_log: EventLog) -> Self {
        let faults = FaultSettings {
            is_off: false,
            step_failures: 10,
            write_failures: 5,
            latency_max: 100 * MS,
            sync_max: 200 * MS,
            losses: 5,
            duplicates: 5,
        };
        let ctx = SimContext {
            now: 0,
            rng: SimRng::new(seed),
            queue: EventQueue::default(),
            net: Net::default(),
            event_log,
            faults,
            scenarios: Scenarios::default(),
            small_swarm_max: match seed % 4 {
                0 => 64,
                1 => 4,
                _ => 0,
            },
            violation: None,
        };
        let mut simulation = Self {
            ctx,
            managers: Vec::new(),
            agents: Vec::new(),
            user: User::new(seed),
            checker: InvariantChecker::default(),
            backup: None,
            target: SimTarget::default(),
            events: 0,
            newest_applied: 0,
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            first_raise_at: None,
            too_old_managers: 0,
            faults_end_at: config.fault_time,
            fault_interval_max: config.fault_interval_max,
            converged_since: None,
            is_over: false,
        };
        simulation.create_cluster(config);
        simulation
    }

    /// Creates the managers, commits the first log entry with the cluster and its nodes, and starts
    /// the agents.
    fn create_cluster(&mut self, config: SimulationConfig) {
        let nodes: Vec<NodeId> = (0..config.agents).map(|_| NodeId::new(self.ctx.rng.bits())).collect();
        for (index, node) in nodes.iter().take(config.managers).enumerate() {
            let id = raft_id(index);
            let disk = if index == 0 { MemoryDisk::new_founder(id) } else { MemoryDisk::new_joiner(id) };
            self.managers.push(SimManager { version: config.version, ..SimManager::new(index, *node, disk) });
        }
        let task_history_limit = i32::try_from(self.ctx.rng.below(5)).unwrap_or(1);
        let cluster = new_cluster(task_history_limit, config.version);
        let mut changes = vec![Change::PutCluster(Box::new(cluster))];
        let mut objects: Vec<Change> = crate::user::create_networks().collect();
        if self.user.workload == Workload::Recovery {
            objects.extend(backups::initial_changes());
        }
        changes.extend(nodes.iter().enumerate().map(|(index, node)| {
            let mut node = new_node(*node);
            if index < self.managers.len() {
                node.manager = Some(ManagerStatus { raft_id: raft_id(index), address: format!("m{index}") });
                (node.role, node.spec.role) = (NodeRole::Manager, NodeRole::Manager);
            }
            Change::PutNode(Box::new(node))
        }));
        let at = self.managers[0].wall(&self.ctx);
        for index in 0..self.managers.len() {
            self.managers[index].clock_error = self.random_clock_error();
        }
        self.form_group([changes, objects].map(|changes| Transaction { changes, at }));
        self.user.initial_specs = self.newest_store().map(|store| specs_of(&store.read())).unwrap_or_default();
        for node in nodes {
            self.add_agent(node);
        }
        self.ctx.schedule_in(SECOND, SimEvent::NextUserRequest);
        self.ctx.schedule_in(2 * SECOND, SimEvent::NextFault);
        self.ctx.schedule_in(2 * SECOND, SimEvent::NextUpgrade);
        if matches!(self.user.workload, Workload::Data | Workload::Recovery) {
            self.ctx.schedule_in(SECOND, SimEvent::DataTick);
        }
    }

    /// Returns a random clock drift in parts per million. The drift is either zero or the maximum
    /// allowed, in either direction.
    pub(super) fn random_clock_error(&mut self) -> i64 {
        let max = i64::from(CLOCK_ERROR_PERCENT_MAX) * 10_000;
        self.ctx.rng.pick(&[0, max, -max]).unwrap_or(0)
    }

    pub(super) fn add_agent(&mut self, node: NodeId) {
        let index = self.agents.len();
        let known = self.managers.iter().filter(|manager| !manager.is_retired);
        let managers = known.map(|manager| format!("m{}", manager.index)).collect();
        self.agents.push(SimAgent::new(index, node, managers));
        self.agents[index].executor.clock.error_ppm = self.random_clock_error();
        self.ctx.schedule_in(MS, SimEvent::StartAgent(index));
    }

    /// Runs until the end or until the first violation.
    pub(crate) fn run(&mut self) -> Verdict {
        while !self.is_over {
            let Some((at, event)) = self.ctx.queue.pop() else { return Ok(()) };
            self.ctx.now = at;
            self.checker.now = at;
            self.ctx.event_log.mix(at);
            self.events += 1;
            self.handle_event(event);
            if let Some(violation) = self.ctx.violation.take() {
                return Err(violation);
            }
            self.invariant_run_terminates()?;
        }
        Ok(())
    }

    /// An endless loop of events must fail the test. Otherwise the test would hang.
    fn invariant_run_terminates(&self) -> Verdict {
        if self.events < EVENTS_MAX {
            return Ok(());
        }
        violated("run_terminates", format!("{} events, but the run has not ended", self.events))
    }

    /// Checks the invariants for each action of an agent, such as the start of a task.
    pub(crate) fn check_observations(&mut self, agent: usize, observations: Vec<Observation>) {
        let node = self.agents[agent].node;
        for observation in observations {
            if let Observation::TaskStarted(task) = observation {
                self.follow_files(agent, task);
            }
            let verdict = match observation {
                Observation::TaskStarted(task) => self
                    .checker
                    .record_start(node, task)
                    .and_then(|()| check::invariant_single_writer_never_runs_twice(&self.agents, task))
                    .and_then(|()| self.checker.record_data_use(&self.agents[agent], task)),
                Observation::ReportsAcknowledged(mut reports) => {
                    reports.retain(|(task, _)| !self.checker.restored_tasks.contains(task));
                    let store = self.newest_store();
                    store.map_or(Ok(()), |it| {
                        check::invariant_acknowledged_reports_are_stored(node, &it.read(), &reports)
                    })
                }
            };
            self.record_verdict(verdict);
        }
    }

    pub(crate) fn record_verdict(&mut self, verdict: Verdict) {
        self.ctx.record_verdict(verdict);
    }

    /// Returns the store of a manager that has applied the newest Raft entry, or `None` if no such
    /// manager is up.
    pub(super) fn newest_store(&self) -> Option<&Store> {
        let daemons = self.managers.iter().filter_map(|manager| manager.daemon.as_ref());
        daemons.filter(|daemon| daemon.raft.applied() == self.newest_applied).map(|daemon| &daemon.store).next()
    }

    /// Wakes the loops of a manager that has applied entries, and checks the invariants. Most
    /// invariants are checked only for the first manager that applies an entry.
    pub(super) fn check_applied_entries(&mut self, manager: usize) {
        let changes = self.managers[manager].wake_loops(&mut self.ctx);
        let version = self.managers[manager].version;
        let Some(daemon) = &self.managers[manager].daemon else { return };
        let applied = daemon.raft.applied();
        if applied <= self.newest_applied {
            let verdict = self.checker.invariant_old_managers_stop_before_the_new_level(version, applied);
            return self.record_verdict(verdict);
        }
        self.newest_applied = applied;
        let state = daemon.store.read();
        let verdict = self.checker.check_entry(&state, &changes).and_then(|ended| {
            self.checker.invariant_old_managers_stop_before_the_new_level(version, applied)?;
            ended
                .into_iter()
                .try_for_each(|task| check::invariant_ended_task_does_not_run(&self.agents, &state, task))?;
            self.checker.invariant_no_acknowledged_write_is_lost(&state, &self.user.history)
        });
        drop(state);
        self.announce_files(&changes);
        self.user.record_spec_changes(std::mem::take(&mut self.checker.rollouts.spec_changes), self.ctx.now);
        self.record_verdict(verdict);
    }

    pub(super) fn inject_next_fault(&mut self) {
        if self.ctx.now >= self.faults_end_at {
            return self.end_faults();
        }
        self.inject_random_fault();
        let next = self.random_interval();
        self.ctx.schedule_in(next, SimEvent::NextFault);
    }

    /// Returns the time until the next fault or the next request of the user.
    pub(super) fn random_interval(&mut self) -> Micros {
        self.ctx.rng.between(self.fault_interval_max / 60, self.fault_interval_max)
    }

    /// Returns whether managers fail several times a second.
    pub(super) fn has_frequent_faults(&self) -> bool {
        self.fault_interval_max < FAULT_INTERVAL_MAX
    }

    /// Records the time at which a leader first decided to raise the feature level.
    pub(super) fn record_raise(&mut self, manager: usize) {
        if self.first_raise_at.is_none() && self.managers[manager].raises_level() {
            self.first_raise_at = Some(self.ctx.now);
        }
    }

    /// Ends the fault phase: repairs everything, starts all processes again, and upgrades all
    /// managers.
    fn end_faults(&mut self) {
        self.ctx.log(format_args!("faults have ended"));
        self.ctx.faults = FaultSettings {
            is_off: true,
            step_failures: 0,
            write_failures: 0,
            latency_max: 20 * MS,
            sync_max: 20 * MS,
            losses: 0,
            duplicates: 0,
        };
        self.ctx.restore_links();
        for index in 0..self.managers.len() {
            (self.managers[index].frozen_until, self.managers[index].slow_until) = (0, 0);
            self.managers[index].write_failure = None;
            self.start_manager(index);
        }
        self.upgrade_all_managers();
        self.repair_disks();
        for index in 0..self.agents.len() {
            self.agents[index].frozen_until = 0;
            self.ctx.schedule_in(SECOND, SimEvent::StartAgent(index));
        }
        self.ctx.schedule_in(SECOND, SimEvent::CheckConvergence);
    }

    pub(super) fn check_convergence(&mut self) {
        self.update_manager_addresses();
        // Start all stopped agents. An agent that was asked to stop just before the faults ended
        // may have stopped since the last check.
        for index in 0..self.agents.len() {
            let observations = self.agents[index].start(&mut self.ctx);
            self.check_observations(index, observations);
        }
        let verdict = match self.leader() {
            Some((leader, store)) => {
                check::check_converged(&self.agents, &store, self.managers[leader].wall(&self.ctx))
                    .and_then(|()| self.checker.data.check_converged(&self.agents, &store.read()))
                    .and_then(|()| self.invariant_raft_group_matches_node_roles(leader))
            }
            None => violated("managers_follow_one_leader", format!("{:?}", self.leadership_states())),
        };
        let now = self.ctx.now;
        match verdict {
            Ok(()) if now - *self.converged_since.get_or_insert(now) >= CONVERGED_FOR => self.finish(),
            Ok(()) => {}
            Err(violation) if now > self.converged_by() => self.record_verdict(Err(violation)),
            Err(_) => self.converged_since = None,
        }
        self.ctx.schedule_in(SECOND, SimEvent::CheckConvergence);
    }

    /// Returns the deadline for the cluster to converge.
    fn converged_by(&self) -> Micros {
        let nodes = u64::try_from(self.agents.len()).unwrap_or(0);
        self.faults_end_at + CONVERGENCE_MAX + nodes * ROLLOUT_STEP_MAX
    }

    /// Returns the index and the store of the leader, if every manager has applied the newest
    /// entry.
    pub(super) fn leader(&self) -> Option<(usize, Store)> {
        let active = || self.managers.iter().filter(|manager| !manager.is_retired);
        let has_all =
            |manager: &SimManager| manager.daemon.as_ref().is_some_and(|d| d.raft.applied() == self.newest_applied);
        let leads = |manager: &&SimManager| {
            let daemon = manager.daemon.as_ref();
            daemon.is_some_and(|daemon| daemon.term.is_some() && daemon.raft.leadership().is_leader)
        };
        let leader = active().find(leads).filter(|_| active().all(has_all))?;
        Some((leader.index, leader.daemon.as_ref()?.store.clone()))
    }

    fn leadership_states(&self) -> Vec<Option<(u64, bool, u64)>> {
        let state_of = |manager: &SimManager| {
            let daemon = manager.daemon.as_ref()?;
            let leadership = daemon.raft.leadership();
            Some((leadership.term, leadership.is_leader, daemon.raft.applied()))
        };
        self.managers.iter().map(state_of).collect()
    }

    fn finish(&mut self) {
        let verdict = check::invariant_replicas_agree(&self.managers).and_then(|()| {
            check::invariant_control_api_is_linearizable(&self.user.calls_to_check(), &self.user.initial_specs)
        });
        self.record_verdict(verdict);
        self.is_over = true;
    }

    /// Returns statistics for the test output.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        let starts = u64::try_from(self.checker.starts.len()).unwrap_or(0);
        let answered = self.user.calls.values().filter(|call| call.ended.is_some()).count();
        let answered = u64::try_from(answered).unwrap_or(0);
        let terms = u64::try_from(self.leaders.len()).unwrap_or(0);
        let mut counts = BTreeMap::from([
            ("events", self.events),
            ("entries", self.newest_applied),
            ("terms", terms),
            ("calls answered", answered),
            ("tasks started", starts),
            ("complete runs", self.checker.jobs.complete_runs),
            ("scheduled runs", self.checker.jobs.scheduled_runs),
            ("rollbacks", self.checker.rollouts.rollbacks),
            ("autoscaler steps", self.checker.rollouts.scale_steps),
            ("levels raised", u64::from(self.first_raise_at.is_some())),
            ("managers too old", self.too_old_managers),
        ]);
        counts.extend(self.ctx.scenarios.0.iter().chain(&self.checker.scenarios.0));
        counts
    }
}
