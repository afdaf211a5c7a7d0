//! Snapshots, restores, and the recoveries that the leader begins by itself.
//!
//! - **Real code:** the schedule, the phases of jobs, the choice of standbys, the plans of restores, and the watch over lost nodes.
//! - **Simulated:** the target and the part of the nodes ([`node`], [`standby`]). A snapshot or a standby is a copy of the rows.
//!
//! [`leader`] runs the loop. The [`operator`] has one stack that asks for recoveries, and loses its machines.
//! `check/restores.rs` has the invariants.

mod leader;
mod node;
mod operator;
mod standby;

pub(crate) use leader::BackupLoop;
pub(crate) use node::{SimTarget, StagedRestore};
pub(crate) use operator::initial_changes;
pub(crate) use standby::SimStandby;

use super::simulation::Simulation;

impl Simulation {
    /// Runs one round of the periodic work on backups.
    pub(crate) fn tick_backups(&mut self) {
        (0..self.managers.len()).for_each(|manager| self.lead_backups(manager));
        (0..self.agents.len()).for_each(|agent| self.work_on_backups(agent));
        (0..self.agents.len()).for_each(|agent| self.keep_standbys(agent));
        if !self.ctx.faults.is_off {
            self.operate_backups();
        }
    }
}
