//! The periodic work on data: databases write rows, nodes report their data, and the leader and the
//! nodes do their parts of the moves of volumes.

use skep_manager::store::{Change, Store, Transaction};
use skep_manager::volumes::{advance, after_report, volume_orders};
use skep_proto::model::{MovePhase, VolumeMove};
use skep_proto::pb;

use super::super::queue::{ProposalOwner, Side, SimEvent};
use super::super::simulation::Simulation;
use super::super::time::{MS, Micros};
use super::super::workload::Workload;
use super::{CopyState, DataCopy, DataDisk};

/// Time between two rounds of the periodic work.
const TICK: Micros = 250 * MS;

/// Probability that a node does a part of its periodic work in a round, in permille.
const WORK_PERMILLE: u64 = 400;

/// The error with which a target ends its part in a committed move.
const LOST: &str = "has lost its copy";

impl Simulation {
    /// Runs one round of the periodic work.
    pub(crate) fn tick_data(&mut self) {
        self.ctx.schedule_in(TICK, SimEvent::DataTick);
        for agent in 0..self.agents.len() {
            self.checker.data.write_rows(&mut self.agents[agent]);
            if self.agents[agent].frozen_until > self.ctx.now {
                continue;
            }
            if self.ctx.rng.chance(WORK_PERMILLE) {
                self.follow_orders(agent);
            }
            if self.ctx.rng.chance(WORK_PERMILLE) {
                let observations = self.agents[agent].report_data(&mut self.ctx);
                self.check_observations(agent, observations);
            }
        }
        (0..self.managers.len()).for_each(|manager| self.advance_moves(manager));
        if self.user.workload == Workload::Recovery {
            self.tick_backups();
        }
    }

    fn advance_moves(&mut self, manager: usize) {
        let own = &self.managers[manager];
        let leader = own.daemon.as_ref().filter(|daemon| daemon.term.is_some() && own.frozen_until <= self.ctx.now);
        let Some(daemon) = leader else { return };
        let (state, at) = (daemon.store.read(), own.wall(&self.ctx));
        // A move stalls only in runs in which the clock jumps, so the start of the term does not matter.
        let steps = state.volume_moves().map(|it| advance(&state, it, (at, it.updated_at.min(at))));
        let steps: Vec<_> = steps.filter(|it| !it.is_empty()).map(|changes| Transaction { changes, at }).collect();
        drop(state);
        if !steps.is_empty() {
            self.managers[manager].propose(&mut self.ctx, ProposalOwner::VolumeMoves, steps);
        }
    }

    /// Returns the manager that can send orders to an agent now, and its store.
    pub(crate) fn sender_of_orders(&self, agent: usize) -> Option<(usize, Store)> {
        let conn = self.agents[agent].daemon.as_ref()?.conn?;
        let manager = &self.managers[self.ctx.net.conn(conn)?.manager];
        let is_cut = [Side::Agent, Side::Manager].iter().any(|side| self.ctx.net.cut_until(conn, *side) > self.ctx.now);
        let is_reachable = manager.serves(conn) && manager.frozen_until <= self.ctx.now && !is_cut;
        Some((manager.index, manager.daemon.as_ref().filter(|_| is_reachable)?.store.clone()))
    }

    /// Makes the disk of an agent match its orders, and reports the results.
    fn follow_orders(&mut self, agent: usize) {
        let Some((manager, store)) = self.sender_of_orders(agent) else { return };
        let node = self.agents[agent].node;
        let pb::VolumeOrders { orders, old_volumes, .. } = volume_orders(&store.read(), node);
        let moves = orders.into_iter().filter_map(|order| order.state?.try_into().ok());
        let moves: Vec<VolumeMove> = moves.collect();
        let is_restored = store.read().cluster().is_some_and(|it| it.epoch.0 > 0);
        self.agents[agent].executor.disk.keep_unknown_moves(&moves, is_restored);
        self.agents[agent].executor.disk.abandon_moves(&moves, &old_volumes);
        for it in &moves {
            let Some(result) = self.do_step(agent, it) else { continue };
            self.ctx.log(format_args!("agent {agent}: move of {:?} is {:?}: {result:?}", it.volumes, it.phase));
            let report = pb::VolumeMoveReport {
                id: it.id.to_bytes(),
                phase: pb::VolumeMovePhase::from(it.phase).into(),
                is_done: result.is_ok() || result == Err(LOST),
                error: result.err().unwrap_or_default().to_owned(),
                ..Default::default()
            };
            let Some(next) = after_report(&store.read(), node, &report) else { continue };
            let (changes, at) = (vec![Change::SetVolumeMove(Box::new(next))], self.managers[manager].wall(&self.ctx));
            self.managers[manager].propose(
                &mut self.ctx,
                ProposalOwner::VolumeMoves,
                vec![Transaction { changes, at }],
            );
        }
    }

