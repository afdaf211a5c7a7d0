//! The loop that finishes deploys. It works like the async loop in `stack/run.rs`.

use skep_manager::stack::advance::{StackAdvance, abandoned, advance, give_up};
use skep_manager::store::{Change, ProposeError, Refusal, Transaction};

use super::super::check;
use super::super::context::SimContext;
use super::super::queue::{LeaderLoop, ProposalOwner, ProposalResult};
use super::super::stacks::STACK;
use super::super::time::{MS, Micros, SECOND};
use super::SimManager;

/// Time between two checks if nothing changes.
const CHECK_PERIOD: Micros = 30 * SECOND;

/// Delay after a proposal that has failed.
const RETRY_DELAY: Micros = 250 * MS;

/// The state of the stack loop.
#[derive(Debug, Default)]
pub(super) struct StackLoopState {
    /// The parts of the current step that are not proposed yet.
    step: StackAdvance,
    /// Version of the stack at the time when the step was planned.
    version: u64,
    is_proposing: bool,
    /// If the current proposal is a rollback, the failure that caused it.
    failure: Option<String>,
    /// Whether the loop was woken during a proposal.
    is_woken: bool,
}

impl SimManager {
    pub(super) fn run_stacks(&mut self, ctx: &mut SimContext) {
        let now = self.wall(ctx);
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        term.stacks.is_woken = term.stacks.is_proposing;
        if term.stacks.is_proposing {
            return;
        }
        let state = daemon.store.read();
        let Some((object, _)) = state.stack(STACK) else { return };
        let mut step = advance(&state, STACK, now, ctx.rng.seed());
        let verdict = check::check_stack_step(&state, &step.changes, &mut ctx.scenarios);
        ctx.record_verdict(verdict);
        step.cleanup.extend(abandoned(&state));
        term.stacks = StackLoopState { step, version: object.meta.version, ..StackLoopState::default() };
        drop(state);
        let at = ctx.now + CHECK_PERIOD;
        term.schedule(ctx, LeaderLoop::Stacks, at);
        self.propose_stack_step(ctx);
    }

    /// Proposes the next part of the current step: first the cleanup, and then, in a later call,
    /// the other changes.
    fn propose_stack_step(&mut self, ctx: &mut SimContext) {
        let at = self.wall(ctx);
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let own = &mut term.stacks;
        let groups: Vec<Vec<Change>> = if !own.step.cleanup.is_empty() {
            own.step.cleanup.drain(..).map(|change| vec![change]).collect()
        } else if !own.step.changes.is_empty() {
            own.failure = own.step.failure.take();
            vec![std::mem::take(&mut own.step.changes)]
        } else {
            if own.is_woken {
                term.schedule_soon(ctx, LeaderLoop::Stacks);
            }
            return;
        };
        own.is_proposing = true;
        ctx.log(format_args!("stacks: {} transactions, failure {:?}", groups.len(), own.failure));
        let transactions = groups.into_iter().map(|changes| Transaction { changes, at }).collect();
        self.propose(ctx, ProposalOwner::Stacks, transactions);
    }

    pub(super) fn handle_stack_result(&mut self, ctx: &mut SimContext, result: ProposalResult) {
        let Some(daemon) = &mut self.daemon else { return };
        let Some(term) = &mut daemon.term else { return };
        let own = &mut term.stacks;
        own.is_proposing = false;
        let refusal = match result {
            Ok(outcomes) => outcomes.into_iter().find_map(Result::err),
            Err(ProposeError::NotLeader) => return self.end_term(ctx),
            Err(_) => {
                let at = ctx.now + RETRY_DELAY;
                return term.schedule(ctx, LeaderLoop::Stacks, at);
            }
        };
        let refusal = refusal.filter(|refusal| !matches!(refusal, Refusal::Stale { .. }));
        if let Some((failure, refusal)) = own.failure.take().zip(refusal) {
            let change = give_up(&daemon.store.read(), (STACK, own.version), &failure, &refusal.to_string());
            own.step.changes.extend(change);
        }
        self.propose_stack_step(ctx);
    }
}
