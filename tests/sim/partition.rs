//! Network partitions between managers: complete or in one direction, permanent or intermittent.

use std::collections::BTreeSet;

use super::net::LinkCut;
use super::queue::Side;
use super::simulation::Simulation;
use super::time::{MS, SECOND};

impl Simulation {
    fn active_managers(&self) -> Vec<usize> {
        self.managers.iter().filter(|manager| !manager.is_retired).map(|manager| manager.index).collect()
    }

    /// Returns a random interruption of a network link. It lasts at most 20 seconds, and can be
    /// intermittent.
    fn random_cut(&mut self) -> LinkCut {
        let max = self.ctx.rng.pick(&[2 * SECOND, 8 * SECOND, 20 * SECOND]).unwrap_or(SECOND);
        let max = if self.has_frequent_faults() { max / 10 } else { max };
        let until = self.ctx.now + self.ctx.rng.between(50 * MS, max);
        let flap_interval = self.ctx.rng.chance(250).then(|| self.ctx.rng.between(20 * MS, 2 * SECOND));
        LinkCut { until, flap_interval }
    }

    /// Cuts the links between one manager and another one, or between one manager and all others.
    /// Some cuts affect only one direction.
    pub(crate) fn cut_managers(&mut self) {
        let (cut, one, other) = (self.random_cut(), self.random_manager(), self.random_manager());
        let rng = &mut self.ctx.rng;
        let (cuts_outgoing, cuts_incoming, isolates) = (rng.chance(700), rng.chance(700), rng.chance(500));
        for index in self.active_managers().into_iter().filter(|index| *index != one && (isolates || *index == other)) {
            if cuts_outgoing {
                self.ctx.net.cut_between(one, index, cut);
            }
            if cuts_incoming {
                self.ctx.net.cut_between(index, one, cut);
            }
        }
    }

    /// Splits the network into two halves, with managers and nodes in both. In some cases, one half
    /// still receives the messages of the other.
    pub(crate) fn partition(&mut self) {
        let (cut, one_way) = (self.random_cut(), self.ctx.rng.chance(250));
        let managers = self.active_managers();
        let first_half: BTreeSet<usize> = managers.iter().copied().filter(|_| self.ctx.rng.chance(500)).collect();
        for (from, to) in pairs(&managers).filter(|(from, to)| first_half.contains(from) != first_half.contains(to)) {
            if !one_way || first_half.contains(&from) {
                self.ctx.net.cut_between(from, to, cut);
            }
        }
        let span = cut.until - self.ctx.now;
        for agent in 0..self.agents.len() {
            let own = self.manager_of(self.agents[agent].node);
            let is_in_first_half = own.map_or_else(|| self.ctx.rng.chance(500), |own| first_half.contains(&own));
            let side: &[Side] =
                if one_way && is_in_first_half { &[Side::Agent] } else { &[Side::Agent, Side::Manager] };
            for manager in managers.iter().filter(|manager| first_half.contains(*manager) != is_in_first_half) {
                self.cut_agent(agent, *manager, side, span);
            }
        }
    }

    /// Connects the managers in a ring, so that each manager reaches only its two neighbours. With
    /// five managers, each manager still reaches a majority, but each majority has different
    /// members.
    pub(crate) fn ring(&mut self) {
        let (cut, mut managers) = (self.random_cut(), self.active_managers());
        for index in (1..managers.len()).rev() {
            let other = self.ctx.rng.below(u64::try_from(index).unwrap_or(0) + 1);
            managers.swap(index, usize::try_from(other).unwrap_or(0));
        }
        let count = managers.len();
        let is_not_adjacent =
            |one: usize, other: usize| !matches!(one.abs_diff(other), 0 | 1) && one.abs_diff(other) != count - 1;
        for (one, other) in pairs(&(0..count).collect::<Vec<_>>()).filter(|(one, other)| is_not_adjacent(*one, *other))
        {
            self.ctx.net.cut_between(managers[one], managers[other], cut);
        }
    }
}

/// Returns all pairs of different indexes, in both orders.
fn pairs(indexes: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    indexes
        .iter()
        .flat_map(move |one| indexes.iter().map(move |other| (*one, *other)))
        .filter(|(one, other)| one != other)
}