    /// Does a node's part in the current phase of a move. Returns `None` if it has nothing to report.
    fn do_step(&mut self, agent: usize, it: &VolumeMove) -> Option<Result<(), &'static str>> {
        // A simulated service has one mount, so a move has one volume.
        let (name, is_target) = (&it.volumes[0], it.target == self.agents[agent].node);
        let source = self.agents.iter().find(|agent| agent.node == it.source && agent.daemon.is_some());
        let sent = source.and_then(|agent| agent.executor.disk.visible.copies.get(name)).cloned();
        let has_failed = self.ctx.rng.chance(self.ctx.faults.step_failures);
        let files = &mut self.agents[agent].executor.disk.visible;
        match (it.phase, is_target) {
            (MovePhase::Queued | MovePhase::Stopping, _) => return None,
            (MovePhase::Failed, _) => {}
            _ if has_failed => return Some(Err("has an injected failure")),
            (MovePhase::Checking | MovePhase::Copying, false) => match files.copies.get_mut(name) {
                Some(copy) if copy.state != CopyState::Old => {
                    copy.state = if it.phase == MovePhase::Copying { CopyState::Leaving(it.id) } else { copy.state };
                    return None;
                }
                _ => return Some(Err("has no such volume")),
            },
            (MovePhase::Checking | MovePhase::Copying, true) => {
                let sent =
                    sent.filter(|copy| it.phase == MovePhase::Checking || copy.state == CopyState::Leaving(it.id))?;
                if files.copies.get(name).is_some_and(|there| (there.state, there.id) != (CopyState::Old, sent.id)) {
                    return Some(Err("has a different volume of that name"));
                }
                if it.phase == MovePhase::Copying && !files.incoming.contains_key(name) {
                    let copy = DataCopy { generation: sent.generation + 1, state: CopyState::Current, ..sent };
                    files.incoming.insert(name.clone(), (it.id, copy));
                }
            }
            (MovePhase::Committed, false) => {
                files.copies.get_mut(name).into_iter().for_each(|copy| copy.state = CopyState::Old)
            }
            (MovePhase::Committed, true) => {
                let arrived = files.incoming.remove(name);
                self.ctx.scenarios.count_if(arrived.is_some(), "volumes moved with their rows");
                files.copies.extend(arrived.map(|(_, copy)| (name.clone(), copy)));
                if files.copies.get(name).is_none_or(|copy| copy.state == CopyState::Old) {
                    self.agents[agent].executor.disk.missed_moves.push(it.id);
                    return Some(Err(LOST));
                }
            }
        }
        Some(Ok(()))
    }
}

impl DataDisk {
    /// Keeps the copies of moves that the managers do not know, as old copies that no prune removes.
    fn keep_unknown_moves(&mut self, moves: &[VolumeMove], is_restored: bool) {
        let is_unknown = |id| moves.iter().all(|it| it.id != id) && !self.missed_moves.contains(&id);
        for copy in self.visible.copies.values_mut() {
            if is_restored && matches!(copy.state, CopyState::Leaving(id) if is_unknown(id)) {
                copy.state = CopyState::Old;
                self.undecided.push((copy.id, copy.generation));
            }
        }
        for (name, (_, copy)) in self.visible.incoming.iter().filter(|(_, (id, _))| is_unknown(*id)) {
            self.visible.copies.insert(name.clone(), DataCopy { state: CopyState::Old, ..copy.clone() });
            self.undecided.push((copy.id, copy.generation));
        }
    }

    /// Undoes the moves that are not open. The volumes in `old` have moved.
    fn abandon_moves(&mut self, moves: &[VolumeMove], old: &[String]) {
        let is_open = |id| moves.iter().any(|it| it.id == id && it.phase != MovePhase::Failed);
        let missed =
            self.visible.incoming.iter().filter(|(_, (id, _))| self.missed_moves.contains(id) && !is_open(*id));
        self.visible.copies.extend(missed.map(|(name, (_, copy))| (name.clone(), copy.clone())));
        self.visible.incoming.retain(|_, (id, _)| is_open(*id));
        for (name, copy) in &mut self.visible.copies {
            if matches!(copy.state, CopyState::Leaving(id) if !is_open(id)) {
                copy.state = if old.contains(name) { CopyState::Old } else { CopyState::Current };
            }
        }
    }
}
