//! Replaces all managers by one that has an older state, as after the restore of a backup.

use skep_manager::feature::NEWEST;
use skep_manager::membership::recovery::force_new_cluster;
use skep_manager::raft::testing::MemoryDisk;
use skep_manager::store::{ChangedObjects, State};
use skep_proto::model::ManagerStatus;

use super::super::check::{DataChecker, InvariantChecker};
use super::super::manager::SimManager;
use super::super::queue::SimEvent;
use super::super::raft_id;
use super::super::requests::specs_of;
use super::super::simulation::Simulation;
use super::super::time::SECOND;

/// The restored managers skip this many Raft indexes and terms, so that none is used twice.
const GAP: u64 = 1 << 20;

/// An earlier state of the managers, and the rows that were protected then.
#[derive(Debug)]
pub(crate) struct Backup {
    state: State,
    data: DataChecker,
}

impl Simulation {
    /// Takes a backup, or restores the last one.
    pub(super) fn back_up_or_restore(&mut self) {
        match self.backup.take() {
            Some(backup) if self.ctx.rng.chance(600) => self.restore(backup),
            _ => {
                let state = self.newest_store().map(|store| store.read().clone());
                // The restored managers would believe in a moved volume until its target reports it.
                let is_settled = |state: &State| state.nodes().all(|node| node.status.moved_volumes.is_empty());
                let state = state.filter(|state| state.feature_level() == NEWEST && is_settled(state));
                self.ctx.log(format_args!("the operator takes a backup: {}", state.is_some()));
                self.backup = state.map(|state| Backup { state, data: self.checker.data.clone() });
            }
        }
    }

    fn restore(&mut self, Backup { mut state, data }: Backup) {
        let is_member = |node| self.agents.iter().any(|agent| agent.node == node && !agent.has_left);
        let is_active = |node| self.manager_of(node).is_some() && is_member(node);
        let Some(node) = state.managers().map(|node| node.id).find(|node| is_active(*node)) else { return };
        let index = self.managers.len();
        let status = ManagerStatus { raft_id: raft_id(index), address: format!("m{index}") };
        let first =
            force_new_cluster(&state, node, &status, self.managers[0].wall(&self.ctx)).expect("it has the node");
        state.apply(self.newest_applied + GAP, vec![first], &mut ChangedObjects::default());
        self.ctx.log(format_args!("the operator restores the backup on manager {index}"));
        self.ctx.scenarios.count("backups restored");
        (0..index).for_each(|manager| self.retire_manager(manager));

        // The other invariants compare states of one history, which begins again here.
        let InvariantChecker { data: mut rows, scenarios, .. } = std::mem::take(&mut self.checker);
        rows.record_restore(&data);
        (self.checker.data, self.checker.scenarios, self.checker.now) = (rows, scenarios, self.ctx.now);
        self.checker.begin_with(&state);
        self.user.forget_history(specs_of(&state));

        let term = self.leaders.keys().max().unwrap_or(&0) + GAP;
        self.managers.push(SimManager::new(index, node, MemoryDisk::new_restored(raft_id(index), state, term)));
        self.start_manager(index);
        self.update_manager_addresses();
        for agent in 0..self.agents.len() {
            let delay = self.ctx.rng.between(0, 10 * SECOND);
            self.ctx.schedule_in(delay, SimEvent::StartAgent(agent));
            self.ctx.schedule_in(delay, SimEvent::ApplyRole(agent));
        }
    }
}
