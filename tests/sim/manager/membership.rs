//! Simulates two loops of the leader. The first loop adapts the Raft group to the roles of the
//! nodes. The second loop raises the feature level. This file also answers join requests.

use skep_manager::membership::feature_level::next_level;
use skep_manager::membership::plan::{MembershipPlan, MembershipStep, plan};
use skep_manager::membership::record::join_change;
use skep_manager::store::{Change, ProposeError, Transaction};
use skep_proto::model::{ManagerStatus, NodeId};

use super::super::context::SimContext;
use super::super::queue::{LeaderLoop, ProposalOwner, ProposalResult};
use super::super::raft_id;
use super::super::raft_thread::RaftInput;
use super::super::time::{MS, Micros, SECOND};
use super::SimManager;

/// Retry delay after a failed Raft membership change.
const RETRY: Micros = 100 * MS;

/// Maximum time between two checks.
const CHECK_INTERVAL: Micros = SECOND;

impl SimManager {
    /// Checks whether the Raft group matches the roles of the nodes. If not, starts the next change
    /// of the group.
    pub(super) fn run_membership(&mut self, ctx: &mut SimContext) {
        let (own_id, wall) = (raft_id(self.index), self.wall(ctx));
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = daemon.term.as_mut().filter(|term| !term.has_open_step) else { return };
        let MembershipPlan { step, .. } = plan(&daemon.store.read(), &daemon.raft.group(), own_id);
        if step == MembershipStep::Nothing {
            let at = ctx.now + CHECK_INTERVAL;
            return term.schedule(ctx, LeaderLoop::Membership, at);
        }
        ctx.log(format_args!("membership: {step:?}"));
        let term_id = term.id;
        match step {
            MembershipStep::Nothing => {}
            MembershipStep::Group(change) => {
                term.has_open_step = true;
                self.send_to_raft(ctx, RaftInput::Change(change, term_id), false);
            }
            MembershipStep::TransferLeadership => {
                let at = ctx.now + RETRY;
                term.schedule(ctx, LeaderLoop::Membership, at);
                self.send_to_raft(ctx, RaftInput::Transfer, false);
            }
            MembershipStep::Write(change) => {
                term.has_open_step = true;
                self.propose(ctx, ProposalOwner::Membership, vec![Transaction { changes: vec![*change], at: wall }]);
            }
        }
    }

    /// Handles the result of a Raft membership change, and schedules the next membership check.
    pub(super) fn handle_membership_result(&mut self, ctx: &mut SimContext, result: &ProposalResult) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        term.has_open_step = false;
        let is_done = result.as_ref().is_ok_and(|outcomes| outcomes.iter().all(Result::is_ok));
        let at = if is_done { ctx.now + MS } else { ctx.now + RETRY };
        term.schedule(ctx, LeaderLoop::Membership, at);
    }

    /// Raises the feature level if every manager supports the next level.
    pub(super) fn run_feature_level(&mut self, ctx: &mut SimContext) {
        let wall = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = daemon.term.as_mut().filter(|term| !term.has_open_raise) else { return };
        let levels = daemon.store.levels();
        if levels.current == Some(levels.newest) {
            return;
        }
        let Some(level) = next_level(&daemon.store.read(), &daemon.raft.group()) else {
            // Schedule the next check after a random delay. This simulates the real loop, which
            // also wakes up after each membership change.
            let at = ctx.now + ctx.rng.between(MS, CHECK_INTERVAL);
            return term.schedule(ctx, LeaderLoop::FeatureLevel, at);
        };
        ctx.log(format_args!("manager {} raises the feature level to {level}", self.index));
        term.has_open_raise = true;
        let changes = vec![Change::RaiseFeatureLevel(level)];
        self.propose(ctx, ProposalOwner::FeatureLevel, vec![Transaction { changes, at: wall }]);
    }

    /// Returns whether this leader has proposed to raise the feature level.
    pub(crate) fn raises_level(&self) -> bool {
        let term = self.daemon.as_ref().and_then(|daemon| daemon.term.as_ref());
        term.is_some_and(|term| term.has_open_raise)
    }

    /// Schedules the next check after a proposal to raise the feature level.
    pub(super) fn handle_level_result(&mut self, ctx: &mut SimContext, result: &ProposalResult) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        term.has_open_raise = false;
        match result {
            Err(ProposeError::NotLeader) => self.end_term(ctx),
            _ => {
                let at = ctx.now + SECOND;
                term.schedule(ctx, LeaderLoop::FeatureLevel, at);
            }
        }
    }

    /// Records a manager that wants to join, so that the membership loop adds it to the group. Call
    /// this only after checking that the leader can reach the new manager.
    pub(crate) fn admit_manager(&mut self, ctx: &mut SimContext, node: NodeId, joining: usize) {
        let wall = self.wall(ctx);
        let Some(daemon) = &self.daemon else { return };
        let status = ManagerStatus { raft_id: raft_id(joining), address: format!("m{joining}") };
        let change = join_change(&daemon.store.read(), node, &status);
        if let Ok(Some(change)) = change {
            self.propose(ctx, ProposalOwner::Join, vec![Transaction { changes: vec![change], at: wall }]);
        }
    }
}
