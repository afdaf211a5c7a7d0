//! The loops of the orchestrator, scheduler and allocator. Each loop works like the async loop in
//! the component's `run.rs`: it waits for changes, makes a plan, proposes the plan, and waits for
//! the result.

use std::time::Duration;

use skep_manager::store::{Change, ProposeError, TaskPlacement, Transaction};
use skep_manager::{allocator, orchestrator, scheduler};

use super::super::check;
use super::super::context::SimContext;
use super::super::queue::{LeaderLoop, ProposalOwner, ProposalResult};
use super::super::time::{MS, micros, timer_time};
use super::SimManager;

impl SimManager {
    /// Runs a loop of the leader if it is due.
    pub(crate) fn run_loop(&mut self, ctx: &mut SimContext, leader_loop: LeaderLoop) {
        let term = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut());
        if !term.is_some_and(|term| term.take_due(ctx, leader_loop)) {
            return;
        }
        match leader_loop {
            LeaderLoop::Orchestrator => self.run_orchestrator(ctx),
            LeaderLoop::Scheduler => self.run_scheduler(ctx),
            LeaderLoop::Allocator => self.run_allocator(ctx),
            LeaderLoop::Autoscaler => self.run_autoscaler(ctx),
            LeaderLoop::Stacks => self.run_stacks(ctx),
            LeaderLoop::NodeMonitor => self.run_node_monitor(ctx),
            LeaderLoop::BatchWriter => self.propose_batch(ctx),
            LeaderLoop::Membership => self.run_membership(ctx),
            LeaderLoop::FeatureLevel => self.run_feature_level(ctx),
        }
    }

    fn run_orchestrator(&mut self, ctx: &mut SimContext) {
        let now = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let loop_state = &mut term.orchestrator;
        if loop_state.proposed.is_some() {
            return;
        }
        let changes = loop_state.subscription.take();
        let state = daemon.store.read();
        if !changes.is_empty() {
            loop_state.planner.enqueue_changes(&state, &changes, now);
        }
        let mut round = loop_state.planner.begin_round(&state, now, ctx.rng.seed());
        while let Some(planned) = loop_state.planner.plan_next(&state, now, ctx.rng.seed(), &mut round) {
            let took = if ctx.rng.chance(5) { ctx.rng.between(0, 20) } else { 0 };
            loop_state.planner.start_cooldown(&planned, Duration::from_millis(took), now);
            for reason in &planned.reasons {
                ctx.log(format_args!("orchestrator: {}: {reason}", planned.service));
            }
        }
        loop_state.batches = round.into_batches().into();
        for transaction in loop_state.batches.iter().flat_map(|batch| &batch.transactions) {
            let verdict = check::check_plan(&state, &transaction.changes, now, &mut ctx.scenarios);
            ctx.record_verdict(verdict);
        }
        drop(state);
        self.propose_next_batch(ctx);
    }

    fn propose_next_batch(&mut self, ctx: &mut SimContext) {
        let now = self.wall(ctx);
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let loop_state = &mut term.orchestrator;
        match loop_state.batches.pop_front() {
            Some(mut proposal) => {
                let transactions = std::mem::take(&mut proposal.transactions);
                loop_state.proposed = Some(proposal);
                self.propose(ctx, ProposalOwner::Orchestrator, transactions);
            }
            None => {
                let at = timer_time(ctx.now, now, loop_state.planner.due(now));
                term.schedule(ctx, LeaderLoop::Orchestrator, at);
            }
        }
    }

    pub(super) fn handle_orchestrator_result(&mut self, ctx: &mut SimContext, result: ProposalResult) {
        let now = self.wall(ctx);
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let loop_state = &mut term.orchestrator;
        let Some(proposal) = loop_state.proposed.take() else { return };
        match result {
            Ok(outcomes) => {
                for (service, refusal) in loop_state.planner.handle_results(&proposal, outcomes, now) {
                    ctx.log(format_args!("orchestrator: plan of {service} refused: {refusal}"));
                }
                // Run the orchestrator again only after its last batch. It then handles all changes
                // that arrived in the meantime.
                let is_last = loop_state.batches.is_empty();
                self.propose_next_batch(ctx);
                if is_last {
                    self.schedule_soon(ctx, LeaderLoop::Orchestrator);
                }
            }
            Err(ProposeError::NotLeader) => self.end_term(ctx),
            Err(_) => {
                loop_state.planner.reset();
                loop_state.batches.clear();
                term.schedule(ctx, LeaderLoop::Orchestrator, ctx.now + micros(orchestrator::RETRY_AFTER));
            }
        }
    }

    fn schedule_soon(&mut self, ctx: &mut SimContext, leader_loop: LeaderLoop) {
        let term = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut());
        term.into_iter().for_each(|term| term.schedule_soon(ctx, leader_loop));
    }

    fn run_scheduler(&mut self, ctx: &mut SimContext) {
        let now = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let loop_state = &mut term.scheduler;
        if loop_state.proposed.is_some() {
            return;
        }
        let changes = loop_state.subscription.take();
        if !scheduler::Scheduler::needs_pass(&changes) && loop_state.due > ctx.now {
            let due = loop_state.due;
            return term.schedule(ctx, LeaderLoop::Scheduler, due);
        }
        let pass = loop_state.scheduler.run_pass(&daemon.store.read(), now, ctx.rng.seed());
        if let Some(reasons) = pass.reasons {
            daemon.store.set_waiting_reasons(reasons);
        }
        match pass.transaction {
            Some(transaction) => {
                let verdict =
                    check::check_schedule(&daemon.store.read(), &transaction.changes, now, &mut ctx.scenarios);
                ctx.record_verdict(verdict);
                loop_state.proposed = Some(micros(pass.wait));
                loop_state.placements = placements(&transaction);
                self.propose(ctx, ProposalOwner::Scheduler, vec![transaction]);
            }
            None => {
                loop_state.due = ctx.now + micros(pass.wait);
                let due = loop_state.due;
                term.schedule(ctx, LeaderLoop::Scheduler, due);
            }
        }
    }

    /// Removes and returns the placements of the scheduler's last proposal.
    pub(crate) fn take_placements(&mut self) -> Vec<TaskPlacement> {
        let term = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut());
        term.map(|term| std::mem::take(&mut term.scheduler.placements)).unwrap_or_default()
    }

    pub(super) fn handle_scheduler_result(&mut self, ctx: &mut SimContext, result: &ProposalResult) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let loop_state = &mut term.scheduler;
        let Some(wait) = loop_state.proposed.take() else { return };
        match result {
            Ok(_) => loop_state.due = ctx.now + wait,
            Err(ProposeError::NotLeader) => return self.end_term(ctx),
            Err(_) => loop_state.due = ctx.now + micros(scheduler::RETRY_AFTER),
        }
        // Schedule another scheduler pass, which checks for changes that arrived during the
        // proposal.
        term.schedule_soon(ctx, LeaderLoop::Scheduler);
    }

    fn run_allocator(&mut self, ctx: &mut SimContext) {
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let loop_state = &mut term.allocator;
        if loop_state.pass.is_some() {
            return;
        }
        let changes = loop_state.subscription.take();
        if changes.is_empty() && loop_state.due > ctx.now {
            let due = loop_state.due;
            return term.schedule(ctx, LeaderLoop::Allocator, due);
        }
        let changes = (!changes.is_empty()).then_some(changes);
        loop_state.pass = Some(allocator::AllocatorPass::new(&daemon.store.read(), changes));
        self.propose_next_allocation(ctx);
    }

    fn propose_next_allocation(&mut self, ctx: &mut SimContext) {
        let now = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let loop_state = &mut term.allocator;
        let Some(pass) = &mut loop_state.pass else { return };
        let planned = next_transaction(pass, &daemon.store, now);
        if let Some(transaction) = planned {
            return self.propose(ctx, ProposalOwner::Allocator, vec![transaction]);
        }
        if let Some(wait) = pass.wait() {
            loop_state.due = ctx.now + micros(wait);
        }
        loop_state.pass = None;
        let at = ctx.now + MS;
        term.schedule(ctx, LeaderLoop::Allocator, at);
    }

    pub(super) fn handle_allocator_result(&mut self, ctx: &mut SimContext, result: ProposalResult) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let loop_state = &mut term.allocator;
        let Some(pass) = &mut loop_state.pass else { return };
        match result {
            Ok(outcomes) => {
                if outcomes.iter().any(Result::is_err) {
                    pass.refused();
                }
                self.propose_next_allocation(ctx);
            }
            Err(ProposeError::NotLeader) => self.end_term(ctx),
            Err(_) => {
                loop_state.pass = None;
                loop_state.due = ctx.now + micros(allocator::RETRY_AFTER);
                let due = loop_state.due;
                term.schedule(ctx, LeaderLoop::Allocator, due);
            }
        }
    }
}

/// Returns the next transaction of the allocator. Skips services for which no port is available.
fn next_transaction(
    pass: &mut allocator::AllocatorPass,
    store: &skep_manager::store::Store,
    now: skep_proto::model::Moment,
) -> Option<Transaction> {
    let state = store.read();
    loop {
        let (_, plan) = pass.next_plan(&state, now)?;
        if plan.transaction.is_some() {
            return plan.transaction;
        }
    }
}

fn placements(transaction: &Transaction) -> Vec<TaskPlacement> {
    let assigned = transaction.changes.iter().filter_map(|change| match change {
        Change::Assign(placements) => Some(placements),
        _ => None,
    });
    assigned.flatten().copied().collect()
}
