//! The faults that the simulation injects, and how often it injects each of them.

use std::collections::BTreeMap;

use skep_manager::raft::testing::TornWrite;

use super::agent::{AgentDaemon, SimAgent};
use super::queue::{Side, SimEvent};
use super::simulation::Simulation;
use super::time::{MS, Micros, SECOND};
use super::upgrade::OLD;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedFault {
    KillAgent,
    StopAgent,
    CutPower,
    FreezeAgent,
    CutLink,
    ResetStream,
    KillManager,
    FullDisk,
    LoseDisk,
    CorruptDisk,
    SlowLeaderDisk,
    LeaveCluster,
    TransferLeadership,
    ForceElections,
    CutManagers,
    Partition,
    Ring,
    Snapshot,
    FreezeManager,
    JumpManagerClock,
    JumpAgentClock,
    SlowNet,
    LossyNet,
    DuplicatingNet,
    SlowDisks,
    FailingSteps,
    ChangeLabels,
    Downgrade,
}

/// All faults with their weights. The higher the weight, the more often the fault happens.
const FAULTS: [(InjectedFault, u64); 28] = [
    (InjectedFault::KillAgent, 14),
    (InjectedFault::StopAgent, 8),
    (InjectedFault::CutPower, 5),
    (InjectedFault::FreezeAgent, 8),
    (InjectedFault::CutLink, 14),
    (InjectedFault::ResetStream, 10),
    (InjectedFault::KillManager, 8),
    (InjectedFault::FullDisk, 3),
    (InjectedFault::LoseDisk, 2),
    (InjectedFault::CorruptDisk, 2),
    (InjectedFault::SlowLeaderDisk, 3),
    (InjectedFault::LeaveCluster, 2),
    (InjectedFault::TransferLeadership, 4),
    (InjectedFault::ForceElections, 4),
    (InjectedFault::CutManagers, 8),
    (InjectedFault::Partition, 5),
    (InjectedFault::Ring, 3),
    (InjectedFault::Snapshot, 5),
    (InjectedFault::FreezeManager, 5),
    (InjectedFault::JumpManagerClock, 3),
    (InjectedFault::JumpAgentClock, 3),
    (InjectedFault::SlowNet, 5),
    (InjectedFault::LossyNet, 4),
    (InjectedFault::DuplicatingNet, 3),
    (InjectedFault::SlowDisks, 5),
    (InjectedFault::FailingSteps, 5),
    (InjectedFault::ChangeLabels, 4),
    (InjectedFault::Downgrade, 4),
];

/// The faults and weights for clusters with frequent faults.
const FREQUENT_FAULTS: [(InjectedFault, u64); 17] = [
    (InjectedFault::KillManager, 24),
    (InjectedFault::ForceElections, 20),
    (InjectedFault::CutManagers, 12),
    (InjectedFault::Partition, 5),
    (InjectedFault::Ring, 3),
    (InjectedFault::TransferLeadership, 6),
    (InjectedFault::Snapshot, 5),
    (InjectedFault::FullDisk, 3),
    (InjectedFault::FreezeManager, 3),
    (InjectedFault::SlowNet, 8),
    (InjectedFault::LossyNet, 5),
    (InjectedFault::DuplicatingNet, 5),
    (InjectedFault::SlowDisks, 6),
    (InjectedFault::SlowLeaderDisk, 2),
    (InjectedFault::KillAgent, 3),
    (InjectedFault::ResetStream, 2),
    (InjectedFault::Downgrade, 3),
];

impl Simulation {
    /// Injects a random fault.
    pub(crate) fn inject_random_fault(&mut self) {
        let table: &[(InjectedFault, u64)] = if self.has_frequent_faults() { &FREQUENT_FAULTS } else { &FAULTS };
        let total = table.iter().map(|(_, weight)| weight).sum();
        let mut draw = self.ctx.rng.below(total);
        for (fault, weight) in table {
            if draw < *weight {
                return self.inject(*fault);
            }
            draw -= weight;
        }
    }

