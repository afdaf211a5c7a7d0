//! The part of the nodes in standbys. A round reads the rows of the primary, if the leader allows it.

use std::collections::BTreeMap;

use skep_manager::backups::{may_feed, standby_orders};
use skep_manager::store::State;
use skep_proto::pb;
use skep_proto::pb::standby_report::End;

use super::super::simulation::Simulation;

/// Probability of a round in each tick, in permille. That is about one in ten seconds.
const ROUND_PERMILLE: u64 = 25;

/// The whole copy of a standby.
#[derive(Debug, Default)]
pub(crate) struct SimStandby {
    pub(crate) copy: pb::StandbyCopy,
    /// By the name of the record.
    pub(super) rows: BTreeMap<String, Vec<u64>>,
}

impl Simulation {
    /// Lets a node delete its former standbys, update the others, and report on them.
    pub(super) fn keep_standbys(&mut self, agent: usize) {
        let Some((manager, store)) = self.sender_of_orders(agent) else { return };
        let (state, node) = (store.read().clone(), self.agents[agent].node);
        if self.agents[agent].frozen_until > self.ctx.now {
            return;
        }
        let mut orders = standby_orders(&state, node);
        orders.retain(|order| order.node == node.to_bytes());
        self.agents[agent].executor.disk.standbys.retain(|id, _| orders.iter().any(|order| order.id == *id));
        for pb::StandbyOrder { id, primary, .. } in orders {
            let primary = self.agents.iter().position(|it| it.node.to_bytes() == primary);
            let next = primary.and_then(|primary| self.read_round(&state, (primary, agent), manager, &id));
            let standby = self.agents[agent].executor.disk.standbys.entry(id.clone()).or_default();
            if let Some(next) = next {
                *standby = next;
            }
            let report = pb::StandbyReport { id, end: Some(End::Copy(standby.copy.clone())) };
            let now = self.managers[manager].wall(&self.ctx);
            self.backup_loop(manager).into_iter().for_each(|own| own.standbys.note(&state, node, report.clone(), now));
        }
    }

    fn read_round(
        &mut self,
        state: &State,
        (primary, agent): (usize, usize),
        manager: usize,
        id: &str,
    ) -> Option<SimStandby> {
        let [from, to] = [primary, agent].map(|index| self.agents[index].node);
        let is_allowed = self.sender_of_orders(primary).is_some() && may_feed(state, from, to, id);
        if !is_allowed || !self.ctx.rng.chance(ROUND_PERMILLE) {
            return None;
        }
        let mut next = SimStandby::default();
        next.copy.saved_at = self.managers[manager].wall(&self.ctx).0;
        for volume in standby_orders(state, from).into_iter().find(|order| order.id == id)?.volumes {
            let copies = &self.agents[primary].executor.disk.visible.copies;
            let copy = copies.get(&volume.source).filter(|copy| copy.id.get() == volume.data_id)?;
            next.copy.data_ids.insert(volume.backup.clone(), volume.data_id);
            next.rows.insert(volume.backup, copy.rows.clone());
        }
        Some(next)
    }
}