    fn inject(&mut self, fault: InjectedFault) {
        let agent = self.random_agent();
        let manager = self.random_manager();
        self.ctx.log(format_args!("fault: {fault:?}"));
        match fault {
            InjectedFault::KillAgent => {
                let writing = self.random_writing_agent().unwrap_or(agent);
                self.kill_agent(writing, false);
            }
            InjectedFault::CutPower => self.kill_agent(agent, true),
            InjectedFault::StopAgent => {
                let observations = self.agents[agent].stop(&mut self.ctx);
                self.check_observations(agent, observations);
                self.start_agent_later(agent);
            }
            InjectedFault::FreezeAgent => self.agents[agent].frozen_until = self.random_time_within(10 * SECOND),
            InjectedFault::CutLink => self.cut_random_link(agent, manager),
            InjectedFault::ResetStream => {
                let conn = self.ctx.random_conn();
                conn.into_iter().for_each(|conn| self.ctx.reset_conn(conn));
            }
            InjectedFault::KillManager => self.kill_manager(manager),
            InjectedFault::FullDisk => self.plan_write_failure(manager, TornWrite::Nothing, true),
            InjectedFault::LoseDisk => self.lose_disk(manager),
            InjectedFault::CorruptDisk => self.corrupt_disk(manager),
            InjectedFault::SlowLeaderDisk => {
                let leader = (0..self.managers.len()).find(|index| self.is_leader(*index)).unwrap_or(manager);
                self.managers[leader].slow_until = self.random_time_within(10 * SECOND);
            }
            InjectedFault::LeaveCluster => self.leave_cluster(agent),
            InjectedFault::TransferLeadership => {
                let times = if self.has_frequent_faults() { 4 } else { 1 };
                self.transfer_leadership(times);
            }
            InjectedFault::ForceElections => self.force_elections(),
            InjectedFault::CutManagers => self.cut_managers(),
            InjectedFault::Partition => self.partition(),
            InjectedFault::Ring => self.ring(),
            InjectedFault::Snapshot => {
                let daemon = self.managers[manager].daemon.as_mut();
                daemon.into_iter().for_each(|daemon| daemon.raft.snapshot());
            }
            InjectedFault::FreezeManager => {
                let max = if self.has_frequent_faults() { SECOND } else { 6 * SECOND };
                self.managers[manager].frozen_until = self.random_time_within(max);
            }
            InjectedFault::JumpManagerClock => self.managers[manager].clock.offset_ms += self.random_clock_jump(),
            InjectedFault::JumpAgentClock => self.agents[agent].clock.offset_ms += self.random_clock_jump(),
            InjectedFault::SlowNet => self.ctx.faults.latency_max = self.ctx.rng.between(5 * MS, 3 * SECOND),
            InjectedFault::DuplicatingNet => self.ctx.faults.duplicates = self.ctx.rng.below(200),
            InjectedFault::LossyNet => self.ctx.faults.losses = self.ctx.rng.below(200),
            InjectedFault::SlowDisks => self.ctx.faults.sync_max = self.ctx.rng.between(5 * MS, 3 * SECOND),
            InjectedFault::FailingSteps => {
                self.ctx.faults.step_failures = self.ctx.rng.below(200);
                self.ctx.faults.write_failures = self.ctx.rng.below(200);
            }
            InjectedFault::ChangeLabels => {
                let rack = self.ctx.rng.below(3).to_string();
                let observations =
                    self.agents[agent].set_engine_labels(&mut self.ctx, BTreeMap::from([("rack".to_owned(), rack)]));
                self.check_observations(agent, observations);
            }
            InjectedFault::Downgrade => self.install_version(manager, OLD),
        }
    }

    fn random_agent(&mut self) -> usize {
        let count = u64::try_from(self.agents.len()).expect("few agents");
        usize::try_from(self.ctx.rng.below(count)).expect("few agents")
    }

    /// Picks a random agent that is writing its task list. Returns `None` if there is no such
    /// agent, and also with a probability of 50%.
    fn random_writing_agent(&mut self) -> Option<usize> {
        let writes = |agent: &&SimAgent| agent.daemon.as_ref().is_some_and(AgentDaemon::is_writing);
        let writing: Vec<usize> = self.agents.iter().filter(writes).map(|agent| agent.index).collect();
        self.ctx.rng.chance(500).then(|| self.ctx.rng.pick(&writing)).flatten()
    }

    pub(crate) fn random_manager(&mut self) -> usize {
        let managers: Vec<usize> =
            self.managers.iter().filter(|manager| !manager.is_retired).map(|manager| manager.index).collect();
        self.ctx.rng.pick(&managers).unwrap_or(0)
    }

    fn random_time_within(&mut self, max: Micros) -> Micros {
        self.ctx.now + self.ctx.rng.between(100 * MS, max)
    }

    pub(super) fn kill_agent(&mut self, agent: usize, is_power_cut: bool) {
        let observations = self.agents[agent].crash(&mut self.ctx, is_power_cut);
        self.check_observations(agent, observations);
        if is_power_cut {
            self.checker.record_power_cut(&self.agents[agent]);
        }
        self.start_agent_later(agent);
    }

    fn start_agent_later(&mut self, agent: usize) {
        let max = self.ctx.rng.pick(&[SECOND, 2 * SECOND, 20 * SECOND]).unwrap_or(SECOND);
        let delay = self.ctx.rng.between(100 * MS, max);
        self.ctx.schedule_in(delay, SimEvent::StartAgent(agent));
    }

    fn cut_random_link(&mut self, agent: usize, manager: usize) {
        let choices: [&[Side]; 3] = [&[Side::Agent, Side::Manager], &[Side::Agent], &[Side::Manager]];
        let sides = self.ctx.rng.pick(&choices).unwrap_or(choices[0]);
        let max = self.ctx.rng.pick(&[2 * SECOND, 8 * SECOND, 40 * SECOND]).unwrap_or(SECOND);
        let span = self.ctx.rng.between(50 * MS, max);
        self.cut_agent(agent, manager, sides, span);
    }

    /// Cuts the link between an agent and a manager, unless both run on the same machine.
    pub(super) fn cut_agent(&mut self, agent: usize, manager: usize, sides: &[Side], span: Micros) {
        if self.managers[manager].node != self.agents[agent].node {
            self.ctx.cut_link(agent, manager, sides, span);
        }
    }

    /// Returns a random jump of a wall clock in milliseconds, forward or back. The longest jumps
    /// are about a day.
    fn random_clock_jump(&mut self) -> i64 {
        let max = self.ctx.rng.pick(&[2_000, 60_000, 90_000_000]).unwrap_or(2_000);
        let jump = i64::try_from(self.ctx.rng.below(max)).unwrap_or(0);
        if self.ctx.rng.chance(500) { jump } else { -jump }
    }
}
